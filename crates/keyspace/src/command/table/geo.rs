//! Geospatial commands.

use super::{BASE, arg, block, categories, flags, key, key_flags, one_of, range, token};
use crate::command::{Argument, BeginSearch, Command, FindKeys, Group, Handler, KeySpec, geo};

const UNIT: Argument =
    one_of("unit", &[token("m", "M"), token("km", "KM"), token("ft", "FT"), token("mi", "MI")]);
const ORDER: Argument = one_of("order", &[token("asc", "ASC"), token("desc", "DESC")]).optional();
const COUNT: Argument =
    block("count-block", &[arg("count", "integer").after("COUNT"), token("any", "ANY").optional()])
        .optional();
const STORE: Argument =
    one_of("store", &[key("storekey", 1).after("STORE"), key("storedistkey", 2).after("STOREDIST")])
        .optional();
const FROM: Argument = one_of(
    "from",
    &[
        arg("member", "string").after("FROMMEMBER"),
        block("fromlonlat", &[arg("longitude", "double"), arg("latitude", "double")]).after("FROMLONLAT"),
    ],
)
.optional();
const BY: Argument = one_of(
    "by",
    &[
        block("circle", &[arg("radius", "double").after("BYRADIUS"), UNIT]),
        block("box", &[arg("width", "double").after("BYBOX"), arg("height", "double"), UNIT]),
        block(
            "polygon",
            &[
                arg("num-vertices", "integer").after("BYPOLYGON"),
                block("vertex", &[arg("longitude", "double"), arg("latitude", "double")]).multiple(),
            ],
        ),
    ],
);

/// The destination key after `word`, if that is the last STORE or STOREDIST. Options start at index `OPTIONS`.
const fn stored_after<const OPTIONS: usize, const DISTANCES: bool>(word: &'static str) -> KeySpec {
    KeySpec {
        flags: key_flags!(OW UPDATE),
        begin: BeginSearch::CustomKeyword(word, OPTIONS as i64, geo::stored_position::<OPTIONS, DISTANCES>),
        find: FindKeys::Range { last: 0, step: 1 },
    }
}

pub(super) static GEO: &[Command] = &[
    Command {
        name: "geoadd",
        arity: -5,
        flags: flags!(WRITE DENYOOM),
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        categories: categories!(GEO),
        since: "3.2.0",
        complexity: "O(log(N)) for each member",
        summary: "Adds places to a sorted set, or changes where they are.",
        group: Group::Geo,
        arguments: &[
            key("key", 0),
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            token("change", "CH").optional(),
            block("data", &[arg("longitude", "double"), arg("latitude", "double"), arg("member", "string")])
                .multiple(),
        ],
        handler: Handler::Write(geo::geoadd),
        ..BASE
    },
    Command {
        name: "geodist",
        arity: -4,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(GEO),
        since: "3.2.0",
        complexity: "O(log(N))",
        summary: "Tells the distance of two places.",
        group: Group::Geo,
        arguments: &[key("key", 0), arg("member1", "string"), arg("member2", "string"), UNIT.optional()],
        handler: Handler::Read(geo::geodist),
        ..BASE
    },
    Command {
        name: "geohash",
        arity: -2,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(GEO),
        since: "3.2.0",
        complexity: "O(log(N)) for each member asked for",
        summary: "Returns the geohashes of places.",
        group: Group::Geo,
        arguments: &[key("key", 0), arg("member", "string").optional().multiple()],
        handler: Handler::Read(geo::geohash),
        ..BASE
    },
    Command {
        name: "geopos",
        arity: -2,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(GEO),
        since: "3.2.0",
        complexity: "O(log(N)) for each member asked for",
        summary: "Returns the coordinates of places.",
        group: Group::Geo,
        arguments: &[key("key", 0), arg("member", "string").optional().multiple()],
        handler: Handler::Read(geo::geopos),
        ..BASE
    },
    Command {
        name: "georadius",
        arity: -6,
        flags: flags!(WRITE DENYOOM MOVABLEKEYS),
        keys: &[
            range(1, 0, 1, key_flags!(RO ACCESS)),
            stored_after::<6, false>("STORE"),
            stored_after::<6, true>("STOREDIST"),
        ],
        categories: categories!(GEO),
        since: "3.2.0",
        complexity: "O(N+M*log(M)) for N members in the cells around the shape, M of which lie within",
        summary: "Returns or stores the places within a distance from a point.",
        group: Group::Geo,
        arguments: &[
            key("key", 0),
            arg("longitude", "double"),
            arg("latitude", "double"),
            arg("radius", "double"),
            UNIT,
            token("withcoord", "WITHCOORD").optional(),
            token("withdist", "WITHDIST").optional(),
            token("withhash", "WITHHASH").optional(),
            COUNT,
            ORDER,
            STORE,
        ],
        handler: Handler::Write(geo::georadius),
        ..BASE
    },
    Command {
        name: "georadius_ro",
        arity: -6,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(GEO),
        since: "3.2.10",
        complexity: "O(N+M*log(M)) for N members in the cells around the shape, M of which lie within",
        summary: "Returns the places within a distance from a point.",
        group: Group::Geo,
        arguments: &[
            key("key", 0),
            arg("longitude", "double"),
            arg("latitude", "double"),
            arg("radius", "double"),
            UNIT,
            token("withcoord", "WITHCOORD").optional(),
            token("withdist", "WITHDIST").optional(),
            token("withhash", "WITHHASH").optional(),
            COUNT,
            ORDER,
        ],
        handler: Handler::Read(geo::georadius_ro),
        ..BASE
    },
    Command {
        name: "georadiusbymember",
        arity: -5,
        flags: flags!(WRITE DENYOOM MOVABLEKEYS),
        keys: &[
            range(1, 0, 1, key_flags!(RO ACCESS)),
            stored_after::<5, false>("STORE"),
            stored_after::<5, true>("STOREDIST"),
        ],
        categories: categories!(GEO),
        since: "3.2.0",
        complexity: "O(N+M*log(M)) for N members in the cells around the shape, M of which lie within",
        summary: "Returns or stores the places within a distance from a member.",
        group: Group::Geo,
        arguments: &[
            key("key", 0),
            arg("member", "string"),
            arg("radius", "double"),
            UNIT,
            token("withcoord", "WITHCOORD").optional(),
            token("withdist", "WITHDIST").optional(),
            token("withhash", "WITHHASH").optional(),
            COUNT,
            ORDER,
            STORE,
        ],
        handler: Handler::Write(geo::georadiusbymember),
        ..BASE
    },
    Command {
        name: "georadiusbymember_ro",
        arity: -5,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(GEO),
        since: "3.2.10",
        complexity: "O(N+M*log(M)) for N members in the cells around the shape, M of which lie within",
        summary: "Returns the places within a distance from a member.",
        group: Group::Geo,
        arguments: &[
            key("key", 0),
            arg("member", "string"),
            arg("radius", "double"),
            UNIT,
            token("withcoord", "WITHCOORD").optional(),
            token("withdist", "WITHDIST").optional(),
            token("withhash", "WITHHASH").optional(),
            COUNT,
            ORDER,
        ],
        handler: Handler::Read(geo::georadiusbymember_ro),
        ..BASE
    },
    Command {
        name: "geosearch",
        arity: -7,
        flags: flags!(READONLY),
        keys: &[range(1, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(GEO),
        since: "6.2.0",
        complexity: "O(N+M*log(M)) for N members in the cells around the shape, M of which lie within",
        summary: "Returns the places within a circle, a rectangle or a polygon.",
        group: Group::Geo,
        arguments: &[
            key("key", 0),
            FROM,
            BY,
            ORDER,
            COUNT,
            token("withcoord", "WITHCOORD").optional(),
            token("withdist", "WITHDIST").optional(),
            token("withhash", "WITHHASH").optional(),
        ],
        handler: Handler::Read(geo::geosearch),
        ..BASE
    },
    Command {
        name: "geosearchstore",
        arity: -8,
        flags: flags!(WRITE DENYOOM),
        keys: &[range(1, 0, 1, key_flags!(OW UPDATE)), range(2, 0, 1, key_flags!(RO ACCESS))],
        categories: categories!(GEO),
        since: "6.2.0",
        complexity: "O(N+M*log(M)) for N members in the cells around the shape, M of which lie within",
        summary: "Stores the places within a circle, a rectangle or a polygon.",
        group: Group::Geo,
        arguments: &[
            key("destination", 0),
            key("source", 1),
            FROM,
            BY,
            ORDER,
            COUNT,
            token("storedist", "STOREDIST").optional(),
        ],
        handler: Handler::Write(geo::geosearchstore),
        ..BASE
    },
];
