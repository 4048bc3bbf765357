//! The workload and the checkers for snapshot reads and regions.
//!
//! Each write is a transaction that appends its ID to a journal, increments a counter and takes a lock. Its
//! reply has its position in the journal and a fencing token. The final journal shows which writes have
//! survived the takeovers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use quorate_resp::{Value, ValueDecoder, ValueLimits};

use crate::promise::{Promise, Violation};

/// The tolerance of a reported lag, for the clocks of different machines.
const LAG_TOLERANCE: Duration = Duration::from_millis(50);

/// A pipeline of the workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegionRequest {
    /// A write.
    Write {
        /// Its unique ID.
        id: u64,
        /// Whether QUORATE REGION WAIT follows.
        waits: bool,
    },
    /// A read of the journal and the counter in one transaction.
    Read {
        /// Whether it is a follower read.
        is_local: bool,
    },
    /// The same reads in a snapshot, with a pause between them.
    Snapshot,
    /// A read as of the time of an earlier snapshot.
    Past(u64),
    /// QUORATE REGION.
    Lag,
}

impl RegionRequest {
    /// The command that reads the journal.
    pub const JOURNAL: [&str; 4] = ["LRANGE", "journal", "0", "-1"];

    /// The commands of the pipeline.
    #[must_use]
    pub fn commands(self) -> Vec<Vec<String>> {
        let text = match self {
            Self::Write { id, waits } => {
                let wait = if waits { ",QUORATE REGION WAIT 1 3000" } else { "" };
                format!("MULTI,RPUSH journal {id},INCR count,LOCK lock:{id} 1,EXEC{wait}")
            }
            Self::Read { is_local } => {
                let mode = if is_local { "READONLY" } else { "READWRITE" };
                format!("{mode},MULTI,LLEN journal,LINDEX journal -1,GET count,EXEC")
            }
            Self::Snapshot => {
                "QUORATE SNAPSHOT,LLEN journal,WAIT 99 30,LINDEX journal -1,GET count,QUORATE SNAPSHOT END"
                    .to_owned()
            }
            Self::Past(time_ms) => format!("QUORATE AT {time_ms} LLEN journal"),
            Self::Lag => "QUORATE REGION".to_owned(),
        };
        text.split(',').map(|line| line.split(' ').map(str::to_owned).collect()).collect()
    }
}

/// A period in which a region may have taken over. It ends when all nodes follow one timeline again.
#[derive(Debug, Clone)]
pub struct Takeover {
    /// The period.
    pub time: Range<Duration>,
    /// The name of the standby region.
    pub region: String,
    /// Whether the former primary region cannot serve afterwards: it is down, or there is an arbiter.
    pub is_exclusive: bool,
    /// For an automatic takeover: the longest period of acknowledged writes that it may lose.
    pub loss_max: Option<Duration>,
}

/// An acknowledged write.
#[derive(Debug)]
struct Write {
    time: Range<Duration>,
    id: u64,
    position: u64,
    token: u64,
    is_confirmed: bool,
}

/// What a read or a snapshot has seen.
#[derive(Debug)]
struct Read {
    time: Range<Duration>,
    request: RegionRequest,
    len: u64,
    last: u64,
    count: u64,
}

/// The replies to the workload, and the takeovers.
#[derive(Debug, Default)]
pub struct RegionHistory {
    /// The takeovers, in order.
    pub takeovers: Vec<Takeover>,
    ids: u64,
    writes: Vec<Write>,
    reads: Vec<Read>,
    /// The length of the journal as of a log time, and when it was read.
    moments: Vec<(u64, u64, Range<Duration>)>,
    /// A standby region, when its lag was read, and the time before which it had stored all writes.
    reports: Vec<(String, Duration, Duration)>,
    /// The IDs in the files with lost writes.
    saved: BTreeSet<u64>,
}

/// A number in a reply. A missing key is 0.
pub(crate) fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok(),
        Value::Null => Some(0),
        other => other.as_str()?.parse().ok(),
    }
}

fn numbers<const N: usize>(values: &[Value]) -> Option<[u64; N]> {
    values.iter().map(number).collect::<Option<Vec<u64>>>()?.try_into().ok()
}

pub(crate) fn field<'a>(row: &'a Value, name: &str) -> Option<&'a Value> {
    row.as_array()?.as_chunks::<2>().0.iter().find(|pair| pair[0].as_str() == Some(name)).map(|pair| &pair[1])
}

impl RegionHistory {
    /// The next request of a client. `choice` is a random number.
    pub fn request(&mut self, choice: u64) -> RegionRequest {
        match (choice % 12, self.moments.last()) {
            (0 | 1, _) => RegionRequest::Read { is_local: true },
            (2, _) => RegionRequest::Read { is_local: false },
            (3, _) => RegionRequest::Snapshot,
            (4, Some((time_ms, ..))) => RegionRequest::Past(*time_ms),
            (5, _) => RegionRequest::Lag,
            (choice, _) => {
                self.ids += 1;
                RegionRequest::Write { id: self.ids, waits: choice < 8 }
            }
        }
    }

    /// Records the replies to a request, or the first of them. Failed requests leave no record.
    pub fn record(&mut self, request: RegionRequest, time: Range<Duration>, replies: &[Value]) -> Option<()> {
        match request {
            RegionRequest::Write { id, .. } => {
                let [position, _, token] = numbers(replies.get(4)?.as_array()?)?;
                let is_confirmed = replies.get(5) == Some(&Value::Int(1));
                self.writes.push(Write { time, id, position, token, is_confirmed });
            }
            RegionRequest::Read { .. } => {
                let [len, last, count] =
                    numbers(replies.get(5).filter(|_| replies[0].as_error().is_none())?.as_array()?)?;
                self.reads.push(Read { time, request, len, last, count });
            }
            RegionRequest::Snapshot => {
                let [time_ms, len, _, last, count] = numbers(replies.get(..5)?)?;
                self.moments.push((time_ms, len, time.clone()));
                self.reads.push(Read { time, request, len, last, count });
            }
            RegionRequest::Past(time_ms) => self.moments.push((time_ms, number(replies.first()?)?, time)),
            RegionRequest::Lag => {
                let lag = |row: &Value| {
                    Some((field(row, "name")?.as_str()?.to_owned(), field(row, "stored-ms")?.as_int()?))
                };
                let (region, lag_ms) = replies.first()?.as_array()?.iter().find_map(lag)?;
                let stored_until =
                    time.start.checked_sub(Duration::from_millis(lag_ms.unsigned_abs()) + LAG_TOLERANCE)?;
                self.reports.push((region, time.start, stored_until));
            }
        }
        Some(())
    }

    /// Records the contents of a file with lost writes.
    pub fn record_lost_writes(&mut self, file: &[u8]) {
        let mut decoder = ValueDecoder::new(ValueLimits::default());
        decoder.feed(file);
        while let Ok(Some(Value::Array(words))) = decoder.next() {
            self.saved.extend(words.get(2).filter(|_| words[0].as_str() == Some("RPUSH")).and_then(number));
        }
    }

    /// The number of acknowledged writes, and of the reads.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        (self.writes.len(), self.reads.len())
    }

    /// Checks the history against the reply to [`RegionRequest::JOURNAL`]. Returns the number of lost writes,
    /// and the violations.
    #[must_use]
    pub fn check(&self, journal: &Value) -> (usize, Vec<Violation>) {
        let journal = Vec::from_iter(journal.as_array().unwrap_or_default().iter().filter_map(number));
        let survives =
            |position: u64, id: u64| position == 0 || journal.get(position as usize - 1) == Some(&id);
        let (kept, lost): (Vec<&Write>, Vec<&Write>) =
            self.writes.iter().partition(|write| survives(write.position, write.id));
        let checks = [
            (
                Promise::NoLostAck,
                lost.iter()
                    .find(|write| self.takeover_during(&write.time).is_none())
                    .map(|write| format!("{write:?} is lost without a takeover")),
            ),
            (Promise::AsOf, self.check_snapshots(&kept)),
            (Promise::Prefix, self.check_prefixes(&survives)),
            (Promise::OneWriter, self.check_one_writer(&kept, &lost)),
            (Promise::HonestRpo, lost.iter().find_map(|write| self.check_loss(write, &lost))),
        ];
        (
            lost.len(),
            checks.into_iter().filter_map(|(promise, what)| Some(Violation::new(promise, what?))).collect(),
        )
    }

    /// The only takeover that can lose what happened at this time.
    fn takeover_during(&self, time: &Range<Duration>) -> Option<usize> {
        self.takeovers.iter().position(|takeover| takeover.time.end > time.start)
    }

    /// Whether two regions may have served at some point of this time.
    fn may_have_two_writers(&self, time: &Range<Duration>) -> bool {
        self.takeovers.iter().any(|t| !t.is_exclusive && t.time.start < time.end && time.start < t.time.end)
    }

    /// A surviving write beyond `len` that was acknowledged before `time`.
    fn missed<'a>(&self, kept: &[&'a Write], time: &Range<Duration>, len: u64) -> Option<&'a Write> {
        let missed = kept.iter().find(|write| write.position > len && write.time.end < time.start);
        missed.copied().filter(|_| !self.may_have_two_writers(time))
    }

    fn check_snapshots(&self, kept: &[&Write]) -> Option<String> {
        for read in self.reads.iter().filter(|read| read.request == RegionRequest::Snapshot) {
            if read.len != read.count {
                return Some(format!("{read:?} has seen two moments"));
            }
            if let Some(write) = self.missed(kept, &read.time, read.len) {
                return Some(format!("{read:?} lacks {write:?}"));
            }
        }
        let mut first = BTreeMap::new();
        self.moments.iter().find_map(|(time_ms, len, time)| {
            let (known, since) = *first.entry(time_ms).or_insert((len, time.start));
            let is_one_timeline =
                self.takeovers.iter().all(|t| t.time.end < since || time.end < t.time.start);
            (known != len && is_one_timeline)
                .then(|| format!("as of {time_ms}, the journal has {known} and {len} elements"))
        })
    }

    fn check_prefixes(&self, survives: &dyn Fn(u64, u64) -> bool) -> Option<String> {
        let positions = BTreeMap::from_iter(self.writes.iter().map(|write| (write.id, write.position)));
        let is_prefix = |read: &Read| match survives(read.len, read.last) {
            _ if read.len != read.count => false,
            true => positions.get(&read.last).is_none_or(|position| *position == read.len),
            // A standby node resends its unanswered writes after a takeover, so they may have another
            // position in the lost timeline.
            false => self.takeover_during(&read.time).is_some(),
        };
        self.reads
            .iter()
            .find(|read| !is_prefix(read))
            .map(|read| format!("{read:?} is not a state of the log"))
    }

    fn check_one_writer(&self, kept: &[&Write], lost: &[&Write]) -> Option<String> {
        for write in &self.writes {
            if let Some(earlier) = self.missed(kept, &write.time, write.position - 1) {
                return Some(format!("{write:?} was acknowledged without the earlier {earlier:?}"));
            }
        }
        // The last position that the timeline of a lost write may share with the final one.
        let fork_of = |write: &Write| {
            let of_takeover = lost
                .iter()
                .filter(|other| self.takeover_during(&other.time) == self.takeover_during(&write.time));
            of_takeover.map(|other| other.position).fold(write.position, Ord::min) - 1
        };
        for write in lost {
            if let Some(earlier) = self.missed(kept, &write.time, fork_of(write)) {
                return Some(format!(
                    "{write:?} was acknowledged after the other region had acknowledged {earlier:?}"
                ));
            }
        }
        for read in self.reads.iter().filter(|read| read.request == RegionRequest::Read { is_local: false }) {
            if let Some(write) = self.missed(kept, &read.time, read.len) {
                return Some(format!("{read:?} lacks {write:?}"));
            }
        }
        lost.iter().find_map(|write| {
            let fork = fork_of(write);
            let later = kept.iter().find(|other| other.position > fork && other.token <= write.token)?;
            Some(format!("{later:?} has a lower fencing token than the lost {write:?}"))
        })
    }

    fn check_loss(&self, write: &Write, lost: &[&Write]) -> Option<String> {
        let number = self.takeover_during(&write.time)?;
        let takeover = &self.takeovers[number];
        let covers = |(region, at, stored_until): &&(String, Duration, Duration)| {
            *region == takeover.region && *at < takeover.time.end && write.time.end < *stored_until
        };
        let is_much_later = |other: &&&Write| {
            takeover.loss_max.is_some_and(|most| write.time.end + most < other.time.start)
                && self.takeover_during(&other.time) == Some(number)
        };
        let why = if write.is_confirmed {
            "QUORATE REGION WAIT had confirmed it".to_owned()
        } else if let Some(report) = self.reports.iter().find(covers) {
            format!("QUORATE REGION had reported it as stored: {report:?}")
        } else if let Some(other) = lost.iter().find(is_much_later) {
            format!("the takeover was automatic and has also lost {other:?}")
        } else if !self.saved.contains(&write.id) {
            "no file with lost writes has it".to_owned()
        } else {
            return None;
        };
        Some(format!("{write:?} is lost, but {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ints(numbers: &[i64]) -> Vec<Value> {
        numbers.iter().copied().map(Value::Int).collect()
    }

    /// The violated promises if this request follows one write.
    fn after_a_write(request: RegionRequest, replies: &[Value]) -> Vec<Promise> {
        let (mut history, at) =
            (RegionHistory::default(), |s| Duration::from_secs(s)..Duration::from_secs(s + 1));
        let written = [ints(&[0; 4]), vec![Value::Array(ints(&[1, 1, 5]))]].concat();
        history.record(RegionRequest::Write { id: 7, waits: false }, at(0), &written).unwrap();
        history.record(RegionRequest::Snapshot, at(2), &ints(&[900, 1, 0, 7, 1])).unwrap();
        history.record(request, at(4), replies).unwrap();
        history.check(&Value::Array(ints(&[7]))).1.iter().map(|violation| violation.promise).collect()
    }

    #[test]
    fn reads_show_one_state_that_is_recent_enough() {
        let read = |is_local, seen: [i64; 3]| {
            after_a_write(
                RegionRequest::Read { is_local },
                &[ints(&[0; 5]), vec![Value::Array(ints(&seen))]].concat(),
            )
        };
        assert_eq!(read(true, [0, 0, 0]), []);
        assert_eq!(read(false, [0, 0, 0]), [Promise::OneWriter]);
        assert_eq!(read(true, [1, 7, 0]), [Promise::Prefix]);
        assert_eq!(read(true, [1, 8, 1]), [Promise::Prefix]);
        assert_eq!(after_a_write(RegionRequest::Snapshot, &ints(&[950, 0, 0, 0, 0])), [Promise::AsOf]);
        assert_eq!(after_a_write(RegionRequest::Past(900), &ints(&[1])), []);
        assert_eq!(after_a_write(RegionRequest::Past(900), &ints(&[0])), [Promise::AsOf]);
    }
}
