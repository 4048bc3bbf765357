//! What regions share beside their keys, and the lost-writes file of a removed region.

use quorate_keyspace::Keyspace;
use quorate_keyspace::regions::{Change, Request, VoidWrites};

use super::group::{Group, assert_same, contents};
use super::{EAST, NORTH, WEST};
use crate::lost_writes::replayer::{Target, Write, decode_file, replay_file};

fn switch_to_west(group: &mut Group) {
    assert_eq!(group.change(EAST, Change::Switch("west".into())), "0");
    group.settle();
}

#[test]
pub(crate) fn the_result_of_a_request_moves_with_the_home() {
    let mut group = Group::new(2);
    let session = group.run(EAST, "ONCE");
    let [debit, transfer] =
        [format!("ONCE {session} 1 DECRBY home:a 10"), format!("ONCE {session} 2; DECR home:a; INCR home:b")];
    let replies = [group.run(EAST, &debit), group.run(EAST, &transfer)];
    let north = group.add_cluster();
    group.join(north);
    group.settle();
    for (from, to, name) in [(EAST, WEST, "west"), (WEST, north, "north")] {
        assert_eq!(group.change(from, Change::Switch(name.into())), "0");
        group.settle();
        group.restart(to);
        assert_eq!([group.run(to, &debit), group.run(to, &transfer)], replies);
    }
    assert_eq!(group.run(north, &format!("ONCE {session} 3 INCR home:b")), "2");
}

#[test]
fn one_writer_of_a_shared_key_runs_the_requests_of_a_session() {
    let mut group = Group::new(2);
    let request = format!("ONCE {} 1 INCR n", group.run(WEST, "ONCE"));
    assert!(group.run(EAST, &request).starts_with("-CLUSTERDOWN REGION"), "its node forwards it");
    assert_eq!(group.run(WEST, &request), "1");
    assert_eq!(group.writers("n", &[EAST]), "0");
    group.settle();
    assert_eq!([group.run(EAST, &request), group.merged("GET n")], ["1", "\"1\""]);
}

#[test]
fn a_capture_moves_with_the_home_of_its_stream() {
    for level in [7, 8] {
        let mut group = Group::at_level(level, 2);
        assert_eq!(group.run(EAST, "XCFGSET home:changes CAPTURE user:*"), "+OK");
        group.run(WEST, "SET user:1 1");
        group.settle();
        let stopped = group.regions[EAST].leader.keyspace.stopped_by(&Change::Switch("west".into()));
        assert_eq!(stopped.len(), usize::from(level == 7), "{stopped:?}");
        group.regions.iter_mut().for_each(|region| region.leader.level = 8);
        group.settle();
        switch_to_west(&mut group);
        group.run(EAST, "SET user:2 1");
        assert_eq!(group.merged("XLEN home:changes"), "2");
        group.run(WEST, "DEL home:changes");
        group.settle();
        assert!(
            group.regions.iter().all(|region| region
                .leader
                .keyspace
                .capture_targets(b"user:1")
                .next()
                .is_none())
        );
    }
}

#[test]
fn a_change_of_writers_names_the_jobs_and_captures_that_it_stops() {
    let mut group = Group::new(2);
    group.run(EAST, "XCFGSET home:changes CAPTURE user:*");
    group.run_args(EAST, &[b"QADD", b"home:cron", b"INCR runs", b"CALL", b"ID", b"tick", b"EVERY", b"90000"]);
    let stopped = |prefix: &str, writers: &[&str]| {
        let writers = writers.iter().map(|name| (*name).to_owned()).collect();
        group.regions[EAST].leader.keyspace.stopped_by(&Change::Writers(prefix.into(), writers))
    };
    assert_eq!(
        stopped("home:", &[]),
        ["the capture into home:changes in database 0", "the queue home:cron in database 0"]
    );
    assert_eq!(stopped("runs", &["west"]), ["the job tick of the queue home:cron in database 0"]);
    assert_eq!([stopped("home:", &["west"]), stopped("other", &["west"])].concat(), [""; 0]);
}

#[test]
fn a_takeover_keeps_the_users_that_only_a_third_region_has() {
    for needs_rebuild in [false, true] {
        let mut group = Group::new(3);
        group.run(EAST, "ACL SETUSER fired on");
        group.settle();

        group.isolate(WEST);
        group.run(EAST, "ACL DELUSER fired");
        group.run(EAST, "ACL SETUSER hired on");
        if needs_rebuild {
            group.history_bytes_max = 1;
            group.pass(3000, 500);
            group.run(WEST, "INCR busy");
        }
        group.pass(1000, 100);
        assert_eq!(group.regions[WEST].state().reports()[EAST].is_detached, needs_rebuild);

        assert_eq!(group.change(WEST, Change::Takeover(vec!["east".into()])), "0");
        group.heal();
        group.isolate(EAST);
        group.pass(10_000, 100);
        // This sends the whole configuration of west.
        assert_eq!(group.change(WEST, Change::Writers("new:".into(), vec!["north".into()])), "0");
        group.pass(1000, 100);

        for region in [WEST, NORTH] {
            let users = group.regions[region].leader.keyspace.users();
            assert!(users.get(b"fired").is_none() && users.get(b"hired").is_some(), "{needs_rebuild}");
        }
    }
}

/// West takes over from east while north, which alone has the user `hired`, is cut off.
fn take_over_without_north(level: u16) -> Group {
    let mut group = Group::at_level(level, 3);
    group.run(EAST, "FT.CREATE old SCHEMA a TAG");
    group.settle();

    group.isolate(WEST);
    group.run(EAST, "ACL SETUSER hired on");
    group.pass(1000, 100);
    group.isolate(EAST);
    assert_eq!(group.change(WEST, Change::Takeover(vec!["east".into()])), "0");
    group
}

#[test]
fn a_new_primary_changes_no_definitions_until_all_members_have_confirmed_it() {
    let mut group = take_over_without_north(9);
    group.restart(WEST);

    for line in ["ACL SETUSER new on", "FUNCTION FLUSH", "FT.DROPINDEX old", "SET k 1; ACL SETUSER new on"] {
        let reply = group.run(WEST, line);
        assert!(reply.contains("region north may have later users"), "{line}: {reply}");
    }
    assert_eq!(group.run(WEST, "GET k"), group.run(WEST, "GET missing"));
    assert_eq!(group.run(WEST, "FLUSHALL"), "+OK");
    assert_eq!(group.run(WEST, "SET k 2"), "+OK");

    group.heal();
    group.isolate(EAST);
    group.pass(10_000, 100);
    assert_eq!(group.run(WEST, "ACL SETUSER new on"), "+OK");
    group.pass(1000, 100);

    for region in [WEST, NORTH] {
        let keyspace = &group.regions[region].leader.keyspace;
        assert!(keyspace.users().get(b"hired").is_some() && keyspace.users().get(b"new").is_some());
        assert!(keyspace.search_indexes().resolve(0, b"old").is_some());
    }
}

#[test]
fn a_new_primary_does_not_wait_for_a_removed_member_or_below_cluster_version_9() {
    let mut group = take_over_without_north(9);
    assert_eq!(group.change(WEST, Change::Takeover(vec!["north".into()])), "0");
    assert_eq!(group.run(WEST, "ACL SETUSER new on"), "+OK");

    assert_eq!(take_over_without_north(8).run(WEST, "ACL SETUSER new on"), "+OK");
}

/// Removes east, which is cut off, and returns the commands of its lost-writes file.
pub(crate) fn take_over_from_east(group: &mut Group) -> Vec<Write> {
    group.change(WEST, Change::Takeover(vec!["east".into()]));
    group.pass(500, 100);
    let identity = group.regions[EAST].state().identity();
    let last = group.regions[WEST].state().last_of_removed(identity.1).unwrap();
    group.request(EAST, &Request::Removed { identity, last }, &[]);
    let (east, mut void, mut writes) = (&group.regions[EAST], VoidWrites::default(), Vec::new());
    let changesets = east.changesets.range((identity.1, last + 1)..=(identity.1, u64::MAX));
    changesets.clone().for_each(|(_, changeset)| void.scan(changeset));
    for (_, changeset) in changesets {
        writes.extend(void.push(&east.leader.keyspace, changeset, 0));
    }
    writes.extend(void.finish(&east.leader.keyspace));
    decode_file(writes)
}

impl Target for Group {
    fn keyspace(&self) -> &Keyspace {
        &self.regions[WEST].leader.keyspace
    }

    fn execute(&mut self, db: usize, line: &[&[u8]]) -> String {
        assert_eq!(db, 0);
        self.run_args(WEST, line)
    }
}

/// Returns the errors and the withheld writes of a default replay.
pub(super) fn try_replay(group: &mut Group, file: &[Write]) -> Vec<String> {
    replay_file(file, group, &[false])
}

fn replay(group: &mut Group, lines: &[Write]) {
    assert_eq!(try_replay(group, lines), [""; 0]);
}

#[test]
fn the_lost_writes_file_repeats_the_void_writes() {
    let writes = [
        "SET s v PX 9000000",
        "INCR n; EXPIRE n 9000; INCRBYFLOAT n 0.5",
        "APPEND t x; SETRANGE t 3 y; SETBIT t 70 1; BITFIELD t INCRBY u8 8 3",
        "PFADD u a b",
        "HSETEX h EX 9000 FIELDS 1 f 1; HINCRBY h g 2; HDEL h old; HPERSIST h FIELDS 1 f; HEXPIRE h 8000 \
         FIELDS 1 g",
        "SADDEX set EX 9000 MEMBERS 2 a b; SREM set b; SUNIONSTORE union set",
        "ZADD z 1 a 2 b; ZADD z GT 5 a; ZINCRBY z 1 b; ZPOPMIN z",
        "LPOP l; RPOP l; LSET l 0 x; LINSERT l AFTER x y; LREM l 1 c; RPUSH l e f g; LTRIM l 1 -1; LTRIM l 0 \
         2; LPUSH home:l a; LSET home:l 0 b",
        "XADD x 5-1 f v; XADD x 6-1 f v; XDEL x 5-1",
        "RENAME old new; DEL s2",
    ];
    for is_once in [false, true] {
        let mut group = Group::new(2);
        group.run(EAST, "RPUSH l a b c d; HSET h old 1; SET old 1; SET s2 1");
        let session = group.run(EAST, "ONCE");
        group.settle();
        group.cut(EAST, WEST);
        for (n, lines) in (1..).zip(writes) {
            let reply = group
                .run(EAST, &if is_once { format!("ONCE {session} {n}; {lines}") } else { lines.to_owned() });
            assert!(!reply.contains("-ERR"), "{lines}: {reply}");
        }
        let (expected, lines) = (contents(&group.regions[EAST].leader), take_over_from_east(&mut group));
        assert!(!is_once || lines.len() == writes.len(), "one line for each request");
        replay(&mut group, &lines);
        assert_same(&expected, &contents(&group.regions[WEST].leader), "east and the replay");
    }
}

#[test]
fn a_late_replay_keeps_the_keys_whose_ttl_was_extended() {
    let mut group = Group::new(2);
    group.run(EAST, "HSET old f 1; PEXPIRE old 1000");
    group.pass(300, 100);
    group.cut(EAST, WEST);
    group.run(
        EAST,
        "SET a 1 PX 500; INCR b; PEXPIRE b 500; INCR b; HSETEX h PX 500 FIELDS 2 f 1 g 1; INCR \
                     window; PEXPIRE window 500",
    );
    group.pass(200, 100);
    group.run(EAST, "PERSIST old; PERSIST a; EXPIRE b 9000; HEXPIRE h 9000 FIELDS 1 f");
    group.pass(1000, 100);
    group.run(EAST, "INCR window");
    let (expected, lines) = (contents(&group.regions[EAST].leader), take_over_from_east(&mut group));
    replay(&mut group, &lines);
    assert_same(&expected, &contents(&group.regions[WEST].leader), "east and the replay");
    assert_eq!(group.read(WEST, "MGET a b window"), r#"["1", "2", "1"]"#);
}

#[test]
fn the_replay_skips_a_retried_script() {
    const SCRIPT: &str = "EVAL redis.call('INCR',KEYS[1])redis.call('INCR',KEYS[2]) 2 home:a home:b";
    for in_transaction in ["", ";"] {
        let mut group = Group::new(2);
        let request = format!("ONCE {} 1{in_transaction} {SCRIPT}", group.run(WEST, "ONCE"));
        group.settle();
        group.cut(EAST, WEST);
        group.run(EAST, &request);
        let lines = take_over_from_east(&mut group);
        group.run(WEST, &request);
        replay(&mut group, &lines);
        assert_eq!(group.read(WEST, "MGET home:a home:b"), r#"["1", "1"]"#, "{request}");
    }
}

#[test]
fn the_replay_skips_a_retried_request_and_adds_the_void_jobs() {
    let mut group = Group::new(2);
    group.run(EAST, "QADD home:q old");
    let session = group.run(WEST, "ONCE");
    group.settle();
    group.cut(EAST, WEST);
    let [retried, late] = [1, 2].map(|n| format!("ONCE {session} {n} DECRBY home:balance {}", 10 * n));
    [&retried, &late, "QADD home:q new", "QADD home:other first", "LOCK home:lock 9000"]
        .iter()
        .for_each(|line| _ = group.run(EAST, line));
    let lines = take_over_from_east(&mut group);
    assert_eq!(group.run(WEST, &retried), "-10");
    // The session no longer has that number.
    (3..400).for_each(|n| _ = group.run(WEST, &format!("ONCE {session} {n} INCR other")));
    replay(&mut group, &lines);
    assert_eq!(
        [group.read(WEST, "GET home:balance"), group.read(WEST, "EXISTS home:lock")],
        ["\"-30\"", "0"]
    );
    let jobs = group.run(WEST, "QPOP home:q 9000 COUNT 9; QPOP home:other 9000");
    assert_eq!(["old", "new", "first"].map(|text| jobs.matches(text).count()), [1; 3], "{jobs}");
}

/// Runs `before` for both regions, `void` in east while it is cut off, and `newer` in west after its
/// takeover. Then it replays the file with `--overwrite-all`.
/// An underscore stands for a space within an argument, and TOKEN for the number with which the last reply
/// has begun.
fn replayed(before: &[&str], void: &[&str], newer: &[&str]) -> Group {
    replayed_with_conflicts(before, void, newer, 0)
}

fn replayed_with_conflicts(before: &[&str], void: &[&str], newer: &[&str], count: usize) -> Group {
    let (mut group, mut token) = (Group::new(2), String::new());
    let mut run = |group: &mut Group, r, lines: &[&str]| {
        for line in lines {
            let words =
                Vec::from_iter(line.replace("TOKEN", &token).split(' ').map(|word| word.replace('_', " ")));
            let reply = group.run_args(r, &Vec::from_iter(words.iter().map(String::as_bytes)));
            assert!(!reply.starts_with('-'), "{line}: {reply}");
            token = reply.trim_start_matches('[').chars().take_while(char::is_ascii_digit).collect();
        }
        group.pass(2000, 100);
    };
    run(&mut group, EAST, before);
    group.cut(EAST, WEST);
    run(&mut group, EAST, void);
    let lines = take_over_from_east(&mut group);
    run(&mut group, WEST, newer);
    let errors = replay_file(&lines, &mut group, &[true]);
    assert!(
        errors.len() == count && errors.iter().all(|error| error.starts_with("-CONFLICT")),
        "{void:?}: {errors:?}"
    );
    group.pass(500, 100);
    group
}

#[test]
fn the_replay_keeps_newer_locks_entries_and_elements() {
    let group = &mut replayed(
        &["RPUSH l a b", "RPUSH home:l a b", "XADD home:y * f 1", "LOCK home:lock 3000"],
        &[
            "RELEASE home:lock TOKEN",
            "XGROUP CREATE home:x g $ MKSTREAM",
            "XADD home:x * f 1",
            "XCFGSET home:y IDMP-MAXSIZE 77",
            "LSET l 0 A",
            "LSET home:l 0 A",
        ],
        &["LOCK home:lock 900000", "XADD home:x * f 2", "XADD home:y * f 2", "LPUSH l c", "LPUSH home:l c"],
    );
    assert_eq!(group.run(WEST, "EXISTS home:lock; XLEN home:x; XLEN home:y"), "[1, 2, 2]");
    assert!(group.read(WEST, "XINFO STREAM home:y").contains(", 77,"));
    assert_eq!(
        ["l", "home:l"].map(|key| group.read(WEST, &format!("LRANGE {key} 0 -1"))),
        [r#"["c", "A", "b"]"#; 2]
    );
}

#[test]
fn a_ttl_that_has_ended_removes_nothing_newer() {
    // Before the partition, void, newer; then whether the key exists, and the number of conflicts.
    let cases = [
        ("HSET k f 1; EXPIRE k 5", "EXPIRE k 3", "EXPIRE k 900", 1, 0),
        ("HSET k f 1; EXPIRE k 5", "EXPIRE k 3", "PERSIST k", 1, 0),
        ("HSET k f 1; EXPIRE k 5", "PERSIST k; EXPIRE k 3", "EXPIRE k 900", 1, 0),
        ("HSET k f 1; EXPIRE k 900", "PERSIST k; EXPIRE k 3", "", 0, 0),
        ("HSET k f 1", "EXPIRE k 3", "", 0, 0),
        ("", "SET k a NX EX 1", "SET k b NX EX 900", 1, 1),
        ("", "SET k a NX EX 1; DEL k", "SET k b NX EX 900", 1, 2),
        ("", "SET k a NX EX 900; DEL k", "", 0, 0),
        ("", "SET k a; SET k b EX 900; SET k c EX 1", "", 0, 0),
        ("SET k a NX EX 3", "DELEX k IFEQ a", "SET k b NX EX 900", 1, 1),
        ("SET k a NX EX 900", "DELEX k IFEQ a", "", 0, 0),
        ("SET k a EX 900", "DEL k", "EXPIRE k 999", 0, 0),
        ("HSETEX k EX 5 FIELDS 1 f 1", "HEXPIRE k 3 FIELDS 1 f", "HEXPIRE k 900 FIELDS 1 f", 1, 0),
        ("HSETEX k EX 5 FIELDS 1 f 1", "HEXPIRE k 3 FIELDS 1 f", "HSET k f 2", 1, 0),
        ("HSETEX k EX 900 FIELDS 1 f 1", "HEXPIRE k 3 FIELDS 1 f", "", 0, 0),
        ("HSETEX k EX 5 FIELDS 1 f 1", "HINCRBY k f 1", "HPERSIST k FIELDS 1 f", 1, 0),
        ("", "HSETEX k EX 1 FIELDS 1 f 1", "HSET k f 2", 1, 1),
        ("", "SADD k m; SEXPIRE k 1 MEMBERS 1 m", "SADDEX k EX 900 MEMBERS 1 m", 1, 1),
        ("", "INCR k; EXPIRE k 1; INCR k", "SET k 1 EX 900", 1, 2),
        ("", "RPUSH k a; EXPIRE k 1; LPOP k", "RPUSH k b; EXPIRE k 900", 1, 1),
        ("SET k a EX 900", "SET k b EX 1; DEL k", "", 0, 1),
        ("SET k a NX EX 3", "EXPIRE k 900 GT; DELEX k IFEQ a", "SET k b NX EX 100", 1, 1),
        ("HSETEX k EX 3 FIELDS 1 f 1", "HPERSIST k FIELDS 1 f", "", 0, 1),
        ("HSETEX k EX 3 FIELDS 1 f 1", "HINCRBY k f 1; HPERSIST k FIELDS 1 f", "", 1, 1),
        ("ZADD k 1 m", "ZEXPIRE k 1 MEMBERS 1 m", "", 0, 0),
        ("QADD home:k job; EXPIRE home:k 3", "PERSIST home:k", "", 0, 1),
        ("XADD k 1 f 1; EXPIRE k 3", "XADD k 2 f 2", "", 0, 0),
    ];
    for ((before, void, newer, exists, conflicts), key) in
        cases.into_iter().flat_map(|it| [(it, " k"), (it, " home:k")])
    {
        let lines = [before, void, newer].map(|lines| lines.replace(" k", key));
        let [before, void, newer] =
            lines.each_ref().map(|lines| Vec::from_iter(lines.split_terminator("; ")));
        let mut group = replayed_with_conflicts(&before, &void, &newer, conflicts);
        assert_eq!(group.read(WEST, "EXISTS k home:k"), exists.to_string(), "{before:?} {void:?} {newer:?}");
    }
}

#[test]
fn a_withheld_ttl_reaches_no_key() {
    for (void, newer, ttl) in [
        ("HSET k f 1, GET other; EXPIRE k 900", "SET other 1", "-1"),
        ("SET k a, GET other; EXPIRE k 900", "SET other 1", "-1"),
        ("SETNX k a, EXPIRE k 1", "SET k b EX 900", "900"),
        ("INCR k, EXPIRE k 1, INCR k", "SET k 1 EX 900", "900"),
        ("RPUSH k a, EXPIRE k 1, LPOP k", "RPUSH k b; EXPIRE k 900", "900"),
    ] {
        let mut group = Group::new(2);
        group.cut(EAST, WEST);
        void.split(", ").for_each(|lines| _ = group.run(EAST, lines));
        group.pass(2000, 100);
        let file = take_over_from_east(&mut group);
        group.run(WEST, newer);

        assert!(!try_replay(&mut group, &file).is_empty(), "{void}");
        assert_eq!(group.read(WEST, "TTL k"), ttl, "{void}");
    }
}

#[test]
fn a_failed_step_does_not_end_the_replay_of_a_request() {
    let mut group = Group::new(2);
    let session = group.run(EAST, "ONCE");
    group.settle();
    group.cut(EAST, WEST);
    group.run(EAST, &format!("ONCE {session} 1; HSETEX h EX 900 FIELDS 1 f 1; SADD s a; INCR n"));
    let lines = take_over_from_east(&mut group);
    group.run(WEST, "MSET h 1 s 1");
    assert!(replay_file(&lines, &mut group, &[true]).concat().contains("WRONGTYPE"));
    assert_eq!(group.read(WEST, "GET n"), r#""1""#);
}

#[test]
fn the_replay_has_a_client_s_replacement_of_a_derived_job() {
    let mut group = Group::new(2);
    group.run_args(EAST, &[b"QADD", b"home:cron", b"QADD home:q old ID j", b"CALL", b"DELAY", b"1000"]);
    group.pass(500, 100);
    group.cut(EAST, WEST);
    group.pass(1000, 100);
    group.run(EAST, "QADD home:q fresh ID j REPLACE");
    let lines = take_over_from_east(&mut group);
    replay(&mut group, &lines);
    let first = group.run(WEST, "QPOP home:q 9000");
    let token = String::from_iter(first.trim_start_matches('[').chars().take_while(char::is_ascii_digit));
    let jobs = first + &group.run(WEST, &format!("QACK home:q {token}; QPOP home:q 9000"));
    assert_eq!(jobs.matches("fresh").count(), 1, "{jobs}");
}

#[test]
fn the_replay_restores_the_whole_of_an_expired_key() {
    let group = &mut replayed(
        &["HSET s cart book n 5", "PEXPIRE s 3000", "XADD home:x * f 1", "PEXPIRE home:x 3000"],
        &["HINCRBY s n 1", "EXPIRE s 900", "PERSIST home:x", "XADD home:x * f 2", "XCFGSET home:x MAXLEN 9"],
        &[],
    );
    assert_eq!(group.run(WEST, "HMGET s cart n; XLEN home:x"), r#"[["book", "6"], 2]"#);
}

#[test]
fn the_replay_omits_what_the_target_does_itself() {
    let group = &mut replayed(
        &["XCFGSET home:changes CAPTURE user:*", "QADD home:q INCR_inherited CALL DELAY 3000"],
        &["SET user:1 x", "EVAL redis.call('SET','user:2',1) 0", "QADD home:q INCR_void CALL"],
        &[],
    );
    assert_eq!(group.run(WEST, "MGET inherited void; XLEN home:changes"), r#"[["1", "1"], 2]"#);
}

#[test]
fn the_replay_repeats_the_changes_of_jobs() {
    let group = &mut replayed(
        &[
            "QADD home:q done ID a",
            "QADD home:q cancelled ID b",
            "QADD home:q stale ID c",
            "QADD home:q kept",
        ],
        &[
            "QPOP home:q 9000",
            "QACK home:q TOKEN",
            "QJOB CANCEL home:q b",
            "QADD home:q fresh ID c REPLACE",
            "QADD home:q void",
            "QJOB PAUSE home:q *",
        ],
        &["QADD home:q newer"],
    );
    assert!(!group.run(WEST, "QPOP home:q 9000").starts_with("[["), "it is paused");
    let jobs = group.run(WEST, "QJOB RESUME home:q *; QPOP home:q 9000 COUNT 9");
    let counts = ["done", "cancelled", "stale", "kept", "fresh", "void", "newer"]
        .map(|text| jobs.matches(text).count());
    assert_eq!(counts, [0, 0, 0, 1, 1, 1, 1], "{jobs}");
}

#[test]
fn the_replay_does_not_restore_a_key_that_cannot_have_expired() {
    let group =
        &mut replayed(&["RPUSH l a b", "EXPIRE l 4000"], &["RPUSH l c", "EXPIRE l 9000"], &["LPOP l 2"]);
    assert_eq!(group.read(WEST, "LRANGE l 0 -1"), r#"["c"]"#);
}

#[test]
fn a_dependent_job_runs_once_whichever_side_has_released_it() {
    let work = ["QPOP home:q 9000", "QACK home:q TOKEN"];
    for newer in [&work[..], &[]] {
        let group =
            &mut replayed(&["QADD home:q work ID w", "QADD home:q INCR_paid CALL AFTER w"], &work, newer);
        assert_eq!(group.read(WEST, "GET paid"), "\"1\"", "{newer:?}");
    }
}

#[test]
fn a_queue_resumes_only_after_its_merge() {
    let before = ["QADD home:q other", "QJOB PAUSE home:q *", "QADD home:q INCR_paid CALL"];
    assert_eq!(replayed(&before, &["QJOB RESUME home:q *"], &[]).read(WEST, "GET paid"), "\"1\"");
}

#[test]
fn the_primary_region_defines_the_search_indexes_of_all() {
    let mut group = Group::new(2);
    assert!(group.run(WEST, "FT.CREATE i SCHEMA a TAG").starts_with("-CLUSTERDOWN REGION"));
    assert_eq!(group.run(EAST, "FT.CREATE i SCHEMA a TAG; FT.ALIASADD live i"), "[+OK, +OK]");
    let north = group.add_cluster();
    group.join(north);
    group.settle();
    let index =
        |group: &Group| group.regions[north].leader.keyspace.search_indexes().resolve(0, b"live").cloned();
    let before = index(&group).unwrap();
    assert_eq!(group.run(WEST, "FLUSHALL"), "+OK");
    assert!(group.run(WEST, "FT.DROPINDEX i").starts_with("-CLUSTERDOWN REGION"));
    switch_to_west(&mut group);
    assert_eq!(group.run(WEST, "FT.CREATE j SCHEMA a TAG"), "+OK");
    group.settle();
    assert_eq!(group.run(EAST, "FT._LIST").replace('"', ""), "[i, j]");
    assert!(std::sync::Arc::ptr_eq(&before, &index(&group).unwrap()), "an unchanged index is not rebuilt");
    group.run(WEST, "FLUSHALL");
    group.settle();
    assert_eq!(index(&group), None);
}
