//! Commands on large values of logs that their node lacks, reads without locks, and the fast path of one of
//! several logs.

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::Scenario;
use super::cross_shard::{ask, key_in, text, unless};
use super::lab::{MS, SECOND};
use super::scale_out::Scene;

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::RemoteCallForgetsWrites, a_script_uses_the_reply_of_a_remote_write, 1),
    (Bug::ExcerptWritesForgotten, a_transaction_reads_the_list_that_it_has_moved_from, 1),
    (Bug::RemoteClaimUnchecked, a_worker_ends_a_job_with_a_wrong_token, 1),
    (Bug::ListingEndsTheScan, a_script_scans_all_keys, 1),
    (Bug::ListingIgnoresCalls, a_transaction_lists_keys_after_a_deletion, 1),
    (Bug::RemoteReadUnchecked, a_read_of_two_logs_follows_a_commit_record, 1),
    (Bug::RemoteCheckSkipsReadIndex, a_deposed_leader_confirms_a_read_of_two_logs, 1),
    (Bug::RunIgnoresLock, an_inline_read_follows_a_commit_record, 1),
    (Bug::RunIsNotTied, a_run_of_writes_begins_with_a_locked_key, 1),
];

/// A cluster in which every existing value is too large to fetch, a connection to a node that lacks log 1,
/// and a key of each log.
fn with_remote_keys(seed: u64) -> (Scene, usize, [String; 2]) {
    let mut scene = Scene::new(seed, 6, Settings::default().with("fetch-value-max", "0"));
    let line = scene.lab.connect(scene.hosts[2][1]);
    (scene, line, [key_in(1, "far"), key_in(2, "near")])
}

/// The reply to EXEC.
fn transact(scene: &mut Scene, line: usize, commands: &[String]) -> Option<Value> {
    ask(&mut scene.lab, line, "MULTI");
    commands.iter().for_each(|command| _ = ask(&mut scene.lab, line, command));
    ask(&mut scene.lab, line, "EXEC")
}

fn a_script_uses_the_reply_of_a_remote_write(seed: u64) -> Vec<Violation> {
    let (mut scene, line, [far, near]) = with_remote_keys(seed);
    ask(&mut scene.lab, line, &format!("SET {far} 1"));
    let doubles = b"return redis.call('INCRBY', KEYS[1], redis.call('INCR', KEYS[1]))";
    let reply = scene.lab.call_unrecorded(line, &[b"EVAL", doubles, b"2", far.as_bytes(), near.as_bytes()]);
    unless(&scene.lab, reply == Some(Value::Int(4)), Promise::Linearizable, format!("2 + 2 is {reply:?}"))
}

fn a_transaction_reads_the_list_that_it_has_moved_from(seed: u64) -> Vec<Violation> {
    let (mut scene, line, [far, near]) = with_remote_keys(seed);
    ask(&mut scene.lab, line, &format!("RPUSH {far} a b c d"));
    let reply = transact(&mut scene, line, &[format!("RPOPLPUSH {far} {near}"), format!("LLEN {far}")]);
    let length = reply.and_then(|reply| reply.as_array()?.last().cloned());
    unless(&scene.lab, length == Some(Value::Int(3)), Promise::Linearizable, format!("{length:?} are left"))
}

fn a_worker_ends_a_job_with_a_wrong_token(seed: u64) -> Vec<Violation> {
    let (mut scene, line, [queue, done]) = with_remote_keys(seed);
    ask(&mut scene.lab, line, &format!("QADD {queue} x"));
    transact(&mut scene, line, &[format!("SET {done} yes"), format!("QACK {queue} 1")]);
    let seen = text(ask(&mut scene.lab, line, &format!("GET {done}")));
    unless(&scene.lab, seen.is_empty(), Promise::Claims, "it has written without a claim".to_owned())
}

fn a_script_scans_all_keys(seed: u64) -> Vec<Violation> {
    let (mut scene, line, _) = with_remote_keys(seed);
    let pairs: Vec<String> = (0..200).map(|n| format!("key{n} {n}")).collect();
    ask(&mut scene.lab, line, &format!("MSET {}", pairs.join(" ")));
    let counts = b"local at, n = 0, 0
        repeat local page = redis.call('SCAN', at) at, n = page[1], n + #page[2] until at == '0'
        return n";
    let reply = scene.lab.call_unrecorded(line, &[b"EVAL", counts, b"0"]);
    unless(
        &scene.lab,
        reply == Some(Value::Int(200)),
        Promise::Linearizable,
        format!("{reply:?} keys of 200"),
    )
}

fn a_transaction_lists_keys_after_a_deletion(seed: u64) -> Vec<Violation> {
    let (mut scene, line, [far, _]) = with_remote_keys(seed);
    ask(&mut scene.lab, line, &format!("SET {far} 1"));
    let reply = transact(&mut scene, line, &[format!("DEL {far}"), "KEYS *".to_owned()]);
    let left = reply.and_then(|reply| Some(reply.as_array()?.last()?.as_array()?.len()));
    unless(&scene.lab, left == Some(0), Promise::Linearizable, format!("{left:?} keys are left"))
}

/// A cluster in which MSET of both keys has been acknowledged, and the second is still locked in log 2.
fn after_a_commit_record(seed: u64) -> (Scene, [String; 2]) {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (a, b, writer) = (key_in(1, "a"), key_in(2, "b"), scene.hosts[1][0]);
    scene.lab.delay(writer, scene.hosts[2][0], 80 * MS);
    assert_eq!(text(scene.ask(writer, &format!("MSET {a} new {b} new"))), "OK");
    (scene, [a, b])
}

fn a_read_of_two_logs_follows_a_commit_record(seed: u64) -> Vec<Violation> {
    let (mut scene, [a, b]) = after_a_commit_record(seed);
    let found = scene.ask(scene.hosts[1][1], &format!("EXISTS {a} {b}"));
    unless(
        &scene.lab,
        found == Some(Value::Int(2)),
        Promise::Linearizable,
        format!("{found:?} exist after MSET"),
    )
}

fn an_inline_read_follows_a_commit_record(seed: u64) -> Vec<Violation> {
    let (mut scene, [_, b]) = after_a_commit_record(seed);
    let seen = text(scene.ask(scene.hosts[2][0], &format!("GET {b}")));
    unless(&scene.lab, seen == "new", Promise::Linearizable, format!("{seen:?} was read after MSET"))
}

fn a_run_of_writes_begins_with_a_locked_key(seed: u64) -> Vec<Violation> {
    let (mut scene, [_, locked]) = after_a_commit_record(seed);
    let (free, leader) = (key_in(2, "free"), scene.hosts[2][0]);
    let line = scene.lab.connect(leader);
    scene.lab.post_all(line, &[&[b"SET", locked.as_bytes(), b"1"], &[b"SET", free.as_bytes(), b"1"]]);
    scene.lab.run_for(20 * MS);
    let seen = text(scene.ask(leader, &format!("GET {free}")));
    unless(
        &scene.lab,
        seen.is_empty(),
        Promise::ProgramOrder,
        "the second write has overtaken the first".to_owned(),
    )
}

fn a_deposed_leader_confirms_a_read_of_two_logs(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (far, near, hosts, outsider) =
        (key_in(1, "k"), key_in(2, "k"), scene.hosts[1].clone(), scene.hosts[2][1]);
    scene.ask(outsider, &format!("GET {far}"));
    for host in &hosts[1..] {
        scene.lab.cut(hosts[0], *host);
        scene.lab.cut(outsider, *host);
    }
    scene.lab.run_for(SECOND);
    assert_eq!(text(scene.ask(hosts[1], &format!("SET {far} new"))), "OK");
    let found = scene.ask(outsider, &format!("EXISTS {far} {near}"));
    unless(
        &scene.lab,
        found != Some(Value::Int(0)),
        Promise::Linearizable,
        "a written key is missing".to_owned(),
    )
}
