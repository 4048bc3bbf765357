//! The commands that pipelines prepare under shared locks: their validation, and their execution once log 0
//! has committed them (R130).

use quorate_data::random::Random;
use smallvec::SmallVec;

use super::apply::Host;
use super::batch::{BatchReader, Element, Header};
use crate::command::internal::shared_locks::may_share_locks;
use crate::command::reply::Reply;
use crate::command::resolve_logged;
use crate::state::keyspace::Keyspace;
use crate::state::storage::key::KnownHash;
use crate::state::storage::table::GROUP;
use crate::state::transactions::shared_locks::fingerprint;
use crate::state::transactions::txn_locks::TxnId;

/// The version that release 0.2.0 writes into the header of prepared commands, at any cluster version.
const RELEASED_SEMANTICS: u16 = 8;

const CHECKED: &str = "prepared commands are parsed when their lock is granted or loaded";

/// Passes each reply to the gateway node of the transaction, which need not be that of the entry.
struct PreparedHost<'a>(&'a mut dyn Host, TxnId);

impl Host for PreparedHost<'_> {
    fn reply(&mut self, _n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.0.reply_to_prepared(self.1, run);
    }
}

impl Keyspace {
    /// The fingerprints of the keys in a batch. `None` unless this log can prepare all its commands.
    pub(crate) fn fingerprints(&self, payload: &[u8]) -> Option<Vec<u64>> {
        let (header, mut reader) = BatchReader::new(payload).ok()?;
        // A replica of an older release cannot parse such a header, and all replicas must decide alike.
        if header.semantics > self.meta.level.max(RELEASED_SEMANTICS) {
            return None;
        }

        let mut keys = Vec::new();
        while let Some(element) = reader.next_element().ok()? {
            let Element::Command { args, .. } = &element else { return None };
            let command =
                resolve_logged(args, self.level()).ok().filter(|command| may_share_locks(command, args))?;
            for at in command.key_positions(args).ok()? {
                keys.push(self.owns(args[at]).then(|| fingerprint(args[at]))?);
            }
        }
        Some(keys)
    }

    /// Runs the scheduled transactions that are still prepared here, and releases their locks. Takes and
    /// returns the running hash of the replies.
    pub(crate) fn run_prepared(&mut self, seed: u64, mut replies: u64, host: &mut dyn Host) -> u64 {
        for tid in std::mem::take(&mut self.txn_locks.scheduled) {
            let Some(prepared) = self.txn_locks.by_tid.get(&tid).and_then(|lock| lock.prepared.clone())
            else {
                continue;
            };
            let (_, mut reader) = BatchReader::new(&prepared.payload).expect(CHECKED);
            self.begin_prepared(reader.clone());
            let header = Header { seed: Random::for_command(seed, tid.node, tid.n), ..Header::default() };
            let (mut group, mut n) = (SmallVec::<Element<'_>, GROUP>::new(), 0);
            while reader.next_elements(GROUP, &mut group).expect(CHECKED) || !group.is_empty() {
                for (element, hash) in group.iter().zip(self.prefetch_elements(&group)) {
                    self.begin_request();
                    self.known_hash = hash;
                    replies = self.apply_one(n, element, &header, replies, &mut PreparedHost(host, tid));
                    n += 1;
                }
                self.known_hash = KnownHash::default();
                group.clear();
            }
            self.end_indirect();
            self.begin_command();
            self.release_locks(tid);
            self.end_command();
        }
        replies
    }
}
