//! Converts RESP2 replies to JSON.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use quorate_resp::Value;
use serde_json::{Map, Value as Json};

pub(super) fn bytes_of(value: &Value) -> Option<&[u8]> {
    match value {
        Value::Bulk(bytes) => Some(bytes),
        _ => None,
    }
}

/// Returns UTF-8 unchanged, and escapes other bytes as `\x00`.
pub(super) fn show(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}

/// Like [`show`] for the first `most` bytes. It does not cut a character in two.
pub(super) fn show_start(bytes: &[u8], most: usize) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text[..text.floor_char_boundary(most)].to_owned(),
        Err(_) => bytes[..most.min(bytes.len())].escape_ascii().to_string(),
    }
}

/// The form in which the page passes a name back in a URL. Unlike [`show`], it is unambiguous.
pub(super) fn url_encoded(bytes: &[u8]) -> String {
    percent_encode(bytes, NON_ALPHANUMERIC).to_string()
}

pub(super) fn to_json(value: &Value) -> Json {
    match value {
        Value::Bulk(bytes) => show(bytes).into(),
        Value::Simple(text) | Value::Error(text) => text.as_str().into(),
        Value::Int(number) => (*number).into(),
        Value::Double(number) => (*number).into(),
        Value::Array(values) | Value::Set(values) => values.iter().map(to_json).collect(),
        _ => Json::Null,
    }
}

/// The names and values of a map.
pub(super) fn fields(map: &Value) -> impl Iterator<Item = (String, &Value)> {
    let (pairs, _) = map.as_array().unwrap_or_default().as_chunks();
    pairs.iter().filter_map(|[name, value]| match name {
        Value::Simple(name) => Some((name.clone(), value)),
        name => Some((show(bytes_of(name)?), value)),
    })
}

/// A map as a JSON object.
pub(super) fn to_object(map: &Value) -> Map<String, Json> {
    fields(map).map(|(name, value)| (name, to_json(value))).collect()
}

/// An array of maps as an array of JSON objects.
pub(super) fn to_objects(maps: &Value) -> Json {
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
