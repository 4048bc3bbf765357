//! The workload and the checkers for active-active regions.
//!
//! Every write has a unique ID, and every write that replaces or removes something returns what that was. At
//! the end, each acknowledged ID must be in its key, in such a reply, or in the list of conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use quorate_resp::Value;

use crate::promise::{Promise, Violation};
use crate::regions::{field, number};
use crate::register::{Action, Op, check_register};

/// The number of strings, of hash fields and of keys of any type.
const KEYS: u64 = 4;
/// This many consecutive requests of one kind share a new key.
const WRITES_PER_KEY: u64 = 6;
/// The commands that read a key of any type.
const READS: [&str; 7] = [
    "GET KEY",
    "HGETALL KEY",
    "LRANGE KEY 0 -1",
    "SMEMBERS KEY",
    "ZRANGE KEY 0 -1 WITHSCORES",
    "XRANGE KEY - +",
    "PEXPIRETIME KEY",
];
/// Writes whose results are only compared between the regions. The TTLs end before the last reads, or long
/// after them.
const ANY_WRITES: [&str; 20] = [
    "SET KEY ID",
    "SET KEY ID PX 700",
    "INCRBY KEY ID",
    "APPEND KEY 1",
    "SETBIT KEY 9 1",
    "DEL KEY",
    "PEXPIRE KEY 400",
    "EXPIRE KEY 90000",
    "PERSIST KEY",
    "RENAME KEY any:0",
    "HSET KEY f ID",
    "HINCRBY KEY g 1",
    "LPUSH KEY ID",
    "LTRIM KEY 0 2",
    "SADD KEY ID",
    "SPOP KEY",
    "ZINCRBY KEY 1 m",
    "ZPOPMIN KEY",
    "XADD KEY MAXLEN 3 * f ID",
    "PFADD KEY ID",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Replaces a string, or deletes it.
    Set,
    Delete,
    /// Replaces a hash field.
    Field,
    /// Appends to a list and increments a counter, in one transaction.
    Append,
    Push,
    Pop,
    /// Writes a new key as a list or as a set.
    Typed,
    /// Adds to a new set, or gives that set its only TTL.
    Member,
    Expire,
    /// Changes one of two strings and back, or sets both, so that they are always equal.
    Pair,
    /// Reads what the transactions write.
    Read,
    Any,
    /// Writes or reads a homed key.
    HomeSet,
    HomeGet,
}

/// A pipeline of the workload.
#[derive(Debug, Clone)]
pub struct MergeRequest {
    kind: Kind,
    id: u64,
    /// The key or field, among those of its kind.
    place: u64,
}

fn lines(text: &str) -> Vec<Vec<String>> {
    text.split(',').map(|line| line.split(' ').map(str::to_owned).collect()).collect()
}

impl MergeRequest {
    /// The commands of the pipeline.
    #[must_use]
    pub fn commands(&self) -> Vec<Vec<String>> {
        let Self { kind, id, place } = *self;
        lines(&match kind {
            Kind::Set => format!("SET string:{place} {id} GET"),
            Kind::Delete => format!("GETDEL string:{place}"),
            Kind::Field => format!("MULTI,HGET hash {place},HSET hash {place} {id},EXEC"),
            Kind::Append => format!("MULTI,INCR count,RPUSH journal {id},EXEC"),
            Kind::Push => format!("RPUSH queue {id}"),
            Kind::Pop => "LPOP queue".to_owned(),
            Kind::Typed => format!("{} typed:{place} {id}", ["RPUSH", "SADD"][id as usize % 2]),
            Kind::Member => format!("MULTI,PTTL set:{place},SADD set:{place} {id},EXEC"),
            Kind::Expire => format!("MULTI,SMEMBERS set:{place},PEXPIRE set:{place} 500,EXEC"),
            Kind::Pair if place == 0 => format!("MSET left {id} right {id}"),
            Kind::Pair => "MULTI,INCR left,DECR left,EXEC".to_owned(),
            Kind::Read => "MULTI,GET count,LLEN journal,GET left,GET right,EXEC".to_owned(),
            Kind::Any => ANY_WRITES[id as usize % ANY_WRITES.len()]
                .replace("KEY", &format!("any:{place}"))
                .replace("ID", &id.to_string()),
            Kind::HomeSet => format!("SET home:{place} {id}"),
            Kind::HomeGet => format!("GET home:{place}"),
        })
    }

    /// The key that it writes, with the field of a hash.
    fn target(&self) -> (Kind, u64) {
        match self.kind {
            Kind::Delete => (Kind::Set, self.place),
            Kind::Expire => (Kind::Member, self.place),
            Kind::Pop | Kind::Push => (Kind::Push, 0),
            kind => (kind, self.place),
        }
    }
}

/// What a region holds after all faults and writes have ended.
#[derive(Debug)]
pub struct RegionEnd {
    /// Its name.
    pub name: String,
    /// Its replies to [`MergeHistory::last_reads`].
    pub replies: Vec<Value>,
    /// The entries of its `QUORATE REGION CONFLICTS`.
    pub conflicts: Vec<Value>,
    /// Whether it has been a member during all writes, so that it must list all conflicts.
    pub has_all_conflicts: bool,
}

/// The replies to the workload. All regions must write every key, except those that start with
/// [`Self::HOMED`].
#[derive(Debug, Default)]
pub struct MergeHistory {
    ids: u64,
    /// The number of requests for [`Kind::Typed`], and for [`Kind::Member`].
    fresh: [u64; 2],
    acknowledged: Vec<MergeRequest>,
    refused: BTreeSet<u64>,
    /// The IDs that a later write has returned.
    replaced: BTreeSet<u64>,
    /// For each target, the number of IDs that writes with an unknown outcome may have replaced.
    unknown: BTreeMap<(Kind, u64), u64>,
    homed: BTreeMap<u64, Vec<Op>>,
    torn: Option<String>,
}

/// The numbers in a reply, at any depth.
fn ids_in(value: &Value) -> Vec<u64> {
    match value.as_array() {
        Some(values) => values.iter().flat_map(ids_in).collect(),
        None => Vec::from_iter(value.as_str().and_then(|text| text.parse().ok())),
    }
}

impl MergeHistory {
    /// The prefix of the keys that must have one writer at a time.
    pub const HOMED: &str = "home:";

    /// The next request of a client. `choice` is a random number.
    pub fn request(&mut self, choice: u64) -> MergeRequest {
        use Kind::*;
        const MIX: [Kind; 20] = [
            Set, Set, Set, Delete, Field, Append, Append, Push, Push, Pop, Typed, Member, Member, Pair, Read,
            Any, Any, Any, HomeSet, HomeGet,
        ];
        self.ids += 1;
        let (mut kind, mut place) = (MIX[choice as usize % MIX.len()], choice / MIX.len() as u64 % KEYS);
        if let Typed | Member = kind {
            let count = &mut self.fresh[usize::from(kind == Member)];
            kind =
                if kind == Member && *count % WRITES_PER_KEY == WRITES_PER_KEY / 2 { Expire } else { kind };
            (place, *count) = (*count / WRITES_PER_KEY, *count + 1);
        }
        MergeRequest { kind, id: self.ids, place }
    }

    /// Records the last reply to a request. `None` if the connection broke before it.
    pub fn record(&mut self, request: MergeRequest, time: Range<Duration>, reply: Option<&Value>) {
        let MergeRequest { kind, id, place } = request;
        let mut home =
            |end, action| self.homed.entry(place).or_default().push(Op { begin: time.start, end, action });
        let Some(reply) =
            reply.filter(|reply| reply.as_error().is_none_or(|error| !error.starts_with("UNKNOWN")))
        else {
            if kind == Kind::HomeSet {
                home(None, Action::Write(id));
            }
            let replaces = match kind {
                Kind::Expire => WRITES_PER_KEY,
                kind => u64::from(matches!(kind, Kind::Set | Kind::Delete | Kind::Field | Kind::Pop)),
            };
            *self.unknown.entry(request.target()).or_default() += replaces;
            return;
        };
        let first = reply.as_array().and_then(<[_]>::first).unwrap_or(reply);
        match kind {
            _ if reply.as_error().is_some() => _ = self.refused.insert(id),
            Kind::HomeSet => home(Some(time.end), Action::Write(id)),
            Kind::HomeGet => home(Some(time.end), Action::Read(ids_in(reply).pop())),
            Kind::Read => {
                let numbers = Vec::from_iter(reply.as_array().unwrap_or_default().iter().map(number));
                if numbers.chunks(2).any(|pair| pair[0] != pair[1]) {
                    self.torn.get_or_insert(format!(
                        "a read at {time:?} has seen a part of a transaction: {reply:?}"
                    ));
                }
            }
            // A member that was added to an expiring set has expired as told.
            Kind::Member if first.as_int() >= Some(0) => {}
            Kind::Pair | Kind::Any => {}
            Kind::Delete | Kind::Pop | Kind::Expire => self.replaced.extend(ids_in(first)),
            Kind::Set | Kind::Field => {
                self.replaced.extend(ids_in(first));
                self.acknowledged.push(request);
            }
            Kind::Append | Kind::Push | Kind::Typed | Kind::Member => self.acknowledged.push(request),
        }
    }

    /// The number of acknowledged writes that must be accounted for.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    /// The reads that end a run. The TTLs of the workload must have ended, which takes a second.
    #[must_use]
    pub fn last_reads(&self) -> Vec<Vec<String>> {
        [self.reads_of_ids(), lines("DBSIZE,MGET left right"), Self::reads_of_any()].concat()
    }

    /// The first two read the counter and the journal.
    fn reads_of_ids(&self) -> Vec<Vec<String>> {
        let mut text = "GET count,LRANGE journal 0 -1,LRANGE queue 0 -1,HVALS hash".to_owned();
        let [typed, sets] = self.fresh.map(|count| 0..count.div_ceil(WRITES_PER_KEY));
        text.extend((0..KEYS).map(|n| format!(",GET string:{n}")));
        text.extend(typed.map(|n| format!(",LRANGE typed:{n} 0 -1,SMEMBERS typed:{n}")));
        text.extend(sets.map(|n| format!(",SMEMBERS set:{n}")));
        lines(&text)
    }

    fn reads_of_any() -> Vec<Vec<String>> {
        (0..KEYS)
            .flat_map(|n| READS.iter().flat_map(move |read| lines(&read.replace("KEY", &format!("any:{n}")))))
            .collect()
    }

    /// Checks the history against the final state of all regions.
    #[must_use]
    pub fn check(&self, ends: &[RegionEnd]) -> Vec<Violation> {
        let void = ends
            .iter()
            .flat_map(|end| &end.conflicts)
            .filter(|entry| field(entry, "reason").and_then(Value::as_str) == Some("void"));
        let void = BTreeSet::from_iter(void.filter_map(loser));
        let accounted =
            ends.iter().filter(|end| end.has_all_conflicts).find_map(|end| self.check_accounted(end, &void));
        let homed = self
            .homed
            .iter()
            .find_map(|(key, ops)| Some(format!("{}{key}: {}", Self::HOMED, check_register(ops).err()?)));
        let checks = [
            (Promise::Converged, self.torn.clone().or_else(|| self.check_converged(ends))),
            (Promise::Accounted, accounted),
            (Promise::Linearizable, homed),
        ];
        checks.into_iter().filter_map(|(promise, what)| Some(Violation::new(promise, what?))).collect()
    }

    fn check_converged(&self, ends: &[RegionEnd]) -> Option<String> {
        let (first, reads) = (ends.first()?, self.last_reads());
        // A set has no order.
        let same = |read: &[String], a: &Value, b: &Value| {
            a == b
                || read[0] == "SMEMBERS" && BTreeSet::from_iter(ids_in(a)) == BTreeSet::from_iter(ids_in(b))
        };
        ends.iter().find_map(|end| {
            let (read, (a, b)) = reads
                .iter()
                .zip(first.replies.iter().zip(&end.replies))
                .find(|(read, (a, b))| !same(read, a, b))?;
            Some(format!("{} gives {a:?} in {}, and {b:?} in {}", read.join(" "), first.name, end.name))
        })
    }

    fn check_accounted(&self, end: &RegionEnd, void: &BTreeSet<u64>) -> Option<String> {
        let Some(([count, journal, ..], _)) = end.replies.split_at_checked(self.reads_of_ids().len()) else {
            return Some(format!("{} has not answered the last reads", end.name));
        };
        let present = Vec::from_iter(end.replies[1..self.reads_of_ids().len()].iter().flat_map(ids_in));
        let (distinct, listed) =
            (BTreeSet::from_iter(&present), BTreeSet::from_iter(end.conflicts.iter().filter_map(loser)));
        if number(count) != Some(ids_in(journal).len() as u64) || distinct.len() != present.len() {
            return Some(format!(
                "{} has applied a write twice, or in part: the count is {count:?}, and the journal \
                 {journal:?}",
                end.name
            ));
        }
        if let Some(id) = present.iter().find(|id| self.refused.contains(id) || void.contains(id)) {
            return Some(format!("{} has write {id}, which was refused or is listed as void", end.name));
        }
        let is_mergeable = |entry: &&Value| {
            let key = field(entry, "key").and_then(Value::as_str).unwrap_or_default();
            (key.starts_with(Self::HOMED) || ["count", "journal"].contains(&key))
                && field(entry, "reason").and_then(Value::as_str) != Some("void")
        };
        if let Some(entry) = end.conflicts.iter().find(is_mergeable) {
            return Some(format!("{} lists a write that cannot conflict: {entry:?}", end.name));
        }
        let mut unknown = self.unknown.clone();
        let is_missing = |write: &&MergeRequest| {
            [&self.replaced, &listed, void].iter().all(|ids| !ids.contains(&write.id))
                && !distinct.contains(&write.id)
        };
        let lost = self.acknowledged.iter().filter(is_missing).find(|write| {
            let left = unknown.entry(write.target()).or_default();
            left.checked_sub(1).map(|fewer| *left = fewer).is_none()
        })?;
        Some(format!("{:?} has vanished, and {} does not list it", lost.commands(), end.name))
    }
}

/// The ID of the write that has lost a conflict. A refused pop names an element too, but has not written it.
fn loser(entry: &Value) -> Option<u64> {
    // Other keys hold numbers that are no IDs.
    let key = field(entry, "key")?.as_str()?;
    ["string:", "hash", "journal", "queue", "typed:", "set:"]
        .iter()
        .find(|prefix| key.starts_with(**prefix))?;
    match field(entry, "command")?.as_array()? {
        [name, .., id] if matches!(name.as_str()?, "SET" | "HSET" | "RPUSH" | "SADD") => ids_in(id).pop(),
        _ => None,
    }
}
