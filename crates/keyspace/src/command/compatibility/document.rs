//! Generates `docs/reference/redis-commands.md`.

use std::fmt::Write;

use super::{Entry, Support, entries};
use crate::command::{Group, lookup};

/// The text before the tables.
const INTRODUCTION: &str = concat!(include_str!("introduction.md"), include_str!("newer.md"));

/// The sections of the page.
const SECTIONS: &[(Group, &str)] = &[
    (Group::String, "Strings"),
    (Group::Bitmap, "Bitmaps"),
    (Group::Hyperloglog, "HyperLogLog"),
    (Group::List, "Lists"),
    (Group::Set, "Sets"),
    (Group::Hash, "Hashes"),
    (Group::SortedSet, "Sorted sets"),
    (Group::Geo, "Geospatial"),
    (Group::Stream, "Streams"),
    (Group::Json, "JSON"),
    (Group::Bloom, "Bloom filters"),
    (Group::Cuckoo, "Cuckoo filters"),
    (Group::Search, "Search"),
    (Group::Generic, "Keys"),
    (Group::Scripting, "Scripts and functions"),
    (Group::Transactions, "Transactions"),
    (Group::Connection, "Connections"),
    (Group::Pubsub, "Publish and subscribe"),
    (Group::Server, "Server"),
    (Group::Cluster, "Cluster"),
    (Group::Sentinel, "Sentinel"),
];

/// The expected contents of `docs/reference/redis-commands.md`.
#[must_use]
pub fn markdown() -> String {
    let mut out = INTRODUCTION.to_owned();
    overview(&mut out);
    for (group, title) in SECTIONS {
        group_table(&mut out, *group, title);
    }
    extra_subcommands(&mut out);
    out
}

fn overview(out: &mut String) {
    out.push_str(
        "\n\
                  ## Commands\n\
                  \n\
                  All commands and subcommands of Redis 7.2, and the newer ones that Quorate supports, by \
                  group:\n\
                  \n",
    );
    out.push_str("| group | complete | partial | absent |\n|---|---|---|---|\n");
    for (group, title) in SECTIONS {
        let link = format!("[{title}](#{})", title.to_ascii_lowercase().replace(' ', "-"));
        row(out, &link, entries().filter(|entry| entry.group == *group));
    }
    row(out, "all", entries());
}

fn row<'a>(out: &mut String, name: &str, entries: impl Iterator<Item = &'a Entry>) {
    let (mut complete, mut partial, mut absent) = (0, 0, 0);
    for entry in entries {
        match entry.state {
            Support::Complete => complete += 1,
            Support::Partial => partial += 1,
            Support::Absent => absent += 1,
        }
    }
    // Writing to a String cannot fail.
    let _ = writeln!(out, "| {name} | {complete} | {partial} | {absent} |");
}

fn group_table(out: &mut String, group: Group, title: &str) {
    let _ = write!(out, "\n### {title}\n\n| command | | |\n|---|---|---|\n");
    for entry in entries().filter(|entry| entry.group == group) {
        let state = match entry.state {
            Support::Complete => "complete",
            Support::Partial => "partial",
            Support::Absent => "absent",
        };
        let _ = writeln!(out, "| `{}` | {state} | {} |", display_name(entry.name), sentence(entry.note));
    }
}

/// Lists the subcommands that Redis lacks (QUORATE) or does not report (DEBUG).
fn extra_subcommands(out: &mut String) {
    for (title, container) in [("DEBUG subcommands", "debug"), ("QUORATE subcommands", "quorate")] {
        let _ = write!(out, "\n### {title}\n\n| command | |\n|---|---|\n");
        let containers = lookup(container.as_bytes()).into_iter();
        for sub in containers.flat_map(|command| command.subcommands) {
            let _ = writeln!(out, "| `{}` | {} |", display_name(sub.name), sub.summary);
        }
    }
}

fn display_name(name: &str) -> String {
    name.to_ascii_uppercase().replace('|', " ")
}

/// Turns a note into a sentence. The notes of absent commands are error fragments, without a capital letter
/// or a full stop.
fn sentence(note: &str) -> String {
    let Some(first) = note.chars().next() else { return String::new() };
    let end = if note.ends_with('.') { "" } else { "." };
    format!("{}{}{end}", first.to_ascii_uppercase(), &note[first.len_utf8()..])
}
