//! [`Effects`]: how a write reaches Redis replicas, other regions, other shards and the lost-writes file.

use quorate_data::number::parse_i64;
use quorate_data::types::list::End;

use super::family::setters;
use super::{ArgsPredicate, Command, Flags, Props};
use crate::state::observers::events::NotifyFlags;
use crate::state::regions::effect::Op;

/// Keyspace notifications, each with its class.
type Events = &'static [(&'static str, NotifyFlags)];

/// What every write states. Apply depends on `region`, `merge`, `split` and their details, so those of a
/// released command must not change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Effects {
    pub(crate) psync: Psync,
    pub(crate) region: Region,
    pub(crate) merge: Merge,
    pub(crate) lost: Repeat,
    pub(crate) split: Split,
    /// The notifications that accompany [`Split::Values`], except `new`, `del` and `expire`.
    pub(crate) events: Events,
    pub(crate) change: Change,
    pub(crate) ends: Ends,
    pub(crate) options: Options,
}

impl Effects {
    /// The new values of the keys replace the old ones everywhere. That converges for any command. It costs
    /// the size of the values, and of two concurrent writes only one survives.
    pub(crate) const VALUE: Self = Self::new(Psync::WholeValue, Region::Other, Repeat::Value);
    /// It changes only fields or members that it names.
    pub(crate) const MEMBERS: Self = Self::new(Psync::Members, Region::Members, Repeat::Members);
    /// It changes only the TTL of its key.
    pub(crate) const EXPIRY: Self =
        Self::new(Psync::Expiry, Region::Expiry, Repeat::Expiry).merge(Merge::Overwrites);
    /// The commands that it runs have their own effects, or every cluster makes its changes by itself.
    pub(crate) const IMPLICIT: Self = Self::VALUE.lost(Repeat::Implicit).merge(Merge::Indirect);
    pub(crate) const SERVER_STATE: Self = Self::VALUE.change(Change::ServerState);
    pub(crate) const BLOOM_RESERVE: Self =
        Self::verbatim(Region::BloomReserve).psync(Psync::Filter(FilterForm::Reserve)).merge(Merge::Combines);
    pub(crate) const BLOOM_ADD: Self =
        Self::new(Psync::Filter(FilterForm::Add), Region::BloomAdd, Repeat::BloomItems)
            .merge(Merge::Combines)
            .change(Change::Accumulate);
    pub(crate) const BLOOM_INSERT: Self =
        Self::BLOOM_ADD.psync(Psync::Filter(FilterForm::Insert)).region(Region::BloomInsert);
    pub(crate) const BLOOM_LOAD: Self = Self::filter(Psync::Verbatim, FilterWrite::Load);
    pub(crate) const CUCKOO: Self =
        Self::new(Psync::Filter(FilterForm::Add), Region::Command, Repeat::Verbatim);
    pub(crate) const CUCKOO_RESERVE: Self = Self::CUCKOO.psync(Psync::Filter(FilterForm::Reserve));
    pub(crate) const CUCKOO_COMPACT: Self = Self::CUCKOO.psync(Psync::Filter(FilterForm::Compact));
    pub(crate) const CUCKOO_LOAD: Self = Self::BLOOM_LOAD;
    pub(crate) const CUCKOO_INSERT: Self =
        Self::filter(Psync::Filter(FilterForm::Insert), FilterWrite::Insert { skips_known: false });
    pub(crate) const CUCKOO_INSERT_NEW: Self =
        Self::filter(Psync::Filter(FilterForm::Insert), FilterWrite::Insert { skips_known: true });
    pub(crate) const CUCKOO_DELETE: Self =
        Self::filter(Psync::Filter(FilterForm::Compact), FilterWrite::Delete);

    pub(crate) const fn new(psync: Psync, region: Region, lost: Repeat) -> Self {
        let (split, change, ends, options) = (Split::Values, Change::Other, Ends::Back, Options::None);
        Self { psync, region, merge: Merge::Conditional, lost, split, events: &[], change, ends, options }
    }

    /// Redis has the command, and the same line has the same effect there.
    pub(crate) const fn verbatim(region: Region) -> Self {
        Self::new(Psync::Verbatim, region, Repeat::Verbatim)
    }

    /// It removes the members that follow its key.
    pub(crate) const fn removal(op: Op) -> Self {
        Self::verbatim(Region::Writes(2, 1)).merge(Merge::Overwrites).change(Change::RemoveMembers(op))
    }

    const fn filter(psync: Psync, write: FilterWrite) -> Self {
        Self::new(psync, Region::Filter(write), Repeat::Filter(write))
    }

    pub(crate) const fn json(write: JsonWrite) -> Self {
        use JsonWrite::*;
        let effects = Self::new(Psync::Json(write), Region::Json(write), Repeat::Json(write));
        match write {
            Set => effects.merge(self::Merge::Overwrites).options(Options::From(4)),
            SetMany => effects.merge(self::Merge::Overwrites).split(Split::Triples),
            Merge | Delete => effects.merge(self::Merge::Overwrites),
            Increment | AppendText | Append => {
                effects.merge(self::Merge::Combines).change(Change::Accumulate)
            }
            Clear | Toggle | Multiply | Insert | Pop | Trim => effects,
        }
    }

    /// See [`Psync::Derived`].
    pub(crate) const fn derived(events: Events) -> Self {
        Self::VALUE.psync(Psync::Derived).events(events)
    }

    /// See [`Psync::Store`].
    pub(crate) const fn store(events: Events) -> Self {
        Self::VALUE.psync(Psync::Store).events(events)
    }
}

setters! {
    Effects;
    psync: Psync,
    region: Region,
    merge: Merge,
    lost: Repeat,
    split: Split,
    events: Events,
    change: Change,
    ends: Ends,
    options: Options,
}

/// What a command does to the values that its JSON path matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JsonWrite {
    Set,
    SetMany,
    Merge,
    Delete,
    Clear,
    Toggle,
    Increment,
    Multiply,
    AppendText,
    Append,
    Insert,
    Pop,
    Trim,
}

/// A write that could cause false negatives, without an error, if it were repeated on another filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FilterWrite {
    Load,
    Insert { skips_known: bool },
    Delete,
}

/// The form of a write of a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FilterForm {
    /// It has only settings.
    Reserve,
    /// It has only items.
    Add,
    /// It has settings, the keyword ITEMS, and items.
    Insert,
    /// It has no settings, and may compact the filter.
    Compact,
}

/// How a write is sent to a Redis replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Psync {
    /// Sent verbatim: Redis has it with all its options, and it changes each key that its effect depends on.
    Verbatim,
    /// Sent verbatim if the replica has the same source keys: it computes a key from others, without
    /// floating-point arithmetic.
    Derived,
    /// It replaces a sorted set, often by a similar one.
    Store,
    /// It moves a range of members from the first key to the second.
    MoveRange,
    /// Sent as this non-blocking command, with all arguments but the timeout.
    NonBlocking(&'static str),
    /// It pops elements from one end.
    Pop,
    /// It removes adjacent members of a sorted set.
    Ranks,
    /// It removes random members.
    Pick,
    /// It changes only members that it names.
    Members,
    /// It changes only the TTL of a key.
    Expiry,
    /// It only migrates a key to another shard, so nothing is sent.
    Silent,
    /// The new values are sent.
    WholeValue,
    /// Sent without its settings. A new filter is first reserved with all of them.
    Filter(FilterForm),
    /// Its changes are sent, each with a resolved path.
    Json(JsonWrite),
}

/// What becomes of a write if another active-active region has concurrently written the same key or member
/// (R207).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Merge {
    /// It takes effect together with the other write.
    Combines,
    /// The later write wins, and the other one is listed unless they are equal. With a condition such as NX,
    /// or after a read in its script or transaction, it is [`Self::Conditional`].
    Overwrites,
    /// It depends on what it has read. The later write wins, and the other one is listed even if they are
    /// equal. Of two that take the same key, member or element, the later is listed.
    Conditional,
    /// Only a key with one writer accepts it.
    NeedsHome,
    /// It changes keys only through the commands that it runs, if at all.
    Indirect,
}

impl Command {
    /// The merge rule of a write command. `None` for any other.
    #[must_use]
    pub fn merge_rule(&self) -> Option<Merge> {
        let has_keys =
            !self.keys.is_empty() || matches!(self.effects.change, Change::FlushDb | Change::FlushAll);
        self.is_write().then(|| match self.effects.merge {
            _ if self.has(Props::NEEDS_HOME) || self.has(Props::CHECKS_TOKEN) => Merge::NeedsHome,
            _ if !has_keys || self.flags.contains(Flags::READONLY) => Merge::Indirect,
            merge => merge,
        })
    }
}

impl Effects {
    /// The position of an option.
    pub(crate) fn option_at(&self, args: &[&[u8]], is_wanted: impl Fn(&[u8]) -> bool) -> Option<usize> {
        let after_pairs =
            |count: &[u8]| Some(2 + 2 * usize::try_from(parse_i64(count)?).ok()?.min(args.len()));
        let mut at = match self.options {
            Options::From(at) => at,
            Options::AfterPairs => after_pairs(args[1])?,
            Options::None | Options::Implied(_) => return None,
        };
        loop {
            at += match &args.get(at)?.to_ascii_uppercase()[..] {
                word if is_wanted(word) => return Some(at),
                b"FIELDS" => after_pairs(args.get(at + 1)?)?,
                b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE" => 2,
                _ => 1,
            };
        }
    }
}

/// How the operations for other active-active regions are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Region {
    /// The operation takes the command's arguments.
    Verbatim(Op),
    /// INCR, DECR or DECRBY.
    Step,
    Bits,
    /// It writes or removes each member that it names, from this argument on and with this distance.
    Writes(usize, usize),
    /// It adds to a member. The numbers are the positions of the member and of the increment.
    Increments(Op, usize, usize),
    /// It changes only members that it names, perhaps under a condition.
    Members,
    /// Like `Writes`, with this distance, for the members that follow FIELDS or MEMBERS and their number.
    Counted(usize),
    /// GEOADD.
    Positions,
    /// ZADD with GT or LT. The members that it has changed are written with this operation.
    Extreme(Op),
    /// It removes adjacent members of a sorted set, and may add them to another.
    Ranks,
    /// SPOP.
    Pick,
    List,
    /// INCREX.
    Counter,
    Expiry,
    Delete,
    /// It changes a document at the paths that it resolves.
    Json(JsonWrite),
    /// It creates an empty Bloom filter.
    BloomReserve,
    /// It adds the items after its key to a Bloom filter.
    BloomAdd,
    /// The same for the items after its options.
    BloomInsert,
    /// The other regions execute it too. Its key has a home, and its effect depends only on the value and the
    /// arguments.
    Command,
    /// The same, with what the lost-writes file must know of the old filter.
    Filter(FilterWrite),
    /// A stream or a queue that is changed in place is compared with its old state. Any other value is sent
    /// whole.
    Other,
}

/// How the lost-writes file repeats the changes of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Not at all: no command has made them, and the target makes them itself.
    Implicit,
    /// By the same command.
    Verbatim,
    /// By the same command, which gives a key another name or database.
    Rename,
    /// By naming the elements that it has removed or moved, because the target may have others in their
    /// place.
    Elements,
    /// By the new values of the members that it names.
    Members,
    /// By deleting the key if it has not changed. Later writes have found it missing.
    Eviction,
    /// By the new TTL.
    Expiry,
    /// By the change of a stream.
    Stream,
    /// By the same command, which reports a path that matches nothing.
    Json(JsonWrite),
    /// By adding each item that the filter has accepted.
    BloomItems,
    /// By the same command, unless that could cause false negatives.
    Filter(FilterWrite),
    /// By the new value.
    Value,
}

/// What each shard executes if the keys of a write are in several logs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Split {
    /// It stores the new values.
    Values,
    /// The same, also if one shard has all the keys. The command itself would skip locked keys.
    AlwaysValues,
    /// The command with its own keys.
    Keys,
    /// The same, with a value after each key.
    Pairs,
    /// The same, with two arguments after each key.
    Triples,
    /// The same, with one ID per key after all keys.
    Streams,
    /// The command with the one key that has changed.
    Pop,
    /// A removal from the first key, or an insertion into the second.
    Move,
    /// The command, with the shard locked, because it changes data that a workspace lacks. If the predicate
    /// holds, it runs although it has changed nothing in the workspace.
    AllShards(ArgsPredicate),
}

/// What a write does to a value, as far as a translation depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Nothing below applies.
    Other,
    /// It replaces a string.
    Set,
    /// It creates a string if the key is missing.
    SetIfMissing,
    /// It replaces several strings, under one condition.
    SetMany,
    /// It creates keys if they are missing, or with the option REPLACE.
    Create,
    /// Like `Create`, from a payload.
    Restore,
    /// It appends to a string.
    Append,
    /// It overwrites a part of a string.
    Patch,
    /// It overwrites the bit in its second argument.
    SetBit,
    /// It combines strings by the operator in its first argument.
    Bitwise,
    /// It merges HyperLogLogs.
    Union,
    /// It adds to a counter, whose result may be an ID.
    Increment,
    /// The same for a field.
    IncrementField,
    /// It adds to a counter within bounds.
    BoundedIncrement,
    /// It adds to a value in another way, and removes nothing.
    Accumulate,
    /// It adds elements at one end of a list.
    Push,
    /// It replaces the element at an index.
    SetElement,
    /// It removes a number of equal elements.
    RemoveElements,
    /// It keeps a range of a list.
    Trim,
    /// It replaces fields.
    SetFields,
    /// It creates a field if that is missing.
    SetFieldIfMissing,
    /// It sets or increments scores, as the options before its members say.
    SetScores,
    /// It removes the members that it names, as this operation does.
    RemoveMembers(Op),
    /// It removes a range of scores.
    RemoveScores,
    /// It moves the member in its third argument between sets.
    MoveMember,
    /// It sets the TTLs of members.
    ExpireMembers,
    /// It appends to a stream.
    AddEntry,
    /// It removes the oldest entries.
    TrimEntries,
    /// It removes the entries that it names.
    DeleteEntries,
    /// It removes the entries that it names, and their pending state.
    DeletePending,
    /// It changes the pending state of the entries that it names.
    UpdatePending,
    /// It delivers entries to a consumer, which it may create.
    Deliver,
    /// It moves a consumer group if that is at a given position.
    AdvanceGroup,
    /// It changes the settings of a stream.
    ConfigureStream,
    /// It adds or replaces a job.
    AddJob,
    /// It adds a saga.
    AddSaga,
    /// It acknowledges claimed jobs.
    FinishJobs,
    /// It cancels or retries jobs.
    ManageJobs,
    /// It deletes the keys of its database.
    FlushDb,
    /// It deletes the keys of all databases.
    FlushAll,
    /// It swaps two databases.
    SwapDb,
    /// It changes users or scripts, which the journal does not record.
    ServerState,
}

/// The end that a command pops from, and the one that it pushes the element to. The front of a sorted set has
/// the lowest score.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ends {
    Front,
    Back,
    BackToFront,
    /// A keyword after the keys names the end to pop from.
    Keyword,
    /// The two arguments after the keys name both ends.
    Arguments,
}

impl Ends {
    pub(crate) fn of(self, args: &[&[u8]]) -> (End, Option<End>) {
        let ends = [("left", End::Front), ("min", End::Front), ("right", End::Back), ("max", End::Back)];
        let end = |arg: &&[u8]| ends.into_iter().find(|(word, _)| arg.eq_ignore_ascii_case(word.as_bytes()));
        let last_of = |args: &[&[u8]]| args.iter().rev().find_map(end).map_or(End::Back, |(_, end)| end);
        match self {
            Self::Front => (End::Front, None),
            Self::Back => (End::Back, None),
            Self::BackToFront => (End::Back, Some(End::Front)),
            // Only `COUNT n` can follow the keyword.
            Self::Keyword => (last_of(args), None),
            Self::Arguments => (last_of(&args[3..4]), Some(last_of(&args[4..5]))),
        }
    }
}

/// Where a command has conditions such as NX, and the option GET.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Options {
    None,
    /// From this index on.
    From(usize),
    /// After a number, and that many keys with values.
    AfterPairs,
    /// It always acts as with this option.
    Implied(&'static str),
}

/// The options of [`Change::SetScores`].
pub(crate) fn score_options<'a, 'b>(args: &'a [&'b [u8]]) -> &'a [&'b [u8]] {
    let is_option = |word: &&&[u8]| {
        ["nx", "xx", "gt", "lt", "ch", "incr"]
            .iter()
            .any(|option| word.eq_ignore_ascii_case(option.as_bytes()))
    };
    &args[2..2 + args[2..].iter().take_while(is_option).count()]
}
