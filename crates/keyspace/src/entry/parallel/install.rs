//! Installs the result of a speculative element in the real keyspace.
//!
//! Each change goes through the primitive that made it. Snapshots, WATCH, blocked clients and the digest
//! therefore see what serial execution would have shown them.

use quorate_inject::{Bug, is_injected};

use super::speculate::Speculated;
use crate::entry::apply::{Host, Progress, chain_replies};
use crate::state::keyspace::Keyspace;
use crate::state::observers::events::Interest;
use crate::state::transactions::write_set::{Change, UsedKey, Writes};

impl Keyspace {
    /// Installs the result of the next element, and replies to its client.
    pub(super) fn install(
        &mut self,
        mut result: Speculated,
        progress: &mut Progress<'_>,
        host: &mut dyn Host,
    ) {
        host.before(progress.commands, self);
        self.events.begin(Some(progress.commands));
        // The recorded events include those of the primitives.
        let (interest, changes) = (self.interest(), self.events.changes());
        self.set_interest(Interest::default());
        self.repeat(result.writes, result.versions);
        self.set_interest(interest);
        self.events.extend(result.events);
        self.counters.looked_up(result.lookups.0, result.lookups.1);
        self.scripts.lines.append(&mut result.lines);
        // A read must be ordered among the changes of the real keyspace, or its client would miss an
        // invalidation (R125).
        let position = |at: u64| match is_injected(Bug::SpeculativeReadMisordered) {
            false => (changes + (at - result.changes_before)).min(self.events.changes()),
            true => u64::MAX,
        };
        host.reply(progress.commands, &mut |reply| result.reply.replay_after_changes(reply, position));
        progress.replies = chain_replies(progress.replies, result.reply_hash);
    }

    /// Repeats the writes. Their versions are shifted from those of the scratch keyspace to the next ones
    /// here (R121).
    fn repeat(&mut self, Writes { keys, changes, scripts }: Writes, (first, last): (u64, u64)) {
        let before = self.meta.version;
        for (position, version, change) in changes {
            let UsedKey { db, hash, ref key, .. } = keys[position];
            self.meta.version = match is_injected(Bug::SpeculationKeepsVersions) {
                false => before + (version - first),
                true => version,
            };
            match change {
                Change::Modify => _ = self.modify(db, hash, key.as_bytes()),
                Change::Set(value, expiry) => self.set(db, hash, key.as_bytes(), value, expiry),
                Change::Expire(at_ms) => _ = self.set_expiry(db, hash, key.as_bytes(), at_ms),
                Change::Remove => _ = self.remove(db, hash, key.as_bytes()),
            }
        }
        self.begin_command();
        self.meta.version = before + (last - first);
        for used in keys {
            let table = &mut self.databases[used.db].table;
            let (Some(bits), Some(place)) = (used.access_bits, table.find(used.hash, used.key.as_bytes()))
            else {
                continue;
            };
            let record = table.at_mut(place);
            record.stamp.set_access_bits(bits);
            if let Some(value) = used.value {
                record.value = value;
            }
        }
        self.bound_memory(&[]);
        scripts.iter().for_each(|sha| self.note_script_use(sha));
    }
}
