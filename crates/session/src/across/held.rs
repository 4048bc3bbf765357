//! One try of a transaction, as the shards see it: holds, then a verdict and parts, or nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::clock;
use quorate_keyspace::batch::Watch;
use quorate_keyspace::{CommandError, Keyspace, Tid};
use quorate_planted::{Bug, is_planted};
use quorate_replica::{Failure, Replica};
use tokio::task::{JoinHandle, spawn_local};

use super::reading::barrier;
use crate::node::Node;

/// Between two attempts to say what must be said.
const INSIST: Duration = Duration::from_millis(50);

/// What a shard is asked to hold. Without any of it, it holds what all shards have in common.
#[derive(Default)]
pub(super) struct Wanted<'a> {
    pub(super) watches: Vec<&'a Watch<'a>>,
    pub(super) keys: Vec<&'a [u8]>,
    pub(super) is_whole: bool,
}

/// Why a try ends before it has happened, or without knowing.
#[derive(Debug)]
pub(super) enum Stop {
    /// Another try may succeed; if there is none, this is the error.
    Again(Failure),
    /// A watched key has changed.
    Broken,
    /// An error for the client.
    Failed(CommandError),
}

/// Somebody else held something, or the shards have forgotten the try.
pub(super) const AGAIN: Stop = Stop::Again(Failure::Held);

/// By shard, what a transaction does there.
pub(super) type Steps = BTreeMap<usize, Vec<u8>>;

/// See the module. It ends with [`Held::end`].
pub(super) struct Held {
    node: Rc<Node>,
    tid: Tid,
    age_ms: u64,
    home: Option<usize>,
    /// Where it may hold something that it has to let go.
    pub(super) shards: BTreeSet<usize>,
}

impl Held {
    /// A try of what was first tried at this time.
    pub(super) fn new(node: &Rc<Node>, age_ms: u64) -> Self {
        Self { node: node.clone(), tid: node.new_transaction(), age_ms, home: None, shards: BTreeSet::new() }
    }

    /// Has shards hold more, all at once. The first one of the first time is the home.
    pub(super) async fn hold(&mut self, wanted: &BTreeMap<usize, Wanted<'_>>) -> Result<(), Stop> {
        let Some(first) = wanted.keys().next() else { return Ok(()) };
        let (home, age) = (self.home.get_or_insert(*first).to_string(), self.age_ms.to_string());
        self.shards.extend(wanted.keys());
        let (tid, mut answers) = (self.tid.to_bytes(), Vec::new());
        for (shard, Wanted { watches, keys, is_whole }) in wanted {
            let replica = &self.node.shards.opened()[*shard];
            let mut line: Vec<&[u8]> = vec![b"\0hold", &tid, home.as_bytes(), age.as_bytes(), b"0"];
            if *is_whole {
                answers.push(replica.write_internal(&line));
            }
            let numbers = |watch: &&Watch<'_>| {
                [watch.db as u64, watch.as_of_version, watch.existed.into()].map(|n| n.to_string())
            };
            let (count, numbers) =
                (watches.len().to_string(), watches.iter().map(numbers).collect::<Vec<_>>());
            line[4] = count.as_bytes();
            for (watch, [db, version, existed]) in watches.iter().zip(&numbers) {
                line.extend([db.as_bytes(), watch.key, version.as_bytes(), existed.as_bytes()]);
            }
            line.extend(keys);
            match watches.is_empty() && keys.is_empty() {
                true if *is_whole => continue,
                true => line[0] = b"\0join",
                false => {}
            }
            answers.push(replica.write_internal(&line));
        }
        let mut outcome = Ok(());
        for answer in answers {
            match &answer.await[..] {
                b"+HELD\r\n" => {}
                b"+BROKEN\r\n" => return Err(Stop::Broken),
                b"+REFUSED\r\n" | b"+BARRED\r\n" => outcome = Err(AGAIN),
                b"+OVERLOADED\r\n" => outcome = Err(Stop::Again(Failure::Overloaded)),
                // Whether it holds something or not: without a verdict nothing happens.
                error if error.starts_with(b"-UNKNOWN") => {
                    return Err(Stop::Failed(Failure::NoQuorum.error()));
                }
                error => return Err(Stop::Failed(error_of(error))),
            }
        }
        outcome
    }

    /// Makes sure that all it was given was held at one moment: its home holds it still, and nobody lets go before home does (R25). If this
    /// node stood still, others may have taken it for dead after one shard had given it something, and before another did.
    pub(super) async fn confirm(&self) -> Result<(), Stop> {
        let Some(home) = self.home.filter(|_| !is_planted(Bug::HoldTakenForGranted)) else { return Ok(()) };
        barrier(&self.node, [home]).await.map_err(Stop::Failed)?;
        self.node.shards.opened()[home]
            .is_held_by(vec![self.tid])
            .await
            .map_err(Stop::Failed)?
            .then_some(())
            .ok_or(AGAIN)
    }

    /// Whether it holds all that it was given, in the replicas of this node as they are now.
    pub(super) fn holds_here(&self) -> bool {
        self.shards
            .iter()
            .all(|shard| self.node.shards.opened()[*shard].with_keyspace(|k| k.is_held_by(self.tid)))
    }

    /// The latest time of what it holds.
    pub(super) fn time_ms(&self) -> u64 {
        let time = |shard: &usize| self.node.shards.opened()[*shard].with_keyspace(Keyspace::time_ms);
        self.shards.iter().map(time).max().unwrap_or_default()
    }

    /// Asks for the verdict. If it has happened, the parts are on their way, before whatever this node sends next; the task ends when
    /// they are done.
    pub(super) async fn decide(&mut self, time_ms: u64, mut steps: Steps) -> Result<JoinHandle<()>, Stop> {
        let (node, tid, home) = (self.node.clone(), self.tid, self.home.expect("it holds something"));
        self.shards.iter().for_each(|shard| _ = steps.entry(*shard).or_default());
        let answer = {
            let (id, time, own) =
                (tid.to_bytes(), time_ms.to_string(), steps.remove(&home).unwrap_or_default());
            let numbers: Vec<String> = steps.keys().map(usize::to_string).collect();
            let mut line: Vec<&[u8]> = vec![b"\0verdict", &id, time.as_bytes(), &own];
            line.extend(
                numbers.iter().zip(steps.values()).flat_map(|(number, steps)| [number.as_bytes(), steps]),
            );
            node.shards.opened()[home].write_internal(&line)
        };
        match &answer.await[..] {
            b"+DONE\r\n" => {
                self.shards.clear();
                Ok(finish(node, tid, home, time_ms, steps))
            }
            b"+VOID\r\n" => Err(AGAIN),
            error if error.starts_with(b"-UNKNOWN") => {
                // Only the home may say what becomes of the others (R25).
                self.shards.clear();
                spawn_local(async move {
                    if void(&node.shards.opened()[home], tid).await {
                        steps.values_mut().for_each(Vec::clear);
                    }
                    finish(node, tid, home, time_ms, steps);
                });
                Err(Stop::Failed(error_of(error)))
            }
            error => Err(Stop::Failed(error_of(error))),
        }
    }

    /// Lets go of what no verdict covers. If it tries again, it has what it held before younger ones (R33). Otherwise what it has seen
    /// expired stays so (R30).
    pub(super) fn end<T>(self, outcome: &Result<T, Stop>) {
        let time_ms = if let Err(Stop::Again(_)) = outcome { 0 } else { self.time_ms().max(1) };
        for shard in self.shards {
            spawn_local(part(&self.node.shards.opened()[shard], self.tid, time_ms, Vec::new()));
        }
    }
}

/// The error that a shard has answered.
pub(super) fn error_of(answer: &[u8]) -> CommandError {
    let text = answer.trim_ascii_end();
    CommandError::new(String::from_utf8_lossy(text.strip_prefix(b"-").unwrap_or(text)).into_owned())
}

/// Says something of a transaction now, and again until it is heard: what was sent twice is done once.
fn insist(
    replica: &Replica,
    name: &'static [u8],
    tid: Tid,
    words: Vec<Vec<u8>>,
) -> impl Future<Output = Vec<u8>> + use<> {
    let (replica, id) = (replica.clone(), tid.to_bytes());
    let say = move || {
        replica.write_internal(
            &[name, &id].into_iter().chain(words.iter().map(Vec::as_slice)).collect::<Vec<_>>(),
        )
    };
    let first = say();
    async move {
        let mut answer = first.await;
        while answer.starts_with(b"-") {
            clock::sleep(INSIST).await;
            answer = say().await;
        }
        answer
    }
}

/// Has a shard do its part, and let go.
pub(super) fn part(
    shard: &Replica,
    tid: Tid,
    time_ms: u64,
    steps: Vec<u8>,
) -> impl Future<Output = Vec<u8>> + use<> {
    insist(shard, b"\0part", tid, vec![time_ms.to_string().into(), steps])
}

/// Tells a home that these shards have done their parts; without any, that the origin knows of the verdict.
pub(super) fn settled(home: &Replica, tid: Tid, shards: &[usize]) -> impl Future<Output = Vec<u8>> + use<> {
    insist(home, b"\0settled", tid, shards.iter().map(|shard| shard.to_string().into()).collect())
}

/// Asks a home what became of a transaction. True: it has not happened, and never will.
pub(super) async fn void(home: &Replica, tid: Tid) -> bool {
    insist(home, b"\0void", tid, Vec::new()).await != b"+DONE\r\n"
}

/// Has the other shards do their parts, and then home forget about it.
fn finish(node: Rc<Node>, tid: Tid, home: usize, time_ms: u64, steps: Steps) -> JoinHandle<()> {
    let others: Vec<usize> = steps.keys().copied().collect();
    let parts = join_all(
        steps.into_iter().map(|(shard, steps)| part(&node.shards.opened()[shard], tid, time_ms, steps)),
    );
    spawn_local(async move {
        parts.await;
        let home = &node.shards.opened()[home];
        spawn_local(join_all([settled(home, tid, &others), settled(home, tid, &[])]));
    })
}
