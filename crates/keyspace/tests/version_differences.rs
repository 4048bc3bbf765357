//! Commands whose behaviour differs between cluster versions, tested on both sides of each difference (R12).

use crate::replica::Replica;

/// The replies to the same commands at cluster versions 5 and 6.
fn both(lines: &[&str]) -> [String; 2] {
    [5, 6].map(|level| {
        let mut r = Replica::at_level(level, 7);
        lines.iter().map(|line| r.run(0, line)).last().expect("some lines")
    })
}

/// The lag of the only group of stream `s`, from XINFO.
fn lag(r: &mut Replica) -> String {
    let groups = r.run(0, "XINFO GROUPS s");
    groups.rsplit_once("\"lag\", ").expect("a lag").1.trim_end_matches(']').to_owned()
}

#[test]
fn the_lag_of_a_group_is_what_it_has_yet_to_read() {
    let steps = [
        // After how many entries are read, what is taken away, and what is left to read.
        (2, "XDEL s 1-0 2-0 3-0", "1"),
        (1, "XTRIM s MAXLEN 1", "1"),
        (2, "XTRIM s MAXLEN 0", "0"),
        (0, "XDEL s 2-0", "3"),
        (3, "XDEL s 4-0", "0"),
        (4, "XDEL s 2-0", "0"),
    ];
    let reported = |level| {
        steps.map(|(read, line, _)| {
            let mut r = Replica::at_level(level, 7);
            (1..5).for_each(|n| assert!(r.run(0, &format!("XADD s {n}-0 f v")).ends_with("-0\"")));
            r.run(0, "XGROUP CREATE s g 0");
            if read > 0 {
                r.run(0, &format!("XREADGROUP GROUP g me COUNT {read} STREAMS s >"));
            }
            r.run(0, line);
            lag(&mut r)
        })
    };
    assert_eq!(reported(6), steps.map(|(_, _, left)| left));
    assert_ne!(reported(5), steps.map(|(_, _, left)| left));
}

#[test]
fn the_lag_is_counted_from_either_end_of_a_long_stream() {
    let mut r = Replica::new(7);
    (1..=1000).for_each(|n| drop(r.run(0, &format!("XADD s {n}-0 f v"))));
    r.run(0, "XGROUP CREATE s g 0");
    for n in [1, 150, 333, 600, 999] {
        r.run(0, &format!("XDEL s {n}-0"));
    }
    for (last, expected) in
        [(0, 995), (1, 995), (100, 896), (149, 847), (150, 847), (600, 399), (950, 49), (1000, 0)]
    {
        r.run(0, &format!("XGROUP SETID s g {last}-0"));
        assert_eq!(lag(&mut r), expected.to_string(), "behind {last}");
    }
}

#[test]
fn scripts_that_are_used_stay() {
    for (level, stays) in [(5, false), (6, true)] {
        let mut r = Replica::at_level(level, 7);
        r.run_args(0, &[b"EVAL", b"return 'often'", b"0"]);
        let sha = r.run_args(0, &[b"EVAL", b"return redis.sha1hex(\"return 'often'\")", b"0"]);
        let sha = sha.trim_matches('"');
        let mut answer = String::new();
        for n in 0..600 {
            r.run_args(0, &[b"EVAL", format!("return {n}").as_bytes(), b"0"]);
            answer = r.run(0, &format!("EVALSHA {sha} 0"));
        }
        assert_eq!(answer == "\"often\"", stays, "level {level}: {answer}");
        // The order in which they go is part of a snapshot.
        let other = crate::replica::restore(&r.snapshot());
        assert_eq!(
            (other.digest(), other.content_digest()),
            (r.keyspace.digest(), r.keyspace.content_digest())
        );
    }
}

#[test]
fn what_restore_unpacks_has_limits() {
    let payload = |len: usize| {
        let runs = len / 264;
        let mut body = vec![0, 0xc3, 0x81];
        body.extend_from_slice(&(2 + 3 * runs as u64).to_be_bytes());
        body.push(0x81);
        body.extend_from_slice(&(1 + 264 * runs as u64).to_be_bytes());
        body.extend_from_slice(b"\0a");
        (0..runs).for_each(|_| body.extend_from_slice(b"\xe0\xff\0"));
        body.extend_from_slice(b"\x0b\0");
        body.extend_from_slice(&[0; 8]);
        body
    };
    for (level, len, expected) in [
        (5, 1 << 20, "+OK"),
        (6, 1 << 20, "+OK"),
        (
            6,
            513 << 20,
            "-ERR the payload unpacks to more than a value may have: 512 MB for a string, 1 GB in all",
        ),
    ] {
        let mut r = Replica::at_level(level, 7);
        r.run(0, "DEBUG SET-SKIP-CHECKSUM-VALIDATION 1");
        let answer = r.run_args(0, &[b"RESTORE", b"k", b"0", &payload(len)]);
        assert_eq!(answer, expected, "level {level}, {len} bytes");
    }
    assert_eq!(both(&["SET a 1", "GET a"]), ["\"1\"", "\"1\""]);
}
