//! The table of `rename-command`, and the replicated settings in which nodes publish theirs.

use std::collections::BTreeMap;

use quorate_data::varint::{put_bytes, take_bytes};

/// The replicated settings with this prefix and a node's id hold the table of that node.
pub const RENAMES_PREFIX: &str = "config.rename-command.";

/// Pairs of a real name and a new name. An empty new name disables the command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renames(pub(crate) Vec<(String, String)>);

impl Renames {
    /// A table of these pairs.
    #[must_use]
    pub const fn new(names: Vec<(String, String)>) -> Self {
        Self(names)
    }

    /// The tables that nodes have published, together.
    pub(crate) fn published(metadata: &BTreeMap<String, Vec<u8>>) -> Self {
        let settings = metadata.range(RENAMES_PREFIX.to_owned()..);
        let mut names = Vec::new();
        for (_, value) in settings.take_while(|(name, _)| name.starts_with(RENAMES_PREFIX)) {
            let mut rest = &value[..];
            let mut name = || Some(String::from_utf8_lossy(take_bytes(&mut rest).ok()?).into_owned());
            names.extend(std::iter::from_fn(|| Some((name()?, name()?))));
        }
        Self(names)
    }

    /// The value of the setting that publishes this table.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.0.iter().flat_map(|(old, new)| [old, new]).for_each(|name| put_bytes(&mut out, name.as_bytes()));
        out
    }

    /// Whether no command is renamed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
