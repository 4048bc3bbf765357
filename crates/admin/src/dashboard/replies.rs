//! Converts RESP2 replies to JSON.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Map, Value as Json};

use super::preview::{Preview, STRING_BYTES_MIN};

/// The bytes that are shown of one element.
const ELEMENT_BYTES_MAX: usize = 4 << 10;
/// The long elements of a page share this many bytes.
const PAGE_BYTES: usize = 512 << 10;

/// Returns UTF-8 unchanged, and escapes other bytes as `\x00`.
pub(super) fn show(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}

/// Removes an incomplete character from the end of truncated text. Other bytes stay as they are.
pub(super) fn whole_characters(bytes: &[u8]) -> &[u8] {
    match std::str::from_utf8(bytes) {
        Err(error) if error.error_len().is_none() => &bytes[..error.valid_up_to()],
        _ => bytes,
    }
}

/// Like [`show`] for the first `most` bytes. It does not cut a character in two.
pub(super) fn show_start(bytes: &[u8], most: usize) -> String {
    show(whole_characters(&bytes[..most.min(bytes.len())]))
}

/// The form in which the page passes a name back in a URL. Unlike [`show`], it is unambiguous.
pub(super) fn url_encoded(bytes: &[u8]) -> String {
    percent_encode(bytes, NON_ALPHANUMERIC).to_string()
}

pub(super) fn to_json(value: &Preview) -> Json {
    match value {
        Preview::Bulk(bytes, length) if bytes.len() < *length => show(whole_characters(bytes)).into(),
        Preview::Bulk(bytes, _) => show(bytes).into(),
        Preview::Simple(text) | Preview::Error(text) => text.as_str().into(),
        Preview::Int(number) => (*number).into(),
        Preview::Array(values, _) => values.iter().map(to_json).collect(),
        Preview::Null => Json::Null,
    }
}

/// Truncates the elements of a page. Returns the full length of each truncated string and array, by its JSON
/// pointer.
pub(super) fn truncate(page: &mut [Preview]) -> Map<String, Json> {
    let most = (PAGE_BYTES / count_long(page).max(1)).clamp(STRING_BYTES_MIN, ELEMENT_BYTES_MAX);
    let mut cut = Map::new();
    truncate_at("", page, most, &mut cut);
    cut
}

fn count_long(values: &[Preview]) -> usize {
    let count = |value: &Preview| match value {
        Preview::Bulk(bytes, _) => usize::from(bytes.len() > STRING_BYTES_MIN),
        value => value.as_array().map_or(0, count_long),
    };
    values.iter().map(count).sum()
}

fn truncate_at(pointer: &str, values: &mut [Preview], most: usize, cut: &mut Map<String, Json>) {
    for (at, value) in values.iter_mut().enumerate() {
        let (kept, length) = match value {
            Preview::Bulk(bytes, length) => {
                bytes.truncate(most);
                (bytes.len(), *length)
            }
            Preview::Array(inner, length) => {
                truncate_at(&format!("{pointer}/{at}"), inner, most, cut);
                (inner.len(), *length)
            }
            _ => continue,
        };
        if kept < length {
            cut.insert(format!("{pointer}/{at}"), length.into());
        }
    }
}

/// The names and values of a map.
pub(super) fn fields(map: &Preview) -> impl Iterator<Item = (String, &Preview)> {
    let (pairs, _) = map.as_array().unwrap_or_default().as_chunks();
    pairs.iter().filter_map(|[name, value]| match name {
        Preview::Simple(name) => Some((name.clone(), value)),
        name => Some((show(name.whole()?), value)),
    })
}

/// A map as a JSON object.
pub(super) fn to_object(map: &Preview) -> Map<String, Json> {
    fields(map).map(|(name, value)| (name, to_json(value))).collect()
}

/// An array of maps as an array of JSON objects.
pub(super) fn to_objects(maps: &Preview) -> Json {
    maps.as_array().unwrap_or_default().iter().map(to_object).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_between_characters_and_other_bytes_are_escaped() {
        assert_eq!(show(b"a\0\xff"), "a\\x00\\xff");
        assert_eq!(show_start("aЖ".as_bytes(), 2), "a");
        assert_eq!(show_start("aЖ".as_bytes(), 9), "aЖ");
        assert_eq!(show_start(b"\xffab", 2), "\\xffa");
    }
}
