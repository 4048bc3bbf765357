//! The arguments of `FT.CREATE` and `FT.ALTER`.

use std::collections::BTreeSet;

use super::words::{Result, Words, is, shown, unknown, unsupported};
use super::{
    DEFINITION_BYTES_MAX, Definition, FIELDS_MAX, KeyType, LANGUAGES, NAME_BYTES_MAX, PREFIXES_MAX, fields,
};
use crate::error::CommandError;
use crate::types::json::{Dialect, Path, Steps};

const STOP_WORDS_MAX: usize = 4096;
/// The steps for parsing all paths of a definition. Regular expressions take most.
const PATH_STEPS_MAX: usize = 2_000_000;
/// In the order of `FT.INFO`.
const MEMORY_OPTIONS: [&str; 5] = ["NOFREQS", "NOFIELDS", "NOOFFSETS", "NOHL", "MAXTEXTFIELDS"];
const UNSUPPORTED: [&str; 4] = ["FILTER", "TEMPORARY", "LANGUAGE_FIELD", "PAYLOAD_FIELD"];
const SKIPS_SCAN: CommandError = CommandError::fixed(
    "ERR SKIPINITIALSCAN is not supported: an index always has all keys with its prefixes",
);

impl Definition {
    /// Parses the arguments of `FT.CREATE`, from the name on.
    ///
    /// # Errors
    /// If they are invalid, exceed a limit, or ask for an unsupported feature.
    pub fn parse(args: &[&[u8]]) -> Result<Self> {
        check_size(args)?;
        let mut words = Words(args);
        let name = words.take().unwrap_or_default();
        Self::check_name(name)?;
        let mut definition = Self {
            name: name.to_vec(),
            key_type: KeyType::Hash,
            prefixes: Vec::new(),
            language: None,
            score: 1.0,
            score_field: None,
            stop_words: None,
            options: Vec::new(),
            fields: Vec::new(),
        };
        while !words.skip("SCHEMA") {
            definition.take_option(&mut words)?;
        }
        if definition.prefixes.is_empty() {
            definition.prefixes.push(Vec::new());
        }
        definition.take_fields(words)?;
        Ok(definition)
    }

    /// The definition after `FT.ALTER`, whose arguments start after the name.
    ///
    /// # Errors
    /// As for [`Self::parse`].
    pub fn altered(&self, args: &[&[u8]]) -> Result<Self> {
        check_size(args)?;
        let mut words = Words(args);
        if words.skip("SKIPINITIALSCAN") {
            return Err(SKIPS_SCAN);
        }
        if !(words.skip("SCHEMA") && words.skip("ADD")) {
            return Err(CommandError::fixed("ERR FT.ALTER expects SCHEMA ADD after the index name"));
        }
        let mut altered = self.clone();
        altered.take_fields(words)?;
        // The first new field may have a name such as SORTABLE, which the stored form would attach to the
        // field before it.
        let stored = altered.to_args();
        let parsed = Self::parse(&Vec::from_iter(stored.iter().map(Vec::as_slice)));
        parsed
            .ok()
            .filter(|parsed| *parsed == altered)
            .ok_or(CommandError::fixed("ERR a field cannot have the name of an option"))
    }

    /// Checks the name of an index or an alias.
    ///
    /// # Errors
    /// If it is empty or too long.
    pub fn check_name(name: &[u8]) -> Result {
        match name.len() {
            1..=NAME_BYTES_MAX => Ok(()),
            _ => Err(CommandError::new(format!(
                "ERR the name of an index or alias must have 1 to {NAME_BYTES_MAX} bytes"
            ))),
        }
    }

    fn take_option(&mut self, words: &mut Words<'_>) -> Result {
        let word = words.take().ok_or(CommandError::fixed("ERR No schema found"))?;
        match &word.to_ascii_uppercase()[..] {
            b"ON" => self.key_type = words.choice("ON", &[KeyType::Hash, KeyType::Json], KeyType::name)?,
            b"PREFIX" => {
                let prefixes = words.list("PREFIX", PREFIXES_MAX - self.prefixes.len())?;
                self.prefixes.extend(prefixes.iter().map(|prefix| prefix.to_vec()));
            }
            b"LANGUAGE" => {
                let name = words.value("LANGUAGE")?;
                let known = LANGUAGES.into_iter().find(|known| is(name, known));
                let language = known.ok_or_else(|| unsupported(&format!("LANGUAGE {}", shown(name))))?;
                self.language = (language != "english").then(|| language.to_owned());
            }
            b"SCORE" => self.score = words.number("SCORE", 1.0)?,
            b"SCORE_FIELD" => self.score_field = Some(words.value("SCORE_FIELD")?.to_vec()),
            b"STOPWORDS" => {
                let list = words.list("STOPWORDS", STOP_WORDS_MAX)?;
                self.stop_words = Some(list.iter().map(|word| word.to_ascii_lowercase()).collect());
            }
            b"SKIPINITIALSCAN" => return Err(SKIPS_SCAN),
            _ if MEMORY_OPTIONS.iter().any(|option| is(word, option)) => {
                let is_set = |option: &&str| is(word, option) || self.options.contains(option);
                self.options = MEMORY_OPTIONS.into_iter().filter(is_set).collect();
            }
            _ => {
                let feature = UNSUPPORTED.into_iter().find(|option| is(word, option));
                return Err(feature.map_or_else(|| unknown(word), unsupported));
            }
        }
        Ok(())
    }

    /// Adds the fields, and checks the whole definition.
    fn take_fields(&mut self, mut words: Words<'_>) -> Result {
        if words.0.is_empty() {
            return Err(CommandError::fixed("ERR Fields arguments are missing"));
        }
        while let Some(identifier) = words.take() {
            if self.fields.len() == FIELDS_MAX {
                return Err(CommandError::new(format!("ERR Schema is limited to {FIELDS_MAX} fields")));
            }
            self.fields.push(fields::take(identifier, self.key_type, &mut words)?);
        }
        let mut names = BTreeSet::new();
        if let Some(field) = self.fields.iter().find(|field| !names.insert(&field.name)) {
            return Err(CommandError::new(format!("Duplicate field in schema - {}", shown(&field.name))));
        }
        // Stored definitions pass through here too, so this must accept what cluster version 8 did.
        self.check_paths(Dialect::Version8, 0)?;
        check_size(&self.to_args())
    }

    /// Checks the JSON paths, except those that an index with `old_fields` fields had already.
    ///
    /// # Errors
    /// If one is invalid in `dialect`, or they are too complex.
    pub fn check_paths(&self, dialect: Dialect, old_fields: usize) -> Result {
        if self.key_type != KeyType::Json {
            return Ok(());
        }

        let mut steps = Steps::default();
        let score_field = self.score_field.as_ref().filter(|_| old_fields == 0);
        for path in self.fields[old_fields..].iter().map(|field| &field.identifier).chain(score_field) {
            Path::parse_within(path, dialect, &mut steps).map_err(|error| {
                let reason = error.text().trim_start_matches("ERR ");
                CommandError::new(format!("ERR Invalid JSONPath '{}': {reason}", shown(path)))
            })?;
            if steps.spent() > PATH_STEPS_MAX {
                return Err(CommandError::fixed("ERR the JSON paths of this index are too complex"));
            }
        }
        Ok(())
    }
}

fn check_size(args: &[impl AsRef<[u8]>]) -> Result {
    if args.iter().map(|arg| arg.as_ref().len() + 1).sum::<usize>() > DEFINITION_BYTES_MAX {
        return Err(CommandError::new(format!(
            "ERR the definition of an index is limited to {DEFINITION_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}
