//! What a node tells a replay beyond ordinary reads: the forms `KEY`, `DEFINITION`, `WATCH` and `REQUEST` of
//! `QUORATE DIGEST`.

use quorate_data::error::CommandError;

use crate::command::patterns::idempotent_retries::REPLY_LOST;
use crate::command::reply::Reply;
use crate::lost_writes::infer::number;
use crate::state::keyspace::Keyspace;
use crate::state::regions::Regions;
use crate::state::regions::changeset::from_bytes;
use crate::state::timelines::deletions::LastWrite;
use crate::state::timelines::footprint::Fork;

/// How many names are tried to find a key that belongs to this log.
const KEY_NAMES_MAX: usize = 4096;

const NOT_ADMIN: CommandError =
    CommandError::fixed("NOPERM this form of QUORATE DIGEST needs the permission for ACL SETUSER");

impl Keyspace {
    /// Answers the words after `QUORATE DIGEST`. Returns false if they are another form. `logs` are all logs
    /// of this node.
    ///
    /// # Errors
    /// If the user is no administrator, or a number is invalid.
    pub fn answer_replay(
        &self,
        logs: &[&Self],
        user: u64,
        args: &[&[u8]],
        reply: &mut Reply<'_>,
    ) -> Result<bool, CommandError> {
        let Some((form, args)) = args.split_first() else { return Ok(false) };
        let integer = |word: &[u8]| number::<u64>(word).ok_or(CommandError::NOT_AN_INTEGER);

        match (&form.to_ascii_uppercase()[..], args) {
            (b"KEY" | b"DEFINITION" | b"WATCH" | b"REQUEST", _) if !self.may_use_all_sessions(user) => {
                return Err(NOT_ADMIN);
            }
            (b"KEY", [fork, db, key]) => {
                let fork = hex::decode(fork).ok().and_then(|bytes| from_bytes(&bytes).ok());
                let fork = fork.ok_or(CommandError::SYNTAX)?;
                self.reply_versions(logs, &fork, integer(db)? as usize, key, reply);
            }
            (b"WATCH", [prefix, name]) => match self.key_that_watches(prefix, name) {
                Some(key) => reply.bulk(&key),
                None => reply.null(),
            },
            (b"DEFINITION", [name]) => match self.definitions().get(&*String::from_utf8_lossy(name)) {
                Some(text) => reply.bulk(text.as_bytes()),
                None => reply.null(),
            },
            (b"REQUEST", [session, n, hash]) => {
                let has_retry = self.has_retry(integer(session)?, integer(n)?, integer(hash)?);
                reply.int(has_retry.map_or(-1, i64::from));
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Whether a client has executed a request on this timeline. A replay of it does not count. `None` if
    /// that is unknown.
    fn has_retry(&self, session: u64, n: u64, hash: u64) -> Option<bool> {
        let sessions = &self.meta.sessions;
        if let Some(done) = sessions.result(session, n) {
            let is_from_replay = done.reply.as_deref() == Some(REPLY_LOST);
            return Some(done.hash == hash && !is_from_replay);
        }

        // Below cluster version 8, only the memory of this node has the requests after a fork.
        let records = [&sessions.retries, &sessions.local_retries];
        if records.iter().any(|it| it.contains(session, n)) {
            return Some(true);
        }

        // The lack of a trace counts only if a retry would have left one.
        let would_know = sessions.accepts(session, n) || records.iter().any(|it| it.covers(session, n));
        would_know.then_some(false)
    }

    /// A key of this log whose WATCH covers a definition.
    fn key_that_watches(&self, prefix: &[u8], name: &[u8]) -> Option<Vec<u8>> {
        let suffix = self.level().watches_definitions.then(|| self.watch_suffix_of(name))?;
        let mut keys =
            (0..KEY_NAMES_MAX).map(|number| [prefix, format!("{number}{suffix}").as_bytes()].concat());
        keys.find(|key| self.owns(key))
    }

    /// Replies with the fields of [`super::keys::Versions`], or with null if this node does not have the key
    /// as it is.
    fn reply_versions(&self, logs: &[&Self], fork: &Fork, db: usize, key: &[u8], reply: &mut Reply<'_>) {
        let is_merging = self.regions().is_some_and(|regions| regions.installing.is_some());
        if db >= self.databases() || self.is_metadata_only() || !self.owns(key) || is_merging {
            return reply.null();
        }

        let LastWrite { recorded, bound: mut written } = self.last_write_of(db, key);
        if !self.exists_at(db, key, 0) {
            written = written.max(self.last_deletion_elsewhere(logs, fork, db, key));
        }

        reply.array(5);
        reply.bulk(format!("{}/{}", hex::encode(self.meta.cluster_id), self.shard()).as_bytes());
        for version in [self.version_at(fork), written, self.databases[db].flushed_version, recorded] {
            reply.int(version as i64);
        }
    }

    /// An upper bound on the version at which another log or region may have deleted a missing key. This log
    /// has no record of such a deletion.
    fn last_deletion_elsewhere(&self, logs: &[&Self], fork: &Fork, db: usize, key: &[u8]) -> u64 {
        let may_have_had = |log: &&Self| db < log.databases() && log.last_write_of(db, key).bound > 0;
        match (fork, self.regions()) {
            (Fork::Region { seen, .. }, Some(regions)) => regions.last_unseen_removal(self.hash(key), seen),
            // An unknown fork has version 0, so 1 counts as a change.
            (Fork::Unknown, _) if logs.iter().any(may_have_had) => 1,
            (Fork::Unknown, regions) => regions.is_some_and(Regions::has_joined_after_removal).into(),
            // Its slot may have migrated to this log after the deletion.
            _ => self.settings.arrived_version,
        }
    }

    /// A version up to which the lost writes have seen all changes of this log. It is 0 if nothing is known.
    fn version_at(&self, fork: &Fork) -> u64 {
        match (fork, self.regions()) {
            (Fork::Region { group, seen }, Some(regions)) if *group == regions.core.group => {
                regions.version_before_unseen(seen)
            }
            (Fork::Timeline { cluster, term, version }, _)
                if *cluster == self.meta.cluster_id && self.shard() == 0 =>
            {
                // A restore or another takeover may have gone further back, and has then repeated versions.
                let later_forks = self.deletions.forks.range(term.saturating_add(1)..);
                let shared = later_forks.map(|(_, version)| *version).fold(*version, u64::min);
                if shared <= self.version() { shared } else { 0 }
            }
            _ => 0,
        }
    }
}
