//! The arguments of an effect, by name. [`Operands::decode`] is their format.
//!
//! Decoding cannot fail, because an effect is in the log before anything reads it, and all replicas must
//! treat a malformed one alike. What each operation tolerates is therefore a part of the format.

use quorate_data::number::parse_i64;

use super::effect::Op;

/// A number in decimal. It is parsed only where it is used.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Number<'a>(&'a [u8]);

impl Number<'_> {
    /// The number, or 0 if it is missing or invalid.
    pub(crate) fn signed(self) -> i64 {
        parse_i64(self.0).unwrap_or(0)
    }

    /// The bits of [`Self::signed`].
    pub(crate) fn unsigned(self) -> u64 {
        self.signed() as u64
    }
}

/// The arguments of an effect on a member of a hash, a set or a sorted set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member<'a> {
    pub(crate) name: &'a [u8],
    /// The value, the score or the increment.
    pub(crate) operand: &'a [u8],
    /// The member's expiry time after the write, or 0.
    pub(crate) expiry_ms: Number<'a>,
    /// It has exactly these three arguments, as a write does. A removal has only the name.
    pub(crate) is_complete: bool,
}

/// The settings of the writer's Bloom filter, as text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FilterSettings<'a> {
    pub(crate) capacity: Number<'a>,
    pub(crate) error: &'a [u8],
    pub(crate) expansion: Number<'a>,
}

impl<'a> FilterSettings<'a> {
    /// The capacity, the error rate and the expansion.
    pub(crate) fn texts(self) -> [&'a [u8]; 3] {
        [self.capacity.0, self.error, self.expansion.0]
    }
}

/// The arguments of an effect. `'a` borrows the effect, and `'l` the list of its arguments.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operands<'a, 'l> {
    /// `Del` and `Evict`.
    Delete,
    /// `Put`, with the value in the snapshot encoding.
    Put { value: &'a [u8] },
    /// `Ttl`. The new expiry time is that of the effect.
    Ttl,

    /// `IncrBy`.
    IncrBy { by: &'a [u8] },
    /// `IncrByFloat`.
    IncrByFloat { by: &'a [u8] },
    /// `Append`.
    Append { suffix: &'a [u8] },
    /// `SetRange`, with an offset in bytes.
    SetRange { offset: Number<'a>, part: &'a [u8] },
    /// `SetBits`, with an offset in bits. A malformed one has no value, but still names a place.
    SetBits { offset: Number<'a>, bits: Number<'a>, value: Option<Number<'a>> },
    /// `PfAdd`.
    PfAdd { elements: &'l [&'a [u8]] },

    /// Any operation on a member.
    Member(Member<'a>),

    /// `LPush` and `RPush`.
    Push { elements: &'l [&'a [u8]] },
    /// `PopFront` and `PopBack`.
    Pop { elements: &'l [&'a [u8]] },
    /// `TrimFront` and `TrimBack`.
    Trim { elements: &'l [&'a [u8]] },
    /// `LInsert`. The side is BEFORE or AFTER.
    Insert { side: &'a [u8], pivot: &'a [u8], element: &'a [u8] },
    /// `LReplace`. `old_len` is 0 if only the index identifies the old element.
    Replace { index: Number<'a>, element: &'a [u8], old: &'a [u8], old_len: Number<'a> },
    /// `Cap`.
    Cap { start: Number<'a>, stop: Number<'a> },
    /// `LRem`. A negative count removes from the back.
    Remove { count: Number<'a>, element: &'a [u8] },
    /// `LPop`, `RPop`, `LTrim` and `RTrim`.
    RemoveV7 { elements: &'l [&'a [u8]] },
    /// `LSet`.
    SetV7 { index: Number<'a>, element: &'a [u8] },

    /// `XAdd`, with at least one pair of a field and a value.
    AddEntry { id: &'a [u8], pairs: &'l [&'a [u8]] },
    /// `XDel`.
    DeleteEntries { ids: &'l [&'a [u8]] },
    /// `XTrim`.
    TrimEntries { ids: &'l [&'a [u8]] },
    /// `XSetId`.
    SetId { last_id: &'a [u8], entries_added: Number<'a>, max_deleted_id: &'a [u8] },
    /// `XProducer`.
    Producer { id: &'a [u8], producer: &'a [u8], idempotency_id: &'a [u8] },
    /// `XGroups`.
    Groups { delta: &'a [u8] },
    /// `Queue`.
    Queue { delta: &'a [u8] },

    /// Any operation on a JSON document but `JsonAppend`. `has_check`: arguments for the lost-writes file
    /// follow the value.
    Json { path: &'a [u8], value: Option<&'a [u8]>, has_check: bool },
    /// `JsonAppend`.
    JsonAppend { path: &'a [u8], elements: &'l [&'a [u8]] },
    /// `BloomReserve` and `BloomAdd`.
    Bloom { settings: FilterSettings<'a>, items: &'l [&'a [u8]] },
    /// `Command`, with the name of the command and the arguments that follow its key.
    Command { line: &'l [&'a [u8]] },

    /// The operation is unknown, or does not take this number of arguments.
    Malformed { args: &'l [&'a [u8]] },
}

impl<'a, 'l> Operands<'a, 'l> {
    /// Names the arguments of an operation.
    #[inline]
    pub(crate) fn decode(op: Op, args: &'l [&'a [u8]]) -> Self {
        use Op::*;

        match (op, args) {
            (Del | Evict, _) => Self::Delete,
            (Put, [value, ..]) => Self::Put { value },
            (Ttl, _) => Self::Ttl,

            (IncrBy, [by]) => Self::IncrBy { by },
            (IncrByFloat, [by]) => Self::IncrByFloat { by },
            (Append, [suffix]) => Self::Append { suffix },
            (SetRange, [offset, part]) => Self::SetRange { offset: Number(offset), part },
            (SetBits, [offset, bits, value]) => {
                Self::SetBits { offset: Number(offset), bits: Number(bits), value: Some(Number(value)) }
            }
            (SetBits, _) => {
                let [offset, bits] = padded(args).map(Number);
                Self::SetBits { offset, bits, value: None }
            }
            (PfAdd, elements) => Self::PfAdd { elements },

            (
                HSet | SAdd | ZAdd | ZMax | ZMin | HIncrBy | HIncrByFloat | ZIncrBy | HDel | SRem | ZRem
                | MemberTtl,
                [_, ..],
            ) => Self::Member(Member::decode(args)),

            (LPush | RPush, elements) => Self::Push { elements },
            (PopFront | PopBack, elements) => Self::Pop { elements },
            (TrimFront | TrimBack, elements) => Self::Trim { elements },
            (LInsert, [side, pivot, element]) => Self::Insert { side, pivot, element },
            (LReplace, [index, element, old, old_len]) => {
                Self::Replace { index: Number(index), element, old, old_len: Number(old_len) }
            }
            (Cap, [start, stop]) => Self::Cap { start: Number(start), stop: Number(stop) },
            (LRem, [count, element]) => Self::Remove { count: Number(count), element },
            (LPop | RPop | LTrim | RTrim, elements) => Self::RemoveV7 { elements },
            (LSet, [index, element]) => Self::SetV7 { index: Number(index), element },

            (XAdd, [id, pairs @ ..]) if !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
                Self::AddEntry { id, pairs }
            }
            (XDel, ids) => Self::DeleteEntries { ids },
            (XTrim, ids) => Self::TrimEntries { ids },
            (XSetId, [last_id, entries_added, max_deleted_id]) => {
                Self::SetId { last_id, entries_added: Number(entries_added), max_deleted_id }
            }
            (XProducer, [id, producer, idempotency_id]) => Self::Producer { id, producer, idempotency_id },
            (XGroups, [delta]) => Self::Groups { delta },
            (Queue, [delta, ..]) => Self::Queue { delta },

            (JsonAppend, [path, elements @ ..]) => Self::JsonAppend { path, elements },
            (_, [path]) if op.has_path() => Self::Json { path, value: None, has_check: false },
            (_, [path, value, check @ ..]) if op.has_path() => {
                Self::Json { path, value: Some(value), has_check: !check.is_empty() }
            }
            (BloomReserve | BloomAdd, [capacity, error, expansion, items @ ..]) => {
                let settings =
                    FilterSettings { capacity: Number(capacity), error, expansion: Number(expansion) };
                Self::Bloom { settings, items }
            }
            (Command, [_facts, line @ ..]) => Self::Command { line },
            (Command, []) => Self::Command { line: &[] },

            (_, args) => Self::Malformed { args },
        }
    }

    /// The member or the path that the effect names, if any.
    pub(crate) fn name(self) -> Option<&'a [u8]> {
        match self {
            Self::Member(member) => Some(member.name),
            Self::Json { path, .. } | Self::JsonAppend { path, .. } => Some(path),
            _ => None,
        }
    }
}

impl<'a> Member<'a> {
    /// A missing argument is empty.
    pub(super) fn decode(args: &[&'a [u8]]) -> Self {
        let [name, operand, expiry_ms] = padded(args);
        Self { name, operand, expiry_ms: Number(expiry_ms), is_complete: args.len() == 3 }
    }
}

/// The first `N` arguments, with empty ones in place of those that are missing.
fn padded<'a, const N: usize>(args: &[&'a [u8]]) -> [&'a [u8]; N] {
    std::array::from_fn(|at| args.get(at).copied().unwrap_or_default())
}
