//! No part of a withheld or dropped write reaches the cluster through another write of its file (R196).

use quorate_keyspace::lost_writes::replay::Options;

use super::replayer::{Replay, Target, Write, replay_file, slices};
use super::{Fork, parse, script_of};
use crate::regions::group::Group;
use crate::regions::shared_state::take_over_from_east;
use crate::regions::{EAST, WEST};

pub(super) const JOBS: &str = "EVAL local_q=redis.call('QINFO','home:q')return_q_and_q[2]or_0 0";

/// The cluster and the file after a takeover, and after the removal of a region.
pub(super) fn forks(shared: &str, lost: &str, newer: &str) -> [(Box<dyn Target>, Vec<Write>); 2] {
    let run = |group: &mut Group, region, lines| {
        for line in parse(lines) {
            group.run_args(region, &slices(&line));
        }
    };
    let mut group = Group::new(2);
    run(&mut group, EAST, shared);
    group.settle();
    group.cut(EAST, WEST);
    run(&mut group, EAST, lost);
    group.pass(2000, 100);
    let void = take_over_from_east(&mut group);
    run(&mut group, WEST, newer);

    let (fork, file) = Fork::before_replay(&parse(shared), &parse(lost), &parse(newer));
    [(Box::new(fork), file), (Box::new(group), void)]
}

pub(super) fn integer(target: &mut dyn Target, line: &str) -> i64 {
    let reply = target.execute(0, &slices(&parse(line)[0]));
    reply.trim_start_matches(':').trim_end_matches("\\r\\n").parse().expect(&reply)
}

fn skip(number: u64) -> Options {
    Options { skip: [number].into(), ..Options::default() }
}

#[test]
fn an_origin_gets_no_fill_or_eviction_and_a_write_only_by_its_number() {
    let fill = |key| format!("GETLEASE {key} 1000; SET {key} 5 IFTOKEN $");
    let lost = format!("\0evict m:1; EXPIRE m:2 0; {}; {}; INCR m:4; SET plain 1", fill("m:3"), fill("m:4"));
    let shared = "MSET m:1 1 m:2 1; \0capture origin:m: m:";
    let (mut target, file) = Fork::before_replay(&parse(shared), &parse(&lost), &[]);
    assert_eq!(file.len(), 2);

    let options = Options { origins: vec!["m:".into()], overwrites_all: true, ..Options::default() };
    let mut replay = Replay { file: &file, batch_writes: 1, done: 0 };
    assert_eq!(replay.run(&mut target, options.clone(), 2).len(), 1);
    assert_eq!(integer(&mut target, "EXISTS origin:m:"), 0);
    assert_eq!(integer(&mut target, "EXISTS plain"), 1);

    assert!(replay.run(&mut target, Options { overwrite: [1].into(), ..options }, 2).is_empty());
    assert_eq!(integer(&mut target, "INCRBY m:4 0"), 6);
}

#[test]
fn an_addition_that_relied_on_its_key_does_not_undo_a_removal() {
    for (shared, lost) in [
        ("SADD k a", "SADD k a b"),
        ("RPUSH k a", "RPUSHX k b"),
        ("RPUSH k a", "LPUSHX k b"),
        ("ZADD k 1 a", "ZADD k XX INCR 1 a"),
    ] {
        for (mut target, file) in forks(shared, lost, "DEL k") {
            assert_eq!(replay_file(&file, &mut *target, &[false]).len(), 1, "{lost}");
            assert_eq!(integer(&mut *target, "EXISTS k"), 0, "{lost}");
        }
    }
}

#[test]
fn a_key_has_the_ttl_of_its_last_applied_write() {
    for (last, on_request) in
        [("PEXPIRE k 900", -2..=-2), ("PERSIST k", -1..=-1), ("EXPIRE k 9000", 8900..=9000)]
    {
        let lost = format!("EXPIRE k 2000; {}", script_of(&format!("GET state; {last}")));
        for (batch_writes, is_dropped) in [(1, false), (9, false), (1, true), (9, true)] {
            for (mut target, file) in forks("SET k 1 EX 1000", &lost, "SET state 1") {
                let mut replay = Replay { file: &file, batch_writes, done: 0 };
                replay.run(&mut *target, if is_dropped { skip(2) } else { Options::default() }, file.len());
                let ttl = integer(&mut *target, "TTL k");
                assert!((1900..=2000).contains(&ttl), "{last}: {ttl}");

                replay.run(&mut *target, Options { overwrites_all: true, ..Options::default() }, file.len());
                let later = integer(&mut *target, "TTL k");
                assert!(
                    if is_dropped { later == ttl } else { on_request.contains(&later) },
                    "{last}: {later}"
                );
            }
        }
    }
}

#[test]
fn jobs_and_entries_wait_for_a_withheld_or_dropped_write() {
    for (change, read, applied) in [
        ("QADD home:q b", JOBS, 2),
        ("QJOB CANCEL home:q j", JOBS, 0),
        ("XADD home:x 2 f v", "XLEN home:x", 2),
        ("XDEL home:x 1", "XLEN home:x", 0),
    ] {
        let shared = "QADD home:q a ID j; XADD home:x 1 f v";
        let lost = script_of(&format!("GET home:state; {change}"));
        for (mut target, file) in forks(shared, &lost, "") {
            assert_eq!(replay_file(&file, &mut *target, &[false]), [""; 0], "{change}");
            assert_eq!(integer(&mut *target, read), applied, "{change}");
        }

        for (mut target, file) in forks(shared, &lost, "SET home:state 1") {
            let mut replay = Replay { file: &file, batch_writes: 9, done: 0 };
            assert!(!replay.run(&mut *target, Options::default(), file.len()).is_empty(), "{change}");
            for options in [skip(1), Options::default()] {
                replay.run(&mut *target, options, file.len());
                assert_eq!(integer(&mut *target, read), 1, "{change}");
            }
        }
    }
}

#[test]
fn the_last_id_of_a_changed_stream_only_rises() {
    for (newer, next) in [("0-10", "0-11"), ("0-2", "0-10")] {
        let [lost, newer] = ["0-9", newer].map(|id| format!("XADD x {id} f v; XTRIM x MAXLEN 0"));
        assert_eq!(Fork::of("XGROUP CREATE x g 0 MKSTREAM", &lost, &newer).read("XADD x 0-* f v"), next);
    }
}

#[test]
fn a_request_is_withheld_if_its_retry_may_be_forgotten() {
    // Without ONCE as the first command, the target begins no fork. In the last case, the request is beyond
    // the record of one.
    for (shared, newer, is_withheld) in [
        ("PING; ONCE", "PING", false),
        ("PING; ONCE", "ONCE @ 900 INCR n; ONCE @ 2000 INCR other", true),
        ("ONCE", "ONCE @ 2000 INCR other", false),
        ("ONCE", "ONCE @ 1 INCR other; ONCE @ 900 INCR n; ONCE @ 2000 INCR other", true),
    ] {
        let mut fork = Fork::of(shared, "ONCE @ 900 INCR n", newer);
        assert_eq!((&*fork.read("GET n"), fork.has_conflict), ("1", is_withheld), "{shared}; {newer}");
    }
}

#[test]
fn a_withheld_write_keeps_its_job_until_it_is_applied() {
    let work =
        "EVAL redis.call('SET','home:k',5)redis.call('QACK','home:q',redis.call('QPOP','home:q',99)[1][1]) 0";
    for (mut target, file) in forks("QADD home:q a", work, "SET home:k 1") {
        assert_eq!(file[0].footprint.acknowledged.len(), 1);

        let mut replay = Replay { file: &file, batch_writes: 9, done: 0 };
        assert_eq!(replay.run(&mut *target, Options::default(), file.len()).len(), 2);
        assert_eq!(integer(&mut *target, JOBS), 1);

        let options = Options { overwrite: [1].into(), ..Options::default() };
        assert_eq!(replay.run(&mut *target, options, file.len()), [""; 0]);
        assert_eq!([JOBS, "INCRBY home:k 0"].map(|line| integer(&mut *target, line)), [0, 5]);
    }
}

#[test]
fn a_withheld_write_keeps_the_position_of_its_group() {
    let shared = parse("XADD x 1 f v; XGROUP CREATE x g 0");
    let work = parse("EVAL redis.call('SET','k',5)redis.call('XGROUP','ACK','x','g','0-0','1-0') 0");
    for is_released in [false, true] {
        let (mut fork, mut file) = Fork::before_replay(&shared, &work, &parse("SET k 1"));
        if is_released {
            file.iter_mut().for_each(Write::remove_annotation);
        }
        assert_eq!(replay_file(&file, &mut fork, &[false, true]), [""; 0]);
        assert_eq!(fork.read("GET k"), "5");
    }
}

#[test]
fn a_grant_of_access_is_applied_only_by_its_number() {
    let lost = parse("ACL SETUSER app resetkeys -get; ACL SETUSER new on nopass");
    let newer = parse("ACL SETUSER new on nopass; ACL DELUSER new");
    let (mut fork, file) = Fork::before_replay(&parse("ACL SETUSER app on +get"), &lost, &newer);

    let mut replay = Replay { file: &file, batch_writes: 1, done: 0 };
    let withheld = replay.run(&mut fork, Options { overwrites_all: true, ..Options::default() }, 2);
    assert!(matches!(&withheld[..], [only] if only.contains("write 2: it grants access")), "{withheld:?}");
    assert_eq!(replay.run(&mut fork, Options { overwrite: [2].into(), ..Options::default() }, 2), [""; 0]);
}

#[test]
fn a_write_is_withheld_if_it_has_acknowledged_a_job_of_a_capture() {
    let shared = parse("\0capture origin:m: m:; SET m:1 1");
    let work =
        "QPOP origin:m: 1000; EVAL redis.call('INCR','paid')redis.call('QACK','origin:m:',ARGV[1]) 0 $";
    let (mut target, file) = Fork::before_replay(&shared, &parse(work), &[]);

    let mut replay = Replay { file: &file, batch_writes: 1, done: 0 };
    let withheld = replay.run(&mut target, Options::default(), file.len());
    assert!(matches!(&withheld[..], [only] if only.contains("lacks its acknowledgement")), "{withheld:?}");
    assert_eq!(integer(&mut target, "EXISTS paid"), 0);
}

#[test]
fn an_addition_that_has_woken_a_client_applies_to_a_changed_key() {
    let lost = "QPOP home:q 80000000 BLOCK 0; QADD home:q a; QADD home:q b";
    for (mut target, file) in forks("", lost, "QADD home:q newer") {
        assert_eq!(replay_file(&file, &mut *target, &[false]), [""; 0]);
        assert!(integer(&mut *target, JOBS) >= 2, "the job b is waiting");
    }

    let mut fork = Fork::of("", "XREAD BLOCK 0 STREAMS x 0; XADD x 1 f a", "XADD x 2 f newer");
    assert_eq!((&*fork.read("XLEN x"), fork.has_conflict), (":2", false));
}
