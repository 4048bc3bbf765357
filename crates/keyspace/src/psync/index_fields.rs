//! Search indexes and their aliases as auxiliary fields of an RDB file. `quorate export` and `import` read
//! them, and Redis ignores them.
//!
//! The value of a field is a RESP array: the database, and then the arguments of FT.CREATE or FT.ALIASADD.

use quorate_resp::encode_command;

use crate::state::keyspace::Keyspace;

/// The name of the field that defines an index.
pub const INDEX_FIELD: &str = "quorate-index";
/// The name of the field that defines an alias.
pub const ALIAS_FIELD: &str = "quorate-index-alias";

/// The name and the value of each field. The indexes precede the aliases.
#[must_use]
pub fn index_fields(keyspace: &Keyspace) -> Vec<(&'static str, Vec<u8>)> {
    let catalog = keyspace.search_indexes();
    let indexes = catalog.iter().map(|(db, definition)| (INDEX_FIELD, encode(db, definition.to_args())));
    let aliases = catalog
        .aliases()
        .map(|(db, alias, name)| (ALIAS_FIELD, encode(db, vec![alias.to_vec(), name.to_vec()])));
    indexes.chain(aliases).collect()
}

fn encode(db: usize, mut args: Vec<Vec<u8>>) -> Vec<u8> {
    let mut value = Vec::new();
    args.insert(0, db.to_string().into_bytes());
    encode_command(&mut value, &args);
    value
}
