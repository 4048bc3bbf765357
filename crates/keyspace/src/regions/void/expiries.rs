//! The last expiry time that each key and member got in void changesets.
//!
//! An earlier one may have passed by the time of the replay. So a write with a TTL uses the last expiry time
//! of its *lifetime*, which lasts until the key or member is deleted, is replaced or expires. A key keeps a
//! longer TTL until the write that shortens it, which may be withheld.

use std::collections::BTreeMap;

use quorate_data::number::parse_i64;

use crate::state::keyspace::is_past;
use crate::state::regions::effect::{Effect, Op};
use crate::state::regions::operands::Operands;
use crate::state::regions::run::only_removes;

/// A key with its database, or one of its members.
type Item = (usize, Vec<u8>, Option<Vec<u8>>);

/// An expiry time among the arguments of an effect, or 0 if it is empty or invalid.
pub(super) fn parse_ms(text: &[u8]) -> u64 {
    parse_i64(text).unwrap_or(0) as u64
}

/// The expiry time, or 0, that a `Ttl` or a `Del` has replaced. `None` if the effect lacks it, as at cluster
/// version 7.
pub(super) fn replaced_expiry_ms(args: &[&[u8]]) -> Option<u64> {
    args.first().map(|text| parse_ms(text))
}

/// The effects on a key or a member until it is deleted, is replaced or expires.
#[derive(Clone, Copy, Default)]
pub(super) struct Lifetime {
    /// The number of its first effect.
    first: u64,
    /// Its last expiry time, or 0.
    pub(super) expiry_ms: u64,
    /// The key already had a TTL before the void writes, which the target may have extended.
    pub(super) is_inherited: bool,
}

/// The lifetimes of the items that have had a TTL.
#[derive(Default)]
pub(super) struct Expiries(BTreeMap<Item, Vec<Lifetime>>);

/// What an effect does to the lifetime of a key or a member.
struct Update {
    /// It deletes or replaces the item.
    ends: bool,
    /// The expiry time of the item after it, or 0.
    expiry_ms: u64,
    /// The item may have had a TTL before it.
    may_have_had_ttl: bool,
}

impl Expiries {
    /// Takes the next effect, with its number.
    pub(super) fn add(&mut self, db: usize, key: &[u8], effect: &Effect, number: u64) {
        let op = effect.op();
        let (expiry_ms, args) = effect.parse();
        let sets_first_ttl = op == Op::Ttl && args[..] == [b"0"];
        let may_have_had_ttl = !op.is_whole() && !sets_first_ttl;

        // The removal of the last element has no expiry time.
        let ends = op.is_whole() || (only_removes(op) && expiry_ms == 0);
        self.update((db, key.to_vec(), None), effect, number, Update { ends, expiry_ms, may_have_had_ttl });

        if let Operands::Member(member) = Operands::decode(op, &args) {
            let update =
                Update { ends: op.is_deletion(), expiry_ms: member.expiry_ms.unsigned(), may_have_had_ttl };
            self.update((db, key.to_vec(), Some(member.name.to_vec())), effect, number, update);
        }
    }

    fn update(&mut self, item: Item, effect: &Effect, number: u64, update: Update) {
        let Update { ends, expiry_ms, may_have_had_ttl } = update;
        let Some(all) = self.0.get_mut(&item) else {
            // Only an item with a TTL is tracked. Its first lifetime includes all earlier effects.
            if expiry_ms != 0 || effect.op() == Op::Ttl {
                self.0.insert(item, vec![Lifetime { first: 0, expiry_ms, is_inherited: may_have_had_ttl }]);
            }
            return;
        };
        debug_assert!(all.last().is_some_and(|last| last.first < number), "lifetimes are sorted");

        match all.last_mut() {
            Some(last) if !ends && !is_past(last.expiry_ms, effect.time_ms) => last.expiry_ms = expiry_ms,
            // Removals from an item without a TTL would each begin a lifetime.
            Some(Lifetime { expiry_ms: 0, .. }) if expiry_ms == 0 && !effect.op().is_whole() => {}
            _ => all.push(Lifetime { first: number, expiry_ms, is_inherited: false }),
        }
    }

    /// The lifetime that has the effect with this number.
    pub(super) fn of(&self, db: usize, key: &[u8], member: Option<&[u8]>, number: u64) -> Lifetime {
        let item = (db, key.to_vec(), member.map(<[u8]>::to_vec));
        let all = self.0.get(&item).map_or(&[][..], Vec::as_slice);
        let begun = all.partition_point(|lifetime| lifetime.first <= number);
        all[..begun].last().copied().unwrap_or_default()
    }
}
