//! The definitions of search indexes: their syntax, limits, permissions and replication.

use proptest::prelude::*;
use proptest::sample::select;
use quorate_data::index_definition::Definition;
use quorate_keyspace::batch::{BatchBuilder, Header};
use quorate_keyspace::command::resolve;
use quorate_keyspace::{Keyspace, SlotMap, take_step};

use crate::replica::{GatewayNode, Replica, describe, restore};
use crate::transcript::check;

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

/// All definitions and aliases, as text.
pub(crate) fn catalog(keyspace: &Keyspace) -> Vec<String> {
    let all = keyspace.search_indexes();
    let indexes = all.iter().map(|(db, index)| (db, index.to_args().join(&b' ')));
    let aliases = all.aliases().map(|(db, alias, name)| (db, [alias, name].join(&b'=')));
    indexes.chain(aliases).map(|(db, text)| format!("{db} {}", text.escape_ascii())).collect()
}

/// A replica with an index and an alias in each of two databases.
fn defined() -> Replica {
    let mut r = Replica::new(1);
    for db in [0, 3] {
        assert_eq!(r.run(db, "FT.CREATE i PREFIX 1 d: SCHEMA a TAG"), "+OK");
        assert_eq!(r.run(db, "FT.ALIASADD live i"), "+OK");
    }
    r
}

#[test]
fn indexes_and_aliases_share_their_names() {
    check(
        r#"
        FT.CREATE i SCHEMA a TAG => +OK
        FT.CREATE i SCHEMA b TAG => -Index already exists
        FT.CREATE j SCHEMA a TAG => +OK
        FT.ALIASADD live gone => -Unknown index name
        FT.ALIASADD j i => -Alias conflicts with an existing index name
        FT.ALIASADD live i => +OK
        FT.ALIASADD live j => -Alias already exists
        FT.ALIASADD second live => -Unknown index name
        FT.CREATE live SCHEMA a TAG => -Index already exists
        FT.ALTER live SCHEMA ADD b TEXT c GEO => +OK
        FT.ALTER i SCHEMA ADD d TAG c TAG => -Duplicate field in schema - c
        FT.ALTER i SCHEMA ADD d TAG => +OK
        FT.ALTER i SCHEMA ADD sortable TAG => -ERR a field cannot have the name of an option
        FT.ALTER gone SCHEMA ADD d TAG => -Unknown index name
        FT.ALIASUPDATE live j => +OK
        FT.ALIASUPDATE second j => +OK
        FT.ALIASDEL second => +OK
        FT.ALIASDEL j => -Alias does not exist
        FT._LIST => ["i", "j"]
        FT.DROPINDEX live DD => -ERR FT.DROPINDEX with DD cannot run in a transaction, a script, a job or ONCE
        FT.DROPINDEX live KEEP => -ERR syntax error
        FT.DROPINDEX live "" => +OK
        FT.DROPINDEX j => -Unknown index name
        FT.CREATE j SCHEMA a TAG => +OK
        FT.ALIASDEL live => -Alias does not exist
        EVAL return(redis.call('FT.DROPINDEX','i')) 0 => +OK
        FT._LIST => ["j"]
        DBSIZE => 0
        "#,
    );
}

/// Snapshots contain these forms.
#[test]
fn options_are_stored_in_one_order() {
    for (given, stored) in [
        (
            "score 1.0 stopwords 1 The nohl nofreqs language German prefix 2 a b schema t text sortable \
             nostem weight 2.0 weight numeric",
            "HASH PREFIX 2 a b LANGUAGE german NOFREQS NOHL STOPWORDS 1 the SCHEMA t TEXT WEIGHT 2 NOSTEM \
             SORTABLE weight NUMERIC",
        ),
        (
            "SCHEMA a TAG SORTABLE CASESENSITIVE INDEXMISSING INDEXEMPTY a AS b TEXT NOINDEX SORTABLE",
            "HASH PREFIX 1  SCHEMA a TAG SEPARATOR , CASESENSITIVE INDEXEMPTY INDEXMISSING SORTABLE UNF a AS \
             b TEXT SORTABLE NOINDEX",
        ),
        (
            "ON JSON SCORE 0.5 SCHEMA $.a[*] TAG $.v AS v VECTOR hnsw 10 dim 2 epsilon 0.01 type int8 \
             initial_cap 9 distance_metric ip",
            "JSON PREFIX 1  SCORE 0.5 SCHEMA $.a[*] TAG $.v AS v VECTOR HNSW 10 TYPE INT8 DIM 2 \
             DISTANCE_METRIC IP M 16 EF_CONSTRUCTION 200",
        ),
    ] {
        let mut r = Replica::new(1);
        assert_eq!(r.run(0, &format!("FT.CREATE i {given}")), "+OK");
        assert_eq!(catalog(&restore(&r.snapshot())), [format!("0 i ON {stored}")]);
    }
}

#[test]
fn an_error_names_its_cause() {
    let mut r = Replica::new(1);
    let fields = String::from_iter((0..1025).map(|n| format!(" f{n} TAG")));
    for (line, cause) in [
        ("FILTER @a>1 SCHEMA a TAG", "FILTER is not supported"),
        ("TEMPORARY 9 SCHEMA a TAG", "TEMPORARY is not supported"),
        ("SKIPINITIALSCAN SCHEMA a TAG", "SKIPINITIALSCAN is not supported"),
        ("LANGUAGE_FIELD l SCHEMA a TAG", "LANGUAGE_FIELD is not supported"),
        ("PAYLOAD_FIELD p SCHEMA a TAG", "PAYLOAD_FIELD is not supported"),
        ("LANGUAGE chinese SCHEMA a TAG", "chinese is not supported"),
        ("SCHEMA a TEXT PHONETIC dm:en", "PHONETIC is not supported"),
        ("SCHEMA a GEOSHAPE", "GEOSHAPE is not supported"),
        ("SCHEMA a VECTOR SVS-VAMANA 0", "SVS-VAMANA is not supported"),
        ("SCHEMA a WHAT", "Invalid field type for field `a`"),
        ("SCHEMA a TAG SEPARATOR ab", "SEPARATOR"),
        ("SCHEMA a TEXT WEIGHT inf", "WEIGHT"),
        ("SCHEMA a TAG NOINDEX INDEXMISSING", "both"),
        ("SCHEMA a VECTOR FLAT 4 TYPE FLOAT32 DIM 2", "DISTANCE_METRIC"),
        ("SCHEMA a VECTOR FLAT 4 DIM 2", "4 arguments"),
        ("SCHEMA a VECTOR FLAT 2 DIM 32769", "1 to 32768"),
        ("SCHEMA a VECTOR FLAT 2 M 8", "`M`"),
        ("SCHEMA a VECTOR HNSW 2 M 1", "2 to 512"),
        ("SCHEMA a VECTOR HNSW 2 EF_RUNTIME 0", "EF_RUNTIME"),
        ("PREFIX 9223372036854775807 SCHEMA a TAG", "0 to 128"),
        ("SCORE 2 SCHEMA a TAG", "SCORE"),
        ("ON JSON SCHEMA $.[ TAG", "JSONPath"),
        ("ON HASH SCHEMA", "missing"),
        ("ON HASH NOHL", "No schema"),
        (&format!("SCHEMA{fields}"), "1024 fields"),
        (&format!("SCHEMA {} TAG", "a".repeat(256 << 10)), "262144 bytes"),
    ] {
        let reply = r.run(0, &format!("FT.CREATE i {line}"));
        assert!(reply.starts_with('-') && reply.contains(cause), "{cause}: {reply}");
    }
    assert!(r.keyspace.search_indexes().is_empty());
}

proptest! {
    /// Otherwise a snapshot could not be loaded. Names that are also keywords are the risk.
    #[test]
    fn every_accepted_definition_is_read_back(
        fields in prop::collection::vec((
            select(
                &["a", "as", "text", "weight", "separator", "unf", "sortable", "nostem", "phonetic", ""][..]
            ),
            select(&["", " AS tag", " AS weight", " AS b"][..]),
            select(&["TEXT", "TAG", "NUMERIC", "VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2"][..]),
            select(
                &[
                    "",
                    "",
                    " SORTABLE",
                    " INDEXMISSING",
                    " WEIGHT 1e-320",
                    " SEPARATOR ;",
                    " NOINDEX SORTABLE UNF"
                ][..]
            ),
        ), 1..4),
    ) {
        let fields = Vec::from_iter(
            fields.iter().map(|(name, alias, kind, options)| format!("{name}{alias} {kind}{options}"))
        );
        let mut r = Replica::new(1);
        r.run(0, &format!("FT.CREATE whole SCHEMA {}", fields.join(" ")));
        r.run(0, "FT.CREATE altered SCHEMA first GEO");
        fields.iter().for_each(|field| drop(r.run(0, &format!("FT.ALTER altered SCHEMA ADD {field}"))));
        prop_assert!(restore(&r.snapshot()).search_indexes().iter().eq(r.keyspace.search_indexes().iter()));
    }
}

#[test]
fn the_catalog_is_bounded() {
    for (line, room, removal) in [
        ("FT.CREATE n# SCHEMA a TAG", 998, "FT.DROPINDEX n0"),
        ("FT.ALIASADD n# i", 998, "FT.ALIASDEL n0"),
        (&format!("FT.CREATE n# SCHEMA {} TAG", "a".repeat(250_000)), 16, "FT.DROPINDEX n0"),
    ] {
        let mut r = defined();
        assert_eq!((0..2000).find(|n| r.run(0, &line.replace('#', &n.to_string())) != "+OK"), Some(room));
        assert_eq!([r.run(0, removal), r.run(0, line)], ["+OK"; 2]);
        r.keyspace.check_reload().unwrap();
    }
}

#[test]
fn only_removals_run_without_memory() {
    let mut r = defined();
    for (line, reply) in [
        ("FT.CREATE j SCHEMA a TAG", "-OOM"),
        ("FT.ALTER i SCHEMA ADD b TAG", "-OOM"),
        ("FT.ALIASDEL live", "+OK"),
        ("FT.DROPINDEX i", "+OK"),
    ] {
        let (mut batch, mut node) = (BatchBuilder::new(), GatewayNode::default());
        batch.command(0, &words(line));
        r.apply_payload(&batch.finish(&Header { memory_short: true, ..r.header() }), &mut node);
        assert!(describe(&node.replies[0]).starts_with(reply), "{line}");
    }
}

#[test]
pub(crate) fn a_flush_drops_the_definitions_of_its_databases() {
    for (line, kept) in [
        ("FLUSHALL ASYNC", ""),
        ("FLUSHDB", "3"),
        ("FLUSHDB SLOTS 0 9 DROPINDEXES", "3"),
        ("FLUSHALL SLOTS 0 16383", "03"),
        ("SWAPDB 0 1", "03"),
    ] {
        let mut r = defined();
        let mut wanted = catalog(&r.keyspace);
        wanted.retain(|entry| kept.contains(&entry[..1]));
        assert_eq!(r.run(0, line), "+OK");
        assert_eq!(catalog(&r.keyspace), wanted, "{line}");
    }
    assert_eq!(Replica::at_level(7, 1).run(0, "FLUSHDB SLOTS 0 9 DROPINDEXES"), "-ERR syntax error");
}

#[test]
pub(crate) fn one_selector_must_cover_all_keys_of_each_prefix() {
    let mut r = Replica::new(1);
    for (prefixes, rules, access) in [
        ("1 d:", "~d:*", "rw"),
        ("1 d:", "~[a-d]?**", "rw"),
        ("1 d:", "%R~d*", "r"),
        ("1 d:", "%R~* %W~d:*", "rw"),
        ("1 d:", "%W~d:*", ""),
        ("1 d:", "~d: ~d:9* ~d:?* ~*:", ""),
        ("1 d*", r"~d\* ~d[* ~*[a-]*", ""),
        ("2 d: e:", "~d:* ~e:*", "rw"),
        ("2 d: e:", "~d:* (+@all ~e:*)", ""),
        ("1 d:", "(+get ~d:*)", ""),
        ("1 d:", "-@all (+ft.search ~d:*)", "rw"),
        ("1 d:", "~* -@search", ""),
        ("0", "%R~*", "r"),
        ("0", "~?*", ""),
    ] {
        assert_eq!(r.run(0, &format!("ACL SETUSER u reset on +@all {rules}")), "+OK");
        let index = Definition::parse(&words(&format!("i PREFIX {prefixes} SCHEMA a TAG"))).unwrap();
        let (user, line) = (r.keyspace.users().get(b"u").unwrap().number(), words("FT.SEARCH i *"));
        let may = |writes| {
            r.keyspace.check_index_access(user, resolve(&line).unwrap(), &line, &index, writes).is_ok()
        };
        assert_eq!([false, true].map(may), ['r', 'w'].map(|kind| access.contains(kind)), "{rules}");
    }
}

#[test]
fn a_user_cannot_change_the_indexes_of_other_keys() {
    let mut r = defined();
    r.run(0, "ACL SETUSER u on +@all ~own:*");
    for (line, reply) in [
        ("FT.CREATE own SCHEMA a TAG", "-NOPERM"),
        ("FT.CREATE own PREFIX 1 own: SCHEMA a TAG", "+OK"),
        ("FT.ALTER live SCHEMA ADD b TAG", "-NOPERM"),
        ("FT.DROPINDEX i", "-NOPERM"),
        ("EVAL return(redis.call('FT.DROPINDEX','i')) 0", "-NOPERM"),
        ("FT.ALIASADD mine i", "-NOPERM"),
        ("FT.ALIASADD mine own", "+OK"),
        ("FT.ALIASUPDATE mine i", "-NOPERM"),
        ("FT.ALIASUPDATE live own", "-NOPERM"),
        ("FT.ALIASDEL live", "-NOPERM"),
        ("FT.DROPINDEX mine", "+OK"),
    ] {
        let mut batch = BatchBuilder::new();
        batch.command_by(r.keyspace.users().get(b"u").unwrap().number(), 0, &words(line));
        assert!(r.apply(batch)[0].starts_with(reply), "{line}");
    }
    assert_eq!(catalog(&r.keyspace), catalog(&defined().keyspace));
}

#[test]
fn every_log_and_node_gets_the_definitions() {
    let (first, slot_map) = (defined().keyspace, SlotMap::even(2));
    let without_data = first.shard_metadata().into_snapshot((0, 0), first.level().level);
    for copy in [restore(&without_data), first.empty_shard(1, &slot_map)] {
        assert_eq!(catalog(&copy), catalog(&first));
    }
    let without_indexes = Replica::new(1).keyspace.empty_shard(1, &slot_map);
    let logs = [first.shared_state(), without_indexes.shared_state()].into_iter().collect();
    for steps in [first.shard_bootstrap_steps(&slot_map), first.resync_steps(&logs, 1, Some(&slot_map))] {
        let (mut other, mut steps) = (Replica::new(1), &steps[..]);
        other.run(0, "FT.CREATE dropped SCHEMA a TAG");
        while let Some(step) = take_step(&mut steps).unwrap() {
            if step.args[0] == b"\0indexes" {
                other.run_args(step.db, &step.args);
            }
        }
        assert_eq!(catalog(&other.keyspace), catalog(&first));
    }
}

#[test]
fn a_failed_atomic_transaction_keeps_the_definitions() {
    let mut r = defined();
    let before = r.keyspace.search_indexes().clone();
    let reply = r.exec(&[], &["ATOMIC", "FLUSHALL", "FT.CREATE j SCHEMA a TAG", "FT.DROPINDEX i"]);
    assert!(reply.contains("Unknown index name"), "{reply}");
    assert!(std::sync::Arc::ptr_eq(&before, r.keyspace.search_indexes()));
}
