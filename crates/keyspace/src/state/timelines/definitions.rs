//! Users, settings, function libraries and search indexes as text, which a replay of lost writes compares and
//! watches (R196).
//!
//! WATCH takes only keys. So a reserved key name carries the name of a definition and the hash of its text,
//! and its WATCH is broken while the definition has another text. From cluster version 9 on, apply thus
//! depends on these texts.

use std::collections::BTreeMap;

use crate::state::keyspace::Keyspace;

/// The text of each user, setting, function library and search index, by a name such as `user app`.
pub(crate) type Definitions = BTreeMap<String, String>;

/// The kinds of [`Definitions`].
pub(crate) const USER: &str = "user";
pub(crate) const SETTING: &str = "setting";
pub(crate) const LIBRARY: &str = "library";
pub(crate) const ALIASES: &str = "the list of aliases of";

/// Ends a key of the form `prefix:name:hash:signature`, with the name in hexadecimal.
const WATCH_SUFFIX: &str = ":quorate:lost-writes:definition";

pub(crate) fn definition_name(kind: &str, name: &[u8]) -> String {
    format!("{kind} {}", name.escape_ascii())
}

pub(crate) fn index_name(db: usize, name: &[u8]) -> String {
    format!("index {} in database {db}", name.escape_ascii())
}

pub(crate) fn aliases_name(db: usize, index: &[u8]) -> String {
    format!("{ALIASES} {}", index_name(db, index))
}

impl Keyspace {
    /// The current text of all definitions.
    pub(crate) fn definitions(&self) -> Definitions {
        let mut all = Definitions::new();
        let mut add = |name: String, text: &[u8]| {
            all.entry(name).or_default().push_str(&text.escape_ascii().to_string())
        };

        for user in self.users().iter() {
            add(definition_name(USER, user.name()), &user.line());
        }
        for (name, value) in self.metadata() {
            if let Some(name) = name.strip_prefix("config.") {
                add(definition_name(SETTING, name.as_bytes()), value);
            }
        }
        for (name, library) in &self.scripts.libraries {
            add(definition_name(LIBRARY, name.as_bytes()), &library.code);
        }
        for (db, line) in self.search_indexes().commands() {
            add(index_name(db, &line[1]), &line.join(&b' '));
        }
        for (db, alias, index) in self.search_indexes().aliases() {
            add(aliases_name(db, index), &[alias, b" "].concat());
        }
        all
    }

    /// The end of the keys that watch a definition as it is now. The hash is keyed, because texts may be
    /// secret.
    pub(crate) fn watch_suffix_of(&self, name: &[u8]) -> String {
        let text = self.definitions().remove(&*String::from_utf8_lossy(name));
        let hash = text.map_or(0, |text| self.settings.rules.hash(text.as_bytes()));
        format!(":{}:{hash:x}:{}{WATCH_SUFFIX}", hex::encode(name), self.signature_of(name))
    }

    /// The signature in a key that watches a definition. Such a WATCH costs the size of all definitions
    /// during apply, so only administrators can ask for one.
    fn signature_of(&self, name: &[u8]) -> String {
        format!("{:x}", self.settings.rules.hash(&[&self.meta.hash_key, name].concat()))
    }

    /// Whether a key stands for a definition that has another text now.
    pub(in crate::state) fn has_watched_definition_changed(&self, key: &[u8]) -> bool {
        let Some(fields) = key.strip_suffix(WATCH_SUFFIX.as_bytes()) else { return false };
        let mut fields = fields.rsplit(|byte| *byte == b':');
        let Some(signature) = fields.next() else { return false };
        let _hash = fields.next();
        let Some(Ok(name)) = fields.next().map(hex::decode) else { return false };

        // The signature is checked before the costly text is built.
        self.level().watches_definitions
            && signature == self.signature_of(&name).as_bytes()
            && !key.ends_with(self.watch_suffix_of(&name).as_bytes())
    }
}
