//! The latency monitor: latency spikes by event, for LATENCY.

use std::collections::{BTreeMap, VecDeque};

/// The number of samples kept per event.
const SAMPLES_MAX: usize = 160;

/// One latency spike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sample {
    /// In Unix seconds.
    pub(crate) at: u64,
    pub(crate) ms: u64,
}

/// The history of one latency event.
#[derive(Debug, Default)]
pub(crate) struct Event {
    samples: VecDeque<Sample>,
    /// The all-time maximum.
    pub(crate) longest_ms: u64,
}

impl Event {
    /// Samples within the same second are merged into their maximum.
    fn add(&mut self, sample: Sample) {
        self.longest_ms = self.longest_ms.max(sample.ms);
        if let Some(last) = self.samples.back_mut().filter(|last| last.at == sample.at) {
            last.ms = last.ms.max(sample.ms);
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// Oldest first; there is at least one.
    pub(crate) fn samples(&self) -> impl ExactSizeIterator<Item = Sample> {
        self.samples.iter().copied()
    }

    pub(crate) fn latest(&self) -> Sample {
        *self.samples.back().expect("an event has at least one sample")
    }
}

/// The latency events, by name.
#[derive(Debug, Default)]
pub(crate) struct Latency {
    events: BTreeMap<&'static str, Event>,
}

impl Latency {
    pub(crate) fn add(&mut self, event: &'static str, sample: Sample) {
        self.events.entry(event).or_default().add(sample);
    }

    pub(crate) fn get(&self, event: &str) -> Option<&Event> {
        self.events.get(event)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&'static str, &Event)> {
        self.events.iter().map(|(name, event)| (*name, event))
    }

    /// Removes an event. Returns whether it existed.
    pub(crate) fn reset(&mut self, event: &str) -> bool {
        self.events.remove(event).is_some()
    }

    /// Removes all events. Returns their number.
    pub(crate) fn reset_all(&mut self) -> usize {
        std::mem::take(&mut self.events).len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_has_one_delay_and_an_event_160() {
        let mut latency = Latency::default();
        latency.add("command", Sample { at: 1, ms: 5 });
        latency.add("command", Sample { at: 1, ms: 9 });
        latency.add("command", Sample { at: 1, ms: 7 });
        let event = latency.get("command").expect("the event was added");
        assert_eq!(event.samples().collect::<Vec<_>>(), [Sample { at: 1, ms: 9 }]);
        (2..=200).for_each(|at| latency.add("command", Sample { at, ms: 1 }));
        let event = latency.get("command").expect("the event was added");
        assert_eq!((event.samples().len(), event.longest_ms), (SAMPLES_MAX, 9));
        assert_eq!(event.samples().next(), Some(Sample { at: 41, ms: 1 }));
        assert_eq!(event.latest().at, 200);
        assert!(latency.reset("command") && !latency.reset("command"));
        latency.add("apply", Sample { at: 1, ms: 5 });
        assert_eq!((latency.reset_all(), latency.iter().len()), (1, 0));
    }
}
