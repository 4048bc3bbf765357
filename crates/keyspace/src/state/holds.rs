//! What transactions over several shards hold here, and what became of those that have their home here (R25 to R39).
//!
//! A transaction holds keys by name, in all databases, or the whole shard. Nobody waits for a hold: who is refused lets go
//! everywhere and tries again. All of this is a function of the log, and stands in snapshots and digests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_planted::{Bug, is_planted};

/// What is released is kept so long for those it was refused to (R33): as long as an entry takes on slow disks and networks, because they
/// come with the next one.
const KEPT_MS: u64 = 100;
/// Who has tried for long may need longer to come: for half of that time, up to this.
const KEPT_MS_MAX: u64 = 1000;
/// While time stands still, a try counts for a third of what is left, and for this at least.
const TRY_MS: u64 = 10;
/// So many who were refused something are remembered, the oldest ones,
const WISHES_MAX: usize = 256;
/// each with keys of so many bytes, as [`Part::bytes`] counts. For a transaction that wants more, the whole shard is kept.
const WISH_BYTES_MAX: usize = 64 << 10;
/// Who needs more keys of a shard has all of them kept, not only those that it was refused: otherwise there would always be another one.
const FEW_KEYS: usize = 16;
/// What is held and what is to be done in other shards may take so many bytes. Beyond it, nothing more is held (R39).
const BYTES_MAX: usize = 64 << 20;
/// What a record takes beside keys and steps, about.
const RECORD_BYTES: usize = 128;
/// In place of a node: a command of one shard that met a hold.
const NO_NODE: u64 = u64::MAX;

/// A transaction over several shards, or one try of it. Unique for ever.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Tid {
    /// The number under which its origin sends batches.
    pub node: u64,
    /// The origin's start counter.
    pub start: u64,
    /// Its number there.
    pub n: u64,
}

impl Tid {
    /// As an argument of the commands that drive a transaction.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 24] {
        let mut out = [0; 24];
        for (place, word) in out.chunks_exact_mut(8).zip([self.node, self.start, self.n]) {
            place.copy_from_slice(&word.to_le_bytes());
        }
        out
    }

    /// The inverse of [`Tid::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let [node, start, n] = words.try_into().ok()?;
        let [node, start, n] = [node, start, n].map(u64::from_le_bytes);
        Some(Self { node, start, n })
    }
}

/// Names of keys.
pub(crate) type Names = BTreeSet<Arc<[u8]>>;

/// Some keys, or all there are and may come.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) whole: bool,
    pub(crate) keys: Names,
}

impl Part {
    fn meets(&self, other: &Self) -> bool {
        if self.whole || other.whole {
            return true;
        }
        let (few, many) = if self.keys.len() < other.keys.len() { (self, other) } else { (other, self) };
        few.keys.iter().any(|key| many.keys.contains(key))
    }

    fn is_large(&self) -> bool {
        self.keys.len() > FEW_KEYS
    }

    fn bytes(&self) -> usize {
        self.keys.iter().map(|key| RECORD_BYTES + key.len()).sum()
    }
}

/// What one transaction holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hold {
    /// The shard in which its verdict falls.
    pub(crate) home: u64,
    /// When it began to hold something here, by the log's time.
    pub(crate) since_ms: u64,
    /// When it was tried first.
    pub(crate) age_ms: u64,
    pub(crate) part: Part,
}

/// A transaction that has happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// When.
    pub(crate) time_ms: u64,
    /// What other shards have to do, and are not known to have done.
    pub(crate) parts: BTreeMap<u64, Vec<u8>>,
    /// Its origin knows of it, or is gone.
    pub(crate) is_confirmed: bool,
}

impl Verdict {
    fn bytes(&self) -> usize {
        RECORD_BYTES + self.parts.values().map(|steps| RECORD_BYTES + steps.len()).sum::<usize>()
    }
}

/// Who was refused something: since when it tries, and its origin.
pub(crate) type Wisher = (u64, u64, u64);

fn kept_until((since_ms, ..): Wisher, now_ms: u64) -> u64 {
    now_ms + (now_ms.saturating_sub(since_ms) / 2).clamp(KEPT_MS, KEPT_MS_MAX)
}

/// What was refused to somebody, and will be kept for it (R33).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wish {
    pub(crate) part: Part,
    /// Younger ones do not get it until then.
    pub(crate) until_ms: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) by_tid: BTreeMap<Tid, Hold>,
    by_key: BTreeMap<Arc<[u8]>, Tid>,
    whole: Option<Tid>,
    pub(crate) wishes: BTreeMap<Wisher, Wish>,
    pub(crate) verdicts: BTreeMap<Tid, Verdict>,
    /// By node: the start and the number up to which nothing is held any more (R26).
    pub(crate) bars: BTreeMap<u64, (u64, u64)>,
    /// The numbers of commands that wait and were not served because of what is held.
    pub(crate) passed_over: BTreeSet<u64>,
    /// Of holds and verdicts.
    bytes: usize,
    /// How often something was released since this keyspace was made; not part of the state.
    pub(crate) releases: u64,
}

impl Holds {
    /// Whether nothing is held.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_tid.is_empty()
    }

    /// 0 if nothing is held, nor kept for anybody.
    pub(crate) fn weight(&self) -> usize {
        self.by_tid.len() | self.wishes.len()
    }

    /// Whether somebody holds the whole shard.
    pub(crate) fn is_whole(&self) -> bool {
        self.whole.is_some()
    }

    /// Whether somebody holds a key.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.whole.is_some() || self.by_key.contains_key(key)
    }

    /// Who does.
    pub(crate) fn holder(&self, key: &[u8]) -> Option<Tid> {
        self.whole.or_else(|| self.by_key.get(key).copied())
    }

    /// Whether there is room for more (R39).
    pub(crate) fn has_room(&self) -> bool {
        self.bytes < BYTES_MAX || is_planted(Bug::VerdictsWithoutBound)
    }

    /// Whether a transaction can hold nothing any more (R26).
    pub(crate) fn is_barred(&self, tid: Tid) -> bool {
        let is_behind = self.bars.get(&tid.node).is_some_and(|bar| (tid.start, tid.n) <= *bar);
        is_behind && !is_planted(Bug::LateHoldCounts) || self.verdicts.contains_key(&tid)
    }

    /// A transaction that holds nothing here never will.
    pub(crate) fn bar(&mut self, tid: Tid) {
        let bar = self.bars.entry(tid.node).or_default();
        *bar = (tid.start, tid.n).max(*bar);
    }

    /// Gives a transaction what it asks for, or notes what it was refused.
    pub(crate) fn take(&mut self, tid: Tid, (home, age_ms): (u64, u64), part: Part, now_ms: u64) -> bool {
        let me = (age_ms, tid.node, tid.start);
        let others = |held: &Tid| *held != tid;
        let is_taken = |key: &[u8]| self.by_key.get(key).is_some_and(others);
        let mut refused = Part { whole: part.whole && self.by_tid.keys().any(others), ..Part::default() };
        refused.keys.extend(part.keys.iter().filter(|key| is_taken(key)).cloned());
        let mut is_free = refused == Part::default() && !self.whole.as_ref().is_some_and(others);
        if is_free && self.wishes.get(&me).is_some_and(|own| own.until_ms == kept_until(me, now_ms)) {
            // The log's time has stood still since its last try, as it does while the leader's clock is behind it: then tries count.
            for (_, wish) in self.wishes.range_mut(..me).filter(|(_, wish)| wish.part.meets(&part)) {
                wish.until_ms =
                    wish.until_ms.saturating_sub(TRY_MS.max(wish.until_ms.saturating_sub(now_ms) / 3));
            }
            // Or its own release would renew them.
            self.forget_wishes(now_ms);
        }
        let is_older = |(wisher, wish): (&Wisher, &Wish)| {
            *wisher < me && now_ms <= wish.until_ms && wish.part.meets(&part)
        };
        is_free &= !self.wishes.iter().any(is_older) || is_planted(Bug::ReleasedToAnybody);
        if !is_free {
            let wish = if refused == Part::default() || part.is_large() { part } else { refused };
            self.wish(me, wish, now_ms);
            return false;
        }
        self.wishes.remove(&me);
        let hold = self.by_tid.entry(tid).or_insert_with(|| {
            self.bytes += RECORD_BYTES;
            Hold { home, since_ms: now_ms, age_ms, part: Part::default() }
        });
        self.whole = self.whole.or(part.whole.then_some(tid));
        hold.part.whole |= part.whole;
        for key in part.keys {
            if hold.part.keys.insert(key.clone()) {
                self.bytes += RECORD_BYTES + key.len();
                self.by_key.insert(key, tid);
            }
        }
        true
    }

    /// Notes what was refused to somebody.
    pub(super) fn wish(&mut self, wisher: Wisher, refused: Part, now_ms: u64) {
        let wish = self.wishes.entry(wisher).or_default();
        wish.until_ms = kept_until(wisher, now_ms);
        wish.part.whole |= refused.whole;
        let mut bytes = wish.part.bytes();
        for key in refused.keys {
            if !wish.part.keys.contains(&key) {
                bytes += RECORD_BYTES + key.len();
                if bytes > WISH_BYTES_MAX {
                    // Any other command would end such a wish of a command.
                    wish.part.whole |= wisher.1 != NO_NODE;
                    break;
                }
                wish.part.keys.insert(key);
            }
        }
        if self.wishes.len() > WISHES_MAX {
            self.wishes.pop_last();
        }
    }

    /// A command of this shard alone met a hold: it has its turn, too, before whoever comes later.
    pub(crate) fn stopped(&mut self, mut needed: Part, now_ms: u64) {
        if !needed.is_large() {
            needed.keys.retain(|key| self.has(key));
        }
        let is_known = |(wisher, wish): (&Wisher, &Wish)| {
            wisher.1 == NO_NODE && needed.whole <= wish.part.whole && needed.keys.is_subset(&wish.part.keys)
        };
        if needed != Part::default() && !self.wishes.iter().any(is_known) {
            self.wish((now_ms, NO_NODE, 0), needed, now_ms);
        }
    }

    /// A command had its turn. A small one is not the one that a large wish is for.
    pub(crate) fn served(&mut self, part: &Part) {
        let is_for_it = |wish: &Wish| wish.part.meets(part) && (part.is_large() || !wish.part.is_large());
        self.wishes.retain(|wisher, wish| wisher.1 != NO_NODE || !is_for_it(wish));
    }

    /// Forgets what is kept for nobody any more.
    pub(crate) fn forget_wishes(&mut self, now_ms: u64) {
        let (by_tid, by_key, is_whole) = (&self.by_tid, &self.by_key, self.is_whole());
        let is_held = |part: &Part| {
            is_whole
                || part.whole && !by_tid.is_empty()
                || part.keys.iter().any(|key| by_key.contains_key(key))
        };
        self.wishes.retain(|_, wish| now_ms <= wish.until_ms || is_held(&wish.part));
    }

    /// What a transaction held, and does not any more.
    pub(crate) fn let_go(&mut self, tid: Tid, now_ms: u64) -> Option<Hold> {
        let hold = self.by_tid.remove(&tid)?;
        self.bytes -= RECORD_BYTES + hold.part.bytes();
        for key in &hold.part.keys {
            self.by_key.remove(key);
        }
        self.whole = self.whole.filter(|holder| *holder != tid);
        for (wisher, wish) in self.wishes.iter_mut().filter(|(_, wish)| wish.part.meets(&hold.part)) {
            wish.until_ms = kept_until(*wisher, now_ms);
        }
        self.releases += 1;
        Some(hold)
    }

    /// Remembers a transaction that has happened.
    pub(crate) fn decide(&mut self, tid: Tid, verdict: Verdict) {
        self.bytes += verdict.bytes();
        self.verdicts.insert(tid, verdict);
    }

    /// Takes note of what is known of a transaction: what other shards have done, or that its origin knows of it.
    pub(crate) fn settle(&mut self, tid: Tid, shards: &[u64]) {
        let Some(verdict) = self.verdicts.get_mut(&tid) else { return };
        self.bytes -= verdict.bytes();
        verdict.is_confirmed |= shards.is_empty();
        shards.iter().for_each(|shard| drop(verdict.parts.remove(shard)));
        let is_over = verdict.is_confirmed || is_planted(Bug::VerdictForgottenEarly);
        if verdict.parts.is_empty() && is_over {
            self.verdicts.remove(&tid);
        } else {
            self.bytes += verdict.bytes();
        }
    }

    /// A node has started anew: its earlier starts ask for nothing any more (R27), and come for nothing.
    pub(crate) fn started(&mut self, node: u64, start: u64) {
        self.wishes.retain(|wisher, _| wisher.1 != node || wisher.2 >= start);
        let before = Tid { node, start: 0, n: 0 }..Tid { node, start, n: 0 };
        let settled: Vec<Tid> = self.verdicts.range(before).map(|(tid, _)| *tid).collect();
        settled.into_iter().for_each(|tid| self.settle(tid, &[]));
        if self.bars.get(&node).is_some_and(|bar| bar.0 < start) {
            self.bars.remove(&node);
        }
    }

    /// Adds what a snapshot says of a hold. False if that cannot be.
    pub(crate) fn restore_hold(&mut self, tid: Tid, hold: Hold) -> bool {
        self.bytes += RECORD_BYTES;
        let is_free = !hold.part.whole || self.whole.is_none();
        self.whole = self.whole.or(hold.part.whole.then_some(tid));
        is_free && hold.part.keys.is_empty() && self.by_tid.insert(tid, hold).is_none()
    }

    /// Adds a key to it.
    pub(crate) fn restore_key(&mut self, tid: Tid, key: &[u8]) -> bool {
        let Some(hold) = self.by_tid.get_mut(&tid) else { return false };
        self.bytes += RECORD_BYTES + key.len();
        hold.part.keys.insert(key.into()) && self.by_key.insert(key.into(), tid).is_none()
    }

    /// Adds some of what is to be done in another shard.
    pub(crate) fn restore_steps(&mut self, tid: Tid, shard: u64, steps: &[u8]) -> bool {
        let Some(verdict) = self.verdicts.get_mut(&tid) else { return false };
        self.bytes -= verdict.bytes();
        verdict.parts.entry(shard).or_default().extend_from_slice(steps);
        self.bytes += verdict.bytes();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(keys: &[&str]) -> Part {
        Part { whole: keys.is_empty(), keys: keys.iter().map(|key| key.as_bytes().into()).collect() }
    }

    fn tid(n: u64) -> Tid {
        Tid { node: 1, start: 1, n }
    }

    #[test]
    fn a_tid_survives_as_bytes() {
        let tid = Tid { node: 1, start: u64::MAX, n: 7 };
        assert_eq!(Tid::from_bytes(&tid.to_bytes()), Some(tid));
        assert!([0, 8, 23, 25, 32].iter().all(|len| Tid::from_bytes(&vec![0; *len]).is_none()));
    }

    #[test]
    fn what_is_released_goes_to_the_oldest_it_was_refused_to() {
        let mut holds = Holds::default();
        assert!(holds.take(tid(1), (0, 5), part(&["a"]), 10));
        assert!(!holds.take(tid(2), (0, 9), part(&["a", "b"]), 10));
        assert!(!holds.take(tid(3), (0, 8), part(&[]), 10), "the whole shard");
        holds.let_go(tid(1), 20);
        assert!(
            !holds.take(tid(4), (0, 9), part(&["a"]), 20) && !holds.take(tid(5), (0, 11), part(&["c"]), 20)
        );
        assert!(holds.take(tid(6), (0, 8), part(&[]), 30));
        holds.let_go(tid(6), 31);
        assert!(!holds.take(tid(7), (0, 12), part(&["a"]), 31 + KEPT_MS), "it is kept for the other one");
        assert!(holds.take(tid(8), (0, 12), part(&["a"]), 32 + KEPT_MS), "who does not come for it");
        holds.let_go(tid(8), 32 + KEPT_MS);
        holds.forget_wishes(99 + 2 * KEPT_MS);
        assert_eq!((holds.weight(), holds.bytes, holds.by_key.len()), (0, 0, 0));
    }

    #[test]
    fn who_needs_many_keys_is_not_overtaken_at_any_of_them() {
        for (count, is_command) in [(FEW_KEYS + 1, false), (300, false), (1000, false), (300, true)] {
            let names: Vec<String> = (0..count).map(|n| format!("{n:04}")).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let mut holds = Holds::default();
            assert!(holds.take(tid(1), (0, 5), part(&names[..1]), 10));
            if is_command {
                holds.stopped(part(&names), 10);
                holds.served(&part(&names[1..2]));
            } else {
                assert!(!holds.take(tid(2), (0, 6), part(&names), 10));
            }
            assert!(!holds.take(tid(3), (0, 11), part(&names[count - 1..]), 11), "of {count}");
            assert!(holds.wishes.values().all(|wish| wish.part.bytes() <= WISH_BYTES_MAX));
        }
    }

    #[test]
    fn nothing_is_kept_for_an_earlier_start() {
        let mut holds = Holds::default();
        let of = |node, n| Tid { node, ..tid(n) };
        assert!(holds.take(tid(1), (0, 5), part(&["a", "b"]), 10));
        assert!(!holds.take(of(2, 1), (0, 6), part(&["a"]), 10));
        assert!(!holds.take(of(3, 1), (0, 6), part(&["b"]), 10));
        holds.let_go(tid(1), 5000);
        holds.started(2, 2);
        holds.started(3, 1);
        assert!(holds.take(tid(2), (0, 5001), part(&["a"]), 5001));
        assert!(!holds.take(tid(3), (0, 5001), part(&["b"]), 5001));
    }

    #[test]
    fn nothing_is_kept_for_ever_while_time_stands_still() {
        let mut holds = Holds::default();
        assert!(holds.take(tid(0), (0, 0), part(&["a"]), 10));
        holds.stopped(part(&["a"]), 10);
        holds.let_go(tid(0), 10);
        let tries = (1..100).find(|n| holds.take(tid(*n), (0, 11), part(&["a"]), 20));
        assert!(tries.is_some_and(|tries| tries > 5), "{tries:?}");
    }

    #[test]
    fn memory_is_bounded() {
        let mut holds = Holds::default();
        assert!(holds.take(tid(1), (0, 0), part(&[]), 0));
        for n in 2..1000 {
            assert!(!holds.take(tid(n), (0, n), part(&["a"]), 0));
        }
        assert_eq!(holds.wishes.len(), WISHES_MAX);
        let parts = BTreeMap::from([(1, vec![0; BYTES_MAX])]);
        holds.decide(tid(1), Verdict { parts, ..Verdict::default() });
        assert!(!holds.has_room());
        holds.settle(tid(1), &[1]);
        assert!(holds.has_room() && holds.verdicts.len() == 1);
        holds.settle(tid(1), &[]);
        assert!(holds.verdicts.is_empty());
    }
}
