//! The shards of a node: which replica has a key.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_cluster::Cluster;
use quorate_cluster::config::Config;
use quorate_env::clock;
use quorate_keyspace::command::{Categories, Command, Flags};
use quorate_keyspace::{Keyspace, SLOTS, Usage, slot};
use quorate_replica::{NodeId, Options, Replica, Stats, on_stage};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use crate::founding::found_shard;

/// The setting of each shard that says which one it is, and of how many.
pub(crate) const SHARD_SETTING: &str = "shards";
/// How often it is looked whether what the others need is known.
const LOOK: Duration = Duration::from_millis(10);

/// Where something is carried out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Place {
    /// It needs no keys.
    #[default]
    Anywhere,
    /// In this shard.
    One(usize),
    /// It needs several.
    Several,
}

impl Place {
    /// The place of two things that happen at once.
    pub(crate) fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Anywhere, place) | (place, Self::Anywhere) => place,
            (Self::One(a), Self::One(b)) if a == b => self,
            _ => Self::Several,
        }
    }
}

/// See the module.
pub(crate) struct Shards {
    first: Replica,
    /// All of them, once they are open. With one shard that is never asked.
    all: OnceCell<Vec<Replica>>,
    /// How many commands were carried out in each, as of the last second and within it.
    rates: RefCell<Vec<(u64, u64)>>,
}

impl Shards {
    pub(crate) fn new(first: Replica) -> Self {
        Self { first, all: OnceCell::new(), rates: RefCell::default() }
    }

    /// All that are open, the first one in front.
    pub(crate) fn all(&self) -> &[Replica] {
        self.all.get().map_or(std::slice::from_ref(&self.first), Vec::as_slice)
    }

    /// What was counted in all of them.
    pub(crate) fn usage(&self) -> Usage {
        let each = self.all().iter().map(|replica| replica.with_keyspace(Keyspace::usage));
        each.reduce(|a, b| a + b).unwrap_or_default()
    }

    /// The same of what this node's clients have asked of them.
    pub(crate) fn stats(&self) -> Stats {
        self.all().iter().map(Replica::stats).reduce(|a, b| a + b).unwrap_or_default()
    }

    /// Something of all of them together.
    pub(crate) fn sum(&self, of: impl Fn(&Replica) -> u64) -> u64 {
        self.all().iter().map(of).sum()
    }

    /// Whether there is more than one.
    pub(crate) fn are_several(&self) -> bool {
        self.all.get().is_some()
    }

    /// The shard that alone carries out a command; `None`: several do.
    pub(crate) fn for_command(&self, command: &Command, args: &[&[u8]]) -> Option<usize> {
        if !self.are_several() {
            return Some(0);
        }
        match self.place_with(Place::Anywhere, command, args) {
            Place::Anywhere => Some(0),
            Place::One(shard) => Some(shard),
            Place::Several => None,
        }
    }

    /// The place of a key.
    pub(crate) fn place_of(&self, key: &[u8]) -> Place {
        Place::One(self.of(key))
    }

    /// The shard of all these keys, if it is one.
    pub(crate) fn of_all<'a>(&self, mut keys: impl Iterator<Item = &'a [u8]>) -> Option<usize> {
        if !self.are_several() {
            return Some(0);
        }
        let first = keys.next().map_or(0, |key| self.of(key));
        keys.all(|key| self.of(key) == first).then_some(first)
    }

    /// The place of something with another command in it.
    pub(crate) fn place_with(&self, place: Place, command: &Command, args: &[&[u8]]) -> Place {
        if !self.are_several() {
            return Place::One(0);
        }
        let is_about_data = command.is_write() || command.flags.intersects(Flags::WRITE | Flags::READONLY);
        let positions = match command.key_positions(args) {
            Ok(positions) => positions,
            // A script without keys and arguments.
            Err(_) if command.categories.contains(Categories::SCRIPTING) => return Place::Several,
            // What is wrong with the keys, any shard says.
            Err(_) => return place,
        };
        // Every shard has the settings.
        if positions.is_empty() && (is_about_data || command.name == "config|set") {
            return Place::Several;
        }
        positions.iter().fold(place, |place, at| place.and(self.place_of(args[*at])))
    }

    /// The number of the shard that has a key.
    pub(crate) fn of(&self, key: &[u8]) -> usize {
        match self.all.get() {
            None => 0,
            Some(all) => shard_of(slot(key), all.len()),
        }
    }
}

/// A shard as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardSeen {
    /// Counted from 0.
    pub number: usize,
    /// Its slots.
    pub slots: std::ops::Range<u16>,
    /// Who leads it, if anybody does.
    pub leader: Option<NodeId>,
    /// How many keys there are.
    pub keys: u64,
    /// What they take with their values, about.
    pub bytes: u64,
    /// Commands of this node's clients that it carried out in the last second.
    pub ops_per_second: u64,
    /// The last entry of its log that this node has applied.
    pub applied: u64,
}

impl Shards {
    /// All of them as this node sees them.
    pub(crate) fn seen(&self) -> Vec<ShardSeen> {
        let (all, rates) = (self.all(), self.rates.borrow());
        let see = |(number, replica): (usize, &Replica)| {
            let (keys, bytes, applied) =
                replica.with_keyspace(|k| (k.keys() as u64, k.about_bytes(), k.index()));
            ShardSeen {
                number,
                slots: slots_of(number, all.len()),
                leader: replica.consensus().view().leader,
                keys,
                bytes,
                ops_per_second: rates.get(number).map_or(0, |(_, rate)| *rate),
                applied,
            }
        };
        all.iter().enumerate().map(see).collect()
    }

    /// Has a shard that is rarely written to give up the log that it keeps for all others, once that is more than `most` bytes (R48).
    pub(crate) fn look_at_log(&self, most: u64) {
        let stats = self.first.consensus().log().stats();
        let holder = stats.held_by.and_then(|shard| self.all().get(shard.0 as usize));
        if let Some(holder) = holder.filter(|_| self.are_several() && stats.bytes_on_disk > most) {
            holder.let_go_of_log();
        }
    }

    /// Notes how much was done since the last call, which was a second ago.
    pub(crate) fn sample(&self) {
        let mut rates = self.rates.borrow_mut();
        rates.resize(self.all().len(), (0, 0));
        for (replica, rate) in self.all().iter().zip(&mut *rates) {
            let stats = replica.stats();
            let now = stats.writes + stats.reads;
            *rate = (now, now.saturating_sub(rate.0));
        }
    }
}

/// The shard that has a slot, of `count`.
pub(crate) fn shard_of(slot: u16, count: usize) -> usize {
    usize::from(slot) * count / usize::from(SLOTS)
}

/// The slots of a shard, of `count`.
pub(crate) fn slots_of(shard: usize, count: usize) -> std::ops::Range<u16> {
    let first = |shard: usize| (shard * usize::from(SLOTS)).div_ceil(count) as u16;
    first(shard)..first(shard + 1)
}

/// Opens the shards that the cluster has beside the first one, and waits until they have caught up. `ended` hears why one
/// cannot go on.
pub(crate) async fn open(
    shards: Rc<Shards>,
    cluster: Cluster,
    config: Config,
    options: impl Fn(usize) -> Options,
    ended: mpsc::UnboundedSender<std::io::Result<()>>,
) -> std::io::Result<()> {
    let count = config.shards();
    if count == 1 {
        return Ok(());
    }
    let mut all = vec![shards.first.clone()];
    for number in 1..count {
        let founders =
            if cluster.consensus().identity().is_founder() { cluster.founders() } else { Vec::new() };
        let (consensus, feed) = cluster.open_shard(number as u32, &founders).await?;
        let options = options(number);
        let stage = options.stage.clone();
        let (replica, runner) = on_stage(&*stage, move || Replica::new(consensus, feed, options)).await?;
        let ended = ended.clone();
        spawn_local(async move {
            let _ = ended.send(runner.run().await);
        });
        all.push(replica);
    }
    for (number, replica) in all.iter().enumerate().skip(1) {
        if cluster.consensus().identity().is_founder() {
            found_shard(&shards.first, replica, number, count).await;
        }
        replica.catch_up().await;
        while replica.with_keyspace(|k| k.cluster_id().is_none()) {
            clock::sleep(LOOK).await;
        }
    }
    all.iter().for_each(Replica::set_sharded);
    let _first = shards.all.set(all);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_belongs_to_one_shard() {
        for count in [1, 2, 3, 7, 64] {
            let mut next = 0;
            for shard in 0..count {
                let slots = slots_of(shard, count);
                assert_eq!(slots.start, next);
                assert!(slots.clone().all(|slot| shard_of(slot, count) == shard), "{shard} of {count}");
                next = slots.end;
            }
            assert_eq!(next, SLOTS);
        }
    }
}
