//! Bugs in searches and their indexes. The search workload finds the frequent ones, and scripted scenarios
//! the others.

use quorate_inject::{Bug, inject};
use quorate_keyspace::slot;
use quorate_resp::Value;
use quorate_sim::Settings;
use quorate_sim::checkers::{Promise, Violation};

use super::Scenario;
use super::cross_shard::{self, ask, key_in, say, unless};
use super::lab::{Lab, MS, SECOND};
use crate::simulation::searches::Searches;

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::SearchSkipsReadIndex, workload_with_a_slow_follower, 4),
    (Bug::SearchOvertakesWrites, workload_with_a_slow_follower, 4),
    (Bug::IndexMissesChange, workload_with_a_slow_follower, 4),
    (Bug::SearchIgnoresCut, workload_with_a_slow_log, 8),
    (Bug::SearchSkipsReadIndex, workload_with_a_slow_reader, 4),
    (Bug::SearchSkipsReadIndex, reader_lags, 1),
    (Bug::ForwardedReplyIsPartial, reader_dies_during_a_reply, 1),
    (Bug::SearchIgnoresDueExpiry, documents_expire_on_an_idle_cluster, 1),
    (Bug::IndexKeepsExpired, expired_document_is_not_reclaimed, 1),
    (Bug::SearchDuringBackfill, index_is_created_after_its_documents, 1),
    (Bug::IndexLosesMigratedKey, document_migrates, 1),
    (Bug::IndexSurvivesReplacement, databases_are_swapped, 1),
    (Bug::IndexSurvivesReplacement, follower_installs_a_snapshot, 1),
];

const CREATE: &str = "FT.CREATE docs PREFIX 1 d: SCHEMA color TAG";
const COUNT: &str = "FT.SEARCH docs @color:{red} LIMIT 0 0 TIMEOUT 0";

fn run_workload(mut lab: Lab, seed: u64) -> Vec<Violation> {
    let mut searches = Searches::new(seed, 10, Some(20 * MS));
    let ran = (0..2000).try_for_each(|_| {
        lab.run_for(MS);
        searches.step(&mut lab.c, true)
    });
    let outcome = ran.and_then(|()| searches.verify(&mut lab.c));
    let [sent, succeeded] = searches.counts;
    assert!(outcome.is_err() || succeeded >= 30, "only {succeeded} of {sent} searches succeeded");
    unless(&lab, outcome.is_ok(), Promise::Linearizable, outcome.err().unwrap_or_default())
}

fn workload_with_a_slow_follower(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let roles = lab.roles();
    lab.delay(roles[0], roles[2], 20 * MS);
    run_workload(lab, seed)
}

/// Node 3 leads log 2, which therefore commits its part of a transaction late.
fn workload_with_a_slow_log(seed: u64) -> Vec<Violation> {
    let mut lab = cross_shard::lab(seed, Settings::default());
    lab.delay(1, 3, 5 * MS);
    run_workload(lab, seed)
}

/// Four data nodes, of which some lack a log, and then the readers. Also returns a node that lacks one.
fn spread_cluster(seed: u64, readers: usize) -> (Lab, usize) {
    let settings = Settings { learners: 1 + readers, readers, ..Settings::default() };
    let settings =
        settings.with("shard-logs", "separate").with("shards", "3").with("shard-placement", "spread");
    let mut lab = Lab::new(seed, 4 + readers, settings);
    lab.run_for(5 * SECOND);

    let gateway = lab.c.numbers().find(|n| lab.c.is_non_hosting(*n, 1));
    let gateway = gateway.unwrap_or_else(|| panic!("all nodes host log 1{}", lab.c.describe()));
    (lab, gateway)
}

fn workload_with_a_slow_reader(seed: u64) -> Vec<Violation> {
    let (mut lab, _) = spread_cluster(seed, 1);
    (1..=4).for_each(|n| lab.delay(n, 5, 5 * MS));
    run_workload(lab, seed)
}

/// Only the request of the gateway node reaches the reader at once.
fn reader_lags(seed: u64) -> Vec<Violation> {
    let (mut lab, gateway) = spread_cluster(seed, 1);
    let line = lab.connect(gateway);
    execute(&mut lab, line, &[CREATE, COUNT]);

    (1..=4).filter(|n| *n != gateway).for_each(|n| lab.delay(n, 5, 50 * MS));
    execute(&mut lab, line, &[&format!("HSET {} color red", key_in(1, "d:"))]);
    expect(&mut lab, line, 1)
}

/// The reply has 16 chunks, each of which takes 20 ms. Either reader may be the first choice, so each dies in
/// turn.
fn reader_dies_during_a_reply(seed: u64) -> Vec<Violation> {
    const ALL: &str = "FT.SEARCH docs * TIMEOUT 0";
    let (mut lab, gateway) = spread_cluster(seed, 2);
    let line = lab.connect(gateway);
    execute(&mut lab, line, &[CREATE, &format!("HSET d:1 color red padding {}", "x".repeat(2 << 20))]);
    let whole = ask(&mut lab, line, ALL);
    assert_eq!(whole.as_ref().and_then(Value::as_array).map(<[_]>::len), Some(3));

    let mut is_whole = true;
    for reader in [5, 6] {
        lab.delay(gateway, reader, 20 * MS);
        say(&mut lab, line, ALL);
        lab.run_for(150 * MS);
        lab.c.crash(reader);
        is_whole = lab.hear(line) == whole;
        if !is_whole {
            break;
        }
        lab.c.start(reader);
        lab.run_for(3 * SECOND);
    }
    unless(&lab, is_whole, Promise::Linearizable, "a search does not return the whole document".to_owned())
}

/// Executes commands that must succeed.
fn execute(lab: &mut Lab, line: usize, commands: &[&str]) {
    for command in commands {
        let reply = ask(lab, line, command);
        assert!(reply.as_ref().is_some_and(|reply| reply.as_error().is_none()), "{command}: {reply:?}");
    }
}

/// Three nodes, and a connection to the leader that has executed these commands.
fn start(seed: u64, settings: Settings, commands: &[&str]) -> (Lab, usize) {
    let mut lab = Lab::new(seed, 3, settings);
    let leader = lab.roles()[0];
    let line = lab.connect(leader);
    execute(&mut lab, line, commands);
    (lab, line)
}

/// Checks the number of red documents. An error is not a wrong result, so it does not count as catching a
/// bug.
fn expect(lab: &mut Lab, line: usize, count: i64) -> Vec<Violation> {
    let reply = ask(lab, line, COUNT);
    let found = reply.as_ref().and_then(|reply| reply.as_array()?.first()?.as_int());
    let promise = if found.is_some() { Promise::Linearizable } else { Promise::Heals };
    unless(
        lab,
        found == Some(count),
        promise,
        format!("{count} documents match, and a search returns {reply:?}"),
    )
}

fn expect_everywhere(lab: &mut Lab, count: i64) -> Vec<Violation> {
    let lines = Vec::from_iter(lab.c.numbers().map(|node| lab.connect(node)));
    lines.into_iter().flat_map(|line| expect(lab, line, count)).collect()
}

/// The disks are slow, so the search arrives before the entry that follows the expiry has committed.
fn documents_expire_on_an_idle_cluster(seed: u64) -> Vec<Violation> {
    let mut settings = Settings::default();
    settings.world.disk.sync = 20 * MS..=20 * MS;
    let (mut lab, line) = start(seed, settings, &[CREATE]);
    let mut violations = Vec::new();
    for expire in ["PEXPIRE d:1 200", "HPEXPIRE d:1 200 FIELDS 1 color"] {
        execute(&mut lab, line, &["HSET d:1 color red size 1", expire]);
        violations.extend(expect(&mut lab, line, 1));
        let ttls = ["PTTL d:1", "HPTTL d:1 FIELDS 1 color"].map(|command| ask(&mut lab, line, command));
        let ttl_ms = ttls
            .iter()
            .flatten()
            .filter_map(|ttl| ttl.as_int().or_else(|| ttl.as_array()?[0].as_int()))
            .max();
        lab.run_for((ttl_ms.expect("there is a TTL") + 2) as u32 * MS);
        violations.extend(expect(&mut lab, line, 0));
    }
    violations
}

fn expired_document_is_not_reclaimed(seed: u64) -> Vec<Violation> {
    let commands = [CREATE, "DEBUG SET-ACTIVE-EXPIRE 0", "HSET d:1 color red", "PEXPIRE d:1 200", COUNT];
    let (mut lab, line) = start(seed, Settings::default().with("enable-debug-command", "yes"), &commands);
    lab.run_for(300 * MS);
    execute(&mut lab, line, &["SET other 1"]);
    expect_everywhere(&mut lab, 0)
}

fn index_is_created_after_its_documents(seed: u64) -> Vec<Violation> {
    let fill = "EVAL for\tn=1,200\tdo\tredis.call('HSET','d:'..n,'color','red')end 0";
    let (mut lab, line) = start(seed, Settings::default(), &[fill, CREATE]);
    expect(&mut lab, line, 200)
}

/// To a higher log and to a lower one, because a node takes the changes of its logs in order.
fn document_migrates(seed: u64) -> Vec<Violation> {
    let (mut lab, key) = (cross_shard::lab(seed, Settings::default()), key_in(1, "d:"));
    let (line, mut violations) = (lab.connect(1), Vec::new());
    execute(&mut lab, line, &[CREATE, &format!("HSET {key} color red"), COUNT]);
    for to in [2, 0] {
        execute(&mut lab, line, &[&format!("QUORATE SLOTS MOVE {} TO {to}", slot(key.as_bytes()))]);
        let end = lab.c.now() + 400 * MS;
        while lab.c.now() < end && violations.is_empty() {
            violations.extend(expect_everywhere(&mut lab, 1));
        }
        lab.run_for(end.saturating_sub(lab.c.now()));
        assert_eq!(ask(&mut lab, line, &format!("QUORATE SLOTS OF {key}")), Some(Value::Int(to)));
    }
    violations
}

fn databases_are_swapped(seed: u64) -> Vec<Violation> {
    let commands = ["SELECT 1", CREATE, "SELECT 0", CREATE, "HSET d:1 color red", COUNT, "SWAPDB 0 1"];
    expect_everywhere(&mut start(seed, Settings::default(), &commands).0, 0)
}

/// The follower keeps running, but is cut off while the document is deleted and the log is compacted.
/// Whether the old index would outlast the snapshot depends on the timing, so this has several runs.
fn follower_installs_a_snapshot(seed: u64) -> Vec<Violation> {
    (3 * seed..3 * seed + 3).flat_map(install_a_snapshot).collect()
}

fn install_a_snapshot(seed: u64) -> Vec<Violation> {
    let settings = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "64kb");
    let (mut lab, line) = start(seed, settings, &[CREATE, "HSET d:1 color red"]);
    let (mut violations, follower) = (expect_everywhere(&mut lab, 1), lab.roles()[2]);
    lab.isolate(follower);
    lab.run_for(3 * SECOND);
    execute(&mut lab, line, &["DEL d:1"]);
    for _ in 0..8 {
        lab.call_unrecorded(line, &[b"SET", b"large", &[b'x'; 400_000]]);
    }
    lab.run_for(3 * SECOND);
    lab.heal();
    assert!(lab.c.wait_until_equal_digests(10 * SECOND), "{}", lab.c.describe());
    lab.run_for(SECOND);
    violations.extend(expect_everywhere(&mut lab, 0));
    violations
}

#[test]
fn a_panic_in_an_index_fails_searches_and_no_write() {
    let _injected = inject(Some(Bug::IndexPanics));
    let (mut lab, line) = start(0, Settings::default(), &[CREATE, COUNT, "HSET d:panic color red"]);
    let lines = [1, 2, 3].map(|node| lab.connect(node));
    for (n, line) in lines.into_iter().cycle().take(12).enumerate() {
        execute(&mut lab, line, &[&format!("HSET d:{n} color red")]);
        for search in [COUNT, &format!("EVAL_RO return(redis.call(unpack(ARGV))) 0 {COUNT}")] {
            let reply = ask(&mut lab, line, search);
            assert!(matches!(reply, Some(Value::Error(_))), "{search}: {reply:?}");
        }
        assert!(lab.write(line, "other"));
        lab.run_for(20 * MS);
    }
    execute(&mut lab, line, &["DEL d:panic"]);
    lab.run_for(3 * SECOND);
    let mut violations = expect_everywhere(&mut lab, 12);
    violations.extend(lab.check_history(&[1, 2, 3]));
    assert!(violations.is_empty(), "{violations:#?}");
}
