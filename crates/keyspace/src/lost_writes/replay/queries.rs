//! What a node tells a replay beyond ordinary reads: the forms `KEY`, `DEFINITION` and `REQUEST` of `QUORATE DIGEST`.

use quorate_data::error::CommandError;

use crate::command::patterns::idempotent_retries::REPLY_LOST;
use crate::command::reply::Reply;
use crate::lost_writes::infer::number;
use crate::state::keyspace::Keyspace;

const NOT_ADMIN: CommandError =
    CommandError::fixed("NOPERM this form of QUORATE DIGEST needs the permission for ACL SETUSER");

impl Keyspace {
    /// Answers the words after `QUORATE DIGEST`. Returns false if they are another form.
    ///
    /// # Errors
    /// If the user is no administrator, or a number is invalid.
    pub fn answer_replay(
        &self,
        user: u64,
        args: &[&[u8]],
        reply: &mut Reply<'_>,
    ) -> Result<bool, CommandError> {
        let Some((form, args)) = args.split_first() else { return Ok(false) };
        let integer = |word: &[u8]| number::<u64>(word).ok_or(CommandError::NOT_AN_INTEGER);

        match (&form.to_ascii_uppercase()[..], args) {
            (b"KEY" | b"DEFINITION" | b"REQUEST", _) if !self.may_use_all_sessions(user) => {
                return Err(NOT_ADMIN);
            }
            (b"KEY", [cluster, db, key]) => match self.version_in(cluster, integer(db)? as usize, key) {
                Some(version) => reply.int(version as i64),
                None => reply.null(),
            },
            (b"DEFINITION", [name]) => match self.definitions().get(&*String::from_utf8_lossy(name)) {
                Some(text) => reply.bulk(text.as_bytes()),
                None => reply.null(),
            },
            (b"REQUEST", [session, n, hash]) => reply
                .int(self.has_retry(integer(session)?, integer(n)?, integer(hash)?).map_or(-1, i64::from)),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Whether a client has executed a request on this timeline. A replay of it does not count. `None` if that is unknown.
    fn has_retry(&self, session: u64, n: u64, hash: u64) -> Option<bool> {
        let sessions = &self.meta.sessions;
        // Below cluster version 8, only the memory of this node has the requests after a fork.
        let records = [&sessions.retries, &sessions.local_retries];
        match sessions.result(session, n) {
            Some(done) => Some(done.hash == hash && done.reply.as_deref() != Some(REPLY_LOST)),
            None if records.iter().any(|it| it.contains(session, n)) => Some(true),
            None => (sessions.accepts(session, n) || records.iter().any(|it| it.covers(session, n)))
                .then_some(false),
        }
    }

    /// The version of a key's last change. The versions of different clusters cannot be compared.
    fn version_in(&self, cluster: &[u8], db: usize, key: &[u8]) -> Option<u64> {
        let database =
            self.databases.get(db).filter(|_| cluster == hex::encode(self.meta.cluster_id).as_bytes())?;
        Some(self.live(db, self.hash(key), key)?.version().max(database.swapped_version))
    }
}
