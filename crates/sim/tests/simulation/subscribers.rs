//! The clients of a simulation run that cache values and subscribe to channels (R18).

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_checkers::{
    Message, Violation, check_cached, check_complete, check_no_gaps, check_notifications, check_order,
};
use quorate_sim::{
    CHANGES, Caching, KEYEVENT_PATTERN, KEYSPACE_PATTERN, Published, Record, RedirectOptions,
    RedirectingClient, SimCluster, Subscriber, SubscriberOptions, Subscription, Wipe, key_changes,
};

use super::faults::Faults;
use super::{MS, SECOND};

/// How many there are.
const SUBSCRIBERS: usize = 4;
/// How long one pauses between what it does, at most.
const PAUSE_MS: u32 = 80;
/// How long a client waits to connect, and for a reply from a healthy cluster.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client takes to notice that its node has died.
const BROKEN_AFTER: Duration = Duration::from_millis(200);
/// Keys that all of them read and write.
const KEYS: u8 = 8;
/// Where they publish: two channels, and one of a shard.
const CHANNELS: [&str; 2] = ["t:c0", "t:c1"];
const SHARD: &str = "t:shard";
/// Pub/Sub delivery between nodes recovers within this time: connections that lost data have been closed by
/// then.
const HEALING: Duration = Duration::from_secs(12);
/// How many messages each node sends to each in the end.
const LAST_MESSAGES: usize = 10;

struct SubscriberState {
    listener: Subscriber,
    since: Duration,
    next: Duration,
    /// Its node's counts of leader changes and installed snapshots when the client became ready.
    seen: Option<(u64, u64)>,
}

/// A client that receives invalidations on a redirect connection.
struct Pair {
    client: RedirectingClient,
    since: Duration,
    next: Duration,
    /// How often its node had seen the leader change when it was ready.
    leaders: Option<u64>,
}

/// The settings that vary between runs.
#[derive(Clone, Copy, Default)]
pub(crate) struct Ways {
    /// Keyspace notifications are on.
    pub(crate) notifies: bool,
    /// Now and then all keys go at once.
    pub(crate) wipes: bool,
    /// There are several shards. Each reports its own changes in order (R42), so the state of one key says
    /// nothing about the cached value of another.
    pub(crate) is_sharded: bool,
}

/// All of them, and what those before them have lived through.
#[derive(Default)]
pub(crate) struct Subscribers {
    ways: Ways,
    subscribers: Vec<Option<SubscriberState>>,
    pair: Option<Pair>,
    ids: u64,
    records: Vec<Record>,
    /// When all machines lost power under `everysec`, if they did.
    lost_second: Option<Duration>,
    answered: u64,
}

impl Subscribers {
    pub(crate) fn new(ways: Ways) -> Self {
        Self { ways, subscribers: (0..SUBSCRIBERS).map(|_| None).collect(), ..Self::default() }
    }

    /// How many commands of theirs were answered.
    pub(crate) fn answered(&self) -> u64 {
        self.answered
    }

    /// Takes what has arrived, and asks for more.
    pub(crate) fn step(&mut self, cluster: &mut SimCluster, faults: &Faults, more: bool) {
        if faults.lost_second() != self.lost_second {
            // What was not synced may never have been: the numbers of changes are given once more.
            self.lost_second = faults.lost_second();
            self.leave();
            self.verify_records();
        }
        self.step_pair(cluster, faults, more);
        for i in 0..self.subscribers.len() {
            let Some(subscriber) = &mut self.subscribers[i] else {
                if more {
                    self.subscribers[i] = Some(self.arrive(cluster));
                }
                continue;
            };
            let now = cluster.now();
            let died = faults.died(subscriber.listener.node());
            let is_dead = died.is_some_and(|died| died >= subscriber.since && now > died + BROKEN_AFTER);
            follow(subscriber, cluster);
            let late = subscriber.listener.ready().is_none() && now > subscriber.since + REPLY_TIMEOUT;
            if subscriber.listener.is_closed() || is_dead || late && more {
                let gone = self.subscribers[i].take().expect("it is there");
                self.note(gone.listener.finish());
            } else if more && subscriber.listener.is_idle() && now >= subscriber.next {
                subscriber.next = now + cluster.world().rng().u32(..=PAUSE_MS) * MS;
                if act(&mut subscriber.listener, cluster, self.ways.wipes) {
                    let gone = self.subscribers[i].take().expect("it is there");
                    self.note(gone.listener.finish());
                }
            }
        }
    }

    fn step_pair(&mut self, cluster: &mut SimCluster, faults: &Faults, more: bool) {
        let Some(pair) = &mut self.pair else {
            if more {
                self.pair = Some(self.arrive_in_pair(cluster));
            }
            return;
        };
        let (now, node) = (cluster.now(), pair.client.node());
        let died = faults.died(node);
        let is_dead = died.is_some_and(|died| died >= pair.since && now > died + BROKEN_AFTER);
        follow_pair(pair, cluster);
        let late = pair.client.ready().is_none() && now > pair.since + REPLY_TIMEOUT;
        let leaves = more && pair.client.is_idle() && now >= pair.next && {
            let rng = cluster.world().rng();
            pair.next = now + rng.u32(..=PAUSE_MS) * MS;
            match rng.u8(..100) {
                0..60 => pair.client.get(&name(rng.u8(..KEYS))),
                60..70 => (0..KEYS).for_each(|key| pair.client.get(&name(key))),
                _ => pair.client.sync(),
            }
            rng.u8(..100) == 0
        };
        if pair.client.is_closed() || is_dead || late && more || leaves {
            let gone = self.pair.take().expect("it is there");
            self.note(gone.client.finish());
        }
    }

    fn arrive_in_pair(&mut self, cluster: &mut SimCluster) -> Pair {
        self.ids += 1;
        let nodes = cluster.data_nodes().count();
        let rng = cluster.world().rng();
        let node = rng.usize(1..=nodes);
        let kinds = [Caching::Default, Caching::Default, Caching::Broadcast, Caching::OptIn, Caching::OptOut];
        let caching = kinds[rng.usize(..kinds.len())];
        let habits = RedirectOptions { readonly: rng.bool(), caching, redirect_resp3: rng.u8(..3) == 0 };
        let (reader, beside) = (cluster.connect(node), cluster.connect(node));
        let client = RedirectingClient::new(reader, beside, self.ids, node, habits);
        Pair { client, since: cluster.now(), next: cluster.now(), leaders: None }
    }

    fn arrive(&mut self, cluster: &mut SimCluster) -> SubscriberState {
        self.ids += 1;
        let nodes = cluster.data_nodes().count();
        let rng = cluster.world().rng();
        let node = rng.usize(1..=nodes);
        let kinds = [
            Caching::Default,
            Caching::Default,
            Caching::Broadcast,
            Caching::OptIn,
            Caching::OptOut,
            Caching::No,
        ];
        let subscriptions = [
            vec![
                Subscription::Channel(CHANNELS[0]),
                Subscription::Channel(CHANNELS[1]),
                Subscription::Shard(SHARD),
            ],
            vec![Subscription::Pattern("t:c*"), Subscription::Channel(CHANNELS[0])],
        ];
        let mut habits = SubscriberOptions {
            readonly: rng.bool(),
            caching: kinds[rng.usize(..kinds.len())],
            noloop: rng.u8(..3) == 0,
            subscriptions: subscriptions[rng.usize(..2)].clone(),
        };
        if self.ways.notifies && rng.bool() {
            let of = Subscription::Pattern([KEYSPACE_PATTERN, KEYEVENT_PATTERN][rng.usize(..2)]);
            habits.subscriptions.extend([of, Subscription::Channel(CHANGES)]);
        }
        let pause = rng.u32(..=PAUSE_MS) * MS;
        let listener =
            Subscriber::new(cluster.connect(node), self.ids, node, habits).sharded(self.ways.is_sharded);
        SubscriberState { listener, since: cluster.now(), next: cluster.now() + pause, seen: None }
    }

    fn note(&mut self, record: Record) {
        self.answered += record.answered;
        self.records.push(record);
    }

    /// All of them end.
    fn leave(&mut self) {
        for gone in std::mem::take(&mut self.subscribers).into_iter().flatten() {
            self.note(gone.listener.finish());
        }
        self.subscribers = (0..SUBSCRIBERS).map(|_| None).collect();
        if let Some(gone) = self.pair.take() {
            self.note(gone.client.finish());
        }
    }

    /// Compares all remaining cached values, has every client receive a message from every other, and checks
    /// the history. The cluster must be healthy.
    pub(crate) fn verify(&mut self, cluster: &mut SimCluster) {
        // With shards an old copy counts only at the answer after the one that has shown it.
        for _ in 0..=u8::from(self.ways.is_sharded) {
            self.compare_all(cluster);
        }
        let published: Vec<Published> =
            self.all_records().flat_map(|record| record.published.clone()).collect();
        for subscriber in self.subscribers.iter().flatten() {
            let (node, before) = (subscriber.listener.node(), subscriber.seen.map(|(leaders, _)| leaders));
            if subscriber.listener.options().caching != Caching::No {
                check_leader_invalidations(
                    node,
                    before,
                    subscriber.listener.record().full_invalidations,
                    cluster,
                );
            }
            check_received(&subscriber.listener, &published);
        }
        if let Some(pair) = &self.pair {
            check_leader_invalidations(
                pair.client.node(),
                pair.leaders,
                pair.client.record().full_invalidations,
                cluster,
            );
        }
        self.leave();
        self.verify_records();
        exchange_messages(cluster, &mut self.ids);
    }

    fn all_records(&self) -> impl Iterator<Item = &Record> {
        let subscribers = self.subscribers.iter().flatten().map(|subscriber| subscriber.listener.record());
        let pair = self.pair.iter().map(|pair| pair.client.record());
        self.records.iter().chain(subscribers).chain(pair)
    }

    fn compare_all(&mut self, cluster: &mut SimCluster) {
        let end = cluster.now() + REPLY_TIMEOUT;
        for subscriber in
            self.subscribers.iter_mut().flatten().filter(|subscriber| subscriber.listener.is_idle())
        {
            (0..KEYS).for_each(|key| subscriber.listener.compare(&name(key)));
        }
        let waits = |subscriber: &SubscriberState| {
            subscriber.listener.ready().is_some() && !subscriber.listener.is_idle()
        };
        while cluster.now() < end && self.subscribers.iter().flatten().any(waits) {
            cluster.run_for(MS);
            self.subscribers.iter_mut().flatten().for_each(|subscriber| follow(subscriber, cluster));
        }
        // Nothing changes any more, so all redirected invalidations have arrived.
        let Some(pair) = &mut self.pair else { return };
        let steps: [fn(&mut RedirectingClient); 2] =
            [|client| (0..KEYS).for_each(|key| client.get(&name(key))), RedirectingClient::sync];
        for step in steps {
            let end = cluster.now() + REPLY_TIMEOUT;
            if pair.client.is_idle() {
                step(&mut pair.client);
            }
            while cluster.now() < end && !pair.client.is_idle() && !pair.client.is_closed() {
                cluster.run_for(MS);
                follow_pair(pair, cluster);
            }
        }
    }

    fn verify_records(&mut self) {
        let changes = key_changes(&self.records);
        for record in std::mem::take(&mut self.records) {
            if !self.ways.is_sharded {
                sure(check_cached(&record.cached, &changes));
            }
            sure(check_order(&record.received));
            if self.ways.is_sharded {
                // Messages of different shards have no order. None comes twice (R43).
                let different: std::collections::BTreeSet<_> = record.log_messages.iter().collect();
                assert_eq!(
                    different.len(),
                    record.log_messages.len(),
                    "a message was heard twice: {:?}",
                    record.log_messages
                );
            } else {
                sure(check_no_gaps(&record.log_messages));
            }
            sure(check_notifications(&record.notices));
        }
    }
}

/// Panics on a violation, which makes the run print its history.
fn sure(verdict: Result<(), Violation>) {
    if let Err(violation) = verdict {
        panic!("{violation}");
    }
}

fn name(key: u8) -> String {
    format!("t:k{key}")
}

/// Takes what has arrived, and looks at what its node has been through.
fn follow(subscriber: &mut SubscriberState, cluster: &SimCluster) {
    let stats = cluster.stats(subscriber.listener.node()).map(|stats| (stats.leader_changes, stats.installs));
    match (stats, subscriber.seen) {
        (Some((_, installs)), Some((leaders, before))) if installs != before => {
            subscriber.listener.forget_log();
            subscriber.seen = Some((leaders, installs));
        }
        (None, _) => subscriber.listener.stop_following(),
        _ => {}
    }
    sure(subscriber.listener.poll(cluster.now()));
    if subscriber.seen.is_none() && subscriber.listener.ready().is_some() {
        subscriber.seen = stats;
    }
}

/// The same for the client with a redirect connection.
fn follow_pair(pair: &mut Pair, cluster: &SimCluster) {
    let leaders = cluster.stats(pair.client.node()).map(|stats| stats.leader_changes);
    sure(pair.client.poll(cluster.now()));
    if pair.leaders.is_none() && pair.client.ready().is_some() {
        pair.leaders = leaders;
    }
}

/// Checks that each leader change invalidated the whole cache. `before` is the node's count of leader changes
/// when the client became ready.
fn check_leader_invalidations(node: usize, before: Option<u64>, received: u64, cluster: &SimCluster) {
    let now = cluster.stats(node).map(|stats| stats.leader_changes);
    let (Some(now), Some(before)) = (now, before) else { return };
    assert!(
        received >= now - before,
        "fresh-caches: the leader has changed {} times, and a client of node {node} was told {received} \
         times to drop everything",
        now - before,
    );
}

/// Checks that a client that stayed connected received all messages published on its own node.
fn check_received(listener: &Subscriber, published: &[Published]) {
    let Some(since) = listener.ready() else { return };
    let names: Vec<&str> = listener
        .options()
        .subscriptions
        .iter()
        .filter_map(|subscription| match subscription {
            Subscription::Channel(name) | Subscription::Shard(name) => Some(*name),
            Subscription::Pattern(_) => None,
        })
        .collect();
    let here = |one: &&Published| {
        let is_for_it = names.contains(&&*one.message.channel);
        one.node == listener.node() && one.is_acknowledged && one.at >= since && is_for_it
    };
    let sent: Vec<Message> = published.iter().filter(here).map(|one| one.message.clone()).collect();
    sure(check_complete(&listener.record().received, &sent));
}

/// Does something; whether it leaves.
fn act(listener: &mut Subscriber, cluster: &mut SimCluster, wipes: bool) -> bool {
    let now = cluster.now();
    let rng = cluster.world().rng();
    let key = name(rng.u8(..KEYS));
    match rng.u8(..100) {
        0..34 => listener.get(&key),
        34..44 => listener.compare(&key),
        44..47 => listener.get_in_log(&key),
        47..50 => listener.get_by_script(&key, rng.bool()),
        50..54 => (0..KEYS).for_each(|key| listener.get(&name(key))),
        54..74 => {
            let ms = [None, Some(rng.u32(20..400)), Some(100_000)][rng.usize(..3)];
            listener.write(&key, ms);
        }
        74..78 => listener.remove(&key),
        78..90 => {
            let which = rng.usize(..CHANNELS.len());
            (0..rng.u8(1..4)).for_each(|_| listener.publish(CHANNELS[which], false, now));
        }
        90..93 => listener.publish(SHARD, true, now),
        93..98 => listener.publish_in_log(),
        98 if wipes => {
            let keys: Vec<String> = (0..KEYS).map(name).collect();
            listener.wipe([Wipe::Database, Wipe::Swap][rng.usize(..2)], &keys);
        }
        98 => listener.publish_in_log(),
        _ => return true,
    }
    false
}

/// Once everything is mended, messages from each node reach clients of each node, and none is missing.
fn exchange_messages(cluster: &mut SimCluster, ids: &mut u64) {
    let nodes: Vec<usize> = cluster.data_nodes().collect();
    let habits = SubscriberOptions {
        readonly: false,
        caching: Caching::No,
        noloop: false,
        subscriptions: vec![Subscription::Channel(CHANNELS[0])],
    };
    let mut all: Vec<Subscriber> = Vec::new();
    for n in &nodes {
        *ids += 1;
        all.push(Subscriber::new(cluster.connect(*n), *ids, *n, habits.clone()));
    }
    let run = |cluster: &mut SimCluster, all: &mut [Subscriber], time: Duration| {
        let end = cluster.now() + time;
        while cluster.now() < end {
            cluster.run_for(MS);
            all.iter_mut().for_each(|listener| sure(listener.poll(cluster.now())));
        }
    };
    let ready = cluster.now() + REPLY_TIMEOUT;
    while cluster.now() < ready && !all.iter().all(Subscriber::is_idle) {
        run(cluster, &mut all, MS);
    }
    // The first ones may meet connections of the time before.
    let end = cluster.now() + HEALING;
    let present: BTreeSet<u64> = (0..nodes.len() as u64).map(|n| *ids - n).collect();
    let has_heard = |listener: &Subscriber| -> BTreeSet<u64> {
        listener.record().received.iter().map(|message| message.publisher).collect()
    };
    // Messages from clients that have left may also arrive.
    while !all.iter().all(|listener| has_heard(listener).is_superset(&present)) {
        let of = |listener: &Subscriber| (listener.node(), listener.is_idle(), has_heard(listener));
        assert!(
            cluster.now() < end,
            "heals: messages do not reach all nodes of a whole cluster: (node, can publish, has heard) {:?}",
            all.iter().map(of).collect::<Vec<_>>()
        );
        publish(&mut all, cluster.now());
        run(cluster, &mut all, SECOND / 20);
    }
    let before: Vec<usize> = all.iter().map(|listener| listener.record().published.len()).collect();
    for _ in 0..LAST_MESSAGES {
        publish(&mut all, cluster.now());
        run(cluster, &mut all, 5 * MS);
    }
    run(cluster, &mut all, SECOND / 10);
    let of = |(listener, before): (&Subscriber, &usize)| listener.record().published[*before..].to_vec();
    let sent: Vec<Message> = all.iter().zip(&before).flat_map(of).map(|one| one.message).collect();
    for listener in all {
        let record = listener.finish();
        sure(check_order(&record.received));
        sure(check_complete(&record.received, &sent));
    }
}

fn publish(all: &mut [Subscriber], now: Duration) {
    for listener in all.iter_mut().filter(|listener| listener.is_idle()) {
        listener.publish(CHANNELS[0], false, now);
    }
}
