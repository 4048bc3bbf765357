//! The commands and options of cluster version 7 that come from Redis 8 and Valkey, and `FLUSHALL ... SLOTS`.

use crate::replica::Replica;
use crate::transcript::check;

#[test]
fn bitop_pads_shorter_sources_with_zeros() {
    // In bits: a 0110_0111 0111_1000, b 0110_0011, c 0110_0110.
    check(
        r#"
        MSET a gx b c c f => +OK
        BITOP DIFF d a b => 2
        BITFIELD d GET u8 0 GET u8 8 => [4, 120]
        BITOP DIFF1 d b a c => 2
        BITFIELD d GET u8 0 GET u8 8 => [4, 120]
        BITOP ANDOR d a b missing => 2
        BITFIELD d GET u8 0 GET u8 8 => [99, 0]
        BITOP ONE d a b c => 2
        BITFIELD d GET u8 0 GET u8 8 => [0, 120]
        BITOP ONE d b c => 1
        BITFIELD d GET u8 0 => [5]
        BITOP ONE d missing => 0
        EXISTS d => 0
        BITOP andor d a => -ERR BITOP ANDOR must be called with at least two source keys.
        "#,
    );
}

#[test]
fn a_polygon_may_be_concave_or_larger_than_a_hemisphere() {
    check(
        r#"
        GEOADD g 1 1 west 5 5 notch 9 1 east 170 60 far => 4
        GEOSEARCH g BYPOLYGON 5 0 0 10 0 10 10 4 2 0 10 ASC => ["west", "east"]
        GEOSEARCHSTORE d g BYPOLYGON 4 -179 -80 179 -80 179 80 -179 80 => 4
        GEOSEARCH g BYPOLYGON 3 1 1 1 1 1 1 => []
        GEOSEARCH g BYPOLYGON 4 0 0 1 1 2 0 => -ERR GEOSEARCH BYPOLYGON must have at least 3 vertices
        GEOSEARCH g BYPOLYGON 3 0 0 1 1 2 0 FROMMEMBER west => -ERR syntax error
        "#,
    );
}

#[test]
fn a_flush_of_slots_leaves_the_other_slots() {
    // The slots of b, c and a are 3300, 7365 and 15495.
    check(
        r#"
        MSET a 1 b 2 c 3 {a}x 4 => +OK
        FLUSHDB SLOTS 3301 7364 => +OK
        DBSIZE => 4
        FLUSHALL ASYNC SLOTS 0 3300 15495 15495 => +OK
        KEYS * => ["c"]
        FLUSHALL SLOTS => -ERR syntax error
        FLUSHALL SLOTS 0 16383 1 => -ERR syntax error
        FLUSHALL SLOTS 0 16384 => -ERR Invalid or out of range slot
        FLUSHALL SLOTS 0 16383 5 4 => -ERR the first slot of a range is greater than its last
        CLUSTERSCAN 0 SLOT 7365 => ["0", ["c"]]
        CLUSTERSCAN 0 SLOT 7366 => ["0", []]
        SCAN 0 SLOT 7365 => -ERR syntax error
        "#,
    );
}

#[test]
fn a_flush_of_slots_takes_many_keys_and_only_its_database() {
    let mut r = Replica::new(7);
    for db in [0, 1] {
        (0..2500).for_each(|n| drop(r.run(db, &format!("MSET {{a}}{n} 1 {{b}}{n} 1"))));
    }
    r.run(1, "FLUSHDB SLOTS 15495 15495");
    assert_eq!([r.run(0, "DBSIZE"), r.run(1, "DBSIZE")], ["5000", "2500"]);
}

#[test]
fn a_flush_of_slots_ends_their_leases_and_is_captured() {
    let mut r = Replica::new(7);
    r.run(0, "XADD {b}changes 1-1 f v");
    r.run(0, "SET a 1");
    assert_eq!(r.run(0, "XCFGSET {b}changes CAPTURE *"), "+OK");
    let leases = ["{a}leased", "{b}leased"].map(|key| (key, r.run(0, &format!("GETLEASE {key} 60000"))));
    r.run(0, "FLUSHALL SLOTS 15495 15495");
    let changes = r.run(0, "XRANGE {b}changes (1-1 +");
    assert_eq!(changes.matches(r#"["event", "flushslots", "db", "0"]"#).count(), 1, "{changes}");
    let is_stored = leases.map(|(key, lease)| {
        let token =
            lease.split(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty()).expect("a token");
        r.run(0, &format!("SET {key} v IFTOKEN {token}")) == "+OK"
    });
    assert_eq!(is_stored, [false, true]);
}

#[test]
fn cluster_version_6_has_none_of_them() {
    let lines = [
        "BITOP ONE d a",
        "GEOSEARCH g BYPOLYGON 3 0 0 1 1 2 0",
        "FLUSHALL SLOTS 0 1",
        "CLUSTERSCAN 0",
        "SCRIPT SHOW 6b1bf486c81ceb7edf3c093f4c48582e38c0e791",
        "ACL SETUSER u +script|show",
        "ACL SETUSER u +client|capa",
        "ACL SETUSER u +hotkeys",
        "ACL DRYRUN default SYNC",
    ];
    for level in [6, 7] {
        let mut r = Replica::at_level(level, 7);
        for line in lines {
            let reply = r.run(0, line);
            assert_eq!(reply.starts_with("-ERR"), level == 6, "{line} at version {level}: {reply}");
        }
        let listed = r.run(0, "COMMAND LIST");
        for name in ["clusterscan", "script|show", "psync"] {
            assert_eq!(listed.contains(name), level == 7, "{name} at version {level}");
        }
    }
}
