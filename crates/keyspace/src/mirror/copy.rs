//! All keys as a file of Redis, in slices.

use quorate_data::{rdb::file::Writer, value::Value};

use super::{Gap, Mirroring, Timed};
use crate::state::{journal::is_unknown, keyspace::Keyspace, table::Record};

/// A slice looks at so many keys, and ends with the one that brings it beyond so many bytes.
const SLICE: (usize, usize) = (1024, 256 << 10);

/// The name under which a file says, for people, what it lacks.
pub const LEFT_OUT: &str = "quorate-left-out";

/// Some keys of a copy. They share their memory with the keyspace.
pub struct Slice {
    records: Vec<(usize, Record)>,
    /// The copy has ended with them.
    pub is_last: bool,
}

impl Mirroring<'_> {
    /// The next keys of a copy.
    ///
    /// # Errors
    /// If there is no such copy.
    pub fn slice(&mut self, number: u64) -> Result<Slice, Gap> {
        let journal = self.0.walks.journal.as_mut();
        let walk = journal.and_then(|journal| journal.walks.get_mut(&number)).ok_or(Gap::Replaced)?;
        let (mut records, mut bytes) = (Vec::new(), 0);
        let is_last = walk.advance(&self.0.databases, SLICE.0, &mut |db, record| {
            records.push((db, record.clone()));
            bytes += record.memory_bytes();
            bytes < SLICE.1
        });
        let tables = walk.take_done_with();
        self.0.throw_away_tables(tables);
        if is_last {
            self.end_copy(number);
        }
        Ok(Slice { records, is_last })
    }
}

/// Whether a value is a stream with settings or producers, which Redis 7.2 does not have.
pub(super) fn has_stream_settings(value: &Value, now_ms: u64) -> bool {
    matches!(value, Value::Stream(stream) if stream.has_retention() || stream.has_producers(now_ms))
}

/// A file that is being written.
pub struct File {
    writer: Writer,
    /// Locks and queues.
    unknown: u64,
    /// Streams that lose their settings or producers.
    streams: u64,
    /// The log's time when the copy began.
    time_ms: u64,
    timed: Timed,
}

impl File {
    /// Begins with the functions of a keyspace.
    #[must_use]
    pub fn new(keyspace: &Keyspace) -> Self {
        let mut writer = Writer::default();
        writer.aux("redis-ver", b"7.2.0");
        writer.aux("ctime", (keyspace.time_ms() / 1000).to_string().as_bytes());
        keyspace.scripts.libraries.values().for_each(|library| writer.function(&library.code));
        Self { writer, unknown: 0, streams: 0, time_ms: keyspace.time_ms(), timed: Timed::default() }
    }

    /// Its next bytes. Takes time in proportion to the values.
    pub fn write(&mut self, slice: Slice) -> Vec<u8> {
        for (db, record) in slice.records {
            if is_unknown(&record.value) {
                self.unknown += 1;
                continue;
            }
            self.writer.key(db, record.key.as_bytes(), &record.value, record.expire_at_ms());
            self.streams += u64::from(has_stream_settings(&record.value, self.time_ms));
            if record.value.deadlines().is_some() {
                self.timed.records.push((db, record));
            }
        }
        self.writer.take()
    }

    /// Whether the keys so far include something that a replica of Redis does not get.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.unknown + self.streams > 0
    }

    /// Its last bytes, and what has to follow it.
    #[must_use]
    pub fn finish(mut self) -> (Vec<u8>, Timed) {
        if self.unknown > 0 {
            self.writer.aux(LEFT_OUT, format!("{} locks and work queues", self.unknown).as_bytes());
        }
        if self.streams > 0 {
            let text = format!("the XCFGSET settings and IDMP producers of {} streams", self.streams);
            self.writer.aux(LEFT_OUT, text.as_bytes());
        }
        if let keys @ 1.. = self.timed.records.len() {
            self.writer.aux(LEFT_OUT, format!("the deadlines of members in {keys} keys").as_bytes());
        }
        (self.writer.finish(), self.timed)
    }
}
