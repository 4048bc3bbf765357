//! Scenarios for Pub/Sub, invalidations and keyspace notifications (R18), ACL users, and eviction (R12).

use std::time::Duration;

use quorate_checkers::{
    JournalLine, check_authentication, check_cached, check_journal, check_notifications, check_order,
};
use quorate_inject::Bug;
use quorate_resp::Value;
use quorate_sim::checkers::{Promise, Violation};
use quorate_sim::{
    CHANGES, Caching, KEYSPACE_PATTERN, RedirectOptions, RedirectingClient, Settings, SimClient, Subscriber,
    SubscriberOptions, Subscription, Wipe, key_changes,
};

use super::cross_shard::{ask, key_in, lab};
use super::lab::{Lab, MS, SECOND};

const KEY: &str = "t:k";
const CHANNEL: &str = "t:c";
const MEMORY_MAX: u64 = 1 << 20;

/// A cluster with subscribers, and the violations found so far.
struct Subscribers {
    lab: Lab,
    listeners: Vec<Subscriber>,
    violations: Vec<Violation>,
}

fn of(found: quorate_checkers::Violation) -> Violation {
    let promise = match found.promise {
        quorate_checkers::Promise::FreshCaches => Promise::FreshCaches,
        quorate_checkers::Promise::Messages => Promise::Messages,
        quorate_checkers::Promise::Users => Promise::Users,
        other => unreachable!("{other} is not looked at here"),
    };
    Violation { promise, what: found.what }
}

/// Keeps one violation per guarantee.
fn note(violations: &mut Vec<Violation>, verdict: Result<(), quorate_checkers::Violation>) {
    let found = verdict.err().map(of);
    let is_new = |found: &Violation| violations.iter().all(|known| known.promise != found.promise);
    if let Some(found) = found.filter(is_new) {
        violations.push(found);
    }
}

impl Subscribers {
    fn new(seed: u64, settings: Settings) -> Self {
        Self { lab: Lab::new(seed, 3, settings), listeners: Vec::new(), violations: Vec::new() }
    }

    /// The leader, and both others.
    fn roles(&mut self) -> [usize; 3] {
        self.lab.roles()[..].try_into().expect("three nodes")
    }

    /// Adds a subscriber and waits until it is ready.
    fn enter(&mut self, node: usize, caching: Caching) -> usize {
        self.add_subscriber(node, caching, vec![Subscription::Channel(CHANNEL)])
    }

    /// The same with what it listens to.
    fn add_subscriber(&mut self, node: usize, caching: Caching, subscriptions: Vec<Subscription>) -> usize {
        let habits = SubscriberOptions { readonly: true, caching, noloop: false, subscriptions };
        let at = self.listeners.len();
        self.listeners.push(Subscriber::new(self.lab.c.connect(node), at as u64 + 1, node, habits));
        self.run(100 * MS);
        assert!(self.listeners[at].is_idle(), "a whole cluster answers");
        at
    }

    fn run(&mut self, time: Duration) {
        let end = self.lab.c.now() + time;
        while self.lab.c.now() < end {
            self.lab.run_for(MS);
            for listener in &mut self.listeners {
                note(&mut self.violations, listener.poll(self.lab.c.now()));
            }
        }
    }

    /// Writes the key through a subscriber, and waits briefly.
    fn write(&mut self, at: usize, ms: Option<u32>) {
        self.listeners[at].write(KEY, ms);
        self.run(30 * MS);
    }

    fn get(&mut self, at: usize) {
        if self.listeners[at].is_idle() {
            self.listeners[at].get(KEY);
        }
    }

    fn judge(mut self) -> Vec<Violation> {
        self.run(200 * MS);
        let records: Vec<_> = self.listeners.drain(..).map(Subscriber::finish).collect();
        let changes = key_changes(&records);
        for record in &records {
            note(&mut self.violations, check_cached(&record.cached, &changes));
            note(&mut self.violations, check_order(&record.received));
            note(&mut self.violations, check_notifications(&record.notices));
        }
        self.violations.extend(self.lab.check_history(&[1, 2, 3]));
        self.violations
    }
}

/// A key that a client has a copy of expires.
fn a_copy_expires(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [_, follower, _] = subs.roles();
    let client = subs.enter(follower, Caching::Default);
    subs.write(client, Some(200));
    subs.get(client);
    subs.run(600 * MS);
    subs.get(client);
    subs.judge()
}

/// The same behind more keys than an entry reclaims.
fn a_copy_expires_among_many(seed: u64) -> Vec<Violation> {
    const AHEAD: &[u8] = b"local at = redis.call('PEXPIRETIME', 't:k') - 1 for n = 1, 5000 do \
         redis.call('SET', n, 1, 'PXAT', at) end";
    read_while_it_expires(Subscribers::new(seed, Settings::default()), KEY, |lab| {
        let line = lab.connect(1);
        ask(lab, line, "SELECT 9");
        assert_eq!(lab.call_unrecorded(line, &[b"EVAL", AHEAD, b"0"]), Some(Value::Null));
    })
}

/// The same while a cross-shard read locks the key. The time of the other shard, led by node 3, is ahead.
fn a_cached_key_expires_while_it_is_locked(seed: u64) -> Vec<Violation> {
    let subs =
        Subscribers { lab: lab(seed, Settings::default()), listeners: Vec::new(), violations: Vec::new() };
    read_while_it_expires(subs, &key_in(0, KEY), |lab| {
        let machine = lab.c.machine(3);
        lab.c.world().step_wall(machine, 100);
    })
}

fn read_while_it_expires(mut subs: Subscribers, key: &str, prepare: fn(&mut Lab)) -> Vec<Violation> {
    let node = 3;
    let client = subs.enter(node, Caching::Default);
    // The invalidation may come right behind the answer.
    subs.listeners = subs.listeners.into_iter().map(|listener| listener.sharded(true)).collect();
    subs.listeners[client].write(key, Some(600));
    subs.run(100 * MS);
    prepare(&mut subs.lab);
    for (from, to) in [(1, 2), (1, 3), (3, 2)] {
        subs.lab.delay(from, to, 10 * MS);
    }
    for round in 0..800 {
        match (subs.listeners[client].is_idle(), round % 2) {
            (false, _) => {}
            (true, 0) => subs.listeners[client].get(key),
            (true, _) => subs.listeners[client].publish(CHANNEL, false, subs.lab.c.now()),
        }
        subs.run(MS);
    }
    subs.judge()
}

/// A key changes while it is being read, through a slow link, and again when the answer is there.
fn a_key_changes_while_it_is_read(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [leader, follower, _] = subs.roles();
    let (reader, writer) = (subs.enter(follower, Caching::Default), subs.enter(leader, Caching::No));
    subs.lab.delay(leader, follower, 5 * MS);
    subs.lab.delay(follower, leader, 5 * MS);
    for round in 0..12 {
        // READONLY reads return at once; a read through the log takes time.
        subs.listeners[reader].get_in_log(KEY);
        subs.run(round * MS);
        subs.write(writer, None);
        subs.run(30 * MS);
        subs.write(writer, None);
        subs.get(reader);
        subs.run(30 * MS);
    }
    subs.judge()
}

/// One entry, which another core applies, reads a key for one client and changes it for the next.
fn a_key_is_read_and_changed_on_another_core(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default().with("cores", "2"));
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let (mut reader, mut writer) = (lab.c.connect(follower), lab.c.connect(follower));
    send(&mut reader, "HELLO 3");
    send(&mut reader, "CLIENT TRACKING ON");
    lab.run_for(100 * MS);
    lab.delay(follower, leader, 20 * MS);
    // While this is in flight, the following commands gather in one batch.
    send(&mut writer, "SET t:k old");
    lab.run_for(5 * MS);
    // The write puts the transaction into that batch.
    ["MULTI", "GET t:k", "DEL t:none", "EXEC"].iter().for_each(|line| send(&mut reader, line));
    lab.run_for(5 * MS);
    // The second key makes a second task, without which the entry is applied serially.
    ["SET t:k new", "SET t:other 1"].iter().for_each(|line| send(&mut writer, line));
    lab.run_for(200 * MS);
    let first_word = |value: Value| Some(value.as_array()?.first()?.as_str()?.to_owned());
    let received: Vec<_> = std::iter::from_fn(|| reader.value()).filter_map(first_word).collect();
    lab.no_delays();
    let mut violations = lab.check_history(&[1, 2, 3]);
    if received != ["old", "invalidate"] {
        let what = format!("a tracking client read a key that then changed, and received {received:?}");
        violations.push(Violation { promise: Promise::FreshCaches, what });
    }
    violations
}

/// A node was away so long that it catches up from a snapshot. Its clients have cached values.
fn a_snapshot_takes_the_place_of_changes(seed: u64) -> Vec<Violation> {
    let settings = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    let mut subs = Subscribers::new(seed, settings);
    let [leader, follower, other] = subs.roles();
    let (reader, writer) = (subs.enter(follower, Caching::Default), subs.enter(leader, Caching::No));
    subs.write(writer, None);
    subs.get(reader);
    subs.run(30 * MS);
    subs.lab.isolate(follower);
    subs.write(writer, None);
    subs.lab.padding = 60_000;
    let line = subs.lab.connect(leader);
    for _ in 0..90 {
        subs.lab.write(line, "large");
        subs.get(reader);
    }
    subs.run(SECOND);
    // This node has compacted the entries that the absent node needs.
    subs.lab.hand_over(other);
    subs.lab.heal();
    // The client learns of the new leader, drops its cache and refills it, long before the snapshot arrives.
    subs.lab.delay(other, follower, 30 * MS);
    subs.lab.delay(follower, other, 30 * MS);
    let end = subs.lab.c.now() + 30 * SECOND;
    let has_installed =
        |subs: &Subscribers| subs.lab.c.stats(follower).is_some_and(|stats| stats.installs > 0);
    while !has_installed(&subs) && subs.lab.c.now() < end {
        subs.get(reader);
        subs.run(5 * MS);
    }
    for _ in 0..20 {
        subs.get(reader);
        subs.run(5 * MS);
    }
    assert!(has_installed(&subs), "no snapshot was installed");
    subs.judge()
}

/// The leader dies; clients of another node have copies.
fn the_leader_changes(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [leader, follower, other] = subs.roles();
    let clients = [(follower, Caching::Default), (other, Caching::Broadcast)]
        .map(|(n, caching)| (subs.enter(n, caching), n));
    subs.write(clients[0].0, None);
    clients.iter().for_each(|(client, _)| subs.get(*client));
    subs.run(30 * MS);
    subs.lab.c.crash(leader);
    subs.lab.run_until(|c| c.leader().is_some_and(|n| n != leader), 3 * SECOND);
    subs.run(500 * MS);
    for (client, n) in clients {
        if subs.listeners[client].record().full_invalidations == 0 {
            let what =
                format!("a client of node {n} was not told to drop everything when the leader changed");
            subs.violations.push(Violation { promise: Promise::FreshCaches, what });
        }
    }
    subs.lab.c.start(leader);
    subs.run(2 * SECOND);
    subs.judge()
}

/// The connections between two nodes break between two messages.
fn connections_break_between_messages(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [leader, follower, _] = subs.roles();
    let (publisher, _subscriber) = (subs.enter(leader, Caching::No), subs.enter(follower, Caching::No));
    for _ in 0..4 {
        let now = subs.lab.c.now();
        subs.listeners[publisher].publish(CHANNEL, false, now);
        subs.run(50 * MS);
        let (a, b) = (subs.lab.c.machine(leader), subs.lab.c.machine(follower));
        subs.lab.c.world().network().break_connections(a, b);
        subs.run(300 * MS);
    }
    subs.judge()
}

/// A node with a subscriber dies. PUBLISH must stop counting that subscriber.
fn a_node_with_a_subscriber_dies(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let (mut subscriber, mut publisher) = (lab.c.connect(follower), lab.c.connect(leader));
    send(&mut subscriber, "SUBSCRIBE t:c");
    let mut violations = Vec::new();
    for listen in [1, 0] {
        lab.run_for(SECOND);
        send(&mut publisher, "PUBLISH t:c m");
        lab.run_for(20 * MS);
        let reported = publisher.reply();
        if reported != Some(Value::Int(listen)) {
            let what = format!("{listen} listen at other nodes, and who publishes is told {reported:?}");
            violations.push(Violation { promise: Promise::Messages, what });
        }
        if listen > 0 {
            lab.c.crash(follower);
        }
    }
    lab.c.start(follower);
    lab.run_for(2 * SECOND);
    violations.extend(lab.check_history(&[1, 2, 3]));
    violations
}

/// A message overtakes the entry with what its sender wrote before.
fn a_message_overtakes_a_write(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [leader, follower, other] = subs.roles();
    let (reader, writer) = (subs.enter(follower, Caching::No), subs.enter(other, Caching::No));
    subs.lab.delay(leader, follower, 60 * MS);
    for _ in 0..5 {
        subs.write(writer, None);
        let now = subs.lab.c.now();
        subs.listeners[writer].publish(CHANNEL, false, now);
        for _ in 0..20 {
            subs.get(reader);
            subs.run(5 * MS);
        }
    }
    subs.lab.no_delays();
    subs.judge()
}

/// A database is flushed or swapped while a client has cached values.
fn all_keys_go(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [leader, follower, _] = subs.roles();
    let (reader, writer) = (subs.enter(follower, Caching::Default), subs.enter(leader, Caching::No));
    for how in [Wipe::Database, Wipe::Swap, Wipe::All] {
        subs.write(writer, None);
        subs.get(reader);
        subs.run(30 * MS);
        subs.listeners[writer].wipe(how, &[KEY.to_owned()]);
        subs.run(30 * MS);
        subs.get(reader);
        subs.run(30 * MS);
    }
    subs.judge()
}

/// The same, with invalidations redirected to a second connection.
fn all_keys_go_with_redirected_invalidations(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [leader, follower, _] = subs.roles();
    let writer = subs.enter(leader, Caching::No);
    let mut pairs: Vec<RedirectingClient> = [false, true]
        .into_iter()
        .map(|uses_resp3| {
            let habits =
                RedirectOptions { readonly: true, caching: Caching::Default, redirect_resp3: uses_resp3 };
            let connections = [subs.lab.c.connect(follower), subs.lab.c.connect(follower)];
            let [reader, beside] = connections;
            RedirectingClient::new(reader, beside, 100 + u64::from(uses_resp3), follower, habits)
        })
        .collect();
    let run = |subs: &mut Subscribers, pairs: &mut [RedirectingClient]| {
        for _ in 0..30 {
            subs.run(MS);
            let now = subs.lab.c.now();
            pairs.iter_mut().for_each(|pair| note(&mut subs.violations, pair.poll(now)));
        }
        assert!(pairs.iter().all(RedirectingClient::is_idle), "a whole cluster answers");
    };
    run(&mut subs, &mut pairs);
    for step in 0..4 {
        subs.write(writer, None);
        pairs.iter_mut().for_each(|pair| pair.get(KEY));
        run(&mut subs, &mut pairs);
        match step % 2 {
            0 => subs.listeners[writer].wipe(Wipe::Database, &[KEY.to_owned()]),
            _ => subs.write(writer, None),
        }
        run(&mut subs, &mut pairs);
        pairs.iter_mut().for_each(|pair| pair.get(KEY));
        run(&mut subs, &mut pairs);
        pairs.iter_mut().for_each(RedirectingClient::sync);
        run(&mut subs, &mut pairs);
    }
    let held: Vec<_> = pairs.into_iter().flat_map(|pair| pair.finish().cached).collect();
    assert!(!held.is_empty(), "there were copies");
    subs.judge()
}

/// A key changes that a script has read.
fn a_key_changes_that_a_script_has_read(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default());
    let [leader, follower, _] = subs.roles();
    let (reader, writer) = (subs.enter(follower, Caching::Default), subs.enter(leader, Caching::No));
    for ro in [false, true] {
        subs.write(writer, None);
        subs.listeners[reader].get_by_script(KEY, ro);
        subs.run(30 * MS);
        subs.write(writer, None);
        subs.get(reader);
        subs.run(30 * MS);
    }
    subs.judge()
}

/// Subscribers on all nodes receive the same keyspace notifications.
fn keys_change_and_expire(seed: u64) -> Vec<Violation> {
    let mut subs = Subscribers::new(seed, Settings::default().with("notify-keyspace-events", "KEg$x"));
    let roles = subs.roles();
    let subscriptions = vec![Subscription::Pattern(KEYSPACE_PATTERN), Subscription::Channel(CHANGES)];
    let all = roles.map(|n| subs.add_subscriber(n, Caching::No, subscriptions.clone()));
    for _ in 0..3 {
        subs.write(all[1], None);
        subs.listeners[all[0]].remove(KEY);
        subs.run(30 * MS);
        subs.listeners[all[0]].remove(KEY);
        subs.run(30 * MS);
        subs.write(all[1], Some(20));
        subs.run(500 * MS);
        subs.listeners[all[2]].wipe(Wipe::Database, &[KEY.to_owned()]);
        subs.run(30 * MS);
    }
    let heard = all.map(|at| subs.listeners[at].record().notices.clone());
    assert!(heard.iter().all(|heard| heard.len() > 12), "{heard:#?}");
    subs.judge()
}

fn send(client: &mut SimClient, line: &str) {
    client.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
}

/// A user with the journal `j` on one node, and its administrator on the leader.
fn with_user(lab: &mut Lab) -> (usize, SimClient) {
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let admin = lab.connect(leader);
    lab.call_unrecorded(admin, &[b"ACL", b"SETUSER", b"u", b"on", b">p", b"~j", b"+@all"]);
    lab.run_for(100 * MS);
    let mut user = lab.c.connect(follower);
    send(&mut user, "AUTH u p");
    lab.run_for(20 * MS);
    assert_eq!(user.reply().as_ref().and_then(Value::as_str), Some("OK"));
    lab.delay(follower, leader, 15 * MS);
    (admin, user)
}

fn delete(lab: &mut Lab, admin: usize) {
    for line in [&[&b"MULTI"[..]][..], &[b"RPUSH", b"j", b"deleted"], &[b"ACL", b"DELUSER", b"u"]] {
        lab.call_unrecorded(admin, line);
    }
    let reply = lab.call_unrecorded(admin, &[b"EXEC"]);
    assert!(reply.is_some_and(|reply| reply.as_array().is_some()), "the user is deleted");
}

/// A user is deleted while what it has sent is on its way.
fn commands_of_a_deleted_user_are_on_their_way(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let (admin, mut user) = with_user(&mut lab);
    for _ in 0..20 {
        send(&mut user, "RPUSH j x");
        lab.run_for(2 * MS);
    }
    delete(&mut lab, admin);
    lab.run_for(300 * MS);
    lab.no_delays();
    verify_journal(lab, admin)
}

fn verify_journal(mut lab: Lab, admin: usize) -> Vec<Violation> {
    let journal = lab.call_unrecorded(admin, &[b"LRANGE", b"j", b"0", b"-1"]).expect("a whole cluster");
    let line = |value: &Value| match value.as_str() {
        Some("x") => JournalLine::UserWrite,
        _ => JournalLine::Deleted,
    };
    let lines: Vec<_> = journal.as_array().unwrap_or_default().iter().map(line).collect();
    assert!(lines.contains(&JournalLine::UserWrite) && lines.contains(&JournalLine::Deleted), "{journal:?}");
    let mut violations: Vec<_> = check_journal(&lines).err().map(of).into_iter().collect();
    violations.extend(lab.check_history(&[1, 2, 3]));
    violations
}

/// A user is deleted whose client says nothing.
fn a_deleted_user_is_connected(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let (admin, mut user) = with_user(&mut lab);
    delete(&mut lab, admin);
    lab.run_for(500 * MS);
    let mut violations = Vec::new();
    if user.ended().is_none() {
        let what = "the user was deleted half a second ago and is still connected".to_owned();
        violations.push(Violation { promise: Promise::Users, what });
    }
    lab.no_delays();
    violations.extend(lab.check_history(&[1, 2, 3]));
    violations
}

/// A user loses access to a channel that it subscribes to, and messages are published afterwards.
fn a_channel_is_forbidden(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let (admin, mut user) = with_user(&mut lab);
    lab.call_unrecorded(admin, &[b"ACL", b"SETUSER", b"u", b"&c"]);
    lab.run_for(100 * MS);
    send(&mut user, "HELLO 3");
    send(&mut user, "SUBSCRIBE c");
    lab.run_for(100 * MS);
    lab.call_unrecorded(admin, &[b"MULTI"]);
    lab.call_unrecorded(admin, &[b"ACL", b"SETUSER", b"u", b"resetchannels"]);
    lab.call_unrecorded(admin, &[b"PUBLISH", b"c", b"behind"]);
    lab.call_unrecorded(admin, &[b"EXEC"]);
    lab.run_for(100 * MS);
    let mut violations = Vec::new();
    let mut note = |what: &str| {
        violations.push(Violation { promise: Promise::Users, what: what.to_owned() });
    };
    let mut is_subscribed = false;
    while let Some(value) = user.value() {
        let words: Vec<&str> =
            value.as_array().unwrap_or_default().iter().filter_map(Value::as_str).collect();
        is_subscribed |= words.contains(&"subscribe");
        if words.contains(&"behind") {
            note("a message was heard that was published behind the loss of the right to hear it");
        }
    }
    assert!(is_subscribed, "it had the right");
    if user.ended().is_none() {
        note("who may not hear its channel any more is still connected");
    }
    lab.no_delays();
    violations.extend(lab.check_history(&[1, 2, 3]));
    violations
}

/// A user is deleted and made anew in one step, with the right to do what the first one did.
fn a_user_is_made_anew(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let (admin, mut user) = with_user(&mut lab);
    send(&mut user, "RPUSH j x");
    lab.run_for(100 * MS);
    lab.call_unrecorded(admin, &[b"MULTI"]);
    lab.call_unrecorded(admin, &[b"RPUSH", b"j", b"deleted"]);
    lab.call_unrecorded(admin, &[b"ACL", b"DELUSER", b"u"]);
    lab.call_unrecorded(admin, &[b"ACL", b"SETUSER", b"u", b"on", b">q", b"~j", b"+@all"]);
    lab.call_unrecorded(admin, &[b"EXEC"]);
    for _ in 0..10 {
        send(&mut user, "RPUSH j x");
        lab.run_for(10 * MS);
    }
    lab.no_delays();
    verify_journal(lab, admin)
}

/// A user is switched off and tries to come in.
fn a_user_is_switched_off(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, Settings::default());
    let (admin, _user) = with_user(&mut lab);
    lab.call_unrecorded(admin, &[b"ACL", b"SETUSER", b"u", b"off"]);
    lab.run_for(200 * MS);
    let mut violations = Vec::new();
    for node in 1..=3 {
        let mut client = lab.c.connect(node);
        send(&mut client, "AUTH u p");
        lab.run_for(50 * MS);
        let is_in = client.reply().expect("a whole cluster").as_error().is_none();
        let lines = [JournalLine::On, JournalLine::Off];
        note(&mut violations, check_authentication(&lines, &lines, is_in));
    }
    lab.no_delays();
    violations.extend(lab.check_history(&[1, 2, 3]));
    violations
}

/// Above the limit for a fifth of a second out of every two.
fn memory() -> u64 {
    if quorate_env::wall_ms() / 200 % 10 == 7 { MEMORY_MAX + 3000 } else { MEMORY_MAX / 2 }
}

/// Keys are evicted now and then.
pub(super) fn short_of_memory() -> Settings {
    let settings = Settings { memory: Some(memory), ..Settings::default() };
    settings.with("maxmemory", &MEMORY_MAX.to_string()).with("maxmemory-policy", "allkeys-lru")
}

/// Memory is short, and what the leader takes for unused is read on another node.
fn what_is_evicted_is_read_elsewhere(seed: u64) -> Vec<Violation> {
    let mut lab = Lab::new(seed, 3, short_of_memory());
    let [leader, follower, _] = lab.roles()[..] else { unreachable!("three nodes") };
    let (writer, reader) = (lab.connect(leader), lab.connect_readonly(follower));
    let keys: Vec<String> = (0..100).map(|n| format!("e{n}")).collect();
    for key in &keys {
        lab.call_unrecorded(writer, &[b"SET", key.as_bytes(), b"value"]);
    }
    // A follower that has diverged stops.
    for key in keys.iter().cycle().take(40 * keys.len()) {
        if lab.call_unrecorded(reader, &[b"GET", key.as_bytes()]).is_none() {
            break;
        }
    }
    let there = lab.call_unrecorded(writer, &[b"DBSIZE"]).expect("a whole cluster");
    assert_ne!(there, Value::Int(100), "nothing was evicted");
    lab.check_history(&[1, 2, 3])
}

/// The scenarios of this module, with the bug that each triggers.
pub(crate) const SCENARIOS: &[super::Scenario] = &[
    (Bug::ExpiryNotInvalidated, a_copy_expires, 2),
    (Bug::ExpiryInvalidatedLate, a_copy_expires_among_many, 2),
    (Bug::ExpiryInvalidatedLate, a_cached_key_expires_while_it_is_locked, 3),
    (Bug::TrackedAtArrival, a_key_changes_while_it_is_read, 3),
    (Bug::SpeculativeReadMisordered, a_key_is_read_and_changed_on_another_core, 1),
    (Bug::CachesOutliveSnapshot, a_snapshot_takes_the_place_of_changes, 3),
    (Bug::CachesOutliveLeader, the_leader_changes, 2),
    (Bug::MessageSentAgain, connections_break_between_messages, 2),
    (Bug::SubscribersOutliveNode, a_node_with_a_subscriber_dies, 2),
    (Bug::MessageBeforeWrite, a_message_overtakes_a_write, 3),
    (Bug::FlushNotInvalidated, all_keys_go, 2),
    (Bug::RedirectForgetsAll, all_keys_go_with_redirected_invalidations, 2),
    (Bug::ScriptNotTracked, a_key_changes_that_a_script_has_read, 2),
    (Bug::NotificationOnGatewayOnly, keys_change_and_expire, 2),
];

/// Those of users and of memory.
pub(crate) const OTHERS: &[super::Scenario] = &[
    (Bug::AclCheckedAtArrival, commands_of_a_deleted_user_are_on_their_way, 3),
    (Bug::UserStaysConnected, a_deleted_user_is_connected, 2),
    (Bug::ChannelPermissionStays, a_channel_is_forbidden, 2),
    (Bug::MessageBeforeAclChange, a_channel_is_forbidden, 2),
    (Bug::UserKnownByName, a_user_is_made_anew, 2),
    (Bug::DisabledUserAuthenticates, a_user_is_switched_off, 2),
    (Bug::EvictionDecidedLocally, what_is_evicted_is_read_elsewhere, 3),
];
