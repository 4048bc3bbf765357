//! The definitions and aliases of search indexes. Every log has all of them, like the users. The indexes
//! themselves are not replicated.
//!
//! A [`Catalog`] is encoded as its indexes and then its aliases. Integers are LEB128, and byte strings have a
//! length prefix.
//!
//! ```text
//! index  0, database, name, the arguments of FT.CREATE as one string of strings
//! alias  1, database, alias, name of the index
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::index_definition::Definition;
use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_array, take_bytes, take_varint};

use crate::state::keyspace::Keyspace;
use crate::state::storage::changes::Effect;

/// The limits apply to all databases together.
const INDEXES_MAX: usize = 1000;
const ALIASES_MAX: usize = 1000;
const BYTES_MAX: usize = 4 << 20;

const INDEX: u8 = 0;
const ALIAS: u8 = 1;

/// Client libraries compare the whole text.
pub const UNKNOWN_INDEX: CommandError = CommandError::fixed("Unknown index name");

/// A database and a name.
type Name = (usize, Arc<[u8]>);

/// The definitions and aliases of all databases. Within a database, no alias has the name of an index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog {
    indexes: BTreeMap<Name, Stored>,
    aliases: BTreeMap<Name, Arc<[u8]>>,
    /// The total size of the encoded definitions.
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Stored {
    definition: Arc<Definition>,
    encoded: Arc<[u8]>,
}

impl PartialEq for Stored {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Eq for Stored {}

impl Catalog {
    /// Whether there is no index.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }

    /// The approximate memory of the definitions.
    pub(in crate::state) fn memory_bytes(&self) -> usize {
        /// The memory of a definition, parsed and encoded, for each of its encoded bytes.
        const BYTES_PER_BYTE: usize = 8;
        self.bytes * BYTES_PER_BYTE
    }

    /// The definitions with their databases, by database and name.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &Arc<Definition>)> {
        self.indexes.iter().map(|((db, _), stored)| (*db, &stored.definition))
    }

    /// The database, the alias and the index name of each alias.
    pub fn aliases(&self) -> impl Iterator<Item = (usize, &[u8], &[u8])> {
        self.aliases.iter().map(|((db, alias), name)| (*db, &**alias, &**name))
    }

    /// The definition with this name or alias.
    #[must_use]
    pub fn resolve(&self, db: usize, name: &[u8]) -> Option<&Arc<Definition>> {
        Definition::check_name(name).ok()?;
        let name = (db, name.into());
        let stored =
            self.indexes.get(&name).or_else(|| self.indexes.get(&(db, self.aliases.get(&name)?.clone())));
        stored.map(|stored| &stored.definition)
    }

    /// The commands that create all indexes and aliases, with their databases.
    pub(crate) fn commands(&self) -> impl Iterator<Item = (usize, Vec<Vec<u8>>)> {
        let indexes =
            self.iter().map(|(db, index)| (db, [vec![b"FT.CREATE".into()], index.to_args()].concat()));
        indexes.chain(
            self.aliases()
                .map(|(db, alias, name)| (db, vec![b"FT.ALIASADD".into(), alias.into(), name.into()])),
        )
    }

    /// Adds or replaces a definition.
    pub(crate) fn set(&mut self, db: usize, definition: Definition) -> Result<(), CommandError> {
        let mut encoded = Vec::new();
        definition.to_args().iter().for_each(|arg| put_bytes(&mut encoded, arg));
        self.store(db, Stored { definition: Arc::new(definition), encoded: encoded.into() })
    }

    fn store(&mut self, db: usize, new: Stored) -> Result<(), CommandError> {
        let name = (db, new.definition.name[..].into());
        let old = self.indexes.get(&name);
        if old.is_none() && self.indexes.len() == INDEXES_MAX {
            return Err(CommandError::new(format!(
                "ERR a cluster can have at most {INDEXES_MAX} search indexes"
            )));
        }
        let bytes = self.bytes + new.encoded.len() - old.map_or(0, |old| old.encoded.len());
        if bytes > BYTES_MAX {
            return Err(CommandError::new(format!(
                "ERR the definitions of all search indexes together are limited to {BYTES_MAX} bytes"
            )));
        }
        self.bytes = bytes;
        self.indexes.insert(name, new);
        Ok(())
    }

    /// Removes the indexes that `is_meant` selects by database and name, and their aliases.
    pub(crate) fn remove(&mut self, is_meant: impl Fn(usize, &[u8]) -> bool) {
        self.indexes.retain(|(db, name), _| !is_meant(*db, name));
        self.aliases.retain(|(db, _), name| !is_meant(*db, name));
        self.bytes = self.indexes.values().map(|stored| stored.encoded.len()).sum();
    }

    /// Adds an alias, or moves it to another index.
    pub(crate) fn set_alias(&mut self, db: usize, alias: &[u8], name: &[u8]) -> Result<(), CommandError> {
        Definition::check_name(alias)?;
        let ((_, name), _) = self.indexes.get_key_value(&(db, name.into())).ok_or(UNKNOWN_INDEX)?;
        let alias = (db, alias.into());
        if self.indexes.contains_key(&alias) {
            return Err(CommandError::fixed("Alias conflicts with an existing index name"));
        }
        if !self.aliases.contains_key(&alias) && self.aliases.len() == ALIASES_MAX {
            return Err(CommandError::new(format!(
                "ERR a cluster can have at most {ALIASES_MAX} aliases of search indexes"
            )));
        }
        self.aliases.insert(alias, name.clone());
        Ok(())
    }

    pub(crate) fn remove_alias(&mut self, db: usize, alias: &[u8]) {
        self.aliases.remove(&(db, alias.into()));
    }

    /// An empty catalog has no bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let indexes = self.indexes.iter().map(|(name, stored)| (INDEX, name, &stored.encoded));
        let aliases = self.aliases.iter().map(|(alias, name)| (ALIAS, alias, name));
        let mut out = Vec::new();
        for (kind, (db, name), value) in indexes.chain(aliases) {
            out.push(kind);
            put_varint(&mut out, *db as u64);
            put_bytes(&mut out, name);
            put_bytes(&mut out, value);
        }
        out
    }

    /// Decodes a catalog. It shares the unchanged definitions with `old`, so that their indexes are not
    /// rebuilt.
    pub(crate) fn decode(mut bytes: &[u8], old: &Self) -> Result<Self, DecodeError> {
        let mut new = Self::default();
        while !bytes.is_empty() {
            let [kind] = take_array(&mut bytes)?;
            let db = usize::from(u16::try_from(take_varint(&mut bytes)?).map_err(|_| DecodeError)?);
            let (name, value) = (take_bytes(&mut bytes)?, take_bytes(&mut bytes)?);
            let known = old.indexes.get(&(db, name.into())).filter(|old| *old.encoded == *value);
            let added = match (kind, known) {
                _ if new.resolve(db, name).is_some() => return Err(DecodeError),
                (INDEX, Some(known)) => new.store(db, known.clone()),
                (INDEX, None) => new.store(db, Stored::decode(name, value)?),
                (ALIAS, _) => new.set_alias(db, name, value),
                _ => return Err(DecodeError),
            };
            added.map_err(|_| DecodeError)?;
        }
        Ok(new)
    }
}

impl Stored {
    fn decode(name: &[u8], encoded: &[u8]) -> Result<Self, DecodeError> {
        let (mut args, mut rest) =
            (Vec::new(), Some(encoded).filter(|all| all.len() <= BYTES_MAX).ok_or(DecodeError)?);
        while !rest.is_empty() {
            args.push(take_bytes(&mut rest)?);
        }
        let definition =
            Definition::parse(&args).ok().filter(|parsed| parsed.name == name).ok_or(DecodeError)?;
        Ok(Self { definition: Arc::new(definition), encoded: encoded.into() })
    }
}

impl Keyspace {
    /// The definitions of the search indexes. The pointer differs after each change. A definition keeps its
    /// pointer until it changes.
    #[must_use]
    pub fn search_indexes(&self) -> &Arc<Catalog> {
        &self.meta.indexes
    }

    /// Replaces the catalog, as the effect of a command.
    pub(crate) fn set_search_indexes(&mut self, catalog: Catalog) {
        self.record_change(Effect::SearchIndexes, 0, (catalog.bytes + catalog.aliases.len()) as u64);
        self.note_config_change();
        self.replace_search_indexes(Arc::new(catalog));
    }

    /// Installs the encoded catalog of another log or region, except for the databases that this cluster
    /// lacks.
    pub(crate) fn install_search_indexes(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        if bytes != self.meta.indexes.encode() {
            let mut catalog = Catalog::decode(bytes, &self.meta.indexes)?;
            catalog.remove(|db, _| db >= self.databases());
            self.set_search_indexes(catalog);
        }
        Ok(())
    }
}
