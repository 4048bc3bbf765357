//! Gives a key the TTL of its last applied write, if the write that replaces that TTL is withheld or dropped.

use std::collections::BTreeMap;

use super::words;
use crate::lost_writes::Words;
use crate::lost_writes::keys::{RESUME_TTL, SUSPENDED_MS};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{EarlierTtl, Footprint, Usage};

/// Replaces the expiry time in the first argument by that in the second.
const SHORTEN_TTL: &[u8] =
    b"if ARGV[2] ~= '0' and math.max(redis.call('PEXPIRETIME', KEYS[1]), 0) == tonumber(ARGV[1]) then \
    redis.call('PEXPIREAT', KEYS[1], ARGV[2]) end";
/// Begins a script whose last argument is its database.
const SELECT: &[u8] = b"redis.call('SELECT', ARGV[#ARGV]) ";

/// The TTLs that keys get after the writes of one batch.
#[derive(Default)]
pub(super) struct RestoredTtls(BTreeMap<DbKey, EarlierTtl>);

impl RestoredTtls {
    /// `is_as_found` tells whether a key is as this write has found it. Otherwise a client may have set what
    /// looks like an extended TTL.
    pub(super) fn note_unapplied(&mut self, write: &Footprint, is_as_found: impl Fn(&DbKey) -> bool) {
        for (at, ttl) in &write.earlier_ttls {
            if matches!(ttl, EarlierTtl::Suspended(_)) || is_as_found(at) {
                self.0.entry(at.clone()).or_insert(*ttl);
            }
        }
    }

    /// The operator may apply a later write, which then decides the TTL.
    pub(super) fn note_applied(&mut self, write: &Footprint) {
        self.0.retain(|at, ttl| match ttl {
            EarlierTtl::Suspended(_) => !write.earlier_ttls.contains_key(at),
            EarlierTtl::Extended { .. } => write.keys.get(at).is_none_or(|key| key.usage != Usage::Changes),
        });
    }

    pub(super) fn has_key_of(&self, write: &Footprint) -> bool {
        write.keys.keys().any(|at| self.0.contains_key(at))
    }

    pub(super) fn commands(self) -> impl Iterator<Item = Words> {
        self.0.into_iter().map(|((db, key), ttl)| {
            let (source, numbers) = match ttl {
                EarlierTtl::Suspended(ms) => (RESUME_TTL, vec![SUSPENDED_MS, ms, ms, db as u64]),
                EarlierTtl::Extended { earlier_ms, last_ms } => {
                    (SHORTEN_TTL, vec![last_ms, earlier_ms, db as u64])
                }
            };
            let mut line = words(&[b"EVAL", &[SELECT, source].concat(), b"1", &key]);
            line.extend(numbers.iter().map(|number| number.to_string().into_bytes()));
            line
        })
    }
}
