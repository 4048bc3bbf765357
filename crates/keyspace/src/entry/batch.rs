//! The payload of a log entry: a batch of commands, with the time and the random seed for their execution.
//!
//! A fixed-size header, which the leader completes in place, is followed by elements up to the end of the
//! payload:
//!
//! ```text
//! header       format u8, semantics u16, time_ms u64, seed u64, term u64,
//!              gateway_node u64, gateway_start u64, gateway_epoch u32, gateway_seq u64
//! element      0 command | 1 transaction | 2 user, command | 3 user, transaction
//!              + 4 if it follows the previous element: it comes from the same connection, and must not run
//!              if that one did not. Only from cluster version 6 on
//! user         the number of the sender; the default user if absent
//! command      db, args, (len, bytes) × args
//! transaction  watches, (db, len, bytes, as_of_version, existed) × watches,
//!              steps, (0 command | 1 number of a session's command) × steps
//! ```
//!
//! `semantics` is the cluster version, with four flags in its top bits. Bit 15: the leader was short of
//! memory when it proposed the batch. Bit 14: the cluster had too few voters for writes. Bit 13: the batch
//! must be fsynced before it commits. Bit 12, from cluster version 8: the log is in or just after an outage.
//! From cluster version 9 on, the top byte of `time_ms` is a [`MemoryStamp`]. Integers in the header are
//! little-endian; all others are LEB128.

use quorate_data::level;
use quorate_data::varint::{DecodeError, put_bytes, put_varint, take_array, take_varint};
use smallvec::SmallVec;

use crate::state::catalog::users::DEFAULT_USER;
use crate::state::patterns::blocked_clients::BlockedId;
use crate::state::requests::memory_stamp::MemoryStamp;
use crate::state::storage::table::GROUP;

/// The version of this format.
pub const FORMAT: u8 = 1;

/// From this epoch on, a gateway node knows that there are several shards, and marks the commands that follow
/// each other. A shard with a slot map skips batches of earlier epochs, because a lock could reject one
/// command of a connection but not the next (R40).
pub const SHARDED_EPOCH: u32 = 1 << 31;

/// The newest [cluster version](level) that this binary supports. Members agree on a version before it is
/// used (R12).
pub const SEMANTICS: u16 = level::NEWEST;

/// The version in the header of a payload that is not a log entry. Such a payload may be nested in a logged
/// command or sent to a peer, so every release must be able to parse it. It selects no behaviour.
const PORTABLE_SEMANTICS: u16 = 5;
const _: () = assert!(level::OLDEST <= PORTABLE_SEMANTICS, "logs and peers have payloads of this version");

/// The size of the header in bytes.
pub const HEADER_LEN: usize = 55;

/// The arguments of a command, borrowed from the entry.
pub type Args<'a> = SmallVec<&'a [u8], 8>;

/// The header of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The [cluster version](level) of the sender. A value above that of the state raises the state's
    /// version.
    pub semantics: u16,
    /// The leader's clock, in milliseconds since 1970.
    pub time_ms: u64,
    /// The seed of all random numbers in the batch.
    pub seed: u64,
    /// The term that the batch was sent for. A leader of another term must not append it (R15).
    pub term: u64,
    /// The gateway node, whose clients sent these commands.
    pub gateway_node: u64,
    /// That node's start counter.
    pub gateway_start: u64,
    /// Incremented whenever that node restarts its batch numbering.
    pub gateway_epoch: u32,
    /// The sequence number of the batch, from 1.
    pub gateway_seq: u64,
    /// The leader is above `maxmemory` and has nothing to evict: commands that may need memory are refused
    /// (R12).
    pub memory_short: bool,
    /// There are fewer voters besides the leader than `min-replicas-to-write` requires. Scripts without
    /// declared flags run, but may not write.
    pub few_replicas: bool,
    /// The batch is fsynced before it commits, in every durability mode, because it is part of a two-phase
    /// commit (R35).
    pub synced: bool,
    /// The leader lacks its quorum, or has just regained it. Claims of jobs do not expire (R67).
    pub in_outage: bool,
    /// The memory that the leader's host can spare.
    pub memory: MemoryStamp,
}

impl Header {
    /// The id that command `number` of the batch has if it blocks.
    #[must_use]
    pub fn blocked_id(&self, number: usize) -> BlockedId {
        BlockedId {
            node: self.gateway_node,
            start: self.gateway_start,
            epoch: self.gateway_epoch,
            seq: self.gateway_seq,
            number: number as u64,
        }
    }
}

/// The flag for [`Header::memory_short`], in an unused high bit of the version.
const MEMORY_SHORT: u16 = 1 << 15;
/// See [`Header::few_replicas`].
const FEW_REPLICAS: u16 = 1 << 14;
/// See [`Header::synced`].
const SYNCED: u16 = 1 << 13;
/// See [`Header::in_outage`].
const IN_OUTAGE: u16 = 1 << 12;

/// The bits of the time, below [`Header::memory`]. They last for two million years.
const TIME_BITS: u32 = 56;
const TIME_MS_MAX: u64 = (1 << TIME_BITS) - 1;

fn has_memory_stamp(semantics: u16) -> bool {
    level::is_known(semantics) && level::behaviour(semantics).charges_commands
}

/// Why a batch cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// It is truncated, or contains an invalid number.
    #[error("the batch is damaged")]
    Damaged,
    /// It comes from newer software.
    #[error("the batch has format {format} and semantics {semantics}, which this version does not know")]
    Unsupported {
        /// Its format.
        format: u8,
        /// Its cluster version.
        semantics: u16,
    },
}

/// Writes a header into the first [`HEADER_LEN`] bytes of a payload.
///
/// # Panics
/// If the payload is shorter.
pub fn patch_header(payload: &mut [u8], header: &Header) {
    let mut bytes = [0; HEADER_LEN];
    let mut rest = &mut bytes[..];
    let mut put = |field: &[u8]| {
        let (head, tail) = std::mem::take(&mut rest).split_at_mut(field.len());
        head.copy_from_slice(field);
        rest = tail;
    };
    put(&[FORMAT]);
    let short = if header.memory_short { MEMORY_SHORT } else { 0 };
    let few = if header.few_replicas { FEW_REPLICAS } else { 0 };
    let synced = if header.synced { SYNCED } else { 0 };
    let outage = if header.in_outage && header.semantics >= 8 { IN_OUTAGE } else { 0 };
    put(&(header.semantics | short | few | synced | outage).to_le_bytes());
    let time = match has_memory_stamp(header.semantics) {
        true => header.time_ms.min(TIME_MS_MAX) | u64::from(header.memory.0) << TIME_BITS,
        false => header.time_ms,
    };
    put(&time.to_le_bytes());
    put(&header.seed.to_le_bytes());
    put(&header.term.to_le_bytes());
    put(&header.gateway_node.to_le_bytes());
    put(&header.gateway_start.to_le_bytes());
    put(&header.gateway_epoch.to_le_bytes());
    put(&header.gateway_seq.to_le_bytes());
    payload[..HEADER_LEN].copy_from_slice(&bytes);
}

/// Parses the header.
///
/// # Errors
/// If the payload is too short, or has a format or cluster version that this binary does not know.
pub fn parse_header(payload: &[u8]) -> Result<Header, BatchError> {
    let mut bytes = payload;
    let [format] = take_array(&mut bytes)?;
    let word = u16::from_le_bytes(take_array(&mut bytes)?);
    let semantics = word & !(MEMORY_SHORT | FEW_REPLICAS | SYNCED | IN_OUTAGE);
    let (memory_short, few_replicas) = (word & MEMORY_SHORT != 0, word & FEW_REPLICAS != 0);
    let (synced, in_outage) = (word & SYNCED != 0, word & IN_OUTAGE != 0);
    if format != FORMAT || !level::is_known(semantics) {
        return Err(BatchError::Unsupported { format, semantics });
    }
    let mut word = || take_array(&mut bytes).map(u64::from_le_bytes);
    let (time, seed, term, gateway_node, gateway_start) = (word()?, word()?, word()?, word()?, word()?);
    let (time_ms, memory) = match has_memory_stamp(semantics) {
        true => (time & TIME_MS_MAX, MemoryStamp((time >> TIME_BITS) as u8)),
        false => (time, MemoryStamp::default()),
    };
    let gateway_epoch = u32::from_le_bytes(take_array(&mut bytes)?);
    let gateway_seq = u64::from_le_bytes(take_array(&mut bytes)?);
    Ok(Header {
        semantics,
        time_ms,
        seed,
        term,
        gateway_node,
        gateway_start,
        gateway_epoch,
        gateway_seq,
        memory_short,
        few_replicas,
        synced,
        in_outage,
        memory,
    })
}

/// Whether a payload must be fsynced before it commits; see [`Header::synced`].
#[must_use]
pub fn is_synced(payload: &[u8]) -> bool {
    payload.get(1..3).is_some_and(|word| u16::from_le_bytes([word[0], word[1]]) & SYNCED != 0)
}

/// A watched key, with its [`Keyspace::watch_token`](crate::Keyspace::watch_token).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watch<'a> {
    /// Number of the database.
    pub db: usize,
    /// The key.
    pub key: &'a [u8],
    /// The keyspace version at the time of WATCH.
    pub as_of_version: u64,
    /// Whether the key existed then.
    pub existed: bool,
}

/// One command of a MULTI transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// A command that every replica executes.
    Command {
        /// Number of the database.
        db: usize,
        /// Name and arguments.
        args: Args<'a>,
    },
    /// A command that only the session on the gateway node executes, identified by the number that the
    /// session gave it.
    Local(u64),
}

/// Encodes commands into a payload.
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    payload: Vec<u8>,
    commands: usize,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl BatchBuilder {
    /// An empty batch. As it is, it only advances the time.
    #[must_use]
    pub fn new() -> Self {
        Self::with_buffer(Vec::new())
    }

    /// An empty batch with room for one element with about `bytes` of arguments.
    #[must_use]
    pub fn with_room(bytes: usize) -> Self {
        const FRAMING_BYTES: usize = 32;
        Self::with_buffer(Vec::with_capacity(HEADER_LEN + FRAMING_BYTES + bytes))
    }

    /// An empty batch that reuses a buffer. The contents of the buffer are discarded.
    #[must_use]
    pub fn with_buffer(mut payload: Vec<u8>) -> Self {
        payload.clear();
        payload.resize(HEADER_LEN, 0);
        Self { payload, commands: 0 }
    }

    /// Adds a command. Returns its number in the batch.
    pub fn command(&mut self, db: usize, args: &[&[u8]]) -> usize {
        self.command_by(DEFAULT_USER, db, args)
    }

    /// Adds a command of the user with this number. Returns its number in the batch.
    pub fn command_by(&mut self, user: u64, db: usize, args: &[&[u8]]) -> usize {
        self.put_kind(ELEMENT_COMMAND, user);
        self.put_command(db, args.iter().copied());
        self.next_number()
    }

    /// Starts a command that is added incrementally: call [`BatchBuilder::open_arg`] `count` times, each
    /// followed by the [bytes](BatchBuilder::arg_part) of the argument. Nothing else may be added until it is
    /// complete.
    pub fn open_command(&mut self, user: u64, db: usize, count: usize) {
        self.put_kind(ELEMENT_COMMAND, user);
        put_varint(&mut self.payload, db as u64);
        put_varint(&mut self.payload, count as u64);
        self.commands += 1;
    }

    /// Starts the next argument, which has `len` bytes.
    pub fn open_arg(&mut self, len: usize) {
        put_varint(&mut self.payload, len as u64);
    }

    /// Appends bytes to that argument.
    pub fn arg_part(&mut self, part: &[u8]) {
        self.payload.extend_from_slice(part);
    }

    /// Adds a command of the default user from an iterator. Returns its number in the batch.
    pub fn command_iter<'a>(&mut self, db: usize, args: impl ExactSizeIterator<Item = &'a [u8]>) -> usize {
        self.payload.push(ELEMENT_COMMAND);
        self.put_command(db, args);
        self.next_number()
    }

    /// Starts a transaction of exactly `steps` steps. Returns its number in the batch.
    pub fn begin_transaction(&mut self, watches: &[Watch<'_>], steps: usize) -> usize {
        self.open_transaction(DEFAULT_USER, watches.len());
        watches.iter().for_each(|watch| self.watch(watch));
        self.open_steps(steps);
        self.commands - 1
    }

    /// Starts a transaction of this user that is added incrementally: first the given number of
    /// [watches](BatchBuilder::watch), then [`BatchBuilder::open_steps`]. Nothing else may be added until it
    /// is complete.
    pub fn open_transaction(&mut self, user: u64, watches: usize) {
        self.put_kind(ELEMENT_TRANSACTION, user);
        put_varint(&mut self.payload, watches as u64);
        self.commands += 1;
    }

    /// Adds a watch to the open transaction.
    pub fn watch(&mut self, watch: &Watch<'_>) {
        put_varint(&mut self.payload, watch.db as u64);
        put_bytes(&mut self.payload, watch.key);
        put_varint(&mut self.payload, watch.as_of_version);
        self.payload.push(u8::from(watch.existed));
    }

    /// Declares, after the watches, that exactly `steps` steps follow.
    pub fn open_steps(&mut self, steps: usize) {
        put_varint(&mut self.payload, steps as u64);
    }

    /// Adds a command to the open transaction.
    pub fn step_command(&mut self, db: usize, args: &[&[u8]]) {
        self.payload.push(STEP_COMMAND);
        self.put_command(db, args.iter().copied());
    }

    /// Starts a step that is added incrementally, as with [`BatchBuilder::open_command`].
    pub fn open_step(&mut self, db: usize, count: usize) {
        self.payload.push(STEP_COMMAND);
        put_varint(&mut self.payload, db as u64);
        put_varint(&mut self.payload, count as u64);
    }

    /// Adds a step to the open transaction that only the session on the gateway node executes.
    pub fn step_local(&mut self, number: u64) {
        self.payload.push(STEP_LOCAL);
        put_varint(&mut self.payload, number);
    }

    /// Adds an element that was read from another batch. Returns its number in this one.
    pub fn element(&mut self, element: &Element<'_>) -> usize {
        let at = self.len();
        match element {
            Element::Command { user, db, args, .. } => drop(self.command_by(*user, *db, args)),
            Element::Transaction { user, watches, steps, .. } => {
                self.open_transaction(*user, watches.len());
                watches.iter().for_each(|watch| self.watch(watch));
                self.open_steps(steps.len());
                for step in steps {
                    match step {
                        Step::Command { db, args } => self.step_command(*db, args),
                        Step::Local(number) => self.step_local(*number),
                    }
                }
            }
        }
        if element.follows() {
            self.follow(at);
        }
        self.commands - 1
    }

    /// Adds all elements of another batch.
    pub fn append(&mut self, other: &Self) {
        self.payload.extend_from_slice(&other.payload[HEADER_LEN..]);
        self.commands += other.commands;
    }

    /// Removes all elements.
    pub fn clear(&mut self) {
        self.payload.truncate(HEADER_LEN);
        self.commands = 0;
    }

    /// Marks the element at offset `at` as following the previous one: both come from one connection, and if
    /// the first is rejected, so is the second. `at` is the [length](Self::len) before the element was added.
    pub fn follow(&mut self, at: usize) {
        self.payload[at] |= ELEMENT_FOLLOWS;
    }

    /// Number of commands and transactions.
    #[must_use]
    pub fn commands(&self) -> usize {
        self.commands
    }

    /// The size so far in bytes, including the header.
    #[must_use]
    pub fn len(&self) -> usize {
        self.payload.len()
    }

    /// Whether there are no commands.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.commands == 0
    }

    /// Returns a payload that is not a log entry by itself. Every release can parse its header, so it may be
    /// nested in a logged command or sent to a peer.
    #[must_use]
    pub fn finish_alone(self) -> Vec<u8> {
        self.finish(&Header { semantics: PORTABLE_SEMANTICS, ..Header::default() })
    }

    /// Returns the payload. The time and the seed can be patched again later.
    #[must_use]
    pub fn finish(mut self, header: &Header) -> Vec<u8> {
        patch_header(&mut self.payload, header);
        self.payload
    }

    fn put_command<'a>(&mut self, db: usize, args: impl ExactSizeIterator<Item = &'a [u8]>) {
        put_varint(&mut self.payload, db as u64);
        put_varint(&mut self.payload, args.len() as u64);
        for arg in args {
            put_bytes(&mut self.payload, arg);
        }
    }

    /// The default user, which sends most commands, takes no bytes.
    fn put_kind(&mut self, kind: u8, user: u64) {
        if user == DEFAULT_USER {
            self.payload.push(kind);
        } else {
            self.payload.push(kind | ELEMENT_BY_USER);
            put_varint(&mut self.payload, user);
        }
    }

    fn next_number(&mut self) -> usize {
        self.commands += 1;
        self.commands - 1
    }
}

/// Checks that the header and all elements of a payload can be parsed.
pub(crate) fn check(payload: &[u8]) -> Result<(), BatchError> {
    let (_, mut reader) = BatchReader::new(payload)?;
    while reader.next_element()?.is_some() {}
    Ok(())
}

/// The first element of a payload from a peer.
///
/// # Errors
/// If the payload has no valid element, or an unknown format or version.
pub fn first_element(payload: &[u8]) -> Result<Element<'_>, BatchError> {
    BatchReader::new(payload)?.1.next_element()?.ok_or(BatchError::Damaged)
}

/// The single element of a payload that this process built, or has checked with [`first_element`].
///
/// # Panics
/// If there is none.
#[must_use]
pub fn only_element(payload: &[u8]) -> Element<'_> {
    first_element(payload).expect("written or checked by this node")
}

/// The elements of a payload that this node built.
///
/// # Panics
/// If it is damaged.
pub fn elements(payload: &[u8]) -> impl Iterator<Item = Element<'_>> {
    let (_, mut reader) = BatchReader::new(payload).expect("made by this node");
    std::iter::from_fn(move || reader.next_element().expect("made by this node"))
}

const ELEMENT_COMMAND: u8 = 0;
const ELEMENT_TRANSACTION: u8 = 1;
/// A flag on the element kind: the number of the user follows.
const ELEMENT_BY_USER: u8 = 2;
/// A flag on the element kind; see [`BatchBuilder::follow`].
const ELEMENT_FOLLOWS: u8 = 4;
const STEP_COMMAND: u8 = 0;
const STEP_LOCAL: u8 = 1;

/// Parses the elements of a payload one by one. Every length is checked against the remaining bytes.
#[derive(Clone, Debug)]
pub struct BatchReader<'a> {
    rest: &'a [u8],
}

/// One element of a batch.
#[derive(Clone, Debug)]
pub enum Element<'a> {
    /// A single command.
    Command {
        /// The number of the user that sent it.
        user: u64,
        /// See [`BatchBuilder::follow`].
        follows: bool,
        /// Number of the database.
        db: usize,
        /// Name and arguments.
        args: Args<'a>,
    },
    /// A transaction.
    Transaction {
        /// The number of the user that sent it.
        user: u64,
        /// See [`BatchBuilder::follow`].
        follows: bool,
        /// Its watched keys.
        watches: Vec<Watch<'a>>,
        /// Its commands.
        steps: Vec<Step<'a>>,
    },
}

impl Element<'_> {
    /// Whether it comes from the same connection as the one before it.
    #[must_use]
    pub fn follows(&self) -> bool {
        let (Self::Command { follows, .. } | Self::Transaction { follows, .. }) = self;
        *follows
    }
}

impl<'a> BatchReader<'a> {
    /// Parses the header, and returns it with a reader for the elements.
    ///
    /// # Errors
    /// See [`parse_header`].
    pub fn new(payload: &'a [u8]) -> Result<(Header, Self), BatchError> {
        let header = parse_header(payload)?;
        Ok((header, Self { rest: &payload[HEADER_LEN..] }))
    }

    /// Appends up to `most` elements to `out`. Returns false at the end of the payload.
    ///
    /// # Errors
    /// If the bytes after the appended elements are not a valid element.
    pub(crate) fn next_elements(
        &mut self,
        most: usize,
        out: &mut SmallVec<Element<'a>, GROUP>,
    ) -> Result<bool, BatchError> {
        for _ in 0..most {
            if let [ELEMENT_COMMAND, rest @ ..] = self.rest {
                // An element is large, so the usual kind is parsed in its place.
                self.rest = rest;
                out.push(Element::Command { user: DEFAULT_USER, follows: false, db: 0, args: Args::new() });
                let Some(Element::Command { db, args, .. }) = out.last_mut() else {
                    unreachable!("just added")
                };
                if let Err(error) = self.take_command_into(args).map(|number| *db = number) {
                    out.pop();
                    return Err(error);
                }
                continue;
            }
            match self.next_element()? {
                Some(element) => out.push(element),
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// How many bytes are left.
    #[must_use]
    pub fn rest_len(&self) -> usize {
        self.rest.len()
    }

    /// The next element, or `None` at the end.
    ///
    /// # Errors
    /// If the bytes are not a valid element.
    #[inline(always)]
    pub fn next_element(&mut self) -> Result<Option<Element<'a>>, BatchError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let [kind] = take_array(&mut self.rest)?;
        let by_user = kind & ELEMENT_BY_USER != 0;
        let user = if by_user { take_varint(&mut self.rest)? } else { DEFAULT_USER };
        let follows = kind & ELEMENT_FOLLOWS != 0;
        match kind & !(ELEMENT_BY_USER | ELEMENT_FOLLOWS) {
            ELEMENT_COMMAND => {
                let (db, args) = self.take_command()?;
                Ok(Some(Element::Command { user, follows, db, args }))
            }
            ELEMENT_TRANSACTION => self.take_transaction(user, follows).map(Some),
            _ => Err(BatchError::Damaged),
        }
    }

    fn take_transaction(&mut self, user: u64, follows: bool) -> Result<Element<'a>, BatchError> {
        // Each watch and step takes at least two bytes, which bounds what is allocated.
        let watches = self.take_count(2)?;
        let watches = (0..watches).map(|_| self.take_watch()).collect::<Result<_, _>>()?;
        let steps = self.take_count(2)?;
        let steps = (0..steps).map(|_| self.take_step()).collect::<Result<_, _>>()?;
        Ok(Element::Transaction { user, follows, watches, steps })
    }

    fn take_watch(&mut self) -> Result<Watch<'a>, BatchError> {
        let db = self.take_usize()?;
        let key = self.take_bytes()?;
        let as_of_version = take_varint(&mut self.rest)?;
        let [existed] = take_array(&mut self.rest)?;
        Ok(Watch { db, key, as_of_version, existed: existed != 0 })
    }

    fn take_step(&mut self) -> Result<Step<'a>, BatchError> {
        match take_array(&mut self.rest)? {
            [STEP_COMMAND] => {
                let (db, args) = self.take_command()?;
                Ok(Step::Command { db, args })
            }
            [STEP_LOCAL] => Ok(Step::Local(take_varint(&mut self.rest)?)),
            _ => Err(BatchError::Damaged),
        }
    }

    #[inline(always)]
    fn take_command(&mut self) -> Result<(usize, Args<'a>), BatchError> {
        let mut args = Args::new();
        Ok((self.take_command_into(&mut args)?, args))
    }

    /// Returns the database.
    #[inline(always)]
    fn take_command_into(&mut self, args: &mut Args<'a>) -> Result<usize, BatchError> {
        let db = self.take_usize()?;
        let count = self.take_count(1)?;
        if count == 0 {
            return Err(BatchError::Damaged);
        }
        if count > Args::inline_size() {
            args.reserve_exact(count);
        }
        for _ in 0..count {
            args.push(self.take_bytes()?);
        }
        Ok(db)
    }

    /// Reads a count of items that take at least `bytes_min` bytes each.
    fn take_count(&mut self, bytes_min: usize) -> Result<usize, BatchError> {
        let count = self.take_usize()?;
        if count > self.rest.len() / bytes_min { Err(BatchError::Damaged) } else { Ok(count) }
    }

    fn take_usize(&mut self) -> Result<usize, BatchError> {
        usize::try_from(take_varint(&mut self.rest)?).map_err(|_| BatchError::Damaged)
    }

    fn take_bytes(&mut self) -> Result<&'a [u8], BatchError> {
        let len = self.take_usize()?;
        let (bytes, rest) = self.rest.split_at_checked(len).ok_or(BatchError::Damaged)?;
        self.rest = rest;
        Ok(bytes)
    }
}

impl From<DecodeError> for BatchError {
    fn from(_: DecodeError) -> Self {
        Self::Damaged
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEADER: Header = Header {
        semantics: SEMANTICS,
        time_ms: 1_700_000_000_123,
        seed: 42,
        term: 7,
        gateway_node: 3,
        gateway_start: 11,
        gateway_epoch: 2,
        gateway_seq: 99,
        memory_short: true,
        few_replicas: true,
        in_outage: false,
        memory: MemoryStamp(37),
        synced: true,
    };

    fn sample() -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        assert_eq!(batch.command(0, &[b"SET", b"key", &[0; 300]]), 0);
        let watch = Watch { db: 15, key: b"w", as_of_version: u64::MAX, existed: true };
        assert_eq!(batch.begin_transaction(&[watch], 2), 1);
        batch.step_command(3, &[b"INCR", b"n"]);
        batch.step_local(500);
        assert_eq!(batch.command_iter(1, [&b"GET"[..], b"key"].into_iter()), 2);
        assert_eq!(batch.command_by(300, 1, &[b"DEL", b"key"]), 3);
        batch.open_transaction(u64::MAX, 0);
        batch.open_steps(1);
        batch.step_command(0, &[b"PING"]);
        assert_eq!(batch.commands(), 5);
        batch.finish(&HEADER)
    }

    fn read_all(payload: &[u8]) -> Result<Vec<String>, BatchError> {
        let (_, mut reader) = BatchReader::new(payload)?;
        let mut out = Vec::new();
        while let Some(element) = reader.next_element()? {
            out.push(format!("{element:?}"));
        }
        Ok(out)
    }

    #[test]
    fn a_command_in_pieces_is_the_same_as_whole() {
        let mut whole = BatchBuilder::new();
        whole.command(3, &[b"SET", b"key", b"a value", b""]);
        let mut pieces = BatchBuilder::new();
        pieces.open_command(DEFAULT_USER, 3, 4);
        for arg in [&b"SET"[..], b"key", b"a value", b""] {
            pieces.open_arg(arg.len());
            arg.chunks(2).for_each(|part| pieces.arg_part(part));
        }
        assert_eq!(pieces.commands(), 1);
        let header = Header::default();
        assert_eq!(pieces.finish(&header), whole.finish(&header));
    }

    #[test]
    fn what_is_written_is_read() {
        let payload = sample();
        let (header, mut reader) = BatchReader::new(&payload).unwrap();
        assert_eq!(header, HEADER);
        let Some(Element::Command { user: DEFAULT_USER, follows: false, db: 0, args }) =
            reader.next_element().unwrap()
        else {
            panic!()
        };
        assert_eq!(args.as_slice(), [b"SET".as_slice(), b"key", &[0; 300]]);
        let Some(Element::Transaction { user: DEFAULT_USER, watches, steps, .. }) =
            reader.next_element().unwrap()
        else {
            panic!()
        };
        assert_eq!(watches, [Watch { db: 15, key: b"w", as_of_version: u64::MAX, existed: true }]);
        assert_eq!(steps[1], Step::Local(500));
        let Step::Command { db: 3, args } = &steps[0] else { panic!() };
        assert_eq!(args.as_slice(), [b"INCR".as_slice(), b"n"]);
        assert!(matches!(reader.next_element(), Ok(Some(Element::Command { db: 1, .. }))));
        assert!(matches!(reader.next_element(), Ok(Some(Element::Command { user: 300, db: 1, .. }))));
        assert!(matches!(reader.next_element(), Ok(Some(Element::Transaction { user: u64::MAX, .. }))));
        assert!(reader.next_element().unwrap().is_none());
    }

    #[test]
    fn a_newer_batch_is_distinguished_from_a_damaged_one() {
        let mut payload = sample();
        payload[1] = 99;
        assert_eq!(parse_header(&payload), Err(BatchError::Unsupported { format: FORMAT, semantics: 99 }));
        assert_eq!(parse_header(&payload[..2]), Err(BatchError::Damaged));
    }

    #[test]
    fn every_release_can_parse_a_payload_that_is_not_an_entry() {
        let payload = BatchBuilder::new().finish_alone();
        assert_eq!(payload[..3], [1, 5, 0], "format 1 and version 5, as in the first release");
        assert!(parse_header(&payload).is_ok());
    }

    #[test]
    fn a_payload_without_a_readable_element_is_an_error() {
        let mut payload = sample();
        assert!(first_element(&payload).is_ok());
        assert!((0..HEADER_LEN + 9).all(|len| first_element(&payload[..len]).is_err()));
        payload[1] = 99;
        assert!(first_element(&payload).is_err());
    }

    #[test]
    fn every_prefix_is_whole_elements_or_damaged() {
        let payload = sample();
        let whole = (0..=payload.len()).filter(|&len| read_all(&payload[..len]).is_ok()).count();
        assert_eq!(whole, 6, "after the header and each of the five elements");
    }

    #[test]
    fn lengths_are_not_trusted() {
        for huge in [1 << 20, u64::from(u32::MAX), u64::MAX] {
            for kind in [ELEMENT_COMMAND, ELEMENT_TRANSACTION] {
                let mut payload = BatchBuilder::new().finish(&HEADER);
                payload.push(kind);
                put_varint(&mut payload, huge);
                put_varint(&mut payload, huge);
                assert_eq!(read_all(&payload), Err(BatchError::Damaged));
            }
        }
    }

    proptest! {
        #[test]
        fn hostile_bytes_are_an_error_at_worst(
            mut tail in proptest::collection::vec(any::<u8>(), 0..200), flip in any::<(usize, u8)>()
        ) {
            let mut payload = BatchBuilder::new().finish(&HEADER);
            payload.append(&mut tail);
            let _ = read_all(&payload);
            let mut damaged = sample();
            let at = flip.0 % damaged.len();
            damaged[at] ^= flip.1;
            let _ = read_all(&damaged);
        }

    }
}
