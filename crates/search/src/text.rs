//! Splits text into words. Text need not be valid UTF-8.

use std::borrow::Cow;

use rust_stemmers::{Algorithm, Stemmer};

/// The stop words of an index without `STOPWORDS`.
pub(crate) const STOP_WORDS: &str = "a an and are as at be but by for if in into is it no not of on or such \
     that the their then there these they this to was will with";

/// Whether a byte ends a word, unless a backslash precedes it.
#[must_use]
#[inline]
pub fn is_separator(byte: u8) -> bool {
    byte.is_ascii() && !byte.is_ascii_alphanumeric() && byte != b'_'
}

/// Converts each character by itself, so that the result for a prefix is a prefix of the result.
#[must_use]
pub fn lowercase(text: &[u8]) -> Cow<'_, [u8]> {
    if text.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase()) {
        return text.into();
    }
    if text.is_ascii() {
        return text.to_ascii_lowercase().into();
    }
    let mut lower = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for letter in chunk.valid().chars().flat_map(char::to_lowercase) {
            let letter = if letter == 'ς' { 'σ' } else { letter };
            lower.extend(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        lower.extend(chunk.invalid());
    }
    lower.into()
}

/// The words of a text, in lower case. A backslash makes the next byte part of the word.
pub fn split(mut rest: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    let plain_len = |text: &[u8]| text.iter().position(|byte| is_separator(*byte)).unwrap_or(text.len());
    std::iter::from_fn(move || {
        rest = &rest[rest.iter().position(|byte| !is_separator(*byte) || *byte == b'\\')?..];
        let mut word = Cow::Borrowed(rest.split_off(..plain_len(rest))?);
        while let [b'\\', _, after @ ..] = rest {
            word.to_mut().extend(&rest.split_off(..2 + plain_len(after))?[1..]);
        }
        match word {
            // The text ends with a backslash.
            Cow::Borrowed([]) => None,
            Cow::Borrowed(word) => Some(lowercase(word)),
            Cow::Owned(word) => Some(lowercase(&word).into_owned().into()),
        }
    })
}

/// The stemmer for the language of a definition.
pub(crate) fn stemmer(language: Option<&str>) -> Stemmer {
    Stemmer::create(match language.unwrap_or_default() {
        "arabic" => Algorithm::Arabic,
        "danish" => Algorithm::Danish,
        "dutch" => Algorithm::Dutch,
        "finnish" => Algorithm::Finnish,
        "french" => Algorithm::French,
        "german" => Algorithm::German,
        "greek" => Algorithm::Greek,
        "hungarian" => Algorithm::Hungarian,
        "italian" => Algorithm::Italian,
        "norwegian" => Algorithm::Norwegian,
        "portuguese" => Algorithm::Portuguese,
        "romanian" => Algorithm::Romanian,
        "russian" => Algorithm::Russian,
        "spanish" => Algorithm::Spanish,
        "swedish" => Algorithm::Swedish,
        "tamil" => Algorithm::Tamil,
        "turkish" => Algorithm::Turkish,
        _ => Algorithm::English,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_end_at_unescaped_separators() {
        let words = |text: &[u8]| Vec::from_iter(split(text)).join(&b'|');
        assert_eq!(
            words("  Über-all,\r\nsnake_case ΟΔΟΣ οδος".as_bytes()),
            "über|all|snake_case|οδοσ|οδοσ".as_bytes()
        );
        assert_eq!(words(br"notes\.U7 \-3 a\\ b\"), br"notes.u7|-3|a\|b");
        assert_eq!(words(b"A\xffB .."), b"a\xffb");
    }
}
