//! The last expiry time that each key and member got in void changesets.
//!
//! An earlier one may have passed by the time of the replay. So a write with a TTL uses the last expiry time
//! of its *lifetime*, which lasts until the key or member is deleted, is replaced or expires. A key keeps a
//! longer TTL until the write that shortens it, which may be withheld.

use std::collections::BTreeMap;

use crate::state::keyspace::is_past;
use crate::state::regions::effect::{Effect, Op, number};
use crate::state::regions::marks::Place;
use crate::state::regions::run::only_removes;

/// A key with its database, or one of its members.
type Item = (usize, Vec<u8>, Option<Vec<u8>>);

/// See the module.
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

impl Expiries {
    /// Takes the next effect, with its number.
    pub(super) fn add(&mut self, db: usize, key: &[u8], effect: &Effect, first: u64) {
        let (op, (expiry_ms, args)) = (effect.op(), effect.parse());
        let is_inherited = !(op.is_whole() || op == Op::Ttl && args[..] == [b"0"]);
        let mut note = |member: Option<&[u8]>, ends: bool, expiry_ms| {
            let (item, new) = (
                (db, key.to_vec(), member.map(<[u8]>::to_vec)),
                Lifetime { first, expiry_ms, is_inherited: false },
            );
            let Some(all) = self.0.get_mut(&item) else {
                if expiry_ms != 0 || op == Op::Ttl {
                    self.0.insert(item, vec![Lifetime { first: 0, is_inherited, ..new }]);
                }
                return;
            };
            match all.last_mut() {
                Some(last) if !ends && !is_past(last.expiry_ms, effect.time_ms) => last.expiry_ms = expiry_ms,
                Some(Lifetime { expiry_ms: 0, .. }) if expiry_ms == 0 && !op.is_whole() => {}
                _ => all.push(new),
            }
        };
        // The removal of the last element has no expiry time.
        note(None, op.is_whole() || only_removes(op) && expiry_ms == 0, expiry_ms);
        if let Place::Member(member) = Place::of(op, &args) {
            note(Some(member), op.is_deletion(), number(&args, 2));
        }
    }

    /// The lifetime that has the effect with this number.
    pub(super) fn of(&self, db: usize, key: &[u8], member: Option<&[u8]>, count: u64) -> Lifetime {
        let all = self.0.get(&(db, key.to_vec(), member.map(<[u8]>::to_vec))).map_or(&[][..], Vec::as_slice);
        all[..all.partition_point(|lifetime| lifetime.first <= count)].last().copied().unwrap_or_default()
    }
}
