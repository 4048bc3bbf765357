//! Lists.

use super::*;
use crate::command::types::lists;

const LIST: Family = Family::new(Group::List, categories!(LIST), props!(OWN_KEYS_ONLY));

const EDIT: Effects = Effects::verbatim(Region::List);
const REMOVE: Effects = EDIT.change(Change::RemoveElements);
const INSERT: Effects =
    Effects::verbatim(Region::Verbatim(Op::LInsert)).change(Change::Accumulate).merge(Merge::Combines);
const PUSH_FRONT: Effects =
    Effects::verbatim(Region::Verbatim(Op::LPush)).change(Change::Push).merge(Merge::Combines);
const PUSH_BACK: Effects = PUSH_FRONT.region(Region::Verbatim(Op::RPush));
const POP: Effects = EDIT.lost(Repeat::Elements);
const POP_ANY: Effects = POP.psync(Psync::Pop).split(Split::Pop);
const POP_MANY: Effects = POP_ANY.ends(Ends::Keyword);
const MOVE: Effects = POP.ends(Ends::Arguments).split(Split::Move);
const ROTATE: Effects = MOVE.ends(Ends::BackToFront);
const BLOCKING_MOVE: Effects = MOVE.psync(Psync::NonBlocking("LMOVE"));
const BLOCKING_ROTATE: Effects = ROTATE.psync(Psync::NonBlocking("RPOPLPUSH"));

/// One of the two ends of a list.
const fn end(name: &'static str) -> Argument {
    const ENDS: &[Argument] = &[token("left", "LEFT"), token("right", "RIGHT")];
    one_of(name, ENDS)
}

/// Keys whose `numkeys` argument is at `position`.
const fn numbered(position: usize) -> KeySpec {
    let find = FindKeys::KeyNum { number: 0, first: 1, step: 1 };
    KeySpec { flags: key_flags!(RW ACCESS DELETE), begin: BeginSearch::Index(position), find }
}

pub(super) static COMMANDS: &[Command] = &[
    write(LIST, "blmove", 6, flags!(WRITE DENYOOM BLOCKING), BLOCKING_MOVE, Cost::REPLY, lists::blmove)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW INSERT))])
        .props(props!(KEEPS_DATA))
        .since("6.2.0")
        .summary("Moves an element from one list to another; waits for one if there is none.")
        .arguments(&[
            key("source", 0),
            key("destination", 1),
            end("wherefrom"),
            end("whereto"),
            arg("timeout", "double"),
        ]),
    write(LIST, "blmpop", -5, flags!(WRITE BLOCKING MOVABLEKEYS), POP_MANY, Cost::REMOVAL, lists::blmpop)
        .keys(&[numbered(2)])
        .since("7.0.0")
        .complexity("O(N+M) where N is the number of keys given and M the number of elements returned")
        .summary("Takes elements from the first of several lists that has any; waits for some if none has.")
        .arguments(&[
            arg("timeout", "double"),
            arg("numkeys", "integer"),
            key("key", 0).multiple(),
            end("where"),
            arg("count", "integer").after("COUNT").optional(),
        ]),
    write(LIST, "blpop", -3, flags!(WRITE BLOCKING), POP_ANY.ends(Ends::Front), Cost::REMOVAL, lists::blpop)
        .keys(&[range(1, -2, 1, key_flags!(RW ACCESS DELETE))])
        .since("2.0.0")
        .complexity("O(N) in the number of keys given")
        .summary(
            "Takes the first element of the first of several lists that has any; waits for one if none has.",
        )
        .arguments(&[key("key", 0).multiple(), arg("timeout", "double")])
        .note(
            "Blocked clients are part of the replicated state, so they stay blocked across a leader change.",
        ),
    write(LIST, "brpop", -3, flags!(WRITE BLOCKING), POP_ANY.ends(Ends::Back), Cost::REMOVAL, lists::brpop)
        .keys(&[range(1, -2, 1, key_flags!(RW ACCESS DELETE))])
        .since("2.0.0")
        .complexity("O(N) in the number of keys given")
        .summary(
            "Takes the last element of the first of several lists that has any; waits for one if none has.",
        )
        .arguments(&[key("key", 0).multiple(), arg("timeout", "double")]),
    write(
        LIST,
        "brpoplpush",
        4,
        flags!(WRITE DENYOOM BLOCKING),
        BLOCKING_ROTATE,
        Cost::REPLY,
        lists::brpoplpush,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW INSERT))])
    .props(props!(KEEPS_DATA))
    .since("2.2.0")
    .summary("Moves the last element of a list to the beginning of another; waits for one if there is none.")
    .arguments(&[key("source", 0), key("destination", 1), arg("timeout", "double")]),
    read(LIST, "lindex", 3, flags!(READONLY), Cost::REPLY, lists::lindex)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .complexity("O(N/128) in the distance to the nearer end")
        .summary("Returns the element at an index of a list.")
        .arguments(&[key("key", 0), arg("index", "integer")]),
    write(LIST, "linsert", 5, flags!(WRITE DENYOOM), INSERT, Cost::REPLY, lists::linsert)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(HEAVY))
        .since("2.2.0")
        .complexity("O(N) in the number of elements up to the one looked for")
        .summary("Adds an element before or behind another one.")
        .arguments(&[
            key("key", 0),
            one_of("where", &[token("before", "BEFORE"), token("after", "AFTER")]),
            arg("pivot", "string"),
            arg("element", "string"),
        ]),
    read(LIST, "llen", 2, flags!(READONLY FAST), Cost::ARGUMENTS, lists::llen)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .summary("Tells the length of a list.")
        .arguments(&[key("key", 0)]),
    write(LIST, "lmove", 5, flags!(WRITE DENYOOM), MOVE, Cost::REPLY, lists::lmove)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW INSERT))])
        .props(props!(LARGE_REPLY))
        .since("6.2.0")
        .summary("Moves an element from one list to another.")
        .arguments(&[key("source", 0), key("destination", 1), end("wherefrom"), end("whereto")]),
    write(LIST, "lmpop", -4, flags!(WRITE MOVABLEKEYS), POP_MANY, Cost::REMOVAL, lists::lmpop)
        .keys(&[numbered(1)])
        .since("7.0.0")
        .complexity("O(N+M) where N is the number of keys given and M the number of elements returned")
        .summary("Takes elements from the first of several lists that has any.")
        .arguments(&[
            arg("numkeys", "integer"),
            key("key", 0).multiple(),
            end("where"),
            arg("count", "integer").after("COUNT").optional(),
        ]),
    write(LIST, "lpop", -2, flags!(WRITE FAST), POP.ends(Ends::Front), Cost::REMOVAL, lists::lpop)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE))])
        .complexity("O(N) in the number of elements returned")
        .summary("Takes elements from the beginning of a list.")
        .arguments(&[key("key", 0), arg("count", "integer").optional()]),
    read(LIST, "lpos", -3, flags!(READONLY), Cost::REPLY, lists::lpos)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY))
        .since("6.0.6")
        .complexity("O(N) in the number of elements compared")
        .summary("Returns the indices of elements that are equal to one.")
        .arguments(&[
            key("key", 0),
            arg("element", "string"),
            arg("rank", "integer").after("RANK").optional(),
            arg("num-matches", "integer").after("COUNT").optional(),
            arg("len", "integer").after("MAXLEN").optional(),
        ]),
    write(LIST, "lpush", -3, flags!(WRITE DENYOOM FAST), PUSH_FRONT, Cost::ARGUMENTS, lists::lpush)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(ADDITIVE))
        .complexity("O(1) for each element")
        .summary("Adds elements at the beginning of a list.")
        .arguments(&[key("key", 0), arg("element", "string").multiple()]),
    write(LIST, "lpushx", -3, flags!(WRITE DENYOOM FAST), PUSH_FRONT, Cost::ARGUMENTS, lists::lpushx)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .since("2.2.0")
        .complexity("O(1) for each element")
        .summary("Adds elements at the beginning of a list that exists.")
        .arguments(&[key("key", 0), arg("element", "string").multiple()]),
    read(LIST, "lrange", 4, flags!(READONLY), Cost::REPLY, lists::lrange)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .complexity("O(N) in the number of elements up to the last one returned")
        .summary("Returns a part of a list.")
        .arguments(&[key("key", 0), arg("start", "integer"), arg("stop", "integer")]),
    write(LIST, "lrem", 4, flags!(WRITE), REMOVE, Cost::REPLY.stores_nothing(), lists::lrem)
        .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
        .props(props!(HEAVY))
        .complexity("O(N) in the length of the list")
        .summary("Removes elements that are equal to one.")
        .arguments(&[key("key", 0), arg("count", "integer"), arg("element", "string")]),
    write(
        LIST,
        "lset",
        4,
        flags!(WRITE DENYOOM),
        EDIT.change(Change::SetElement),
        Cost::ARGUMENTS,
        lists::lset,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
    .complexity("O(N/128) in the distance to the nearer end")
    .summary("Replaces the element at an index of a list.")
    .arguments(&[key("key", 0), arg("index", "integer"), arg("element", "string")]),
    write(
        LIST,
        "ltrim",
        4,
        flags!(WRITE),
        EDIT.change(Change::Trim).merge(Merge::Combines),
        Cost::REMOVAL,
        lists::ltrim,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW DELETE))])
    .complexity("O(N) in the number of elements dropped")
    .summary("Drops the elements outside of a range of indices.")
    .arguments(&[key("key", 0), arg("start", "integer"), arg("stop", "integer")]),
    write(LIST, "rpop", -2, flags!(WRITE FAST), POP.ends(Ends::Back), Cost::REMOVAL, lists::rpop)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE))])
        .complexity("O(N) in the number of elements returned")
        .summary("Takes elements from the end of a list.")
        .arguments(&[key("key", 0), arg("count", "integer").optional()]),
    write(LIST, "rpoplpush", 3, flags!(WRITE DENYOOM), ROTATE, Cost::REPLY, lists::rpoplpush)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(RW INSERT))])
        .props(props!(LARGE_REPLY))
        .since("1.2.0")
        .summary("Moves the last element of a list to the beginning of another.")
        .arguments(&[key("source", 0), key("destination", 1)]),
    write(LIST, "rpush", -3, flags!(WRITE DENYOOM FAST), PUSH_BACK, Cost::ARGUMENTS, lists::rpush)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .props(props!(ADDITIVE))
        .complexity("O(1) for each element")
        .summary("Adds elements at the end of a list.")
        .arguments(&[key("key", 0), arg("element", "string").multiple()]),
    write(LIST, "rpushx", -3, flags!(WRITE DENYOOM FAST), PUSH_BACK, Cost::ARGUMENTS, lists::rpushx)
        .keys(&[range(1, 0, 1, key_flags!(RW INSERT))])
        .since("2.2.0")
        .complexity("O(1) for each element")
        .summary("Adds elements at the end of a list that exists.")
        .arguments(&[key("key", 0), arg("element", "string").multiple()]),
];
