//! Search indexes. An index name is not a key, so any node answers for the whole database.

use super::*;
use crate::command::server::search_indexes;

const DEFINE: Family =
    Family::new(Group::Search, categories!(SEARCH), props!(EVERY_SHARD PRIMARY_REGION AUDITED));
const QUERY: Family = Family::new(Group::Search, categories!(SEARCH), props!(NOT_IN_SNAPSHOT));

const CATALOG: Effects = Effects::VALUE.split(Split::AllShards(|_| false));
/// Client tracking does not cover the results.
const UNCACHED: &[&str] = &["dont_cache"];

const INDEX: Argument = arg("index", "string");
const ALIAS: Argument = arg("alias", "string");
const COUNT: Argument = arg("count", "integer");
const COUNTED: &[Argument] = &[COUNT, arg("value", "string").multiple()];
const FIELDS: Argument = block(
    "field",
    &[
        arg("identifier", "string"),
        arg("name", "string").after("AS").optional(),
        one_of(
            "type",
            &[
                token("text", "TEXT"),
                token("tag", "TAG"),
                token("numeric", "NUMERIC"),
                token("geo", "GEO"),
                block(
                    "vector",
                    &[
                        one_of("algorithm", &[token("flat", "FLAT"), token("hnsw", "HNSW")]),
                        block("attributes", COUNTED),
                    ],
                )
                .after("VECTOR"),
            ],
        ),
        arg("option", "string").optional().multiple(),
    ],
)
.multiple();
const LIMIT: Argument = block("limit", &[arg("offset", "integer"), COUNT]).after("LIMIT").optional();
const PARAMS: Argument = list("params", "PARAMS");
const TIMEOUT: Argument = arg("milliseconds", "integer").after("TIMEOUT").optional();
const DIALECT: Argument = arg("dialect", "integer").after("DIALECT").optional();
const LANGUAGE: Argument = arg("language", "string").after("LANGUAGE").optional();
const SCORER: Argument = arg("scorer", "string").after("SCORER").optional();

/// An option with a count and that many values.
const fn list(name: &'static str, keyword: &'static str) -> Argument {
    block(name, COUNTED).after(keyword).optional()
}

const fn define(name: &'static str, arity: i32, flags: Flags, run: WriteFn) -> Command {
    write(DEFINE, name, arity, flags, CATALOG, Cost::ARGUMENTS, run)
        .level(8)
        .since("8.0.0")
        .complexity("O(N) in the number of indexes and aliases")
}

const fn query(name: &'static str, arity: i32, flags: Flags, search: SearchCommand) -> Command {
    session(QUERY, name, arity, flags).search(search).level(8).since("8.0.0").tips(UNCACHED)
}

pub(super) static COMMANDS: &[Command] = &[
    read(QUERY, "ft._list", 1, flags!(READONLY), Cost::REPLY, search_indexes::list)
        .level(8)
        .props(props!(FIRST_SHARD))
        .since("8.0.0")
        .complexity("O(N) in the number of indexes")
        .summary("Returns the names of the search indexes of the database.")
        .tips(UNCACHED),
    query("ft.aggregate", -3, flags!(READONLY), SearchCommand::Aggregate)
        .complexity("O(N log N) in the number of matches")
        .summary("Groups, transforms and sorts the matches of a query.")
        .arguments(&[
            INDEX,
            arg("query", "string"),
            token("verbatim", "VERBATIM").optional(),
            token("addscores", "ADDSCORES").optional(),
            SCORER,
            list("load", "LOAD"),
            list("groupby", "GROUPBY"),
            block(
                "reduce",
                &[
                    arg("function", "string").after("REDUCE"),
                    block("arguments", COUNTED),
                    arg("name", "string").after("AS").optional(),
                ],
            )
            .optional()
            .multiple(),
            block("apply", &[arg("expression", "string").after("APPLY"), arg("name", "string").after("AS")])
                .optional()
                .multiple(),
            arg("condition", "string").after("FILTER").optional(),
            list("sortby", "SORTBY"),
            LIMIT,
            block(
                "cursor",
                &[
                    token("withcursor", "WITHCURSOR"),
                    COUNT.after("COUNT").optional(),
                    arg("idle-milliseconds", "integer").after("MAXIDLE").optional(),
                ],
            )
            .optional(),
            PARAMS,
            TIMEOUT,
            DIALECT,
        ]),
    define("ft.aliasadd", 3, flags!(WRITE DENYOOM), search_indexes::alias_add)
        .summary("Gives a search index another name.")
        .arguments(&[ALIAS, INDEX]),
    define("ft.aliasdel", 2, flags!(WRITE), search_indexes::alias_delete)
        .summary("Removes an alias of a search index.")
        .arguments(&[ALIAS]),
    define("ft.aliasupdate", 3, flags!(WRITE DENYOOM), search_indexes::alias_update)
        .summary("Creates an alias, or moves it to another search index.")
        .arguments(&[ALIAS, INDEX]),
    define("ft.alter", -5, flags!(WRITE DENYOOM), search_indexes::alter)
        .summary("Adds fields to a search index.")
        .arguments(&[INDEX, token("schema", "SCHEMA"), token("add", "ADD"), FIELDS])
        .note("Each node rebuilds the index. SKIPINITIALSCAN is refused."),
    define("ft.create", -5, flags!(WRITE DENYOOM), search_indexes::create)
        .summary("Defines a search index over hashes or JSON documents.")
        .arguments(&[
            INDEX,
            one_of("key-type", &[token("hash", "HASH"), token("json", "JSON")]).after("ON").optional(),
            list("prefixes", "PREFIX"),
            LANGUAGE,
            arg("score", "double").after("SCORE").optional(),
            arg("score-field", "string").after("SCORE_FIELD").optional(),
            list("stop-words", "STOPWORDS"),
            token("schema", "SCHEMA"),
            FIELDS,
        ])
        .note(
            "Works in any database. FILTER, TEMPORARY, SKIPINITIALSCAN, LANGUAGE_FIELD, PAYLOAD_FIELD, \
             PHONETIC, GEOSHAPE and SVS-VAMANA are refused. See [Search indexes](search-indexes.md).",
        ),
    container(QUERY, "ft.cursor", flags!(), CURSOR)
        .level(8)
        .since("8.0.0")
        .summary("Reads or deletes a cursor of FT.AGGREGATE."),
    session(DEFINE, "ft.dropindex", -2, flags!(WRITE))
        .or_write(CATALOG, Cost::REPLY, search_indexes::drop_index)
        .search(SearchCommand::DropIndex)
        .level(8)
        .categories(categories!(SEARCH DANGEROUS))
        .props(props!(NOT_IN_SNAPSHOT))
        .since("8.0.0")
        .complexity("O(N) in the number of documents with DD")
        .summary("Removes a search index and its aliases, and with DD also its keys.")
        .arguments(&[INDEX, token("delete-documents", "DD").optional()])
        .note("DD deletes in batches, and is refused in transactions and scripts."),
    query("ft.info", 2, flags!(READONLY), SearchCommand::Info)
        .complexity("O(N) in the number of fields")
        .summary("Returns the definition and the statistics of a search index.")
        .arguments(&[INDEX]),
    query("ft.search", -3, flags!(READONLY), SearchCommand::Search)
        .complexity("O(N) in the number of matches")
        .summary("Returns the keys that match a query, with their fields.")
        .arguments(&[
            INDEX,
            arg("query", "string"),
            token("nocontent", "NOCONTENT").optional(),
            token("verbatim", "VERBATIM").optional(),
            token("nostopwords", "NOSTOPWORDS").optional(),
            token("withscores", "WITHSCORES").optional(),
            list("inkeys", "INKEYS"),
            list("infields", "INFIELDS"),
            list("return", "RETURN"),
            arg("slop", "integer").after("SLOP").optional(),
            token("inorder", "INORDER").optional(),
            LANGUAGE,
            SCORER,
            block(
                "sortby",
                &[
                    arg("field", "string"),
                    one_of("order", &[token("asc", "ASC"), token("desc", "DESC")]).optional(),
                ],
            )
            .after("SORTBY")
            .optional(),
            LIMIT,
            PARAMS,
            TIMEOUT,
            DIALECT,
        ])
        .note("It sees every acknowledged write, or fails. See [Search commands](search-commands.md)."),
    query("ft.tagvals", 3, flags!(READONLY), SearchCommand::TagValues)
        .complexity("O(N) in the number of distinct tags")
        .summary("Returns the distinct values of a tag field.")
        .arguments(&[INDEX, arg("field", "string")]),
];

const CURSOR: &[Command] = &[
    query("ft.cursor|del", 4, flags!(READONLY NOSCRIPT), SearchCommand::CursorDelete)
        .summary("Deletes a cursor.")
        .arguments(&[INDEX, arg("cursor", "integer")]),
    read(QUERY, "ft.cursor|help", 2, flags!(LOADING STALE), Cost::REPLY, search_indexes::cursor_help)
        .level(8)
        .since("8.0.0")
        .summary("Lists the subcommands."),
    query("ft.cursor|read", -4, flags!(READONLY NOSCRIPT), SearchCommand::CursorRead)
        .complexity("O(N) in the number of returned rows")
        .summary("Returns the next rows of a cursor.")
        .arguments(&[INDEX, arg("cursor", "integer"), COUNT.after("COUNT").optional()]),
];
