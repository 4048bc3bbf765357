//! Group commit: the records of all shards that one disk submission writes and fsyncs together.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorate_env::{Completion, Op};
use quorate_inject::inject;

use crate::entry::ShardId;
use crate::options::Durability;
use crate::record::{GROUP_BYTES, GroupMark, HEADER_BYTES, Record, RecordType};
use crate::run_file::{CleanEnd, RunFile};
use crate::segment::{SEGMENT_HEADER_BYTES, Segment, SegmentId};
use crate::votes::{self, VotePages};
use crate::watermark::Watermark;

/// A group accepts no more records beyond this size, which bounds the latency of its completions.
pub(crate) const GROUP_BYTES_MAX: u64 = 16 << 20;

/// Payloads up to this length are copied after their header, which is cheaper than a separate buffer.
const PAYLOAD_COPIED_BYTES_MAX: usize = 512;

/// The records and votes of one group commit. A record gets its LSN when it joins the group. Header checksums
/// depend on the state at submission, so [`Writer::build`] computes them.
#[derive(Default)]
pub(crate) struct Group {
    /// Set if the group starts a new segment.
    pub(crate) roll: Option<Roll>,
    /// The LSN of the group record, if the group has records.
    pub(crate) lsn: u64,
    /// The end of the log after this group.
    pub(crate) end: u64,
    pub(crate) records: Vec<Record>,
    pub(crate) votes: VotePages,
    /// The number of shards with a vote after this group, if it has votes.
    pub(crate) voted_shards: Option<u32>,
    /// Forces an fsync in every durability mode.
    pub(crate) sync: bool,
    /// A group with a control operation accepts nothing further.
    pub(crate) control: Option<ControlOp>,
    pub(crate) completions: Vec<Completion>,
}

/// A segment whose file exists before its first record.
#[derive(Clone, Copy)]
pub(crate) struct PreparedSegment {
    pub(crate) number: u64,
    pub(crate) is_recycled: bool,
}

/// The start of a new segment.
pub(crate) struct Roll {
    pub(crate) segment: Segment,
    pub(crate) start_record: Record,
}

/// A control operation that a group performs in addition to its writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ControlOp {
    SetDurability(Durability),
    /// Clears the loss suspicion left by an earlier crash.
    ClearSuspicion,
    /// Discards the log from the corruption onward.
    Discard,
    /// Writes the control files again from memory.
    RewriteControlFiles,
    /// Shuts down cleanly.
    Close,
}

/// The write position, as it will be once all submissions complete. Only the owner of this value may submit a
/// group.
pub(crate) struct Writer {
    pub(crate) dir: PathBuf,
    pub(crate) segment_bytes: u64,
    pub(crate) segment: Segment,
    pub(crate) end: u64,
    /// The last record's checksum.
    pub(crate) chain: u32,
    /// The segment holds records that no fsync covers.
    pub(crate) unsynced: bool,
    /// The segment file is recycled.
    pub(crate) is_recycled: bool,
    pub(crate) watermark: Watermark,
    /// The `watermark` file, once this run has replaced it. Until the run's first segment, the old file is
    /// the evidence of a lost tail.
    pub(crate) watermark_path: Option<Arc<Path>>,
    /// Files that the disk queue may still have open from an earlier log of this process, although they were
    /// replaced since.
    pub(crate) stale_handles: Vec<Arc<Path>>,
}

/// The log state that a group needs at submission.
pub(crate) struct SubmitContext {
    /// The LSN up to which the log is durable.
    pub(crate) durable: u64,
    /// Whether the group is fsynced.
    pub(crate) sync: bool,
    /// The preallocated next segment, if it is durable.
    pub(crate) prepared: Option<PreparedSegment>,
    /// The contents of the `run` file after the group's control operation.
    pub(crate) run: Option<RunFile>,
    /// The operations of the control operation on the `votes` file.
    pub(crate) vote_ops: Vec<Op>,
    /// The last write of the commit marks, at a clean shutdown.
    pub(crate) marks: Option<Op>,
}

/// The disk operations of a group.
#[derive(Default)]
pub(crate) struct GroupOps {
    pub(crate) ops: Vec<Op>,
    pub(crate) bytes: u64,
    pub(crate) fsyncs: u64,
    /// They only append to the segment, fsync it and advance the watermark.
    pub(crate) is_append: bool,
}

impl Writer {
    /// Turns a group into disk operations and advances the write position past it.
    pub(crate) fn build(&mut self, group: &mut Group, context: &mut SubmitContext) -> GroupOps {
        let mut built = GroupOps::default();
        built.ops.extend(self.stale_handles.drain(..).map(|path| Op::Close { path }));
        if group.control == Some(ControlOp::RewriteControlFiles) {
            built.ops.append(&mut context.vote_ops);
            built.ops.extend(self.watermark.replace_ops(&self.dir));
            self.replace_run(context, &mut built);
        }
        built.ops.extend(votes::save_ops(&self.dir, &group.votes));
        // These must be durable before anything that relies on them is written.
        if let Some(
            ControlOp::Discard
            | ControlOp::ClearSuspicion
            | ControlOp::SetDurability(Durability::EverySecond),
        ) = group.control
        {
            built.ops.append(&mut context.vote_ops);
            self.replace_run(context, &mut built);
        }

        let mut headers = Buffers::for_records(&group.records);
        if let Some(roll) = group.roll.take() {
            self.roll(roll, context.prepared.take(), &mut headers, &mut built);
        }
        let from = self.end - headers.len;
        self.write_records(group, context.durable, &mut headers);
        if headers.len > 0 {
            built.is_append =
                built.ops.is_empty() && group.control.is_none() && context.sync && !self.unsynced;
            built.bytes += headers.len;
            self.mark_end(context.durable, &mut headers);
            built.ops.push(Op::Write {
                path: self.segment.path.clone(),
                offset: self.segment.offset(from),
                bufs: headers.finish(),
            });
            self.unsynced = true;
        }
        if needs_fsync(group, context) {
            self.sync(&mut built);
        }

        built.ops.extend(context.marks.take());
        self.advance_watermark(group, context.durable, &mut built);
        match group.control {
            Some(ControlOp::SetDurability(Durability::Always)) => self.replace_run(context, &mut built),
            Some(ControlOp::Close) => self.close(context, &mut built),
            _ => {}
        }
        built
    }

    /// Records the new end of the log. This follows the group's write and fsync, so that the record never
    /// claims too much (R193).
    fn advance_watermark(&mut self, group: &Group, durable: u64, built: &mut GroupOps) {
        let old = self.watermark;
        let new = Watermark {
            segment: self.segment.id.number,
            file_bytes: if group.control == Some(ControlOp::Close) { 0 } else { self.segment_bytes },
            written: self.end,
            durable: if self.unsynced { durable.max(self.segment.start) } else { self.end },
            votes: group.voted_shards.unwrap_or(old.votes),
            ..old
        };
        debug_assert!(new.durable <= new.written, "the watermark claims as durable only what is written");
        debug_assert!(new.written >= old.written, "the watermark never moves back within a run");
        self.watermark = new;

        match &self.watermark_path {
            Some(path) if new != old => {
                built.ops.push(new.write_op(path));
                // Which files exist changes rarely, and must be known after a power loss too.
                if (new.segment, new.file_bytes, new.votes) != (old.segment, old.file_bytes, old.votes) {
                    built.ops.push(Op::Sync { path: path.clone() });
                }
            }
            None if self.segment.id.run == new.run => {
                built.ops.extend(new.replace_ops(&self.dir));
                self.watermark_path = Some(Watermark::path(&self.dir));
            }
            _ => {}
        }
    }

    fn write_records(&mut self, group: &Group, durable: u64, out: &mut Buffers) {
        if group.records.is_empty() {
            return;
        }
        assert_eq!(self.end, group.lsn, "a group starts at its assigned LSN");
        let number = self.segment.id.number;
        let mark = GroupMark { segment: number, lsn: group.lsn, durable, end: group.end };
        let group_record = Record::new(RecordType::Group, ShardId(0), (0, 0), mark.encode());
        self.seal(std::iter::once(&group_record).chain(&group.records), out);
        assert_eq!(self.end, group.end, "a group ends at its assigned LSN");
    }

    /// Appends an end-of-write mark in a recycled segment. The next write overwrites it.
    fn mark_end(&self, durable: u64, out: &mut Buffers) {
        if self.is_recycled && self.segment.offset(self.end) + GROUP_BYTES <= self.segment_bytes {
            let mark = GroupMark::end_of_write(self.segment.id.number, self.end, durable.min(self.end));
            let record = Record::new(RecordType::Group, ShardId(0), (0, 0), mark.encode());
            record.seal(self.segment.id.seed(), self.end, self.chain, &mut out.gathering);
            out.payload(&record.payload);
        }
    }

    fn seal<'a>(&mut self, records: impl IntoIterator<Item = &'a Record>, out: &mut Buffers) {
        let seed = self.segment.id.seed();
        for record in records {
            self.chain = record.seal(seed, self.end, self.chain, &mut out.gathering);
            out.payload(&record.payload);
            self.end += record.size();
        }
    }

    /// Switches to a new segment. The old one is fsynced first, because the new start record asserts that it
    /// is durable.
    fn roll(
        &mut self,
        roll: Roll,
        prepared: Option<PreparedSegment>,
        out: &mut Buffers,
        built: &mut GroupOps,
    ) {
        self.sync(built);
        built.ops.push(Op::Close { path: self.segment.path.clone() });
        self.is_recycled = match prepared {
            Some(prepared) if prepared.number == roll.segment.id.number => prepared.is_recycled,
            _ => {
                built.ops.extend(create_ops(&self.dir, roll.segment.id, self.segment_bytes));
                false
            }
        };
        self.segment = roll.segment;
        self.end = self.segment.start;
        self.seal([&roll.start_record], out);
    }

    fn sync(&mut self, built: &mut GroupOps) {
        if self.unsynced {
            built.ops.push(Op::Sync { path: self.segment.path.clone() });
            built.fsyncs += 1;
            self.unsynced = false;
        }
    }

    fn replace_run(&self, context: &SubmitContext, built: &mut GroupOps) {
        let run = context
            .run
            .as_ref()
            .expect("a control operation that changes the run file provides its contents");
        built.ops.extend(run.replace_ops(&self.dir));
    }

    /// Shuts down cleanly. Truncates the preallocated space, so that the next start need not scan it.
    fn close(&mut self, context: &mut SubmitContext, built: &mut GroupOps) {
        self.sync(built);
        let Some(run) = context.run.as_mut() else { return };
        let path = self.segment.path.clone();
        let len = self.segment.offset(self.end);
        built.ops.extend([Op::SetLen { path: path.clone(), len }, Op::Sync { path: path.clone() }]);
        built.ops.push(Op::Close { path });
        if let Some(prepared) = context.prepared.take() {
            built.ops.push(Op::Remove { path: crate::segment::path_of(&self.dir, prepared.number) });
        }
        let number = self.segment.id.number;
        run.newest_segment = number;
        run.clean = Some(CleanEnd { segment: number, lsn: self.end, chain: self.chain });
        self.replace_run(context, built);
    }
}

/// Whether a group is fsynced before it completes.
fn needs_fsync(group: &Group, context: &SubmitContext) -> bool {
    inject!(SkipFsync => return context.sync && group.sync);
    context.sync
}

/// The operations that create a segment and make it and its directory entry durable, before its first record.
pub(crate) fn create_ops(dir: &Path, id: SegmentId, segment_bytes: u64) -> Vec<Op> {
    let path: Arc<Path> = id.path(dir).into();
    vec![
        Op::Create { path: path.to_path_buf(), len: segment_bytes.max(SEGMENT_HEADER_BYTES) },
        Op::Write { path: path.clone(), offset: 0, bufs: vec![id.encode_header(false)] },
        Op::Sync { path },
        Op::SyncDir { path: dir.to_path_buf() },
    ]
}

/// The operations that turn a spare file into a segment. A zero page after the header marks it as unused.
pub(crate) fn recycle_ops(dir: &Path, id: SegmentId, spare: PathBuf) -> Vec<Op> {
    let path: Arc<Path> = spare.as_path().into();
    let nothing = Bytes::from_static(&[0; SEGMENT_HEADER_BYTES as usize]);
    vec![
        Op::Write { path: path.clone(), offset: 0, bufs: vec![id.encode_header(true), nothing] },
        Op::Sync { path },
        Op::Rename { from: spare, to: id.path(dir) },
        Op::SyncDir { path: dir.to_path_buf() },
    ]
}

/// The buffers of one vectored write. Headers and small payloads are copied together; large payloads are not
/// copied.
struct Buffers {
    done: Vec<Bytes>,
    gathering: BytesMut,
    len: u64,
}

impl Buffers {
    /// Has room for these records, their group record and an end-of-write mark.
    fn for_records(records: &[Record]) -> Buffers {
        let copied = records.iter().map(|record| record.payload.len());
        let copied: usize = copied.filter(|len| *len <= PAYLOAD_COPIED_BYTES_MAX).sum();
        let bytes = 2 * GROUP_BYTES as usize + records.len() * HEADER_BYTES + copied;
        Buffers { done: Vec::new(), gathering: BytesMut::with_capacity(bytes), len: 0 }
    }

    /// Adds the payload of the header that was just written.
    fn payload(&mut self, payload: &Bytes) {
        self.len += (HEADER_BYTES + payload.len()) as u64;
        if payload.len() <= PAYLOAD_COPIED_BYTES_MAX {
            self.gathering.extend_from_slice(payload);
        } else {
            self.done.push(self.gathering.split().freeze());
            self.done.push(payload.clone());
        }
    }

    fn finish(mut self) -> Vec<Bytes> {
        if !self.gathering.is_empty() {
            self.done.push(self.gathering.freeze());
        }
        self.done
    }
}

impl Group {
    pub(crate) fn is_open(&self) -> bool {
        self.control.is_none() && (self.records.is_empty() || self.end - self.lsn < GROUP_BYTES_MAX)
    }

    /// The extra bytes that the next record costs: the group record, if it is the first.
    pub(crate) fn overhead(&self) -> u64 {
        if self.records.is_empty() { GROUP_BYTES } else { 0 }
    }
}
