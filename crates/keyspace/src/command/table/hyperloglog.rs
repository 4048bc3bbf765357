//! HyperLogLog.

use super::*;
use crate::command::types::hyperloglog;

const HYPERLOGLOG: Family = Family::new(Group::Hyperloglog, categories!(HYPERLOGLOG), props!(OWN_KEYS_ONLY));

const ADD: Effects =
    Effects::verbatim(Region::Verbatim(Op::PfAdd)).change(Change::Accumulate).merge(Merge::Combines);
const MERGE: Effects = Effects::derived(&[("pfadd", NotifyFlags::STRING)]).change(Change::Union);

pub(super) static COMMANDS: &[Command] = &[
    write(
        HYPERLOGLOG,
        "pfadd",
        -2,
        flags!(WRITE DENYOOM FAST),
        ADD,
        Cost::ARGUMENTS.per_argument(352, 48),
        hyperloglog::pfadd,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
    .props(props!(ADDITIVE))
    .since("2.8.9")
    .complexity("O(N) in the number of elements named")
    .summary("Adds elements to a HyperLogLog.")
    .arguments(&[key("key", 0), arg("element", "string").optional().multiple()])
    .note("A command that changes no register leaves the encoding unchanged."),
    read(
        HYPERLOGLOG,
        "pfcount",
        -2,
        flags!(READONLY MAY_REPLICATE),
        Cost::estimated(estimates::hyperloglogs),
        hyperloglog::pfcount,
    )
    .keys(&[range(1, -1, 1, key_flags!(RW ACCESS))])
    .since("2.8.9")
    .complexity("O(N) in the number of keys, each of which takes some microseconds")
    .summary("Estimates how many different elements are in one or in any of several HyperLogLogs.")
    .arguments(&[key("key", 0).multiple()])
    .note("A pure read: it does not cache its estimate in the value."),
    write(
        HYPERLOGLOG,
        "pfdebug",
        3,
        flags!(WRITE DENYOOM ADMIN),
        Effects::VALUE,
        Cost::estimated(estimates::hyperloglogs),
        hyperloglog::pfdebug,
    )
    .keys(&[range(2, 0, 1, key_flags!(RW ACCESS))])
    .since("2.8.9")
    .summary("Shows the inside of a HyperLogLog.")
    .arguments(&[arg("subcommand", "string"), key("key", 0)]),
    write(
        HYPERLOGLOG,
        "pfmerge",
        -2,
        flags!(WRITE DENYOOM),
        MERGE,
        Cost::estimated(estimates::hyperloglogs),
        hyperloglog::pfmerge,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS INSERT)), range(2, -1, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY READS_DATA))
    .since("2.8.9")
    .complexity("O(N) in the number of keys, each of which takes some microseconds")
    .summary("Adds the elements of HyperLogLogs to one of them.")
    .arguments(&[key("destkey", 0), key("sourcekey", 1).optional().multiple()]),
    read(
        HYPERLOGLOG,
        "pfselftest",
        1,
        flags!(ADMIN),
        Cost::estimated(estimates::hyperloglog_test),
        hyperloglog::pfselftest,
    )
    .since("2.8.9")
    .complexity("O(1), some milliseconds")
    .summary("Checks the approximate counting."),
];
