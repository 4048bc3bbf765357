//! Full sync: all keys as an RDB file, written in slices.

use quorate_data::rdb::file::Writer;
use quorate_data::value::Value;

use super::{MemberTtls, PsyncSource, ResyncReason, index_fields};
use crate::state::keyspace::Keyspace;
use crate::state::observers::psync_journal::is_quorate_only;
use crate::state::storage::table::Record;

/// The limits of one slice: the keys examined, and the bytes after which it ends.
const SLICE: (usize, usize) = (1024, 256 << 10);

/// The name of the RDB auxiliary field that describes, for people, what the file omits.
pub const LEFT_OUT: &str = "quorate-left-out";

/// Some keys of a full sync. They share their memory with the keyspace.
pub struct Slice {
    records: Vec<(usize, Record)>,
    /// Whether this is the last slice.
    pub is_last: bool,
}

impl PsyncSource<'_> {
    /// The next keys of a full sync.
    ///
    /// # Errors
    /// If there is no full sync with this number.
    #[expect(clippy::disallowed_methods, reason = "it only sizes a slice of node-local work")]
    pub fn slice(&mut self, number: u64) -> Result<Slice, ResyncReason> {
        let journal = self.0.observers.journal.as_mut();
        let scan =
            journal.and_then(|journal| journal.scans.get_mut(&number)).ok_or(ResyncReason::Replaced)?;
        let (mut records, mut bytes) = (Vec::new(), 0);
        let is_last = scan.advance(&self.0.databases, SLICE.0, &mut |db, record| {
            records.push((db, record.clone()));
            bytes += record.memory_bytes();
            bytes < SLICE.1
        });
        let tables = scan.take_finished();
        self.0.free_tables_lazily(tables);
        if is_last {
            self.end_full_sync(number);
        }
        Ok(Slice { records, is_last })
    }
}

/// Whether a value is a stream with settings or producers, which Redis 7.2 does not have.
pub(super) fn has_stream_settings(value: &Value, now_ms: u64) -> bool {
    matches!(value, Value::Stream(stream) if stream.has_retention() || stream.has_producers(now_ms))
}

/// An RDB file that is being written.
pub struct RdbFile {
    writer: Writer,
    /// The number of locks and queues omitted.
    omitted: u64,
    /// Streams that lose their settings or producers.
    streams: u64,
    needs_module: bool,
    /// The log time at the start of the full sync.
    time_ms: u64,
    member_ttls: MemberTtls,
}

impl RdbFile {
    /// Starts a file with the function libraries and the index definitions of a keyspace.
    #[must_use]
    pub fn new(keyspace: &Keyspace) -> Self {
        let mut writer = Writer::default();
        writer.aux("redis-ver", b"7.2.0");
        writer.aux("ctime", (keyspace.time_ms() / 1000).to_string().as_bytes());
        index_fields(keyspace).iter().for_each(|(name, value)| writer.aux(name, value));
        keyspace.scripts.libraries.values().for_each(|library| writer.function(&library.code));
        Self {
            writer,
            omitted: 0,
            streams: 0,
            needs_module: false,
            time_ms: keyspace.time_ms(),
            member_ttls: MemberTtls::default(),
        }
    }

    /// Encodes a slice and returns its bytes. The cost is linear in the size of the values.
    pub fn write(&mut self, slice: Slice) -> Vec<u8> {
        for (db, record) in slice.records {
            if is_quorate_only(&record.value) {
                self.omitted += 1;
                continue;
            }
            self.writer.key(db, record.key.as_bytes(), &record.value, record.expire_at_ms());
            self.needs_module |= record.value.module().is_some();
            self.streams += u64::from(has_stream_settings(&record.value, self.time_ms));
            if record.value.expirations().is_some() {
                self.member_ttls.records.push((db, record));
            }
        }
        self.writer.take()
    }

    /// Whether the keys so far include something that a Redis replica does not get.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.omitted + self.streams > 0
    }

    /// Whether the keys so far include a JSON document or a filter, which a Redis without that module cannot
    /// load.
    #[must_use]
    pub fn needs_module(&self) -> bool {
        self.needs_module
    }

    /// Returns the last bytes of the file, and the member TTLs that must follow it.
    #[must_use]
    pub fn finish(mut self) -> (Vec<u8>, MemberTtls) {
        if self.omitted > 0 {
            self.writer.aux(LEFT_OUT, format!("{} locks and work queues", self.omitted).as_bytes());
        }
        if self.streams > 0 {
            let text = format!("the XCFGSET settings and IDMP producers of {} streams", self.streams);
            self.writer.aux(LEFT_OUT, text.as_bytes());
        }
        if let keys @ 1.. = self.member_ttls.records.len() {
            self.writer.aux(LEFT_OUT, format!("the deadlines of members in {keys} keys").as_bytes());
        }
        (self.writer.finish(), self.member_ttls)
    }
}
