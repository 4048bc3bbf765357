//! Converts a RESP2 reply to FT.INFO into the arguments of FT.CREATE. An unknown property of the definition
//! is an error, because the index could differ without it.

use anyhow::{Context, bail, ensure};
use quorate_resp::Value;

use crate::connection::field;

type Words = Vec<Vec<u8>>;

/// The flags of a field, in the order that FT.CREATE requires.
const FLAGS: [&str; 8] =
    ["NOSTEM", "CASESENSITIVE", "WITHSUFFIXTRIE", "INDEXEMPTY", "INDEXMISSING", "SORTABLE", "UNF", "NOINDEX"];

/// Returns the arguments from the name on.
pub(super) fn create_arguments(name: &[u8], info: &Value) -> anyhow::Result<Words> {
    if let Some(error) = info.as_error() {
        bail!("FT.INFO has failed: {error}");
    }
    let part = |name| field(info, name).with_context(|| format!("FT.INFO lacks {name}"));
    let mut args = vec![name.to_vec()];
    add_definition(part("index_definition")?, &mut args)?;
    args.extend(field(info, "index_options").map(words).transpose()?.unwrap_or_default());
    if let Some(list) = field(info, "stopwords_list") {
        add_list(b"STOPWORDS", words(list)?, &mut args);
    }
    args.push(b"SCHEMA".into());
    // RediSearch 2.0 has `fields`.
    for attribute in array(field(info, "fields").map_or_else(|| part("attributes"), Ok)?)? {
        add_field(&words(attribute)?, &mut args)?;
    }
    Ok(args)
}

fn add_definition(definition: &Value, args: &mut Words) -> anyhow::Result<()> {
    for [name, value] in array(definition)?.as_chunks().0 {
        let option = match (name.as_str().unwrap_or_default(), value.as_str()) {
            ("prefixes", _) => {
                add_list(b"PREFIX", words(value)?, args);
                continue;
            }
            // The defaults of RediSearch 2.0, and an option that only affects speed.
            ("language_field", Some("__language"))
            | ("payload_field", Some("__payload"))
            | ("indexes_all", _) => continue,
            ("key_type", _) => "ON",
            ("default_language", _) => "LANGUAGE",
            ("default_score", _) => "SCORE",
            ("score_field", _) => "SCORE_FIELD",
            (other, _) => bail!("it has the option {}", other.to_uppercase()),
        };
        args.extend([option.into(), word(value)?]);
    }
    // Redis omits a score of 0.
    if field(definition, "default_score").is_none() {
        args.extend([b"SCORE".into(), b"0".into()]);
    }
    Ok(())
}

fn add_field(attribute: &[Vec<u8>], args: &mut Words) -> anyhow::Result<()> {
    let attribute = super::slices(attribute);
    let (identifier, name, kind, rest) = match &attribute[..] {
        [b"identifier", identifier, b"attribute", name, b"type", kind, rest @ ..] => {
            (*identifier, *name, *kind, rest)
        }
        [name, b"type", kind, rest @ ..] => (*name, *name, *kind, rest),
        _ => bail!("FT.INFO describes a field in an unknown format"),
    };
    args.extend([identifier, b"AS", name, kind].map(<[u8]>::to_vec));
    let (mut rest, mut flags, mut algorithm, mut parameters) = (rest.iter(), Vec::new(), None, Words::new());
    while let Some(property) = rest.next() {
        let property = String::from_utf8_lossy(property).to_uppercase();
        let mut value =
            || rest.next().map(|value| value.to_vec()).context("FT.INFO lacks the value of an option");
        match &*property {
            "WEIGHT" | "SEPARATOR" => match value()? {
                // A tag of a JSON document has no separator by default.
                value if value.is_empty() => {}
                value => args.extend([property.into(), value]),
            },
            "ALGORITHM" => algorithm = Some(value()?),
            "DATA_TYPE" => parameters.extend([b"TYPE".into(), value()?]),
            "DIM" | "DISTANCE_METRIC" | "M" | "EF_CONSTRUCTION" | "EF_RUNTIME" => {
                parameters.extend([property.into(), value()?])
            }
            flag if FLAGS.contains(&flag) => flags.push(property),
            _ => bail!(
                "its {} field {} has the option {property}",
                algorithm.as_deref().unwrap_or(kind).escape_ascii(),
                name.escape_ascii()
            ),
        }
    }
    if kind == b"VECTOR" {
        add_list(
            &algorithm.context("FT.INFO of the source omits the parameters of vector fields")?,
            parameters,
            args,
        );
    }
    args.extend(FLAGS.into_iter().filter(|flag| flags.iter().any(|set| set == flag)).map(Vec::from));
    Ok(())
}

fn add_list(keyword: &[u8], list: Words, args: &mut Words) {
    args.extend([keyword.to_vec(), list.len().to_string().into()]);
    args.extend(list);
}

fn array(value: &Value) -> anyhow::Result<&[Value]> {
    value.as_array().context("FT.INFO has an unknown format")
}

/// An empty list of stop words can have one null.
fn words(list: &Value) -> anyhow::Result<Words> {
    array(list)?.iter().filter(|value| !value.is_null()).map(word).collect()
}

fn word(value: &Value) -> anyhow::Result<Vec<u8>> {
    // The decoder has replaced the invalid bytes of a simple string.
    let is_altered = matches!(value, Value::Simple(text) if text.contains(char::REPLACEMENT_CHARACTER));
    ensure!(!is_altered, "FT.INFO has a name that is not UTF-8");
    match value {
        Value::Int(number) => Ok(number.to_string().into()),
        _ => value.as_bytes().map(<[u8]>::to_vec).context("FT.INFO has an unknown format"),
    }
}
