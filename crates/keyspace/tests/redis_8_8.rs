//! Cluster version 7 changes some results to match Redis 8.8; version 6 keeps its own. tests/compat compares
//! with the real server.

use quorate_keyspace::{
    batch::BatchBuilder,
    command::{Flags, KeyFlags, resolve, table},
};

use crate::replica::{Replica, restore};

/// Runs a transcript at cluster versions 6 and 7. A line is `command`, `command => reply`, or
/// `command => reply at 6 | reply at 7`. An expected error may be a prefix.
fn check(transcript: &str) {
    for level in [6, 7] {
        let mut r = Replica::at_level(level, 1);
        for line in transcript.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (command, replies) = line.split_once(" => ").unwrap_or((line, ""));
            let (old, new) = replies.split_once(" | ").unwrap_or((replies, replies));
            let expected = if level == 6 { old } else { new };
            let reply = match command.strip_prefix("EVAL ") {
                Some(script) => r.run_args(0, &[b"EVAL", script.as_bytes(), b"0"]),
                None => r.run(0, command),
            };
            let is_right = match expected {
                "" => !reply.starts_with('-'),
                _ if expected.starts_with('-') => reply.starts_with(expected),
                _ => reply == expected,
            };
            assert!(is_right, "level {level}: {command} => {reply}, not {expected}");
        }
        assert_eq!(restore(&r.snapshot()).digest(), r.keyspace.digest());
    }
}

/// A stream `s` with the entries 1 to `len`, all pending in the group `g`.
fn pending(len: usize) -> String {
    let entries: String = (1..=len).map(|n| format!("XADD s {n} a b\n")).collect();
    entries + "XGROUP CREATE s g 0\nXREADGROUP GROUP g c STREAMS s >\n"
}

#[test]
fn apply_uses_the_key_flags_of_its_level_and_sessions_use_the_newest() {
    for (rule, line) in
        [("%W~k", "SMISMEMBER k a"), ("%R~k", "GETLEASE k 1000"), ("%R~k", "BITFIELD k GET u8")]
    {
        for level in [6, 7] {
            let mut r = Replica::at_level(level, 1);
            r.run(0, &format!("ACL SETUSER bob on nopass +@all {rule}"));
            let bob = r.keyspace.users().get(b"bob").unwrap().number();
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            assert!(r.keyspace.users().check(bob, resolve(&args).unwrap(), &args).is_err(), "{line}");
            let mut batch = BatchBuilder::new();
            batch.command_by(bob, 0, &args);
            assert_eq!(r.apply(batch)[0].starts_with("-NOPERM"), level == 7, "{line} at level {level}");
        }
    }
}

#[test]
fn command_reports_the_key_flags_of_the_level_within_the_log() {
    for (line, old, new) in [
        ("SMISMEMBER k a", "[+RO]", "[+RO, +access]"),
        ("SINTERSTORE k a", "[+RW, +update]", "[+OW, +update]"),
        ("XACKDEL k g IDS 1 1", "[+RW, +delete]", "[+RW, +update, +delete]"),
        ("GETLEASE k 1", "[+RW, +access]", "[+RW, +access, +update]"),
    ] {
        for (level, flags) in [(6, old), (7, new)] {
            let name = line.split(' ').next().unwrap();
            for question in [format!("COMMAND GETKEYSANDFLAGS {line}"), format!("COMMAND INFO {name}")] {
                let reply = Replica::at_level(level, 1).exec(&[], &[&question]);
                assert!(reply.contains(flags), "{question} at level {level}: {reply}");
            }
        }
    }
    check(
        r#"
        COMMAND GETKEYSANDFLAGS SET k v IFEQ a => [["k", [+OW, +update]]] | [["k", [+RW, +update]]]
        COMMAND GETKEYSANDFLAGS DELEX k => [["k", [+RW, +delete, +variable_flags]]] | [["k", [+RM, +delete]]]
        COMMAND GETKEYS SPUBLISH a b => ["a"] | -ERR The command has no key arguments
        "#,
    );
}

#[test]
fn every_command_that_writes_keys_needs_the_permission_to_write() {
    let changes = KeyFlags::INSERT | KeyFlags::UPDATE | KeyFlags::DELETE;
    for command in table::all().flat_map(|command| std::iter::once(command).chain(command.subcommands)) {
        // Redis gives these two no such flag.
        if command.flags.contains(Flags::WRITE)
            && !command.keys.is_empty()
            && !["pfdebug", "xreadgroup"].contains(&command.name)
        {
            assert!(command.keys.iter().any(|spec| spec.flags.intersects(changes)), "{}", command.name);
        }
    }
}

#[test]
fn increx_saturates_a_counter_that_is_beyond_its_bound() {
    check(
        r#"
        SET k 150
        INCREX k UBOUND 100 SATURATE EX 60 => [150, 0] | [100, -50]
        TTL k => -1 | 60
        SET k -5.5
        INCREX k BYFLOAT -1 LBOUND 0.25 SATURATE => ["-5.5", "0"] | ["0.25", "5.75"]
        INCREX f BYFLOAT 1e20 => ["1e+20", "1e+20"] | ["100000000000000000000", "100000000000000000000"]
        INCREX n UBOUND 1 UBOUND 2 => [1, 1] | -ERR syntax error
        SET k -9223372036854775808
        INCREX k LBOUND 9223372036854775807 SATURATE => -ERR the difference | -ERR applied increment would overflow
        GET k => "-9223372036854775808"
        "#,
    );
}

#[test]
fn conditions_are_validated_in_the_order_of_redis() {
    check(
        r#"
        SET k v IFDNE 12 => -ERR a digest has | +OK
        SET k v
        SET k w IFDNE 12 GET => -ERR a digest has | -ERR must be exactly 16
        SET k w IFDEQ zzzzzzzzzzzzzzzz => -ERR a digest has | nil
        SET k w IFEQ a IFEQ v => -ERR syntax error | +OK
        DELEX none IFSO a => -ERR syntax error | 0
        HEXPIRE h 1 NX XX FIELDS 0 a => -ERR Multiple condition flags | -ERR Parameter `numFields`
        RPUSH l a
        DELEX l IFNE a => -WRONGTYPE | -ERR Key should be of string type
        "#,
    );
}

#[test]
fn a_rate_limit_that_overflows_is_refused() {
    const MAX: i64 = i64::MAX;
    for line in [format!("CL.THROTTLE k {MAX} 1 {MAX}"), format!("CL.THROTTLE k 1 1 {MAX} {MAX}")] {
        assert!(Replica::at_level(7, 1).run(0, &line).contains("overflow"), "{line}");
        // Cluster version 6 wraps around, even in a build with overflow checks.
        let reply = Replica::at_level(6, 1).run(0, &line);
        assert!(reply.starts_with('[') || reply.contains("overflow"), "{line}: {reply}");
    }
}

#[test]
fn delref_removes_the_references_of_exactly_the_entries_that_it_names_or_trims() {
    check(
        &(pending(5)
            + r#"
        XDEL s 1 2
        XDELEX s DELREF IDS 1 2 => [-1]
        XACK s g 2 => 1 | 0
        XTRIM s MAXLEN ~ 2 DELREF => 0 | 1
        XTRIM s MAXLEN 1 DELREF => 2 | 1
        XPENDING s g => [1, "5-0", "5-0", [["c", "1"]]] | [2, "1-0", "5-0", [["c", "2"]]]
        XDELEX none IDS 1 x => -ERR Invalid stream ID | [-1]
        "#),
    );
}

#[test]
fn acked_skips_pending_entries() {
    check(
        &(pending(6)
            + r#"
        XACK s g 3 4 5 6
        XTRIM s MAXLEN 3 ACKED => 1 | 3
        XADD s ACKED MAXLEN 3 7 a b
        XLEN s => 5 | 3
        XRANGE s 1 2 => [["1-0", ["a", "b"]], ["2-0", ["a", "b"]]]
        "#),
    );
}

#[test]
fn acked_trims_across_nodes() {
    let acknowledged: Vec<String> = (151..=450).map(|n| n.to_string()).collect();
    let setup = format!("{}XACK s g {}\n", pending(450), acknowledged.join(" "));
    check(
        &(setup
            + "XTRIM s MAXLEN 200 ACKED => 100 | 250\n\
               XACK s g 1 150 => 2\n\
               XTRIM s MINID 451 ACKED => 202 | 52"),
    );
}

#[test]
fn the_mark_of_xnack_fatal_stays() {
    check(
        &(pending(1)
            + r#"
        XNACK s g FATAL IDS 1 1 => 1
        XREADGROUP GROUP g c CLAIM 0 STREAMS s >
        XCLAIM s g c 0 1
        XREADGROUP GROUP g c STREAMS s 0
        XPENDING s g - + 1 => [["1-0", "c", 0, -9223372036854775806]] | [["1-0", "c", 0, 9223372036854775807]]
        XNACK s none NEVER IDS 1 1 => -ERR syntax error | -NOGROUP
        "#),
    );
}

#[test]
fn idmpauto_ignores_the_order_of_fields() {
    check(
        r#"
        XADD s IDMPAUTO p * b 2 a 1
        XADD s IDMPAUTO p * a 1 b 2
        XLEN s => 2 | 1
        XADD s IDMPAUTO p * a 2 b 1
        XCFGSET s IDMP-MAXSIZE 100
        XADD s IDMPAUTO p * a 2 b 1
        XLEN s => 4 | 2
        "#,
    );
}

#[test]
fn a_message_of_level_6_is_recognized_after_the_raise() {
    let mut r = Replica::at_level(6, 1);
    let lines = ["XADD s IDMPAUTO p * b 2 a 1", "XADD s IDMPAUTO p * c 3 d 4"];
    let ids = lines.map(|line| r.run(0, line));
    r.level = 7;
    assert_eq!(lines.map(|line| r.run(0, line)), ids);
    assert_eq!(r.keyspace.level().level, 7);
}

#[test]
fn producers_survive_a_lowered_last_id() {
    check(
        r#"
        XADD s 1700000000009-0 a b
        XADD s IDMP p 1 * a b => "1700000000009-1"
        XTRIM s MAXLEN 0
        XSETID s 0
        XADD s IDMP p 2 * a b => "1700000000000-0"
        XTRIM s MAXLEN 0
        XSETID s 0
        XADD s IDMP p 3 * a b => "1700000000000-0"
        XADD s IDMP p 1 * a b => "1700000000009-1"
        "#,
    );
}

#[test]
fn cjson_has_all_settings_and_keeps_none() {
    check(
        r#"
        EVAL cjson.encode_invalid_numbers('null') return cjson.encode({0/0, 1/0, 1}) => -ERR | "[null,null,1]"
        EVAL return cjson.encode(1/0) => -ERR
        EVAL local c = cjson.new() c.encode_number_precision(2) return c.encode(1/3) .. cjson.encode(1/8) => -ERR | "0.330.125"
        EVAL cjson.decode_array_with_array_mt(true) return cjson.encode(cjson.decode('[[]]')) => -ERR | "[[]]"
        EVAL cjson.decode_array_with_array_mt(true) getmetatable(cjson.decode('[]')).x = 1 => -ERR
        EVAL return cjson.encode(cjson.decode('[[]]')) => "[{}]"
        EVAL cjson.decode_invalid_numbers(false) return cjson.decode('0x10') => 16 | -ERR
        EVAL return cjson.encode_keep_buffer(false) => 1 | nil
        EVAL return cjson.encode_keep_buffer() => 1
        EVAL return cjson.encode_sparse_array('off', 3) => 1 | nil
        "#,
    );
}

#[test]
fn cjson_ends_a_text_that_no_script_could_hold() {
    // The text would have 100 GB.
    let script = b"local s, t = ('x'):rep(1e6), {} for i = 1, 1e5 do t[i] = s end return cjson.encode(t)";
    let mut r = Replica::at_level(6, 1);
    assert!(!r.run(0, "\0directory.set config.script-steps-max 18000000").starts_with('-'));
    let reply = r.run_args(0, &[b"EVAL", script, b"0"]);
    assert!(reply.contains("more steps than a script may take"), "{reply}");
}

#[test]
#[expect(clippy::disallowed_methods, reason = "it tests a figure of INFO")]
fn members_with_a_ttl_are_counted() {
    let mut r = Replica::new(1);
    for line in [
        "HSETEX h PX 10 FIELDS 2 a 1 b 1",
        "HSET h c 1",
        "SADDEX s EX 99 MEMBERS 1 a",
        "SADDEX p EX 99 MEMBERS 1 a",
    ] {
        r.run(0, line);
    }
    assert_eq!(r.keyspace.keys_with_expiring_members(0), 3);
    r.time_ms += 10;
    r.run(0, "SPERSIST p MEMBERS 1 a");
    assert_eq!((r.keyspace.keys_with_expiring_members(0), r.keyspace.usage().expired_members), (1, 2));
    (0..1500).for_each(|n| _ = r.run(0, &format!("SADDEX s{n} EX 99 MEMBERS 1 a")));
    assert!((1500..=1502).contains(&r.keyspace.keys_with_expiring_members(0)));
}
