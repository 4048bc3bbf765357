//! docs/reference/redis-commands.md matches the command table.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test that reads a document")]

use std::collections::BTreeMap;
use std::path::Path;

use quorate_keyspace::command::{
    Command, Group,
    compatibility::{Support, entries, markdown},
    resolve, table,
};

#[test]
fn the_document_follows_the_lists() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/redis-commands.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, markdown()).unwrap();
    }
    let document = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(document == markdown(), "docs/reference/redis-commands.md is out of date: run `make docs`");
}

/// The commands of the table, without what Redis does not have: QUORATE, and the words behind DEBUG, which
/// are no commands of their own there.
fn in_table() -> BTreeMap<&'static str, &'static Command> {
    let all = table::all()
        .chain(table::session_only())
        .flat_map(|command| std::iter::once(command).chain(command.subcommands));
    let of_redis =
        all.filter(|command| !["quorate", "debug|"].iter().any(|own| command.name.starts_with(own)));
    of_redis.map(|command| (command.name, command)).collect()
}

#[test]
fn every_command_has_one_row() {
    let (table, document) = (in_table(), markdown());
    for entry in entries() {
        let name = entry.name;
        assert_eq!(table.contains_key(name), entry.state != Support::Absent, "{name} is {:?}", entry.state);
        assert!(entry.state == Support::Complete || !entry.note.is_empty(), "{name}: why?");
        assert!(!entry.note.contains(['|', '\n']), "{name}: its note breaks the document's table");
    }
    for name in table.keys().map(|name| name.to_uppercase().replace('|', " ")) {
        let rows =
            ["complete", "partial"].map(|state| document.matches(&format!("| `{name}` | {state} |")).count());
        assert_eq!(rows[0] + rows[1], 1, "{name}: has its group a section?");
    }
}

#[test]
fn the_list_is_whole() {
    let table = in_table();
    let is_newer = |name: &str| table.get(name).is_some_and(|command| command.since > "7.3");
    let count = |group: Group| {
        let of_7_2: Vec<_> =
            entries().filter(|entry| entry.group == group && !is_newer(entry.name)).collect();
        (of_7_2.iter().filter(|entry| !entry.name.contains('|')).count(), of_7_2.len())
    };
    // Commands, and with their subcommands, of Redis 7.2.
    assert_eq!(count(Group::String), (22, 22));
    assert_eq!(count(Group::Hash), (16, 16));
    assert_eq!(count(Group::SortedSet), (35, 35));
    assert_eq!(count(Group::Stream), (15, 25));
    assert_eq!(entries().filter(|entry| !entry.name.contains('|') && !is_newer(entry.name)).count(), 242);
}

#[test]
fn what_is_not_there_says_so() {
    let text = |line: &str| {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        resolve(&args).unwrap_err().text().to_owned()
    };
    let table = in_table();
    for entry in entries() {
        if entry.state != Support::Absent {
            continue;
        }
        // A container that is not there speaks for what may follow it.
        let is_heard = entry.name.split_once('|').is_none_or(|(container, _)| table.contains_key(container));
        let said = text(&entry.name.replace('|', " "));
        let expected = format!(" is not implemented in Quorate: {}", entry.note);
        assert!(said.starts_with("ERR "), "{said}");
        assert!(!is_heard || said.ends_with(&expected), "{said}");
    }
    assert_eq!(
        text("sEntinel masters"),
        "ERR SENTINEL is not implemented in Quorate: failover is built in: no other software watches the \
         nodes"
    );
    assert!(text("CLUSTER RESET").starts_with("ERR CLUSTER RESET is not implemented in Quorate: "));
    assert!(text("TS.GET a").starts_with("ERR unknown command 'TS.GET'"));
    assert!(text("CLUSTER NOPE").starts_with("ERR unknown subcommand 'NOPE'"));
}
