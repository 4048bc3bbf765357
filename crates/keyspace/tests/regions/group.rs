//! A group of active-active regions without nodes: each region is a keyspace, and the test carries the
//! changesets.

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::batch::{BatchBuilder, SEMANTICS};
use quorate_keyspace::regions::{
    COMMAND, Change, Changeset, Inbox, Inboxes, NewRegion, RegionCopy, RegionId, Regions, Request,
};
use quorate_keyspace::{Keyspace, NoHost};

use crate::replica::{GatewayNode, Replica, START_MS, describe, restore};

pub(crate) const NAMES: [&str; 5] = ["east", "west", "north", "south", "centre"];

/// One region: a leader, and a follower that is restored from snapshots.
pub(crate) struct Region {
    pub(crate) leader: Replica,
    follower: Keyspace,
    pub(crate) skew_ms: u64,
    pub(crate) changesets: BTreeMap<(RegionId, u64), Changeset>,
}

impl Region {
    pub(crate) fn state(&self) -> &Regions {
        self.leader.keyspace.regions().expect("it is a region")
    }
}

/// Keys that start with `home:` are homed in the first region. All regions write the others.
pub(crate) struct Group {
    pub(crate) regions: Vec<Region>,
    pub(crate) now_ms: u64,
    pub(crate) history_bytes_max: u64,
    /// A small inbox makes a rebuild take many exchanges.
    pub(crate) inbox_len_max: usize,
    pub(crate) rebuild_bytes: usize,
    level: u16,
    cut: BTreeSet<(usize, usize)>,
}

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

fn new_region(r: usize) -> NewRegion {
    NewRegion { name: NAMES[r].to_owned(), cluster: r as u64 + 1, addresses: Vec::new() }
}

impl Group {
    pub(crate) fn new(count: usize) -> Self {
        Self::at_level(SEMANTICS, count)
    }

    pub(crate) fn at_level(level: u16, count: usize) -> Self {
        let mut group = Self {
            regions: Vec::new(),
            now_ms: START_MS,
            history_bytes_max: 1 << 30,
            inbox_len_max: usize::MAX,
            rebuild_bytes: 12 << 10,
            level,
            cut: BTreeSet::new(),
        };
        group.add_cluster();
        for _ in 1..count {
            let r = group.add_cluster();
            group.join(r);
            group.settle();
        }
        assert_eq!(group.writers("home:", &[0]), "0");
        group.settle();
        assert_eq!(group.writers("", &Vec::from_iter(0..count)), "0");
        group.settle();
        group
    }

    pub(crate) fn add_cluster(&mut self) -> usize {
        let mut leader = Replica::at_level(self.level, self.regions.len() as u8);
        let follower = restore(&leader.snapshot());
        self.regions.push(Region { leader, follower, skew_ms: 0, changesets: BTreeMap::new() });
        self.regions.len() - 1
    }

    /// Adds a region to the table, and loads its copy from the first region.
    pub(crate) fn join(&mut self, r: usize) {
        let added = self.change(0, Change::Add { region: new_region(r), primary: new_region(0) });
        let (mut copy, mut bytes) = (RegionCopy::new(added.parse().expect(&added)), Vec::new());
        for chunk in self.regions[0].leader.snapshot().chunks(1000) {
            copy.push(chunk, &mut bytes).unwrap();
        }
        self.now_ms = self.now_ms.max(copy.finish(&mut bytes).unwrap() + 1);
        self.regions[r].changesets.clear();
        for (chunk, piece) in (0..).zip(bytes.chunks(700)) {
            assert_eq!(self.request(r, &Request::Load { attempt: 1, chunk }, &[piece]), "0");
        }
        assert!(self.regions[r].state().exchanges());
    }

    pub(crate) fn change(&mut self, r: usize, change: Change) -> String {
        self.request(r, &Request::Change(change), &[])
    }

    pub(crate) fn writers(&mut self, prefix: &str, regions: &[usize]) -> String {
        self.change(0, Change::Writers(prefix.into(), regions.iter().map(|r| NAMES[*r].to_owned()).collect()))
    }

    pub(crate) fn request(&mut self, r: usize, request: &Request, rest: &[&[u8]]) -> String {
        self.run_args(r, &[&[COMMAND, &request.encode()], rest].concat())
    }

    /// Runs a command, or a transaction if `;` separates several.
    pub(crate) fn run(&mut self, r: usize, lines: &str) -> String {
        let (mut batch, steps) = (BatchBuilder::new(), Vec::from_iter(lines.split("; ").map(words)));
        if let [only] = &steps[..] {
            return self.run_args(r, only);
        }
        batch.begin_transaction(&[], steps.len());
        steps.iter().for_each(|step| batch.step_command(0, step));
        self.apply(r, batch)
    }

    pub(crate) fn run_args(&mut self, r: usize, args: &[&[u8]]) -> String {
        let mut batch = BatchBuilder::new();
        batch.command(0, args);
        self.apply(r, batch)
    }

    /// Applies an entry a millisecond after the last one of any region. Returns its last reply.
    pub(crate) fn apply(&mut self, r: usize, batch: BatchBuilder) -> String {
        self.now_ms += 1;
        let Region { leader, follower, skew_ms, changesets } = &mut self.regions[r];
        leader.time_ms = self.now_ms + *skew_ms;
        let (payload, mut gateway) = (batch.finish(&leader.header()), GatewayNode::default());
        leader.apply_payload(&payload, &mut gateway);
        follower.apply(leader.keyspace.index(), crate::replica::TERM, &payload, &mut NoHost);
        let (own, others) = (leader.keyspace.take_changesets(), follower.take_changesets());
        assert!(
            own.iter().map(Changeset::bytes).eq(others.iter().map(Changeset::bytes)),
            "replicas differ in changesets"
        );
        assert_eq!(leader.keyspace.digest(), follower.digest());
        changesets
            .extend(own.into_iter().map(|changeset| ((changeset.region(), changeset.number()), changeset)));
        if let Some(retained) = leader.keyspace.regions().map(Regions::retained) {
            changesets
                .retain(|(region, number), _| retained.get(region).is_some_and(|(floor, _)| number > floor));
        }
        gateway
            .replies
            .pop()
            .filter(|reply| !reply.is_empty())
            .map(|reply| describe(&reply))
            .unwrap_or_default()
    }

    /// Replaces the follower of a region by a snapshot of the leader.
    pub(crate) fn restart(&mut self, r: usize) {
        let Region { leader, follower, .. } = &mut self.regions[r];
        assert_eq!(
            leader.keyspace.content_digest(),
            follower.content_digest(),
            "replicas differ in contents"
        );
        *follower = restore(&leader.snapshot());
        assert_eq!(leader.keyspace.content_digest(), follower.content_digest(), "the snapshot differs");
        std::mem::swap(&mut leader.keyspace, follower);
    }

    pub(crate) fn cut(&mut self, a: usize, b: usize) {
        self.cut.extend([(a, b), (b, a)]);
    }

    pub(crate) fn cut_one_way(&mut self, from: usize, to: usize) {
        self.cut.insert((to, from));
    }

    pub(crate) fn isolate(&mut self, a: usize) {
        (0..self.regions.len()).filter(|b| *b != a).for_each(|b| self.cut(a, b));
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
    }

    /// One exchange of a region, with the changesets of all regions that it reaches.
    pub(crate) fn exchange(&mut self, r: usize) {
        let region = &self.regions[r];
        let Some(state) = region.leader.keyspace.regions().filter(|state| state.exchanges()) else { return };
        let sources =
            Vec::from_iter((0..self.regions.len()).filter(|other| !self.cut.contains(&(r, *other))));
        let inbox = |(place, first): ((_, RegionId), u64)| {
            let find = |number| {
                let found = sources.iter().find_map(|s| self.regions[*s].changesets.get(&(place.1, number)));
                found
                    .filter(|it| u16::from_le_bytes([it.bytes()[0], it.bytes()[1]]) <= region.leader.level)
                    .cloned()
            };
            let changesets: std::collections::VecDeque<_> =
                (first..).map_while(find).take(self.inbox_len_max).collect();
            let is_reached = |s: &usize| {
                self.regions[*s].leader.keyspace.regions().is_some_and(|other| other.me() == place.1)
            };
            (place, Inbox { is_silent: changesets.is_empty() && !sources.iter().any(is_reached), changesets })
        };
        let mut plan = state.plan(
            &Inboxes::from_iter(state.wanted().into_iter().map(inbox)),
            self.now_ms + 1 + region.skew_ms,
            self.rebuild_bytes,
        );
        (plan.exchange.history_bytes_max, plan.exchange.conflicts_max) = (self.history_bytes_max, 100_000);
        let changesets = Vec::from_iter(plan.changesets.iter().map(Changeset::bytes));
        assert_eq!(self.request(r, &Request::Exchange(plan.exchange), &changesets), "0");
    }

    /// Lets time pass, with an exchange of every region each `step_ms`.
    pub(crate) fn pass(&mut self, ms: u64, step_ms: u64) {
        for _ in 0..ms / step_ms {
            self.now_ms += step_ms;
            (0..self.regions.len()).for_each(|r| self.exchange(r));
            // A replica does this between entries.
            self.regions.iter_mut().for_each(|region| _ = region.leader.keyspace.free_garbage(usize::MAX));
        }
    }

    /// Exchanges until all keys are at rest.
    pub(crate) fn settle(&mut self) {
        let lead_ms = self.regions.iter().map(|region| region.skew_ms).max().unwrap_or(0);
        self.pass(300 + 2 * lead_ms, 100);
        for _ in 0..300 {
            let states = self.regions.iter().map(Region::state).filter(|state| state.exchanges());
            if states.into_iter().all(|state| {
                state.unsettled_keys() == 0 && state.unconfirmed().is_none() && !state.is_rebuilding()
            }) {
                return;
            }
            self.pass(100, 100);
        }
        let lags = |state: &Regions| {
            Vec::from_iter(state.reports().iter().map(|peer| (peer.is_detached, peer.closed_ms % 1_000_000)))
        };
        let states = self
            .regions
            .iter()
            .map(Region::state)
            .map(|state| (state.unsettled_keys(), state.is_rebuilding(), lags(state)));
        panic!("not at rest: {:?}", Vec::from_iter(states));
    }

    /// A read of a region's own copy.
    pub(crate) fn read(&mut self, r: usize, line: &str) -> String {
        self.run(r, "PING");
        let leader = &self.regions[r].leader;
        leader.read(0, line, leader.time_ms).unwrap()
    }

    /// Heals, settles, checks that the regions have converged, and returns the reply to a read.
    pub(crate) fn merged(&mut self, line: &str) -> String {
        self.heal();
        self.settle();
        self.check_converged();
        self.read(0, line)
    }

    /// Checks that all regions have the same keys, values and TTLs at one time.
    pub(crate) fn check_converged(&mut self) {
        let (all, lead_ms) =
            (0..self.regions.len(), self.regions.iter().map(|region| region.skew_ms).max().unwrap_or(0));
        let time_ms = self.now_ms + lead_ms + 1;
        let contents = Vec::from_iter(all.map(|r| {
            (self.now_ms, self.regions[r].skew_ms) = (time_ms - 1, 0);
            self.run(r, "PING");
            self.restart(r);
            contents(&self.regions[r].leader)
        }));
        for (r, other) in contents.iter().enumerate() {
            assert_same(&contents[0], other, &format!("east and {}", NAMES[r]));
        }
    }

    /// The conflicts of a region, each as `reason region: command`.
    pub(crate) fn conflicts(&self, r: usize) -> Vec<String> {
        let conflicts = self.regions[r].leader.keyspace.conflicts(None, usize::MAX, |_| true).unwrap();
        let text = |words: &[Vec<u8>]| String::from_utf8_lossy(&words.join(&b' ')).into_owned();
        conflicts
            .iter()
            .map(|c| format!("{} {}: {}", c.reason.name(), c.loser.region, text(&c.loser.command)))
            .collect()
    }
}

/// The value and the TTLs of each key, by database and name.
pub(crate) type Contents = BTreeMap<(usize, String), String>;

pub(crate) fn assert_same(a: &Contents, b: &Contents, what: &str) {
    if let Some(key) = a.keys().chain(b.keys()).find(|key| a.get(key) != b.get(key)) {
        panic!("{what} differ in {key:?}:\n{:?}\n{:?}", a.get(key), b.get(key));
    }
}

/// What clients can read, without the encodings and the order of members.
pub(crate) fn contents(replica: &Replica) -> Contents {
    let mut all = Contents::new();
    for db in 0..replica.keyspace.databases() {
        let mut keys = Vec::new();
        replica.keyspace.for_each_key(db, &mut |key| keys.push(key.to_vec()));
        for key in keys {
            let read = |line: &str| {
                let args = Vec::from_iter(
                    words(line).into_iter().map(|word| if word == b"KEY" { &key[..] } else { word }),
                );
                let mut out = Vec::new();
                let reply = &mut quorate_keyspace::Reply::new(&mut out, quorate_resp::Protocol::Resp2);
                replica.keyspace.read(db, &args, replica.keyspace.time_ms(), 0, reply);
                describe(&out)
            };
            let sorted = |line: &str, width: usize| {
                let text = read(line);
                let mut items = Vec::from_iter(
                    Vec::from_iter(text.trim_matches(['[', ']']).split(", "))
                        .chunks(width)
                        .map(|item| item.join("=")),
                );
                items.sort();
                items
            };
            let value = match &*read("TYPE KEY") {
                "+none" => continue,
                // The cached cardinality and the representation of a HyperLogLog depend on the reads.
                "+string" if read("GETRANGE KEY 0 3") == "\"HYLL\"" => {
                    read("STRLEN KEY") + &read("GETRANGE KEY 16 -1")
                }
                "+string" => read("GET KEY"),
                "+list" => read("LRANGE KEY 0 -1"),
                "+set" => sorted("SMEMBERS KEY", 1).join(" "),
                "+zset" => read("ZRANGE KEY 0 -1 WITHSCORES"),
                "+hash" => {
                    let fields = sorted("HKEYS KEY", 1);
                    let ttls = fields
                        .iter()
                        .map(|field| read(&format!("HPEXPIRETIME KEY FIELDS 1 {}", field.trim_matches('"'))));
                    sorted("HGETALL KEY", 2).join(" ") + &String::from_iter(ttls)
                }
                "+stream" => read("XINFO STREAM KEY FULL COUNT 0")
                    .split_once("last-generated-id")
                    .unwrap()
                    .1
                    .to_owned(),
                "+lock" => String::new(),
                _ => Some(read("DUMP KEY")).filter(|dump| dump.starts_with('"')).expect("a queue has a dump"),
            };
            all.insert(
                (db, key.escape_ascii().to_string()),
                format!("{value} until {}", read("PEXPIRETIME KEY")),
            );
        }
    }
    all
}
