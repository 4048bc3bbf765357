//! The DUMP formats of streams.

use quorate_keyspace::rdb;

use super::{KEY, beside, build_in, built, dump, extract, restore_key, run_list};
use crate::replica::{Replica, restore};

const PRODUCER: &str = "XADD K IDMP shop 17 * f v";
const RETENTION: &str = "XADD K IDMP shop 17 * f v; XCFGSET K MAXLEN 70 MAXAGE 9000";
const RELEASED: &str =
    "XADD K 1 f v; XGROUP CREATE K all 0; XREADGROUP GROUP all me STREAMS K >; XNACK K all FAIL IDS 1 1-0";
const TRIMMED: &str = "XADD K 1 f v; XADD K 2 f v; XADD K 3 f v; XGROUP CREATE K late 1; XTRIM K MAXLEN 1";

/// The type and the version of a payload.
fn format(payload: &[u8]) -> (u8, u8) {
    (payload[0], payload[payload.len() - 10])
}

#[test]
fn a_stream_gets_the_oldest_format_that_holds_it() {
    for (build, of_dump, of_fallback) in [
        ("XADD K 1 f v", (21, 11), (19, 10)),
        (TRIMMED, (21, 11), (19, 10)),
        (RELEASED, (27, 14), (19, 10)),
        (PRODUCER, (27, 14), (27, 14)),
        ("XADD K IDMP shop 17 * f v; +100000; PING", (21, 11), (19, 10)),
        (RETENTION, (161, 17), (161, 17)),
    ] {
        let r = built(build);
        assert_eq!((format(&dump(&r, KEY)), format(&extract(&r, "10").1)), (of_dump, of_fallback), "{build}");
    }
}

#[test]
fn level_6_dumps_streams_as_before_and_key_restore_does_not() {
    for build in [PRODUCER, RETENTION, RELEASED, TRIMMED] {
        let mut old = Replica::at_level(6, 1);
        build_in(&mut old, build);
        let (payload, whole) = (dump(&old, KEY), dump(&built(build), KEY));
        assert_eq!(format(&payload), (21, 11), "{build}");
        assert!(payload != whole && payload == extract(&old, "11").1, "{build}");
        assert_eq!(old.keyspace.dump_whole(0, KEY.as_bytes()).unwrap().payload, Some(whole), "{build}");
    }
}

#[test]
fn level_6_restores_what_it_did_before() {
    let mut old = Replica::at_level(6, 1);
    assert_eq!(restore_key(&mut old, KEY, &dump(&built(TRIMMED), KEY)), "+OK");
    assert!(!run_list(&mut old, (0, KEY), "XSUB K late")[0].starts_with("-LOST"));

    let payload = dump(&built(RETENTION), KEY);
    assert_eq!(restore_key(&mut old, KEY, &payload), "-ERR Bad data format");
    let (without, retention) = rdb::split_retention(&payload).unwrap();
    assert_eq!((&without, retention), (&dump(&built(PRODUCER), KEY), [70, 9000]));
    assert_eq!(restore_key(&mut old, KEY, &without), "+OK");
}

/// `XSETID` can lower the last ID, so that a later entry of a producer gets the same ID as an earlier one, or
/// a lower ID.
#[test]
fn producers_survive_a_lowered_last_id() {
    const RETRIES: &str =
        "XADD K IDMP shop 1 * f v; XADD K IDMP shop 2 * f v; XADD K IDMP shop 3 * f v; XLEN K";
    for level in [6, 7] {
        let mut r = Replica::at_level(level, 1);
        build_in(
            &mut r,
            "XADD K 1700000009000 f v; XADD K IDMP shop 1 * f v; XTRIM K MAXLEN 0; XSETID K 1; XADD K IDMP shop 2 * f v;
             XTRIM K MAXLEN 0; XSETID K 1; XADD K IDMP shop 3 * f v",
        );
        let expected = run_list(&mut r, (0, KEY), RETRIES);
        assert_eq!(expected[3], "1");
        r.keyspace = restore(&r.snapshot());
        assert_eq!(run_list(&mut r, (0, KEY), RETRIES), expected);

        let mut other = beside(&r);
        let payload = r.keyspace.dump_whole(0, KEY.as_bytes()).unwrap().payload.unwrap();
        assert_eq!(restore_key(&mut other, KEY, &payload), "+OK");
        assert_eq!(run_list(&mut other, (0, KEY), RETRIES), expected);

        r.time_ms += 200_000;
        assert_eq!(run_list(&mut r, (0, KEY), RETRIES)[3], "4", "all three have expired");
    }
}
