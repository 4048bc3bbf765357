//! JSON documents.

use super::*;
use crate::command::types::json::{counted, reads, writes};

/// Passes a handler the steps that it may take.
macro_rules! counted {
    ($handler:path) => {
        |ctx, reply| counted(ctx.limits(), reply, |reply, steps| $handler(ctx, reply, steps))
    };
}

const JSON: Family = Family::new(Group::Json, categories!(JSON), props!(OWN_KEYS_ONLY));

const KEY: Argument = key("key", 0);
const PATH: Argument = arg("path", "string");
const VALUE: Argument = arg("json", "string");
const KEY_AND_PATH: &[Argument] = &[KEY, PATH.optional()];

const BY_PATH: &str =
    "O(log N) for each level of a path with one match; otherwise O(N) in the values visited";
const BY_VALUE: &str = "The cost of the path, plus O(N) in the size of the values";

const fn reading(name: &'static str, arity: i32, run: ReadFn) -> Command {
    read(JSON, name, arity, flags!(READONLY), Cost::METERED, run)
        .level(8)
        .since("8.0.0")
        .keys(const { &[range(1, 0, 1, key_flags!(RO ACCESS))] })
        .complexity(BY_PATH)
        .arguments(KEY_AND_PATH)
}

/// A write that also runs when memory is short.
const fn changing(name: &'static str, arity: i32, kind: JsonWrite, run: WriteFn) -> Command {
    write(JSON, name, arity, flags!(WRITE), Effects::json(kind), Cost::METERED.stores_nothing(), run)
        .level(8)
        .since("8.0.0")
        // A filter in the path reads the document.
        .keys(const { &[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))] })
        .complexity(BY_PATH)
        .arguments(KEY_AND_PATH)
}

/// A write that stores its argument at each match.
const fn growing(name: &'static str, arity: i32, kind: JsonWrite, run: WriteFn) -> Command {
    Command { flags: flags!(WRITE DENYOOM), cost: Cost::METERED, ..changing(name, arity, kind, run) }
        .props(props!(STORES_MUCH))
        .complexity(BY_VALUE)
}

pub(super) static COMMANDS: &[Command] = &[
    growing("json.arrappend", -4, JsonWrite::Append, counted!(writes::arrappend))
        .summary("Appends values to arrays.")
        .arguments(&[KEY, PATH, VALUE.multiple()]),
    reading("json.arrindex", -4, counted!(reads::arrindex))
        .props(props!(HEAVY))
        .complexity(BY_VALUE)
        .summary("Finds a value in arrays.")
        .arguments(&[
            KEY,
            PATH,
            VALUE,
            block("range", &[arg("start", "integer"), arg("stop", "integer").optional()]).optional(),
        ]),
    growing("json.arrinsert", -5, JsonWrite::Insert, counted!(writes::arrinsert))
        .summary("Inserts values into arrays.")
        .arguments(&[KEY, PATH, arg("index", "integer"), VALUE.multiple()]),
    reading("json.arrlen", -2, counted!(reads::arrlen)).summary("Counts the elements of arrays."),
    changing("json.arrpop", -2, JsonWrite::Pop, counted!(writes::arrpop))
        .props(props!(READS_DATA))
        .complexity(BY_VALUE)
        .summary("Removes and returns one element of each array.")
        .arguments(&[KEY, block("element", &[PATH, arg("index", "integer").optional()]).optional()]),
    changing("json.arrtrim", 5, JsonWrite::Trim, counted!(writes::arrtrim))
        .summary("Shortens arrays to a range.")
        .arguments(&[KEY, PATH, arg("start", "integer"), arg("stop", "integer")]),
    changing("json.clear", -2, JsonWrite::Clear, counted!(writes::clear))
        .summary("Empties arrays and objects, and sets numbers to 0."),
    container(JSON, "json.debug", flags!(), DEBUG_SUBCOMMANDS)
        .level(8)
        .since("8.0.0")
        .summary("Container for the inspection of documents."),
    changing("json.del", -2, JsonWrite::Delete, counted!(writes::del))
        .summary("Removes values from a document.")
        .note("The other members keep their order. Only the deletion of the root deletes the key."),
    changing("json.forget", -2, JsonWrite::Delete, counted!(writes::del))
        .summary("Another name for JSON.DEL."),
    reading("json.get", -2, counted!(reads::get))
        .complexity(BY_VALUE)
        .summary("Returns parts of a document as JSON text.")
        .arguments(&[
            KEY,
            arg("indent", "string").after("INDENT").optional(),
            arg("newline", "string").after("NEWLINE").optional(),
            arg("space", "string").after("SPACE").optional(),
            PATH.optional().multiple(),
        ]),
    growing("json.merge", -4, JsonWrite::Merge, counted!(writes::merge))
        .summary("Applies a JSON merge patch.")
        .arguments(&[KEY, PATH, VALUE])
        .note("Null members of the patch are also dropped where it creates a value, as RFC 7386 specifies."),
    reading("json.mget", -3, counted!(reads::mget))
        .keys(&[range(1, -2, 1, key_flags!(RO ACCESS))])
        .complexity(BY_VALUE)
        .summary("Reads one path in several documents.")
        .arguments(&[KEY.multiple(), PATH]),
    growing("json.mset", -4, JsonWrite::SetMany, counted!(writes::mset))
        .keys(&[range(1, -1, 3, key_flags!(RW ACCESS UPDATE))])
        .summary("Writes to several documents or paths atomically.")
        .arguments(&[block("triplet", &[KEY, PATH, VALUE]).multiple()])
        .note("The writes run in order. If one has no parent, the command fails and changes nothing."),
    changing("json.numincrby", 4, JsonWrite::Increment, counted!(writes::numincrby))
        .summary("Adds to numbers.")
        .arguments(&[KEY, PATH, arg("number", "double")]),
    changing("json.nummultby", 4, JsonWrite::Multiply, counted!(writes::nummultby))
        .summary("Multiplies numbers.")
        .arguments(&[KEY, PATH, arg("number", "double")]),
    reading("json.objkeys", -2, counted!(reads::objkeys))
        .complexity(BY_VALUE)
        .summary("Lists the member names of objects."),
    reading("json.objlen", -2, counted!(reads::objlen)).summary("Counts the members of objects."),
    reading("json.resp", -2, counted!(reads::resp))
        .complexity(BY_VALUE)
        .summary("Returns parts of a document as nested replies."),
    growing("json.set", -4, JsonWrite::Set, counted!(writes::set))
        .summary("Stores a document, or a part of one.")
        .arguments(&[
            KEY,
            PATH,
            VALUE,
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
        ])
        .partial("FPHA is refused."),
    growing("json.strappend", -3, JsonWrite::AppendText, counted!(writes::strappend))
        .summary("Appends to strings in a document.")
        .arguments(&[KEY, PATH.optional(), VALUE]),
    reading("json.strlen", -2, counted!(reads::strlen)).summary("Counts the bytes of strings in a document."),
    changing("json.toggle", 3, JsonWrite::Toggle, counted!(writes::toggle))
        .summary("Negates booleans.")
        .arguments(&[KEY, PATH]),
    reading("json.type", -2, counted!(reads::type_of)).summary("Names the types of values in a document."),
];

static DEBUG_SUBCOMMANDS: &[Command] = &[
    read(JSON, "json.debug|help", 2, flags!(LOADING STALE), Cost::REPLY, reads::debug_help)
        .level(8)
        .since("8.0.0")
        .summary("Lists the subcommands."),
    reading("json.debug|memory", -3, counted!(reads::debug_memory))
        .keys(&[range(2, 0, 1, key_flags!(RO ACCESS))])
        .summary("Estimates the memory of values in a document."),
];
