//! Read views. The checker compares every reply in a view with that of a copy of the keyspace, taken when the
//! view opened.

use quorate_keyspace::batch::{BatchBuilder, only_element};
use quorate_keyspace::command::{Flags, Handler, resolve};
use quorate_keyspace::{Keyspace, ReadView, Reply, Workspace};
use quorate_resp::Protocol;

use crate::families::lines::Lines;
use crate::replica::{Replica, describe, restore};

pub(crate) const UNLIMITED: usize = usize::MAX;
/// The replies of these commands depend on the seed, or on the node.
const VARIABLE: [&str; 9] = [
    "randomkey",
    "srandmember",
    "hrandfield",
    "zrandmember",
    "object|idletime",
    "object|freq",
    "memory|usage",
    "scan",
    "clusterscan",
];

fn read_bytes(keyspace: &Keyspace, view: &ReadView, db: usize, args: &[&[u8]]) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    batch.command(db, args);
    let payload = batch.finish_alone();
    let mut out = Vec::new();
    match Workspace::new().read_in_view(
        &[(keyspace, view)],
        &only_element(&payload),
        1,
        &mut Reply::new(&mut out, Protocol::Resp2),
    ) {
        Ok(()) => out,
        Err(error) => format!("-{}\r\n", error.text()).into_bytes(),
    }
}

pub(crate) fn read(replica: &Replica, view: &ReadView, db: usize, line: &str) -> String {
    describe(&read_bytes(
        &replica.keyspace,
        view,
        db,
        &line.split(' ').map(str::as_bytes).collect::<Vec<_>>(),
    ))
}

/// Opens a view of the present, and lets the log time pass it.
fn open(replica: &mut Replica, bytes_max: usize) -> ReadView {
    replica.keyspace.set_history(0, bytes_max, replica.time_ms);
    let view = replica.keyspace.open_view(None).unwrap();
    tick(replica);
    view
}

/// Applies an entry one millisecond later.
pub(crate) fn tick(replica: &mut Replica) {
    replica.time_ms += 1;
    replica.run(0, "PING");
}

/// Applies a random line to both replicas.
pub(crate) fn apply_next(lines: &mut Lines, replicas: [&mut Replica; 2]) {
    let line = lines.next();
    let args: Vec<&[u8]> = line.iter().map(Vec::as_slice).collect();
    if resolve(&args).is_ok_and(|command| command.name.starts_with("acl")) {
        return;
    }
    let (db, elapsed_ms) = (usize::from(lines.below(8) == 0), lines.below(5) as u64);
    for replica in replicas {
        let mut batch = BatchBuilder::new();
        batch.command(db, &args);
        replica.time_ms += elapsed_ms;
        replica.apply_payload(&batch.finish(&replica.header()), &mut quorate_keyspace::NoHost);
    }
}

fn is_kept(replica: &mut Replica, view: &ReadView) -> bool {
    replica.keyspace.free_garbage(usize::MAX);
    !read(replica, view, 0, "DBSIZE").contains("TOOOLD")
}

/// The keys of a whole SCAN, in order.
fn scan(keyspace: &Keyspace, view: &ReadView, db: usize) -> Vec<Vec<u8>> {
    let (mut cursor, mut keys) = (b"0".to_vec(), Vec::new());
    loop {
        let reply = read_bytes(keyspace, view, db, &[b"SCAN", &cursor, b"COUNT", b"3"]);
        let (mut rest, mut strings) = (&reply[..], Vec::new());
        while let Some(end) = rest.windows(2).position(|pair| pair == b"\r\n") {
            let len: usize = std::str::from_utf8(&rest[1..end]).unwrap().parse().unwrap();
            let is_string = rest[0] == b'$';
            rest = &rest[end + 2..];
            if is_string {
                strings.push(rest[..len].to_vec());
                rest = &rest[len + 2..];
            }
        }
        cursor = strings.remove(0);
        keys.extend(strings);
        if cursor == b"0" {
            return keys;
        }
    }
}

/// The escaped reply. The capture that XINFO reports is a setting and not part of the stream, so a view has
/// the current one.
fn without_capture(args: &[&[u8]], reply: &[u8]) -> String {
    let text = reply.escape_ascii().to_string();
    let parts = text.split_once(r"$7\r\ncapture\r\n").filter(|_| args[0].eq_ignore_ascii_case(b"xinfo"));
    parts.and_then(|(before, rest)| Some([before, rest.splitn(3, r"\r\n").nth(2)?].concat())).unwrap_or(text)
}

pub(crate) fn check(keyspace: &Keyspace, view: &ReadView, copy: &Keyspace, lines: &mut Lines) {
    let compare = |db: usize, args: &[&[u8]]| {
        let mut expected = Vec::new();
        copy.read(db, args, copy.time_ms(), 1, &mut Reply::new(&mut expected, Protocol::Resp2));
        let found = read_bytes(keyspace, view, db, args);
        let line = args.join(&b' ');
        assert_eq!(
            without_capture(args, &found),
            without_capture(args, &expected),
            "{}",
            line.escape_ascii()
        );
    };
    for db in 0..copy.databases() {
        let mut keys = Vec::new();
        copy.for_each_key(db, &mut |key| keys.push(key.to_vec()));
        assert_eq!(scan(keyspace, view, db), keys);
        compare(db, &[b"DBSIZE"]);
        for key in &keys {
            compare(db, &[b"DUMP", key]);
            compare(db, &[b"PTTL", key]);
        }
    }
    let mut lines_in_scripts = 3;
    for _ in 0..300 {
        let line = lines.next();
        let args: Vec<&[u8]> = line.iter().map(Vec::as_slice).collect();
        let Ok(command) = resolve(&args) else { continue };
        let is_read = command.flags.contains(Flags::READONLY) && matches!(command.handler, Handler::Read(_));
        if is_read && !VARIABLE.contains(&command.name) {
            compare(0, &args);
            if !command.flags.contains(Flags::NOSCRIPT) && lines_in_scripts > 0 {
                lines_in_scripts -= 1;
                let script =
                    [&[&b"EVAL_RO"[..], b"return redis.pcall(unpack(ARGV))", b"0"], &args[..]].concat();
                let loaded = b"redis.call('DBSIZE') return redis.pcall(unpack(ARGV))";
                let with_all_keys = [&[&b"EVAL_RO"[..], loaded, b"0"], &args[..]].concat();
                assert_eq!(
                    read_bytes(keyspace, view, 0, &script),
                    read_bytes(keyspace, view, 0, &with_all_keys)
                );
            }
        }
    }
}

#[test]
fn a_view_reads_its_moment_whatever_is_written_later() {
    read_views(&[0]);
}

#[test]
#[ignore = "extended"]
fn a_view_reads_its_moment_whatever_is_written_later_with_more_seeds() {
    read_views(&[1, 2]);
}

fn read_views(seeds: &[u64]) {
    for &seed in seeds {
        let (mut replica, mut plain, mut lines) = (Replica::new(1), Replica::new(1), Lines::new(seed));
        let mut views = Vec::new();
        for step in 0..2400 {
            apply_next(&mut lines, [&mut replica, &mut plain]);
            if step % 200 == 100 {
                views.push((open(&mut replica, UNLIMITED), restore(&plain.snapshot())));
                tick(&mut plain);
            }
            if step % 400 == 399 {
                views.iter().for_each(|(view, copy)| check(&replica.keyspace, view, copy, &mut lines));
                views.remove(lines.below(views.len()));
                replica.keyspace.free_garbage(usize::MAX);
            }
        }
        assert!(views.iter().any(|(_, copy)| copy.keys() > 10));
        assert_eq!(replica.keyspace.digest(), plain.keyspace.digest(), "views do not affect apply");
    }
}

#[test]
pub(crate) fn keys_and_members_expire_by_the_time_of_the_view() {
    let mut replica = Replica::new(1);
    replica.run(0, "SET k v PX 100");
    replica.run(0, "HSETEX h PX 100 FIELDS 1 f v");
    let lines = ["GET k", "PTTL k", "HGET h f", "KEYS *", "DBSIZE"];
    let before = lines.map(|line| replica.read(0, line, replica.time_ms).unwrap());
    let view = open(&mut replica, UNLIMITED);
    replica.time_ms += 1000;
    assert_eq!(replica.run(0, "DBSIZE"), "0");
    assert_eq!(lines.map(|line| read(&replica, &view, 0, line)), before);
}

#[test]
pub(crate) fn flushed_and_swapped_databases_stay_readable_until_they_are_refilled() {
    let mut replica = Replica::new(1);
    let fill = |replica: &mut Replica| (0..100).for_each(|n| drop(replica.run(0, &format!("SET k{n} {n}"))));
    fill(&mut replica);
    let view = open(&mut replica, 2000);
    for line in ["SWAPDB 0 1", "SET k7 new", "FLUSHALL", "SET k8 new"] {
        replica.run(0, line);
        assert!(is_kept(&mut replica, &view));
        assert_eq!(read(&replica, &view, 0, "EXISTS k7 k8 k9"), "3");
        assert_eq!(read(&replica, &view, 1, "EXISTS k7 k8 k9"), "0");
    }
    fill(&mut replica);
    assert!(!is_kept(&mut replica, &view));
}

#[test]
pub(crate) fn the_oldest_view_is_closed_beyond_the_memory_limit() {
    let mut replica = Replica::new(1);
    let set = |replica: &mut Replica, n: usize| replica.run(0, &format!("SET k{n} {}", "v".repeat(10_000)));
    (0..10).for_each(|n| drop(set(&mut replica, n)));
    let older = open(&mut replica, 50_000);
    (0..4).for_each(|n| drop(set(&mut replica, n)));
    let newer = open(&mut replica, 50_000);
    assert!(is_kept(&mut replica, &older));
    assert!(replica.keyspace.retained().views >= 40_000, "eviction does not count old values");
    set(&mut replica, 5);
    assert!(!is_kept(&mut replica, &older) && is_kept(&mut replica, &newer));
    drop(newer);
    assert!(replica.keyspace.has_garbage());
    replica.keyspace.free_garbage(usize::MAX);
    assert_eq!(replica.keyspace.view_usage(), (0, 0));
}

#[test]
fn a_small_change_of_a_large_collection_is_charged_little() {
    let mut replica = Replica::new(1);
    (0..5000).for_each(|n| drop(replica.run(0, &format!("ZADD z {n} member:{n}"))));
    let view = open(&mut replica, 20_000);
    replica.run(0, "ZADD z 1 new");
    assert!(is_kept(&mut replica, &view));
    assert_eq!(read(&replica, &view, 0, "ZCARD z"), "5000");
    replica.run(0, "DEL z");
    assert!(!is_kept(&mut replica, &view));
}

#[test]
fn a_replaced_keyspace_does_not_read_the_present_for_an_old_view() {
    let mut replica = Replica::new(1);
    let old = open(&mut replica, UNLIMITED);
    replica.keyspace = restore(&replica.snapshot());
    let new = open(&mut replica, UNLIMITED);
    assert!(!is_kept(&mut replica, &old) && is_kept(&mut replica, &new));
}

#[test]
fn a_script_finds_undeclared_keys_in_the_view() {
    let mut replica = Replica::new(1);
    (0..100).for_each(|n| drop(replica.run(0, &format!("SET {n} {}", n + 1))));
    let view = open(&mut replica, UNLIMITED);
    replica.run(0, "SET 50 end");
    let script = b"local k = '0' while redis.call('EXISTS', k) == 1 do k = redis.call('GET', k) end return \
                   tonumber(k)";
    assert_eq!(read_bytes(&replica.keyspace, &view, 0, &[b"EVAL_RO", script, b"0"]), b":100\r\n");
}

#[test]
pub(crate) fn a_view_has_all_entries_of_its_millisecond() {
    let mut replica = Replica::new(1);
    replica.keyspace.set_history(0, UNLIMITED, replica.time_ms);
    let view = replica.keyspace.open_view(None).unwrap();
    replica.run(0, "SET k same");
    tick(&mut replica);
    replica.run(0, "SET k later");
    assert_eq!(read(&replica, &view, 0, "GET k"), "\"same\"");
}

#[test]
fn a_script_runs_once_whatever_keys_it_discovers() {
    let mut replica = Replica::new(1);
    for line in
        ["MSET a b b l w1 2 w2 1 o1 one o2 two", "RPUSH l 1 2", "HSET h f v g w", "HPEXPIRE h 5 FIELDS 1 f"]
    {
        replica.run(0, line);
    }
    replica.run(1, "SET a other");
    replica.time_ms += 10;
    tick(&mut replica);
    let view = open(&mut replica, UNLIMITED);
    replica.run(0, "FLUSHALL");
    // A run that lacked a key would fail at `assert`.
    let script = b"redis.log(redis.LOG_WARNING, 'started') local call = redis.call
        local list = assert(call('GET', assert(call('GET', 'a'))))
        local found = {call('SORT_RO', list, 'BY', 'w*', 'GET', 'o*', 'LIMIT', 0, 1)[1], call('HLEN', 'h')}
        call('SELECT', 1) found[3] = call('GET', 'a') call('SELECT', 0) found[4] = call('DBSIZE') return found";
    let (mut batch, mut workspace, mut out) = (BatchBuilder::new(), Workspace::new(), Vec::new());
    batch.command(0, &[&b"EVAL_RO"[..], script, b"0"]);
    let (payload, reply) = (batch.finish_alone(), &mut Reply::new(&mut out, Protocol::Resp2));
    workspace.read_in_view(&[(&replica.keyspace, &view)], &only_element(&payload), 1, reply).unwrap();
    assert_eq!(describe(&out), r#"["two", 1, "other", 8]"#);
    assert_eq!(workspace.take_script_lines().len(), 1);
}
