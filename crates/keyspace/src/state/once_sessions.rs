//! ONCE sessions: the stored replies that make a retry idempotent after the client has lost a reply (R81, R82).

use std::collections::{BTreeMap, BTreeSet};

use quorate_inject::{Bug, is_injected};

use super::fork_retries::{ForkRetries, WINDOW};

/// A longer reply is not stored. The session records only that the command was executed.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 10;
/// A session that is idle for this long is dropped.
const IDLE_MS: u64 = 3600 * 1000;
/// The byte limit for all sessions together, enough for about 1,800 clients with full windows. Above it, the user with the most bytes loses
/// its least recently used session.
pub(crate) const BYTES_MAX: usize = 64 << 20;
/// The approximate overhead of one record.
const RECORD_BYTES: usize = 128;

/// Whether a command line begins with ONCE.
#[inline]
pub(crate) fn is_once(name: &[u8]) -> bool {
    // By name: ONCE is a prefix of other command lines, and is stripped before the lookup.
    name.eq_ignore_ascii_case(b"once")
}

/// The stored result of an executed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OnceResult {
    /// The user that sent it.
    pub(crate) user: u64,
    /// The hash of its arguments.
    pub(crate) hash: u64,
    /// The reply in RESP3, or `None` if it was too long.
    pub(crate) reply: Option<Box<[u8]>>,
}

impl OnceResult {
    pub(crate) fn new(user: u64, hash: u64, reply: Vec<u8>) -> Self {
        Self {
            user,
            hash,
            reply: Some(reply).filter(|reply| reply.len() <= REPLY_BYTES_MAX).map(Vec::into_boxed_slice),
        }
    }

    fn bytes(&self) -> usize {
        RECORD_BYTES + self.reply.as_ref().map_or(0, |reply| reply.len())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Session {
    /// The user that opened it. `None` for sessions from before cluster version 7.
    owner: Option<u64>,
    last_ms: u64,
    newest: u64,
    done: BTreeMap<u64, OnceResult>,
}

impl Session {
    fn bytes(&self) -> usize {
        RECORD_BYTES + self.done.values().map(OnceResult::bytes).sum::<usize>()
    }
}

/// It is no longer known whether a command was executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Forgotten;

/// An update of a session for another shard.
pub(crate) enum SessionUpdate<'a> {
    /// Opens the session with this owner.
    Begin(Option<u64>),
    End,
    Done(u64, &'a OnceResult),
}

/// All ONCE sessions of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OnceSessions {
    by_token: BTreeMap<u64, Session>,
    /// (time of last use, token)
    by_use: BTreeSet<(u64, u64)>,
    /// The same, grouped by owner.
    by_owner: BTreeSet<(Option<u64>, u64, u64)>,
    bytes: usize,
    bytes_by_owner: BTreeMap<Option<u64>, usize>,
    /// The undo log, while rollback is possible: the previous state of each changed session.
    undo_log: Option<Vec<(u64, Option<Session>)>>,
    /// The highest token that was dropped since [`Self::take_last_dropped`]; not replicated.
    last_dropped: u64,
    pub(crate) retries: ForkRetries,
    /// The same for forks below cluster version 8. Snapshots lack it, so apply must not read it.
    pub(crate) local_retries: ForkRetries,
}

impl OnceSessions {
    pub(crate) fn len(&self) -> usize {
        self.by_token.len()
    }

    /// Opens a session, and drops sessions that are idle or exceed the byte limit.
    pub(crate) fn begin(&mut self, token: u64, owner: Option<u64>, now_ms: u64) {
        self.restore(token, owner, now_ms);
        self.prune(now_ms);
    }

    /// Opens a session from a snapshot.
    pub(crate) fn restore(&mut self, token: u64, owner: Option<u64>, last_ms: u64) {
        self.end(token);
        self.insert(token, Session { owner, last_ms, ..Session::default() });
    }

    /// The owner of a session. For one from before cluster version 7, that is the user of its oldest stored command.
    pub(crate) fn owner(&self, token: u64) -> Option<u64> {
        let session = self.by_token.get(&token)?;
        session.owner.or_else(|| session.done.values().next().map(|done| done.user))
    }

    /// The result of sequence number `n`, or `None` if it was not executed yet. Marks the session as used.
    pub(crate) fn lookup(
        &mut self,
        token: u64,
        n: u64,
        now_ms: u64,
    ) -> Result<Option<&OnceResult>, Forgotten> {
        self.prune(now_ms);
        self.save_old(token);
        let session = self.by_token.get_mut(&token).ok_or(Forgotten)?;
        if session.last_ms != now_ms {
            self.by_use.remove(&(session.last_ms, token));
            self.by_owner.remove(&(session.owner, session.last_ms, token));
            session.last_ms = now_ms;
            self.by_use.insert((now_ms, token));
            self.by_owner.insert((session.owner, now_ms, token));
        }
        match session.done.get(&n) {
            None if n + WINDOW <= session.newest && !is_injected(Bug::ForgottenRunsAgain) => Err(Forgotten),
            found => Ok(found),
        }
    }

    pub(crate) fn record(&mut self, token: u64, n: u64, done: OnceResult) {
        self.save_old(token);
        let Some(session) = self.by_token.get_mut(&token) else { return };
        let (owner, added) = (session.owner, done.bytes());
        session.newest = session.newest.max(n);
        let mut freed = session.done.insert(n, done).map_or(0, |old| old.bytes());
        while let Some(first) =
            session.done.first_entry().filter(|first| first.key() + WINDOW <= session.newest)
        {
            freed += first.remove().bytes();
        }
        self.count(owner, added, freed);
    }

    /// Starts the records of a fork, whose last token is `token`. Below cluster version 8 they are not replicated.
    pub(crate) fn begin_fork(&mut self, token: u64, is_replicated: bool) {
        let retries = if is_replicated { &mut self.retries } else { &mut self.local_retries };
        retries.fork = token;
        for (_, session) in self.by_use.iter().rev() {
            retries.note_before_fork(*session, self.by_token[session].done.keys().rev().copied());
        }
    }

    /// Whether this timeline is known to have executed a request of a lost timeline too.
    fn has_executed(&self, (token, n): (u64, u64), hash: u64) -> bool {
        self.result(token, n).map_or_else(|| self.retries.contains(token, n), |done| done.hash == hash)
    }

    /// Records a request of a lost timeline. Returns false if this timeline has executed it too.
    pub(crate) fn record_lost(&mut self, token: u64, n: u64, lost: OnceResult) -> bool {
        let is_new = !self.has_executed((token, n), lost.hash);
        if is_new && self.result(token, n).is_none() {
            self.record(token, n, lost);
        }
        is_new
    }

    /// Whether the session would execute a request with this number.
    pub(crate) fn accepts(&self, token: u64, n: u64) -> bool {
        self.by_token
            .get(&token)
            .is_some_and(|session| n + WINDOW > session.newest && !session.done.contains_key(&n))
    }

    pub(crate) fn result(&self, token: u64, n: u64) -> Option<&OnceResult> {
        self.by_token.get(&token)?.done.get(&n)
    }

    fn count(&mut self, owner: Option<u64>, added: usize, freed: usize) {
        self.bytes = self.bytes + added - freed;
        let bytes = self.bytes_by_owner.entry(owner).or_default();
        *bytes = *bytes + added - freed;
        if *bytes == 0 {
            self.bytes_by_owner.remove(&owner);
        }
    }

    fn insert(&mut self, token: u64, session: Session) {
        self.by_use.insert((session.last_ms, token));
        self.by_owner.insert((session.owner, session.last_ms, token));
        self.count(session.owner, session.bytes(), 0);
        self.by_token.insert(token, session);
    }

    fn remove(&mut self, token: u64) {
        if let Some(gone) = self.by_token.remove(&token) {
            self.by_use.remove(&(gone.last_ms, token));
            self.by_owner.remove(&(gone.owner, gone.last_ms, token));
            self.count(gone.owner, 0, gone.bytes());
        }
    }

    /// Starts the undo log.
    pub(crate) fn begin_undo(&mut self) {
        self.undo_log = Some(Vec::new());
        self.retries.begin_undo();
        self.local_retries.begin_undo();
    }

    /// Ends the undo log, and rolls the changes back if `undone`.
    pub(crate) fn end_undo(&mut self, undone: bool) {
        self.retries.end_undo(undone);
        self.local_retries.end_undo(undone);
        for (token, session) in self.undo_log.take().into_iter().flatten().rev().filter(|_| undone) {
            self.remove(token);
            if let Some(session) = session {
                self.insert(token, session);
            }
        }
    }

    /// Called before a session changes.
    fn save_old(&mut self, token: u64) {
        if let Some(before) = &mut self.undo_log {
            before.push((token, self.by_token.get(&token).cloned()));
        }
    }

    /// Copies a session and the result of one sequence number from `others`.
    pub(crate) fn copy_from(&mut self, others: &Self, token: u64, n: u64) {
        let Some(theirs) = others.by_token.get(&token) else { return };
        if !self.by_token.contains_key(&token) {
            self.insert(token, Session { done: BTreeMap::new(), ..*theirs });
        }
        if let Some(done) = theirs.done.get(&n) {
            self.record(token, n, done.clone());
        }
    }

    /// A copy with only these sequence numbers and their sessions, or with everything.
    pub(crate) fn remote_read(&self, numbers: Option<&[(u64, u64)]>) -> Self {
        let Some(numbers) = numbers else { return self.clone() };
        let mut part = Self::default();
        for &(token, n) in numbers {
            part.copy_from(self, token, n);
            // The reader of the snapshot needs the highest number to tell which numbers are outside the window.
            part.copy_from(self, token, self.by_token.get(&token).map_or(n, |session| session.newest));
        }
        part
    }

    /// Reports the updates for `others`, the sessions of a shard that receives keys from this one. A session that either shard has dropped
    /// is unknown to the receiver afterwards, unless the receiver is new.
    pub(crate) fn updates_for(
        &self,
        others: &Self,
        are_new: bool,
        mut emit: impl FnMut(u64, SessionUpdate<'_>),
    ) {
        for token in others.by_token.keys().filter(|token| !self.by_token.contains_key(token)) {
            emit(*token, SessionUpdate::End);
        }
        let none = Session::default();
        for (token, ours) in &self.by_token {
            let theirs = match others.by_token.get(token) {
                Some(theirs) => theirs,
                None if are_new => {
                    emit(*token, SessionUpdate::Begin(ours.owner));
                    &none
                }
                None => continue,
            };
            let lacks = |n: u64| n + WINDOW > theirs.newest && !theirs.done.contains_key(&n);
            for (n, done) in ours.done.iter().filter(|(n, _)| lacks(**n)) {
                emit(*token, SessionUpdate::Done(*n, done));
            }
        }
    }

    pub(crate) fn end(&mut self, token: u64) {
        self.save_old(token);
        if self.contains(token) {
            self.last_dropped = self.last_dropped.max(token);
        }
        self.remove(token);
    }

    pub(crate) fn contains(&self, token: u64) -> bool {
        self.by_token.contains_key(&token)
    }

    /// The highest token that was dropped since the last call, or 0.
    pub(crate) fn take_last_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.last_dropped)
    }

    /// Ends all sessions of deleted users.
    pub(crate) fn end_all_of(&mut self, is_gone: impl Fn(u64) -> bool) {
        let owners = self.bytes_by_owner.keys().copied().filter(|owner| owner.is_some_and(&is_gone));
        for owner in owners.collect::<Vec<_>>() {
            while let Some(token) = self.least_recently_used(owner) {
                self.end(token);
            }
        }
    }

    fn least_recently_used(&self, owner: Option<u64>) -> Option<u64> {
        self.by_owner.range((owner, 0, 0)..=(owner, u64::MAX, u64::MAX)).next().map(|(.., token)| *token)
    }

    fn prune(&mut self, now_ms: u64) {
        while let Some(&(last_ms, token)) = self.by_use.first()
            && last_ms + IDLE_MS < now_ms
        {
            self.end(token);
        }
        while self.bytes > BYTES_MAX
            && let Some((owner, _)) = self.bytes_by_owner.iter().max_by_key(|(_, bytes)| **bytes)
            && let Some(token) = self.least_recently_used(*owner)
        {
            self.end(token);
        }
    }

    /// For snapshots: the token, owner, time of last use and stored results of each session.
    pub(crate) fn iter(
        &self,
    ) -> impl Iterator<Item = (u64, Option<u64>, u64, impl Iterator<Item = (&u64, &OnceResult)>)> {
        self.by_token
            .iter()
            .map(|(token, session)| (*token, session.owner, session.last_ms, session.done.iter()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_numbers_and_sessions_are_reported() {
        let done = |n: u64| OnceResult::new(0, n, vec![0; 10]);
        let mut sessions = OnceSessions::default();
        sessions.begin(7, None, 0);
        assert_eq!(sessions.lookup(7, 1, 1), Ok(None));
        (1..=300).for_each(|n| sessions.record(7, n, done(n)));
        assert_eq!(sessions.lookup(7, 300, 2), Ok(Some(&done(300))));
        assert_eq!(sessions.lookup(7, 44, 2), Err(Forgotten));
        assert_eq!(sessions.lookup(8, 1, 2), Err(Forgotten));
        assert!(sessions.lookup(7, 45, 2).unwrap().is_some());
        sessions.begin(9, None, IDLE_MS);
        assert!(sessions.lookup(7, 300, IDLE_MS + 2).is_ok(), "it was used");
        assert_eq!(sessions.lookup(9, 1, 3 * IDLE_MS), Err(Forgotten));
        assert_eq!(sessions.take_last_dropped(), 9);
        assert_eq!(sessions, OnceSessions::default(), "no session is left");
    }

    #[test]
    fn memory_is_bounded() {
        let mut sessions = OnceSessions::default();
        for token in 1..=2000 {
            sessions.begin(token, None, token);
            sessions.record(token, 1, OnceResult::new(0, 0, vec![0; REPLY_BYTES_MAX]));
        }
        assert!(
            sessions.bytes <= BYTES_MAX + REPLY_BYTES_MAX + 2 * RECORD_BYTES && sessions.by_token.len() > 200
        );
        assert!(sessions.lookup(2000, 1, 2000).is_ok() && sessions.lookup(1, 1, 2000).is_err());
        assert_eq!(OnceResult::new(0, 0, vec![0; REPLY_BYTES_MAX + 1]).reply, None);
    }

    #[test]
    fn one_user_cannot_push_out_the_sessions_of_another() {
        let mut sessions = OnceSessions::default();
        sessions.begin(1, Some(2), 0);
        for token in 2..=2000 {
            sessions.begin(token, Some(3), token);
            sessions.record(token, 1, OnceResult::new(3, 0, vec![0; REPLY_BYTES_MAX]));
        }
        assert!(sessions.lookup(1, 1, 2000).is_ok() && sessions.lookup(2, 1, 2000).is_err());
        sessions.end_all_of(|owner| owner == 3);
        assert_eq!((sessions.len(), sessions.bytes), (1, RECORD_BYTES));
    }
}
