//! Forwarded reads, pipelines over several logs, range locks, and recovery from a lost majority (R130 to
//! R137, R145).

use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::hot_counters::{HotCounters, Request};
use quorate_sim::{Settings, SimCluster};

use super::cross_shard::{ask, key_in, say, text, unless};
use super::lab::{Lab, MS, SECOND};
use super::{Scenario, repair};

pub(super) const SCENARIOS: &[Scenario] = &[
    (Bug::ForwardedReadSkipsReadIndex, a_deposed_leader_serves_a_non_hosting_node, 1),
    (Bug::ForwardedReadIgnoresLock, a_forwarded_read_follows_a_commit_record, 1),
    (Bug::StalledLogStopsMessages, a_message_is_ahead_of_a_log_without_a_majority, 1),
    (Bug::LocalReadBehindMessage, a_message_is_ahead_of_a_log_without_a_majority, 1),
    (Bug::PipelineRunsOverlap, the_first_log_of_a_pipeline_is_slow, 1),
    (Bug::PipelineOutlivesFailure, the_first_log_of_a_pipeline_has_no_majority, 1),
    (Bug::PreparedRunOutOfOrder, pipelines_share_hot_keys, 3),
    (Bug::SharedLockIgnored, commands_meet_pipelines_on_hot_keys, 3),
    (Bug::SharedLockIgnoresExclusive, a_pipeline_follows_a_commit_record, 1),
    (Bug::SharedLocksStarveCommands, a_transaction_meets_pipelines_on_hot_keys, 3),
    (Bug::CommitBeforeAllPrepared, one_log_of_a_long_pipeline_is_cut_off, 1),
    (Bug::MovingRangeIsOpen, keys_are_incremented_while_they_move, 1),
    (Bug::DiscardAsksOnlyLogZero, a_log_is_damaged_while_its_group_has_no_majority, 1),
    (Bug::RecoveryTakesAnyCopy, the_copy_with_the_lower_id_lags, 6),
    (Bug::RecoveredShardKeepsLocks, the_surviving_copy_lacks_an_abort, 4),
    (Bug::RecoverySkipsResync, the_surviving_copy_lacks_a_migration, 1),
    (Bug::RecoveredShardKeepsMovedKeys, the_surviving_copy_lacks_a_migration, 1),
];

/// A spread cluster in which logs 1 and 2 have no node in common.
pub(super) struct Scene {
    pub(super) lab: Lab,
    /// The nodes of each log, its leader first.
    pub(super) hosts: Vec<Vec<usize>>,
}

impl Scene {
    pub(super) fn new(seed: u64, nodes: usize, settings: Settings) -> Self {
        let settings = Settings { learners: nodes - 3, ..settings }.with("shard-placement", "spread");
        let mut lab = Lab::new(seed, nodes, settings.with("shards", "3"));
        let is_placed = |c: &SimCluster| {
            let logs = |n| (1..3).filter(|log| c.shards(n).len() > 2 && !c.is_non_hosting(n, *log)).count();
            c.slots_to_move() == 0
                && c.numbers().all(|n| logs(n) <= 1)
                && c.numbers().map(logs).sum::<usize>() == 6
        };
        assert!(lab.run_until(is_placed, 60 * SECOND), "{}", lab.c.describe());
        lab.run_for(3 * SECOND);
        let hosts = |log: usize| {
            let mut hosts: Vec<_> = lab.c.numbers().filter(|n| !lab.c.is_non_hosting(*n, log)).collect();
            hosts.sort_by_key(|n| !lab.c.shards(*n)[log].0.is_leader);
            hosts
        };
        let hosts = (0..3).map(hosts).collect();
        Self { lab, hosts }
    }

    pub(super) fn ask(&mut self, node: usize, command: &str) -> Option<Value> {
        let line = self.lab.connect(node);
        ask(&mut self.lab, line, command)
    }

    /// Whether a node is a voter of log 0.
    pub(super) fn votes(&self, node: usize) -> bool {
        let voters = self.lab.c.view(1).expect("it runs").voters;
        self.lab.c.member_id(node).is_some_and(|id| voters.contains(&id))
    }

    /// A log that the leader of log 0 does not host, and two of its nodes whose loss leaves log 0 its
    /// majority.
    pub(super) fn losable(&self) -> (usize, Vec<usize>, usize) {
        let log = (1..3).find(|log| !self.hosts[*log].contains(&self.hosts[0][0])).expect("no node has both");
        let mut hosts = self.hosts[log].clone();
        hosts[1..].sort_by_key(|n| self.votes(*n));
        (log, hosts[..2].to_vec(), hosts[2])
    }

    fn try_to_recover(&mut self, at: usize, lost: &[usize]) -> Option<Value> {
        let ids: Vec<_> =
            lost.iter().map(|n| self.lab.c.member_id(*n).expect("a member").to_string()).collect();
        // Unlike a crash, this also loses the messages on their way.
        lost.iter().for_each(|n| self.lab.c.power_loss(*n));
        self.lab.heal();
        self.lab.run_for(2 * SECOND);
        let line = self.lab.connect(at);
        say(&mut self.lab, line, &format!("QUORATE RECOVER ACCEPT-LOSS {}", ids.join(" ")));
        (0..20).find_map(|_| self.lab.hear(line))
    }

    pub(super) fn recover(&mut self, at: usize, lost: &[usize]) {
        let reply = self.try_to_recover(at, lost);
        assert!(
            reply.as_ref().is_some_and(|reply| reply.as_array().is_some()),
            "{reply:?}{}",
            self.lab.c.describe()
        );
    }
}

pub(super) fn violation(holds: bool, promise: Promise, what: String) -> Vec<Violation> {
    (!holds).then_some(Violation { promise, what }).into_iter().collect()
}

#[test]
fn messages_flow_while_one_log_has_no_majority() {
    let mut scene = Scene::new(1, 6, Settings::default());
    let (log, lost, survivor) = scene.losable();
    let (bad, good, outsider) = (key_in(log, "a"), key_in(3 - log, "b"), scene.hosts[3 - log][1]);
    let (mut subscriber, publisher) = (scene.lab.c.connect(outsider), scene.lab.connect(survivor));
    subscriber.send(&[b"SUBSCRIBE", b"c"]);
    scene.lab.run_for(SECOND);
    assert!(subscriber.value().is_some());
    // The subscriber's node never learns of the last entry.
    scene.lab.delay(lost[0], outsider, 200 * MS);
    assert_eq!(text(ask(&mut scene.lab, publisher, &format!("SET {bad} 1"))), "OK");
    lost.iter().for_each(|n| scene.lab.c.power_loss(*n));
    scene.lab.run_for(2 * SECOND);

    let [bad, good] = [&bad, &good].map(|key| [b"SET", key.as_bytes(), b"2"]);
    let line = scene.lab.connect(survivor);
    scene.lab.post_all(line, &[&bad, &good, &[b"PUBLISH", b"c", b"skipped"]]);
    scene.lab.run_for(15 * SECOND);
    scene.lab.post_all(publisher, &[&good, &[b"PUBLISH", b"c", b"written"]]);
    scene.lab.run_for(SECOND);
    assert_eq!(subscriber.value(), None, "the message first waits for that entry");
    scene.lab.run_for(4 * SECOND);
    let first = subscriber.value().and_then(|message| message.as_array()?.last().cloned());
    assert_eq!(text(first), "written");
}

/// The subscriber's node hosts the log, and lacks its last entry.
fn a_message_is_ahead_of_a_log_without_a_majority(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (log, lost, survivor) = scene.losable();
    let (key, lab) = (key_in(log, "k"), &mut scene.lab);
    let (mut subscriber, publisher) = (lab.c.connect(survivor), lab.connect(scene.hosts[3 - log][1]));
    subscriber.send(&[b"SUBSCRIBE", b"c"]);
    ask(lab, publisher, &format!("SET {key} old"));
    lab.run_for(SECOND);
    assert!(subscriber.value().is_some());
    lab.delay(lost[0], survivor, 200 * MS);
    assert_eq!(text(ask(lab, publisher, &format!("SET {key} new"))), "OK");
    lost.iter().for_each(|n| lab.c.power_loss(*n));
    lab.run_for(5 * SECOND);
    let reader = lab.connect_readonly(survivor);
    assert_eq!(text(ask(lab, reader, &format!("GET {key}"))), "old");

    ask(lab, publisher, "PUBLISH c changed");
    lab.run_for(5 * SECOND);
    let (is_delivered, seen) = (subscriber.value().is_some(), text(ask(lab, reader, &format!("GET {key}"))));
    unless(
        lab,
        is_delivered && seen != "old",
        Promise::Messages,
        format!("delivered: {is_delivered}, then read: {seen}"),
    )
}

fn a_deposed_leader_serves_a_non_hosting_node(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (key, hosts, outsider) = (key_in(1, "k"), scene.hosts[1].clone(), scene.hosts[2][1]);
    scene.ask(outsider, &format!("SET {key} old"));
    for host in &hosts[1..] {
        scene.lab.cut(hosts[0], *host);
        scene.lab.cut(outsider, *host);
    }
    scene.lab.run_for(SECOND);
    assert_eq!(text(scene.ask(hosts[1], &format!("SET {key} new"))), "OK");
    let seen = text(scene.ask(outsider, &format!("GET {key}")));
    unless(&scene.lab, seen != "old", Promise::Linearizable, "a stale value was read".to_owned())
}

fn a_forwarded_read_follows_a_commit_record(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (a, b, [writer, reader, ..]) = (key_in(1, "a"), key_in(2, "b"), &scene.hosts[1].clone()[..]) else {
        unreachable!("three hosts")
    };
    scene.lab.delay(*writer, scene.hosts[2][0], 50 * MS);
    assert_eq!(text(scene.ask(*writer, &format!("MSET {a} new {b} new"))), "OK");
    let seen = text(scene.ask(*reader, &format!("GET {b}")));
    unless(&scene.lab, seen == "new", Promise::Linearizable, format!("{seen:?} was read after MSET"))
}

fn the_first_log_of_a_pipeline_is_slow(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (a, b, gateway, observer) = (key_in(1, "a"), key_in(2, "b"), scene.hosts[2][0], scene.hosts[2][1]);
    let line = scene.lab.connect(gateway);
    scene.lab.delay(gateway, scene.hosts[1][0], 100 * MS);
    scene.lab.post_all(line, &[&[b"SET", a.as_bytes(), b"1"], &[b"SET", b.as_bytes(), b"1"]]);
    scene.lab.run_for(20 * MS);
    let seen = [b, a].map(|key| text(scene.ask(observer, &format!("GET {key}"))));
    unless(
        &scene.lab,
        seen != ["1", ""],
        Promise::ProgramOrder,
        "the second write was seen before the first".to_owned(),
    )
}

fn the_first_log_of_a_pipeline_has_no_majority(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (log, lost, _) = scene.losable();
    let (a, b, gateway) = (key_in(log, "a"), key_in(3 - log, "b"), scene.hosts[3 - log][0]);
    lost.iter().for_each(|n| scene.lab.c.crash(*n));
    let line = scene.lab.connect(gateway);
    scene.lab.post_all(line, &[&[b"SET", a.as_bytes(), b"1"], &[b"SET", b.as_bytes(), b"1"]]);
    scene.lab.run_for(15 * SECOND);
    let seen = text(scene.ask(gateway, &format!("GET {b}")));
    unless(
        &scene.lab,
        seen.is_empty(),
        Promise::ProgramOrder,
        "a write has outlived the one before it".to_owned(),
    )
}

/// Eight clients pipeline without a pause, beside these others. Run by run, they would complete about 450
/// commands.
fn hot_keys(seed: u64, others: &[Request], commands_min: usize) -> Vec<Violation> {
    let mut settings = Settings::default();
    settings.world.link.latency = MS..=4 * MS;
    let mut lab = Scene::new(seed, 6, settings).lab;
    let mut counters = HotCounters::new(&[&[Request::Pipeline; 8][..], others].concat(), 0, true);
    for _ in 0..1500 {
        counters.step(&mut lab.c, true);
        lab.run_for(MS);
    }
    match counters.check() {
        Err(why) => violation(false, Promise::ProgramOrder, why),
        Ok(commands) => {
            let longest = counters.longest_command;
            let what = format!("{commands} commands have completed, and one took {longest:?}");
            unless(&lab, commands > commands_min && longest < 300 * MS, Promise::Heals, what)
        }
    }
}

fn pipelines_share_hot_keys(seed: u64) -> Vec<Violation> {
    hot_keys(seed, &[], 800)
}

fn commands_meet_pipelines_on_hot_keys(seed: u64) -> Vec<Violation> {
    hot_keys(seed, &[Request::Command; 4], 800)
}

fn a_transaction_meets_pipelines_on_hot_keys(seed: u64) -> Vec<Violation> {
    hot_keys(seed, &[Request::Transaction], 200)
}

/// The writes of a pipeline that alternates between two logs often enough to take shared locks.
fn post_alternating(lab: &mut Lab, line: usize, keys: [&str; 2]) {
    let [a, b] = keys.map(|key| [&b"INCR"[..], key.as_bytes()]);
    lab.post_all(line, &[&a, &b, &a, &b]);
}

fn a_pipeline_follows_a_commit_record(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (a, b, writer, other) = (key_in(1, "a"), key_in(2, "b"), scene.hosts[1][0], scene.hosts[2][1]);
    let line = scene.lab.connect(other);
    scene.lab.delay(writer, scene.hosts[2][0], 50 * MS);
    assert_eq!(text(scene.ask(writer, &format!("MSET {a} 10 {b} 10"))), "OK");
    post_alternating(&mut scene.lab, line, [&a, &b]);
    let seen = [(); 4].map(|()| scene.lab.hear(line).and_then(|reply| reply.as_int()));
    unless(
        &scene.lab,
        seen == [11, 11, 12, 12].map(Some),
        Promise::ProgramOrder,
        format!("{seen:?} after MSET"),
    )
}

fn one_log_of_a_long_pipeline_is_cut_off(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (log, lost, _) = scene.losable();
    let (a, b, gateway) = (key_in(log, "a"), key_in(3 - log, "b"), scene.hosts[3 - log][0]);
    let line = scene.lab.connect(gateway);
    lost.iter().for_each(|n| scene.lab.c.power_loss(*n));
    post_alternating(&mut scene.lab, line, [&a, &b]);
    scene.lab.run_for(3 * SECOND);
    let seen = text(scene.ask(gateway, &format!("EVAL return(redis.call('GET',KEYS[1])or'none') 1 {b}")));
    unless(
        &scene.lab,
        seen == "none",
        Promise::ProgramOrder,
        format!("the second key is {seen:?} without the first"),
    )
}

/// The gateway node dies right after the commit record, so the leaders must run the prepared commands.
#[test]
fn committed_pipelines_run_without_their_gateway_node() {
    let mut scene = Scene::new(0, 6, Settings::default());
    let (a, b, gateway, observer) = (key_in(1, "a"), key_in(2, "b"), scene.hosts[1][2], scene.hosts[2][0]);
    let line = scene.lab.connect(gateway);
    [1, 2].into_iter().for_each(|log| scene.lab.delay(gateway, scene.hosts[log][0], 20 * MS));
    post_alternating(&mut scene.lab, line, [&a, &b]);
    let is_committed =
        |c: &SimCluster| c.unfinished_transactions().iter().any(|(_, what)| what.contains("waits for"));
    assert!(scene.lab.run_until(is_committed, SECOND));
    scene.lab.c.power_loss(gateway);
    assert_eq!([a, b].map(|key| text(scene.ask(observer, &format!("GET {key}")))), ["2", "2"]);
}

/// A blocked client is served although every moment has a shared lock on its key.
#[test]
fn pipelines_do_not_starve_a_blocked_client() {
    let mut lab = Scene::new(0, 6, Settings::default()).lab;
    let (queue, other, waiter) = (key_in(1, "q"), key_in(2, "n"), lab.connect(1));
    say(&mut lab, waiter, &format!("BLPOP {queue} 0"));
    let lines = Vec::from_iter((1..=6).map(|n| lab.connect(n)));
    let (push, count) = ([&b"RPUSH"[..], queue.as_bytes(), b"x"], [&b"INCR"[..], other.as_bytes()]);
    let is_served = (0..200).any(|_| {
        lines.iter().for_each(|line| lab.post_all(*line, &[&push, &count, &push, &count]));
        lab.run_for(MS);
        !lab.values(waiter).is_empty()
    });
    assert!(is_served);
}

fn keys_are_incremented_while_they_move(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (key, source) = (key_in(1, "n"), scene.hosts[1][0]);
    let line = scene.lab.connect(source);
    scene.hosts[1].clone().into_iter().for_each(|n| scene.lab.delay(n, scene.hosts[2][0], 10 * MS));
    scene.ask(source, "QUORATE SLOTS MOVE 0-16383 TO 2");
    let mut count = 0;
    while scene.lab.c.slots_to_move() > 0 || count < 100 {
        count += i64::from(
            ask(&mut scene.lab, line, &format!("INCR {key}")).is_some_and(|reply| reply.as_int().is_some()),
        );
    }
    let seen = text(scene.ask(source, &format!("GET {key}")));
    unless(
        &scene.lab,
        seen == count.to_string(),
        Promise::NoLostAck,
        format!("{seen} of {count} increments are left"),
    )
}

/// Only the damaged node and the absent leader have the write.
fn a_log_is_damaged_while_its_group_has_no_majority(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (log, lost, survivor) = scene.losable();
    let (key, lab) = (key_in(log, "written"), &mut scene.lab);
    lab.cut(survivor, lost[0]);
    let line = lab.connect(lost[0]);
    (0..3).for_each(|_| assert!(lab.write(line, &key)));
    lost.iter().for_each(|n| lab.c.crash(*n));
    repair::damage(lab, lost[1], &key, 100);
    lab.c.start(lost[1]);
    lab.run_for(2 * SECOND);
    let is_cut = !repair::disk(lab, lost[1]).list(repair::QUARANTINE).is_empty();
    violation(!is_cut, Promise::NoLostAck, "a log was cut although its group had no leader".to_owned())
}

/// The leader finds that it should add logs only after it has lost its majority, with or without a valid
/// lease. They must not get the lost nodes as voters.
#[test]
fn logs_that_are_added_during_a_recovery_have_surviving_voters() {
    for (seed, paused) in (0..8).flat_map(|seed| [(seed, MS), (seed, 2 * SECOND)]) {
        let mut c = SimCluster::with(seed, 3, Settings::default().with("shard-logs", "separate"));
        let leader = c.leader().expect("a leader");
        let (mut client, machine) = (c.connect(leader), c.machine(leader));
        let mut writers = Vec::from_iter((0..12).map(|_| c.connect(leader)));
        // The leader looks for missing logs at intervals.
        c.run_for(SECOND + seed as u32 * 25 * MS);
        c.call(&mut client, &[b"CONFIG", b"SET", b"shards", b"3"], SECOND).expect("a reply");
        c.world().pause(machine);
        let lost = Vec::from_iter(c.numbers().filter(|n| *n != leader));
        let ids = Vec::from_iter(lost.iter().map(|n| c.member_id(*n).expect("a member").to_string()));
        lost.iter().for_each(|n| c.crash(*n));
        c.run_for(paused);
        c.world().resume(machine);
        // These writes make the announcement wait on the node.
        for writer in &mut writers {
            writer.send(&[b"SET", b"k", b"v"]);
            c.run_for(2 * MS);
        }
        c.run_for(SECOND);

        let line = [b"QUORATE", &b"RECOVER"[..], b"ACCEPT-LOSS", ids[0].as_bytes(), ids[1].as_bytes()];
        let mut operator = c.connect(leader);
        assert_eq!(c.call(&mut operator, &line, 60 * SECOND).expect("a reply").as_error(), None);
        let leads_all =
            |c: &SimCluster| c.shards(leader).iter().filter(|(view, _)| view.is_leader).count() == 3;
        assert!(c.run_until(leads_all, 20 * SECOND), "seed {seed}: {}", c.describe());
    }
}

/// The cluster has announced a log, and a majority of its founders is lost before it has a leader.
#[test]
fn a_log_without_a_first_leader_is_recovered() {
    let lab = Lab::new(0, 3, Settings::default().with("shard-logs", "separate"));
    let mut scene = Scene { lab, hosts: Vec::new() };
    let roles = scene.lab.roles();
    let line = scene.lab.connect(roles[0]);
    scene.lab.c.power_loss(roles[2]);
    scene.lab.delay(roles[0], roles[1], 30 * MS);
    say(&mut scene.lab, line, "QUORATE SHARDS 2");
    let (machine, is_announced) = (scene.lab.c.machine(roles[0]), |name: &String| name.starts_with("shards"));
    let disk = scene.lab.c.world().disk(machine);
    assert!(scene.lab.run_until(|_| disk.list("data").iter().any(is_announced), 5 * SECOND));
    let logs = scene.try_to_recover(roles[0], &roles[1..]);
    assert_eq!(logs.as_ref().and_then(Value::as_array).map(<[Value]>::len), Some(2), "{logs:?}");
    assert!(scene.lab.run_until(|c| c.slots_to_move() == 0, 10 * SECOND), "{}", scene.lab.c.describe());
}

/// Log 0 loses all its voters. Of the learners, only the last has the write.
fn the_copy_with_the_lower_id_lags(seed: u64) -> Vec<Violation> {
    let lab = Lab::new(seed, 5, Settings { learners: 2, ..Settings::default() });
    let mut scene = Scene { lab, hosts: Vec::new() };
    scene.lab.run_for(SECOND);
    let voters = scene.lab.c.view(1).expect("it runs").voters;
    let mut nodes: Vec<_> = scene.lab.c.numbers().collect();
    nodes.sort_by_key(|n| scene.lab.c.member_id(*n).map(|id| (!voters.contains(&id), id)));
    scene.lab.isolate(nodes[3]);
    assert_eq!(text(scene.ask(nodes[4], "SET k kept")), "OK");
    // The read must come first: an assertion of openraft fails when entries of the shorter log reach the
    // longer one.
    scene.lab.delay(nodes[3], nodes[4], 50 * MS);
    scene.recover(nodes[3], &nodes[..3]);
    let seen = text(scene.ask(nodes[3], "GET k"));
    violation(seen == "kept", Promise::NoLostAck, format!("a write on a surviving copy is now {seen:?}"))
}

/// The survivor is cut off from its leader, and so misses a migration.
fn the_surviving_copy_lacks_a_migration(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    let (log, lost, survivor) = scene.losable();
    let (key, gateway) = (key_in(log, "k"), scene.hosts[3 - log][0]);
    scene.ask(gateway, &format!("SET {key} 1"));
    let slot = quorate_keyspace::slot(key.as_bytes());
    scene.lab.run_for(100 * MS);
    scene.lab.cut(survivor, lost[0]);
    scene.ask(gateway, &format!("QUORATE SLOTS MOVE {slot} TO {}", 3 - log));
    scene.lab.run_for(2 * SECOND);
    scene.recover(gateway, &lost);
    let seen = ["DBSIZE".to_owned(), format!("INCR {key}")]
        .map(|command| scene.ask(survivor, &command).and_then(|n| n.as_int()));
    violation(seen == [Some(1), Some(2)], Promise::Heals, format!("DBSIZE and INCR are {seen:?}"))
}

/// The survivor has the lock of a transaction, and misses its release. The gateway node has long finished,
/// and stays alive.
fn the_surviving_copy_lacks_an_abort(seed: u64) -> Vec<Violation> {
    let mut scene = Scene::new(seed, 6, Settings::default());
    // The survivor will lead log 0 too, and so hear from the gateway node all the time.
    let voters = |log: &usize| scene.hosts[*log].iter().filter(|n| scene.votes(**n)).count();
    let log = (1..3).max_by_key(voters).expect("two logs");
    let (lost, survivor) = (scene.hosts[log][..2].to_vec(), scene.hosts[log][2]);
    let (a, b, gateway) = (key_in(log, "a"), key_in(3 - log, "b"), scene.hosts[3 - log][0]);
    let line = scene.lab.connect(gateway);
    scene.lab.delay(gateway, lost[0], 20 * MS);
    say(&mut scene.lab, line, &format!("RENAME {a} {b}"));
    scene.lab.run_for(30 * MS);
    scene.lab.cut(survivor, lost[0]);
    assert!(scene.lab.hear(line).is_some_and(|reply| reply.as_error().is_some()), "there is no such key");
    scene.lab.run_for(100 * MS);
    let _reply = scene.try_to_recover(gateway, &lost);
    let seen = text(scene.ask(survivor, &format!("SET {a} 1")));
    violation(seen == "OK", Promise::Heals, "the key is still locked".to_owned())
}

/// Each node's clients write the same number of keys of its own group. What a node then applies does not
/// depend on the number of groups.
#[test]
#[ignore = "extended"]
#[allow(clippy::print_stdout, reason = "reports the figures for the manual")]
fn the_work_of_a_node_stays_level_as_groups_are_added() {
    const WRITES: usize = 50;
    let busiest = |nodes: usize| {
        let (groups, settings) =
            ((nodes / 3).to_string(), Settings { learners: nodes - 3, ..Settings::default() });
        let settings =
            settings.with("shard-placement", "spread").with("shard-groups", &groups).with("shards", &groups);
        let mut lab = Lab::new(0, nodes, settings);
        let logs = |c: &SimCluster, n| {
            Vec::from_iter((1..c.shards(n).len()).filter(|log| !c.is_non_hosting(n, *log)))
        };
        let is_placed = |c: &SimCluster| c.numbers().all(|n| logs(c, n).len() == 1) && c.slots_to_move() == 0;
        assert!((0..120).any(|_| (lab.run_for(SECOND / 2), is_placed(&lab.c)).1), "{}", lab.c.describe());
        let key_of = |log| {
            let owners = quorate_keyspace::SlotMap::even(nodes / 3).in_groups(nodes / 3, nodes / 3);
            (0..)
                .map(|n| format!("k{n}"))
                .find(|key| owners.shard_of(key.as_bytes()) == log)
                .expect("each log has keys")
        };
        let clients: Vec<_> = lab.c.numbers().map(|n| (lab.connect(n), key_of(logs(&lab.c, n)[0]))).collect();
        let used = |lab: &mut Lab| -> Vec<[u64; 3]> {
            let of_node = |n| {
                let machine = lab.c.machine(n);
                let disk = lab.c.world().disk(machine);
                let length = |name| {
                    disk.read(format!("data/log/{name}"))
                        .map_or(0, |file| file.iter().filter(|byte| **byte != 0).count())
                };
                let entries = logs(&lab.c, n).into_iter().chain([0]).map(|log| lab.c.shards(n)[log].1).sum();
                [
                    entries,
                    disk.list("data/log").into_iter().map(length).sum::<usize>() as u64,
                    lab.c.world().network().messages_of(machine),
                ]
            };
            (1..=nodes).map(of_node).collect()
        };
        let idle_from = used(&mut lab);
        lab.run_for(WRITES as u32 * 10 * MS);
        let before = used(&mut lab);
        for _ in 0..WRITES {
            clients.iter().for_each(|(line, key)| say(&mut lab, *line, &format!("INCR {key}")));
            lab.run_for(10 * MS);
        }
        let after = used(&mut lab);
        let most_of = |before: &[[u64; 3]], after: &[[u64; 3]]| {
            [0, 1, 2].map(|at| {
                after
                    .iter()
                    .zip(before)
                    .map(|(after, before)| after[at].saturating_sub(before[at]))
                    .max()
                    .unwrap_or(0)
            })
        };
        // Heartbeats and health checks grow with the number of nodes, but not with the load.
        let idle = Vec::from_iter(
            before.iter().zip(&idle_from).map(|(now, then)| [now[0], now[1], 2 * now[2] - then[2]]),
        );
        let (most, heartbeats) = (most_of(&idle, &after), most_of(&idle_from, &before)[2]);
        println!(
            "{nodes} nodes: entries, log bytes and messages of the busiest node {most:?}, beside \
             {heartbeats} messages when idle"
        );
        most
    };
    let large = if std::env::var_os("QUORATE_SIM_SEEDS").is_some() { 30 } else { 12 };
    let (small, large) = (busiest(6), busiest(large));
    assert!(
        small[0] >= WRITES as u64 && (0..3).all(|at| large[at] <= small[at] * 5 / 4),
        "{small:?} {large:?}"
    );
}

#[test]
fn an_interrupted_snapshot_transfer_resumes() {
    let settings = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    let mut lab = Lab::new(0, 3, settings);
    let [leader, _, behind] = lab.roles()[..] else { unreachable!("three nodes") };
    lab.c.crash(behind);
    let line = lab.connect(leader);
    lab.padding = 400 << 10;
    (0..20).for_each(|n| assert!(lab.write(line, &format!("u:{n}"))));
    ask(&mut lab, line, "SAVE");
    lab.run_for(2 * SECOND);
    let (from, to) = (lab.c.machine(leader), lab.c.machine(behind));
    let link = quorate_sim::Link { bandwidth: Some(8 << 20), ..Default::default() };
    lab.c.world().network().set_link(from, to, Some(link));
    lab.c.start(behind);
    // The transfer takes a second, and no connection lasts that long.
    for _ in 0..10 {
        lab.run_for(600 * MS);
        lab.c.world().network().break_connections(from, to);
    }
    assert_eq!(lab.c.stats(behind).map(|stats| stats.installs), Some(1), "{}", lab.c.describe());
}
