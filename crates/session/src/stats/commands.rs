//! Per-command counters: INFO commandstats and latencystats, and LATENCY HISTOGRAM.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use quorate_keyspace::command::{Command, Props, table};
use quorate_replica::Histogram;

/// The counters of one command.
#[derive(Debug)]
pub(crate) struct CommandStats {
    /// As INFO shows it: `config|get`.
    pub(crate) name: &'static str,
    pub(crate) family: &'static str,
    /// Whether calls go to the audit log, because the command changes users, settings or members, or affects
    /// much data at once.
    pub(crate) is_audited: bool,
    pub(crate) calls: Cell<u64>,
    pub(crate) nanos: Cell<u64>,
    /// Calls rejected before execution.
    pub(crate) rejected: Cell<u64>,
    /// Calls that were executed and returned an error.
    pub(crate) failed: Cell<u64>,
    /// The latency histogram, allocated at the first sample.
    pub(crate) times: RefCell<Option<Box<Histogram>>>,
}

impl CommandStats {
    fn new(command: &Command) -> Self {
        Self {
            name: command.name,
            family: command.group.name(),
            is_audited: quorate_keyspace::command::admission::is_audited(command),
            calls: Cell::new(0),
            nanos: Cell::new(0),
            rejected: Cell::new(0),
            failed: Cell::new(0),
            times: RefCell::default(),
        }
    }

    pub(crate) fn called(&self, ns: u64, failed: bool, tracked: bool) {
        self.calls.set(self.calls.get() + 1);
        self.nanos.set(self.nanos.get() + ns);
        self.failed.set(self.failed.get() + u64::from(failed));
        if tracked {
            self.times.borrow_mut().get_or_insert_default().record(ns);
        }
    }

    fn reset(&self) {
        for counter in [&self.calls, &self.nanos, &self.rejected, &self.failed] {
            counter.set(0);
        }
        *self.times.borrow_mut() = None;
    }
}

/// The size of the hash table [`Commands::buckets`], which is at most half full.
const BUCKETS: usize = table::HASH_BUCKETS;

/// An empty bucket.
const EMPTY: (usize, u16) = (0, u16::MAX);

/// The counters of all commands.
#[derive(Debug)]
pub(crate) struct Commands {
    stats: Vec<CommandStats>,
    /// An open-addressing hash table from the address of a command's table entry to its index in `stats`. It
    /// is on the hot path.
    buckets: Vec<(usize, u16)>,
}

fn address(command: &'static Command) -> usize {
    std::ptr::from_ref(command).addr()
}

/// The linear probe sequence of an address.
fn probe(address: usize) -> impl Iterator<Item = usize> {
    let mixed = (address as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    (0..BUCKETS).map(move |i| (mixed as usize + i) % BUCKETS)
}

impl Commands {
    pub(crate) fn new() -> Self {
        let mut all = Self { stats: Vec::new(), buckets: vec![EMPTY; BUCKETS] };
        for command in table::all().chain(table::session_only()) {
            let container = all.add(command);
            for sub in command.subcommands {
                // Redis treats the subcommands of DEBUG as arguments.
                if command.has(Props::DEBUG) {
                    all.put(sub, container);
                } else {
                    all.add(sub);
                }
            }
        }
        all
    }

    fn add(&mut self, command: &'static Command) -> u16 {
        let number = u16::try_from(self.stats.len()).expect("there are fewer than 65,536 commands");
        self.stats.push(CommandStats::new(command));
        self.put(command, number);
        number
    }

    fn put(&mut self, command: &'static Command, number: u16) {
        let address = address(command);
        let free = probe(address).find(|bucket| self.buckets[*bucket] == EMPTY);
        self.buckets[free.expect("the table is at most half full")] = (address, number);
    }

    /// The counters of a command; `None` for internal commands.
    pub(crate) fn of(&self, command: &'static Command) -> Option<&CommandStats> {
        let address = address(command);
        let mut taken = probe(address).map(|bucket| self.buckets[bucket]).take_while(|taken| *taken != EMPTY);
        let (_, number) = taken.find(|(other, _)| *other == address)?;
        self.stats.get(usize::from(number))
    }

    /// All counters, in the order of the command table.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &CommandStats> {
        self.stats.iter()
    }

    /// The number of calls and their total nanoseconds, by command family.
    pub(crate) fn families(&self) -> BTreeMap<&'static str, (u64, u64)> {
        let mut families = BTreeMap::new();
        for stats in &self.stats {
            let (calls, nanos): &mut (u64, u64) = families.entry(stats.family).or_default();
            *calls += stats.calls.get();
            *nanos += stats.nanos.get();
        }
        families
    }

    /// The latency histogram of each command family. Samples are recorded only while `latency-tracking` is
    /// on.
    pub(crate) fn times(&self) -> BTreeMap<&'static str, Histogram> {
        let mut families: BTreeMap<&'static str, Histogram> = BTreeMap::new();
        for stats in &self.stats {
            if let Some(times) = &*stats.times.borrow() {
                families.entry(stats.family).or_default().add(times);
            }
        }
        families
    }

    /// Adds the successful calls to another table, and removes them from this one.
    pub(crate) fn move_into(&self, all: &Self) {
        for (own, sum) in self.stats.iter().zip(&all.stats).filter(|(own, _)| own.calls.get() > 0) {
            sum.calls.set(sum.calls.get() + own.calls.take());
            sum.nanos.set(sum.nanos.get() + own.nanos.take());
            if let Some(times) = own.times.take() {
                sum.times.borrow_mut().get_or_insert_default().add(&times);
            }
        }
    }

    pub(crate) fn reset(&self) {
        self.stats.iter().for_each(CommandStats::reset);
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::command::{lookup, lookup_internal};

    use super::*;

    #[test]
    fn every_command_has_counters_of_its_own() {
        let commands = Commands::new();
        for command in table::all().flat_map(|c| std::iter::once(c).chain(c.listed_subcommands())) {
            assert_eq!(commands.of(command).map(|stats| stats.name), Some(command.name));
        }
        assert!(commands.buckets.iter().filter(|bucket| **bucket != EMPTY).count() <= BUCKETS / 2);
    }

    #[test]
    fn debug_subcommands_count_as_debug_and_internal_commands_not_at_all() {
        let commands = Commands::new();
        let debug = lookup(b"debug").expect("the command is in the table");
        for sub in debug.subcommands {
            assert_eq!(commands.of(sub).map(|stats| stats.name), Some("debug"));
        }
        let internal = lookup_internal(b"\0unblock").expect("the command is in the table").record();
        assert!(commands.of(internal).is_none());
    }

    #[test]
    fn counters_can_be_reset() {
        let commands = Commands::new();
        let get = commands.of(lookup(b"get").expect("the command is in the table")).expect("it counts");
        get.called(1500, true, true);
        get.called(500, false, false);
        assert_eq!((get.calls.get(), get.nanos.get(), get.failed.get()), (2, 2000, 1));
        assert_eq!(get.times.borrow().as_ref().map(|times| times.total()), Some(1));
        commands.reset();
        assert_eq!((get.calls.get(), get.nanos.get(), get.failed.get()), (0, 0, 0));
        assert!(get.times.borrow().is_none());
    }
}
