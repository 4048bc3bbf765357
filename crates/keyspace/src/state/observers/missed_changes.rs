//! Changes that a capture misses, because they happen outside the log of its stream and outside a cross-shard
//! transaction: expiry and eviction. The subscribers get `LOST` for them.
//!
//! The entry that makes such a change also sets a replicated *flag* in its own log. The leader of that log
//! then reports the flag in three entries:
//!
//! 1. It stores a random token in the flag.
//! 2. It marks a gap in the stream, in the log of the stream (`\0gap`).
//! 3. It removes the flag, if that still has the token (`\0reported`). A later change has emptied it.
//!
//! A failure at any step leaves the flag, so a gap may be marked twice, but never omitted.

use quorate_data::types::stream::Stream;

use super::change_capture::CaptureTarget;
use crate::state::keyspace::Keyspace;

/// The prefix of the flags. The key of the stream follows, in hexadecimal. A flag has no database, because
/// SWAPDB can move the stream.
const PREFIX: &str = "shards.missed.";

/// A flag that has not been reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissedChanges {
    /// The name of the setting.
    pub flag: String,
    /// The key of the stream.
    pub stream: Vec<u8>,
}

impl Keyspace {
    /// Records that the captures into the key `stream` have missed a change.
    pub(crate) fn flag_missed_change(&mut self, stream: &[u8]) {
        if !self.level().reports_missed_changes {
            return;
        }

        // Each change of a setting is sent to the nodes without data, so an empty flag is not set again.
        let flag = format!("{PREFIX}{}", hex::encode(stream));
        if self.metadata().get(&flag).is_none_or(|token| !token.is_empty()) {
            self.set_metadata(&flag, Some(b""));
        }
    }

    /// The flags of this log.
    #[must_use]
    pub fn missed_changes(&self) -> Vec<MissedChanges> {
        let names = self.metadata().range(PREFIX.to_owned()..).map(|(name, _)| name);
        let parse = |name: &String| {
            let stream = hex::decode(name.strip_prefix(PREFIX)?).ok()?;
            Some(MissedChanges { flag: name.clone(), stream })
        };
        names.map_while(parse).collect()
    }

    /// Marks a gap in each stream with this key that has a capture, or had one until recently.
    pub(crate) fn mark_missed_changes(&mut self, key: &[u8]) {
        let hash = self.hash(key);
        for db in 0..self.databases() {
            let has_capture = self.capture_at(db, key).is_some_and(|it| it.into != CaptureTarget::Queue);
            let needs_gap = |stream: &Stream| {
                let had_capture = stream.groups().any(|group| group.gaps.capture_ended);
                (has_capture || had_capture) && stream.would_note_gap()
            };

            let stream = self.live(db, hash, key).and_then(|record| record.value.as_stream().ok());
            if stream.is_some_and(needs_gap)
                && let Some(stream) = self.modify_groups(db, hash, key, true)
            {
                stream.note_gap();
            }
        }
    }
}
