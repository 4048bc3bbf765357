//! The measurements of HOTKEYS: the execution time and the network traffic of each key, between START and
//! STOP.
//!
//! The [key sampler](super::key_sampler) is always on, and counts commands before they run. It knows neither
//! their time nor their replies.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::command::Control;
use quorate_keyspace::{FinishedCommand, Random, SlotSet, keys_of, slot};

use super::top_keys::TopKeys;
use crate::connection::describe::encoded_bytes;

/// User and system CPU time of the process, in seconds.
type CpuClock = fn() -> (f64, f64);

/// The options of HOTKEYS START.
pub(crate) struct Options {
    pub(crate) by_time: bool,
    pub(crate) by_bytes: bool,
    pub(crate) count: usize,
    pub(crate) duration: Option<Duration>,
    /// One in this many commands is measured.
    pub(crate) sample_ratio: u64,
    /// `None` stands for all slots.
    pub(crate) slots: Option<SlotSet>,
}

/// The cost of some commands.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cost {
    pub(crate) ns: u64,
    /// Requests and replies.
    pub(crate) bytes: u64,
}

impl Cost {
    fn add(&mut self, other: Self) {
        self.ns += other.ns;
        self.bytes += other.bytes;
    }
}

/// A measurement, which may have ended.
pub(crate) struct Collection {
    pub(crate) options: Options,
    pub(crate) began_ms: u64,
    began: Instant,
    cpu: CpuClock,
    cpu_at_start: (f64, f64),
    /// The result of [`Self::elapsed`] at the end.
    ended: Option<(Duration, (f64, f64))>,
    random: Random,
    /// All commands, those of the selected slots, and those of them that were sampled.
    pub(crate) all: Cost,
    pub(crate) selected: Cost,
    pub(crate) sampled: Cost,
    pub(crate) by_time: TopKeys,
    pub(crate) by_bytes: TopKeys,
}

impl Collection {
    /// Its duration, and the CPU time of the process during it.
    pub(crate) fn elapsed(&self) -> (Duration, (f64, f64)) {
        self.ended.unwrap_or_else(|| {
            let ((user, system), (user_before, system_before)) = ((self.cpu)(), self.cpu_at_start);
            let duration = self.began.elapsed().min(self.options.duration.unwrap_or(Duration::MAX));
            (duration, (user - user_before, system - system_before))
        })
    }

    /// Divides the cost of a command equally among its keys.
    fn add(&mut self, args: &[&[u8]], cost: Cost) {
        self.all.add(cost);
        let slots = self.options.slots.as_ref();
        let is_selected = |key: &&[u8]| slots.is_none_or(|slots| slots.contains(slot(key)));
        if !keys_of(args).any(|key| is_selected(&key)) {
            return;
        }
        self.selected.add(cost);
        if self.random.below(self.options.sample_ratio) != 0 {
            return;
        }
        self.sampled.add(cost);
        let count = keys_of(args).count() as u64;
        for key in keys_of(args).filter(is_selected) {
            if self.options.by_time {
                self.by_time.add(key, cost.ns / count);
            }
            if self.options.by_bytes {
                self.by_bytes.add(key, cost.bytes / count);
            }
        }
    }
}

/// The current or last measurement of a node.
#[derive(Default)]
pub(crate) struct HotKeys {
    is_active: Cell<bool>,
    pub(crate) collection: RefCell<Option<Box<Collection>>>,
}

impl HotKeys {
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// Starts a measurement, which replaces the last one.
    pub(crate) fn start(&self, options: Options, cpu: CpuClock, seed: u64) {
        self.is_active.set(true);
        self.collection.replace(Some(Box::new(Collection {
            options,
            began_ms: clock::wall_ms(),
            began: Instant::now(),
            cpu,
            cpu_at_start: cpu(),
            ended: None,
            random: Random::new(seed),
            all: Cost::default(),
            selected: Cost::default(),
            sampled: Cost::default(),
            by_time: TopKeys::default(),
            by_bytes: TopKeys::default(),
        })));
    }

    /// Ends the measurement. Returns false if none was active.
    pub(crate) fn stop(&self) -> bool {
        if let Some(collection) = &mut *self.collection.borrow_mut() {
            collection.ended = Some(collection.elapsed());
        }
        self.is_active.replace(false)
    }

    /// Ends the measurement if its duration has passed.
    pub(crate) fn stop_if_due(&self) {
        let is_due =
            |of: &Collection| of.options.duration.is_some_and(|duration| of.began.elapsed() >= duration);
        if self.is_active() && self.collection.borrow().as_deref().is_some_and(is_due) {
            self.stop();
        }
    }

    #[cold]
    pub(super) fn record(&self, finished: &FinishedCommand<'_>, ns: u64) {
        self.stop_if_due();
        // The commands of a transaction are recorded one by one.
        if self.is_active()
            && finished.command.control != Control::Exec
            && let Some(collection) = &mut *self.collection.borrow_mut()
        {
            let bytes = (encoded_bytes(finished.args) + finished.reply_bytes) as u64;
            collection.add(finished.args, Cost { ns, bytes });
        }
    }
}
