//! The records of released commands must not change: scripts can read them, and apply depends on them.

use quorate_data::level::behaviour;
use quorate_resp::Protocol;
use xxhash_rust::xxh3::xxh3_64;

use crate::command::admission::{is_audited, redacted_args};
use crate::command::invoke::speculation::uses_only_its_keys;
use crate::command::invoke::view_keys::has_undeclared_keys;
use crate::command::routing::{script_of, uses_undeclared_keys};
use crate::command::server::introspect;
use crate::command::{Command, Effects, Flags, Props, Region, flags_by_arguments, is_lease_command, table};
use crate::entry::growth::may_store_much;
use crate::{Reply, SlotMap, may_share_locks};

/// The lines whose arguments change an answer.
const FORMS: &str = "set k v GET, set k v IFEQ x, set k v IFTOKEN 1, delex k IFEQ x, bitfield k SET u8 0 1, \
     sort k BY w*, sort_ro k GET w*, zadd k CH 1 m, zadd k GT 1 m, zadd k NX INCR 1 m, once 1 1, once 1 1 \
     eval x 0, once 1 1 auth p, acl dryrun u auth p, command getkeys auth p, quorate at 1 auth p, hello 3 \
     AUTH u p, migrate h 1 k 0 1 AUTH p AUTH2 u p COPY";

/// A hash of `COMMAND INFO` and `COMMAND DOCS` at each cluster version up to `newest`.
fn introspection(command: &Command, newest: u16) -> u64 {
    let mut out = Vec::new();
    for level in (5..=newest).map(behaviour) {
        let reply = &mut Reply::new(&mut out, Protocol::Resp3);
        introspect::info(Some(command), level, reply);
        introspect::docs(command, level, reply);
    }
    xxh3_64(&out)
}

fn describe(command: &'static Command, args: &[&[u8]], newest: u16) -> String {
    let answers = [
        ("writes", command.is_write()),
        ("blocks", command.may_block(args)),
        ("own-keys", uses_only_its_keys(command, args)),
        ("shares-locks", may_share_locks(command, args)),
        ("other-keys", uses_undeclared_keys(command, args)),
        ("other-keys-in-view", has_undeclared_keys(command)),
        ("script", command.is_script()),
        ("has-sha", script_of(args).is_some()),
        ("lease", is_lease_command(command, args)),
        ("audited", is_audited(command)),
        ("stores-much", may_store_much(args)),
        ("heavy", command.has(Props::HEAVY)),
        ("needs-home", command.has(Props::NEEDS_HOME) && command.is_write()),
        ("primary-region", command.has(Props::PRIMARY_REGION)),
        ("in-scripts", command.in_scripts.is_some()),
    ];
    let line = redacted_args(command, args, |_| true).join(&b' ');
    let shards = SlotMap::even(4).shard_set(command, args);
    let mut words = vec![format!(
        "{}: {} {:016x} {shards:?}",
        line.escape_ascii(),
        command.level,
        introspection(command, newest)
    )];
    words.extend(answers.iter().filter(|(_, is_true)| *is_true).map(|(name, _)| (*name).to_owned()));
    words.extend(
        (5..=newest).filter_map(|level| {
            Some(flags_by_arguments(command, args, behaviour(level))?.bits().to_string())
        }),
    );
    if command.flags.intersects(Flags::WRITE | Flags::BLOCKING) && !command.flags.contains(Flags::INTERNAL) {
        let Effects { psync, lost, .. } = command.effects;
        let region = Region::released(&command.effects, args);
        words.push(format!("psync={psync:?} region={region:?} lost={lost:?}"));
    }
    words.join(" ")
}

/// The records of the commands that cluster version `newest` has.
fn records(newest: u16) -> Vec<String> {
    let all = table::all().chain(table::session_only()).chain(table::internal());
    let mut lines = Vec::new();
    for command in all
        .flat_map(|command| std::iter::once(command).chain(command.subcommands))
        .filter(|command| command.level <= newest)
    {
        let mut args = Vec::from_iter(command.name.split('|').map(str::as_bytes));
        args.resize(command.arity.unsigned_abs() as usize, b"1");
        lines.push(describe(command, &args, newest));
    }
    for form in FORMS.split(", ") {
        let args = Vec::from_iter(form.split(' ').map(str::as_bytes));
        lines.push(describe(crate::command::resolve(&args).unwrap(), &args, newest));
    }
    lines
}

#[test]
fn released_commands_are_unchanged() {
    for (newest, file) in [(7, include_str!("commands.txt")), (8, include_str!("commands-8.txt"))] {
        let lines = records(newest);
        let golden = Vec::from_iter(file.lines());
        lines.iter().zip(&golden).for_each(|(line, golden)| assert_eq!(line, golden));
        assert_eq!(lines.len(), golden.len());
    }
}
