//! Gives a key the TTL of its last applied write, if the write that replaces that TTL is withheld or dropped.

use std::collections::BTreeMap;

use super::words;
use crate::lost_writes::Words;
use crate::lost_writes::scripts::{RESUME_TTL_IN_DB, SHORTEN_TTL_IN_DB};
use crate::lost_writes::ttls::SUSPENDED_MS;
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{EarlierTtl, Footprint, Usage};

/// The TTLs that keys get after the writes of one batch.
#[derive(Default)]
pub(super) struct RestoredTtls(BTreeMap<DbKey, EarlierTtl>);

impl RestoredTtls {
    /// Notes a write that is withheld or dropped.
    ///
    /// `is_as_found` tells whether a key is as this write has found it. Otherwise a client may have set what
    /// looks like an extended TTL.
    pub(super) fn note_unapplied(&mut self, write: &Footprint, is_as_found: impl Fn(&DbKey) -> bool) {
        for (at, ttl) in &write.earlier_ttls {
            if matches!(ttl, EarlierTtl::Suspended(_)) || is_as_found(at) {
                self.0.entry(at.clone()).or_insert(*ttl);
            }
        }
    }

    /// Notes a write that is applied. If the operator applies it after a withheld one, it decides the TTL.
    pub(super) fn note_applied(&mut self, write: &Footprint) {
        self.0.retain(|at, ttl| match ttl {
            EarlierTtl::Suspended(_) => !write.earlier_ttls.contains_key(at),
            EarlierTtl::Extended { .. } => write.keys.get(at).is_none_or(|key| key.usage != Usage::Changes),
        });
    }

    /// Whether a key of this write gets an earlier TTL, which the final one of the file must not replace.
    pub(super) fn has_key_of(&self, write: &Footprint) -> bool {
        write.keys.keys().any(|at| self.0.contains_key(at))
    }

    /// The commands that set the TTLs. Each selects its own database.
    pub(super) fn commands(self) -> impl Iterator<Item = Words> {
        self.0.into_iter().map(|((db, key), ttl)| {
            let (source, numbers) = match ttl {
                EarlierTtl::Suspended(ms) => (RESUME_TTL_IN_DB, vec![SUSPENDED_MS, ms, ms, db as u64]),
                EarlierTtl::Extended { earlier_ms, last_ms } => {
                    (SHORTEN_TTL_IN_DB, vec![last_ms, earlier_ms, db as u64])
                }
            };
            let mut line = words(&[b"EVAL", source, b"1", &key]);
            line.extend(numbers.iter().map(|number| number.to_string().into_bytes()));
            line
        })
    }
}
