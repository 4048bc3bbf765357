//! Geospatial commands.

use super::*;
use crate::command::types::geo;

const GEO: Family = Family::new(Group::Geo, categories!(GEO), props!(OWN_KEYS_ONLY));

const ADD: Effects =
    Effects::MEMBERS.lost(Repeat::Verbatim).region(Region::Positions).merge(Merge::Overwrites);
const RADIUS: Effects = Effects::store(&[("georadiusstore", NotifyFlags::SORTED_SET)]);
const SEARCH: Effects = Effects::store(&[("geosearchstore", NotifyFlags::SORTED_SET)]);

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

/// The destination key after `word`, if that is the last STORE or STOREDIST. Options start at index
/// `OPTIONS`.
const fn stored_after<const OPTIONS: usize, const DISTANCES: bool>(word: &'static str) -> KeySpec {
    KeySpec {
        flags: key_flags!(OW UPDATE),
        begin: BeginSearch::CustomKeyword(word, OPTIONS as i64, geo::stored_position::<OPTIONS, DISTANCES>),
        find: FindKeys::Range { last: 0, step: 1 },
    }
}

pub(super) static COMMANDS: &[Command] = &[
    write(GEO, "geoadd", -5, flags!(WRITE DENYOOM), ADD, Cost::ARGUMENTS, geo::geoadd)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .since("3.2.0")
        .complexity("O(log(N)) for each member")
        .summary("Adds places to a sorted set, or changes where they are.")
        .arguments(&[
            key("key", 0),
            one_of("condition", &[token("nx", "NX"), token("xx", "XX")]).optional(),
            token("change", "CH").optional(),
            block("data", &[arg("longitude", "double"), arg("latitude", "double"), arg("member", "string")])
                .multiple(),
        ]),
    read(GEO, "geodist", -4, flags!(READONLY), Cost::ARGUMENTS, geo::geodist)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("3.2.0")
        .complexity("O(log(N))")
        .summary("Tells the distance of two places.")
        .arguments(&[key("key", 0), arg("member1", "string"), arg("member2", "string"), UNIT.optional()])
        .note(
            "Sine and cosine are computed identically on every platform, so the last digit may differ from \
             Redis.",
        ),
    read(GEO, "geohash", -2, flags!(READONLY), Cost::ARGUMENTS, geo::geohash)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("3.2.0")
        .complexity("O(log(N)) for each member asked for")
        .summary("Returns the geohashes of places.")
        .arguments(&[key("key", 0), arg("member", "string").optional().multiple()]),
    read(GEO, "geopos", -2, flags!(READONLY), Cost::ARGUMENTS, geo::geopos)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("3.2.0")
        .complexity("O(log(N)) for each member asked for")
        .summary("Returns the coordinates of places.")
        .arguments(&[key("key", 0), arg("member", "string").optional().multiple()]),
    write(
        GEO,
        "georadius",
        -6,
        flags!(WRITE DENYOOM MOVABLEKEYS),
        RADIUS,
        Cost::estimated(geo::estimate_radius),
        geo::georadius,
    )
    .keys(&[
        range(1, 0, 1, key_flags!(RO ACCESS)),
        stored_after::<6, false>("STORE"),
        stored_after::<6, true>("STOREDIST"),
    ])
    .props(props!(HEAVY STORES_MUCH))
    .since("3.2.0")
    .complexity("O(N+M*log(M)) for N members in the cells around the shape, M of which lie within")
    .summary("Returns or stores the places within a distance from a point.")
    .arguments(&[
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
    ]),
    read(GEO, "georadius_ro", -6, flags!(READONLY), Cost::estimated(geo::estimate_radius), geo::georadius_ro)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY_FROM_8))
        .since("3.2.10")
        .complexity("O(N+M*log(M)) for N members in the cells around the shape, M of which lie within")
        .summary("Returns the places within a distance from a point.")
        .arguments(&[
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
        ]),
    write(
        GEO,
        "georadiusbymember",
        -5,
        flags!(WRITE DENYOOM MOVABLEKEYS),
        RADIUS,
        Cost::estimated(geo::estimate_radius_by_member),
        geo::georadiusbymember,
    )
    .keys(&[
        range(1, 0, 1, key_flags!(RO ACCESS)),
        stored_after::<5, false>("STORE"),
        stored_after::<5, true>("STOREDIST"),
    ])
    .props(props!(HEAVY STORES_MUCH))
    .since("3.2.0")
    .complexity("O(N+M*log(M)) for N members in the cells around the shape, M of which lie within")
    .summary("Returns or stores the places within a distance from a member.")
    .arguments(&[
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
    ]),
    read(
        GEO,
        "georadiusbymember_ro",
        -5,
        flags!(READONLY),
        Cost::estimated(geo::estimate_radius_by_member),
        geo::georadiusbymember_ro,
    )
    .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY_FROM_8))
    .since("3.2.10")
    .complexity("O(N+M*log(M)) for N members in the cells around the shape, M of which lie within")
    .summary("Returns the places within a distance from a member.")
    .arguments(&[
        key("key", 0),
        arg("member", "string"),
        arg("radius", "double"),
        UNIT,
        token("withcoord", "WITHCOORD").optional(),
        token("withdist", "WITHDIST").optional(),
        token("withhash", "WITHHASH").optional(),
        COUNT,
        ORDER,
    ]),
    read(GEO, "geosearch", -7, flags!(READONLY), Cost::estimated(geo::estimate_search), geo::geosearch)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(HEAVY_FROM_8))
        .since("6.2.0")
        .complexity("O(N+M*log(M)) for N members in the cells around the shape, M of which lie within")
        .summary("Returns the places within a circle, a rectangle or a polygon.")
        .arguments(&[
            key("key", 0),
            FROM,
            BY,
            ORDER,
            COUNT,
            token("withcoord", "WITHCOORD").optional(),
            token("withdist", "WITHDIST").optional(),
            token("withhash", "WITHHASH").optional(),
        ])
        .note("The last digit of a distance may differ from Redis."),
    write(
        GEO,
        "geosearchstore",
        -8,
        flags!(WRITE DENYOOM),
        SEARCH,
        Cost::estimated(geo::estimate_search),
        geo::geosearchstore,
    )
    .keys(&[range(1, 0, 1, key_flags!(OW UPDATE)), range(2, 0, 1, key_flags!(RO ACCESS))])
    .props(props!(HEAVY STORES_MUCH READS_DATA))
    .since("6.2.0")
    .complexity("O(N+M*log(M)) for N members in the cells around the shape, M of which lie within")
    .summary("Stores the places within a circle, a rectangle or a polygon.")
    .arguments(&[
        key("destination", 0),
        key("source", 1),
        FROM,
        BY,
        ORDER,
        COUNT,
        token("storedist", "STOREDIST").optional(),
    ]),
];
