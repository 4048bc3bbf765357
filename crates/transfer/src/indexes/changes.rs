//! Executes the commands that change the definitions of indexes. Each is idempotent, because it is repeated
//! after a lost reply, and because FT.INFO is read later than the snapshot of a full sync.

use quorate_data::index_definition::Definition;
use quorate_resp::Value;

use crate::progress::{LeftOut, print_line, quote_key};

pub(super) const HAS_SYNONYMS: &str = "it has synonyms";

/// What a replicated command does to an index.
#[derive(Clone, Copy)]
pub(crate) enum Change {
    Create,
    Alter,
    Drop,
    /// FT.DROP, which deletes the documents by default.
    LegacyDrop,
    SetAlias,
    DeleteAlias,
    AddSynonyms,
}

const CHANGES: [(&str, Change); 14] = [
    ("ft.create", Change::Create),
    ("ft._createifnx", Change::Create),
    ("ft.alter", Change::Alter),
    ("ft._alterifnx", Change::Alter),
    ("ft.dropindex", Change::Drop),
    ("ft._dropindexifx", Change::Drop),
    ("ft.drop", Change::LegacyDrop),
    ("ft._dropifx", Change::LegacyDrop),
    ("ft.aliasadd", Change::SetAlias),
    ("ft._aliasaddifnx", Change::SetAlias),
    ("ft.aliasupdate", Change::SetAlias),
    ("ft.aliasdel", Change::DeleteAlias),
    ("ft._aliasdelifx", Change::DeleteAlias),
    ("ft.synupdate", Change::AddSynonyms),
];

impl Change {
    /// Looks up a command by its name in lower case. Redis 8 replicates these commands with a leading
    /// underscore.
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        let name = name.strip_prefix(b"_").unwrap_or(name);
        CHANGES.iter().find(|(known, _)| known.as_bytes() == name).map(|(_, change)| *change)
    }
}

type Call<'a> = dyn FnMut(&[&[u8]]) -> anyhow::Result<Value> + 'a;

/// The indexes of one database of the destination.
pub(crate) struct Indexes<'a> {
    /// Executes a command, and returns an error reply as a value.
    pub(crate) call: &'a mut Call<'a>,
    pub(crate) left_out: &'a LeftOut,
}

impl Indexes<'_> {
    /// `args` start with the name of the index or alias.
    pub(crate) fn apply(&mut self, change: Change, args: &[&[u8]]) -> anyhow::Result<()> {
        let name = args.first().copied().unwrap_or_default();
        let refusal = match change {
            Change::Create => match Definition::parse(args) {
                // An index that was made from FT.INFO may exist, and lack the option that is refused here.
                Err(error) => Some(error.to_string()),
                Ok(_) => self.execute(b"FT.CREATE", args, Some("already exists"))?,
            },
            Change::Alter => self.execute(b"FT.ALTER", args, Some("duplicate field"))?,
            Change::AddSynonyms => Some(HAS_SYNONYMS.to_owned()),
            Change::Drop => {
                return self
                    .drop_index(name, args.get(1).is_some_and(|option| option.eq_ignore_ascii_case(b"DD")));
            }
            Change::LegacyDrop => {
                return self.drop_index(name, args.get(1).is_none_or(|option| option.is_empty()));
            }
            Change::SetAlias => return self.set_alias(name, args),
            Change::DeleteAlias => return self.remove(b"FT.ALIASDEL", name, "does not exist"),
        };
        // A missing index fails searches, whereas a different one would give wrong results.
        refusal.map_or(Ok(()), |reason| {
            report(self.left_out, "index", name, &reason);
            self.drop_index(name, false)
        })
    }

    /// Never deletes documents: the index may cover keys here that it did not cover on the source. Current
    /// releases of the module replicate the deletions as commands of their own.
    fn drop_index(&mut self, name: &[u8], has_deleted_documents: bool) -> anyhow::Result<()> {
        if has_deleted_documents {
            print_line(format!(
                "WARNING: the source has dropped the search index {} with its documents. They remain here, \
                 unless it has also sent their deletions",
                quote_key(name)
            ));
        }
        self.remove(b"FT.DROPINDEX", name, "unknown index")
    }

    fn set_alias(&mut self, alias: &[u8], args: &[&[u8]]) -> anyhow::Result<()> {
        let Some(reason) = self.execute(b"FT.ALIASUPDATE", args, None)? else { return Ok(()) };
        report(self.left_out, "alias", alias, &reason);
        // It must not lead to its former index.
        self.apply(Change::DeleteAlias, &[alias])
    }

    fn remove(&mut self, command: &[u8], name: &[u8], if_missing: &str) -> anyhow::Result<()> {
        if let Some(error) = self.execute(command, &[name], Some(if_missing))? {
            print_line(format!(
                "WARNING: {} {} has failed: {error}",
                command.escape_ascii(),
                quote_key(name)
            ));
        }
        Ok(())
    }

    /// Returns the error of a command, unless it contains `if_repeated`.
    fn execute(
        &mut self,
        command: &[u8],
        args: &[&[u8]],
        if_repeated: Option<&str>,
    ) -> anyhow::Result<Option<String>> {
        let reply = (self.call)(&[&[command], args].concat())?;
        let is_failure = |error: &&str| if_repeated.is_none_or(|text| !error.to_lowercase().contains(text));
        Ok(reply.as_error().filter(is_failure).map(str::to_owned))
    }
}

pub(super) fn report(left_out: &LeftOut, what: &str, name: &[u8], reason: &str) {
    let reason = reason.replace(char::is_control, " ");
    left_out.record(&format!("the search {what} {}: {reason}", quote_key(name)), None);
}
