//! How a division becomes another one, piece by piece.
//!
//! Each key that a move concerns has a *rank*: the shard that it leaves, the one that it goes to, its slot, and a hash of its name. Keys go in
//! that order, so one number says how far a move is, and a piece is small however many keys a slot has.

use std::{collections::BTreeSet, fmt, ops::Range};

use xxhash_rust::xxh3::xxh3_64;

use super::{
    Division,
    ranges::{self, KeyRange},
};
use crate::state::slot::{SLOTS, hash_tag, slot};

/// So many rules there can be: each change of the division carries all of them.
const RULES_MAX: usize = 1024;
/// The same for the bytes of pinned keys.
const PINS_BYTES_MAX: usize = 64 << 10;

/// See the module.
pub(crate) type Rank = u64;

/// The lowest rank in a slot.
fn rank(from: usize, to: usize, slot: u16) -> Rank {
    (from as u64) << 56 | (to as u64) << 48 | u64::from(slot) << 32
}

fn slot_at(rank: Rank) -> u16 {
    (rank >> 32) as u16
}

fn shard_to(rank: Rank) -> usize {
    usize::from((rank >> 48) as u8)
}

/// Keys, and where they are to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Move {
    /// Those of some slots, unless a rule has them.
    Slots(Range<u16>, usize),
    /// Those of a range. Without a shard, each in that of its slot.
    Range(KeyRange, Option<usize>),
}

/// What goes from one shard to one other within a move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leg {
    /// The shard that has the keys.
    pub from: usize,
    /// The one that gets them.
    pub to: usize,
    pub(crate) of: Move,
    pub(crate) ranks: Range<Rank>,
}

impl Move {
    /// Of `7`, `0-99` or `user:0..100`, and the number of a shard or `hash`.
    ///
    /// # Errors
    /// Why that is none, for an operator.
    pub fn parse(keys: &str, to: &str) -> Result<Self, &'static str> {
        let to = (!to.eq_ignore_ascii_case("hash")).then(|| to.parse()).transpose();
        let to = to.map_err(|_| "a shard is named by its number")?;
        if keys.contains("..") {
            return Ok(Self::Range(keys.parse()?, to));
        }
        let (first, last) = keys.split_once('-').unwrap_or((keys, keys));
        match (first.parse::<u16>(), last.parse()) {
            (Ok(first), Ok(last)) if first <= last && last < SLOTS => {
                Ok(Self::Slots(first..last + 1, to.ok_or("only ranges of keys go back TO HASH")?))
            }
            _ => Err("slots look like 7 or 0-99, up to 16383; a range of keys like user:0..100"),
        }
    }

    /// The shard that gets the keys, if that is one.
    #[must_use]
    pub fn to(&self) -> Option<usize> {
        match self {
            Self::Slots(_, to) => Some(*to),
            Self::Range(_, to) => *to,
        }
    }

    /// As settings have it.
    pub(super) fn word(&self) -> String {
        self.to_string().replace(" TO ", ">")
    }

    pub(super) fn from_word(word: &str) -> Option<Self> {
        word.rsplit_once('>').and_then(|(keys, to)| Self::parse(keys, to).ok())
    }
}

/// As QUORATE SLOTS MOVE takes it.
impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slots(slots, to) => write!(f, "{}-{} TO {to}", slots.start, slots.end - 1),
            Self::Range(range, Some(to)) => write!(f, "{range} TO {to}"),
            Self::Range(range, None) => write!(f, "{range} TO HASH"),
        }
    }
}

impl Division {
    /// The slot or the range of which some keys have gone. Nothing else moves before the rest has.
    #[must_use]
    pub fn under_way(&self) -> Option<&Move> {
        self.transit.as_ref().map(|(of, _)| of)
    }

    /// The rank of a key, if a move changes its shard.
    pub(crate) fn rank_in(&self, of: &Move, key: &[u8]) -> Option<Rank> {
        let (slot, ruled) = (slot(key), self.ruled(key));
        let to = match of {
            Move::Slots(slots, to) if ruled.is_none() && slots.contains(&slot) => *to,
            Move::Range(range, to) if range.compare(hash_tag(key)).is_eq() => to.unwrap_or(self.owner(slot)),
            _ => return None,
        };
        let from = ruled.unwrap_or(self.owner(slot));
        (from != to).then(|| rank(from, to, slot) | xxh3_64(key) >> 32)
    }

    /// The shard that has a key unless it is pinned.
    #[must_use]
    pub fn due_shard(&self, key: &[u8]) -> usize {
        let gone =
            self.transit.as_ref().and_then(|(of, done)| self.rank_in(of, key).filter(|rank| rank < done));
        gone.map(shard_to).or_else(|| self.ruled(key)).unwrap_or_else(|| self.owner(slot(key)))
    }

    /// All legs of a move in their order, those of a range also when they are done.
    fn legs(&self, of: &Move) -> Vec<Leg> {
        let leg = |from, to, slots: Range<u16>| {
            let ranks = rank(from, to, slots.start)..rank(from, to, slots.end);
            (from != to && !slots.is_empty()).then(|| Leg { from, to, of: of.clone(), ranks })
        };
        match of {
            Move::Slots(slots, to) => {
                let within = |run: Range<u16>| run.start.max(slots.start)..run.end.min(slots.end);
                self.ranges().filter_map(|(run, from)| leg(from, *to, within(run))).collect()
            }
            Move::Range(..) if self.is_after(of) => Vec::new(),
            Move::Range(range, to) => {
                let ruled =
                    self.rules.iter().filter(|(rule, _)| rule.overlaps(range)).map(|(_, shard)| *shard);
                let hashed: BTreeSet<usize> = self.ranges().map(|(_, shard)| shard).collect();
                let pairs: BTreeSet<_> = match to {
                    Some(to) => ruled.chain(hashed).map(|from| (from, *to)).collect(),
                    None => ruled.flat_map(|from| hashed.iter().map(move |to| (from, *to))).collect(),
                };
                pairs.into_iter().filter_map(|(from, to)| leg(from, to, 0..SLOTS)).collect()
            }
        }
    }

    fn legs_left(&self, of: &Move) -> impl Iterator<Item = Leg> {
        let done =
            self.transit.as_ref().filter(|(under_way, _)| under_way == of).map_or(0, |(_, done)| *done);
        let left = self.legs(of).into_iter().filter(move |leg| done < leg.ranks.end);
        left.map(move |leg| Leg { ranks: leg.ranks.start.max(done)..leg.ranks.end, ..leg })
    }

    /// What of a move comes next. `None`: no key has to go any more, and the division [after](Self::after) it may follow.
    #[must_use]
    pub fn next_leg(&self, of: &Move) -> Option<Leg> {
        self.legs_left(of).next()
    }

    /// In how many slots keys of a move have yet to go. A range has keys in all of them.
    #[must_use]
    pub fn slots_left(&self, of: &Move) -> usize {
        let slots =
            self.legs_left(of).map(|leg| usize::from(slot_at(leg.ranks.end) - slot_at(leg.ranks.start)));
        let passes = if let Move::Range(..) = of { self.legs(of).len().max(1) } else { 1 };
        slots.sum::<usize>().div_ceil(passes)
    }

    /// Whether all is as a move wants it.
    #[must_use]
    pub fn is_after(&self, of: &Move) -> bool {
        match of {
            Move::Slots(slots, to) => slots.clone().all(|slot| self.owner(slot) == *to),
            Move::Range(range, to) => ranges::with(&self.rules, range, *to) == self.rules,
        }
    }

    /// When a move is over. No shard gets or gives keys by this.
    #[must_use]
    pub fn after(&self, of: &Move) -> Self {
        let mut next = self.next(&[]);
        next.conclude(of);
        next
    }

    fn conclude(&mut self, of: &Move) {
        self.transit = None;
        match of {
            Move::Slots(slots, to) => self.owners[slots.start.into()..slots.end.into()].fill(*to as u8),
            Move::Range(range, to) => self.rules = ranges::with(&self.rules, range, *to),
        }
    }

    /// When the keys of a leg have gone up to a rank, but for those that `stay`. `None`: too many are pinned then.
    pub(crate) fn advanced(&self, leg: &Leg, done: Rank, stay: Vec<Box<[u8]>>) -> Option<Self> {
        let (mut next, slot) = (self.next(&[leg.from, leg.to]), slot_at(done));
        if let Move::Slots(..) = leg.of {
            next.conclude(&Move::Slots(slot_at(leg.ranks.start)..slot, leg.to));
            next.transit =
                (done > rank(leg.from, leg.to, slot)).then_some((Move::Slots(slot..slot + 1, leg.to), done));
        } else {
            next.transit = Some((leg.of.clone(), done));
        }
        let pins =
            std::mem::take(&mut next.pins).into_iter().chain(stay.into_iter().map(|key| (key, leg.from)));
        next.pins = pins.filter(|(key, shard)| next.due_shard(key) != *shard).collect();
        (next.pins.keys().map(|key| key.len() + 4).sum::<usize>() <= PINS_BYTES_MAX).then_some(next)
    }

    /// When a pinned key has gone to where it is due.
    pub(crate) fn unpinned(&self, key: &[u8]) -> Self {
        let mut next = self.next(&[self.shard_of(key), self.due_shard(key)]);
        next.pins.remove(key);
        next
    }

    /// Whether a move can be made.
    ///
    /// # Errors
    /// Why not, for an operator.
    pub fn check(&self, of: &Move) -> Result<(), String> {
        let Move::Range(range, to) = of else { return Ok(()) };
        if let Some((rule, _)) = self.rules.iter().find(|(rule, _)| rule.clashes_with(range)) {
            return Err(format!(
                "the rule {rule} counts keys of {range} in another way: move it TO HASH first"
            ));
        }
        if ranges::with(&self.rules, range, *to).len() > RULES_MAX {
            return Err(format!("there may be {RULES_MAX} rules at most"));
        }
        Ok(())
    }
}
