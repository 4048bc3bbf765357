//! ONCE sessions: the stored replies that make a retry idempotent after the client has lost a reply (R81,
//! R82).

mod window;

use std::collections::{BTreeMap, BTreeSet};

use quorate_inject::{Bug, is_injected};

use self::window::Window;
use crate::state::timelines::fork_retries::{ForkRetries, WINDOW};

/// A longer reply is not stored. The session records only that the command was executed.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 10;
/// A session that is idle for this long is dropped.
const IDLE_MS: u64 = 3600 * 1000;
/// The byte limit for all sessions together, enough for about 1,800 clients with full windows. Above it, the
/// user with the most bytes loses its least recently used session.
pub(crate) const BYTES_MAX: usize = 64 << 20;
/// What a session or a result counts towards that limit, without its reply.
const RECORD_BYTES: usize = 128;
/// The memory of a session in all indexes, without its results.
const SESSION_MEMORY_BYTES: usize = 256;
/// The memory of a result without the bytes of its reply.
const RESULT_MEMORY_BYTES: usize = 56;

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
    pub(crate) fn new(user: u64, hash: u64, reply: &[u8]) -> Self {
        Self { user, hash, reply: (reply.len() <= REPLY_BYTES_MAX).then(|| reply.into()) }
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
    done: Window,
}

impl Session {
    fn bytes(&self) -> usize {
        RECORD_BYTES + self.done.iter().map(|(_, done)| done.bytes()).sum::<usize>()
    }
}

/// The state before one change. A request saves only what it changes, because a session can have 16 MiB.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UndoRecord {
    Opened { token: u64 },
    Ended { token: u64, session: Session },
    Used { token: u64, last_ms: u64 },
    Newest { token: u64, n: u64 },
    Result { token: u64, n: u64, old: Option<OnceResult> },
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
    /// The pairs of `bytes_by_owner`, ordered by bytes.
    owners_by_bytes: BTreeSet<(usize, Option<u64>)>,
    /// The number of results in all sessions.
    results: usize,
    /// The undo log, while rollback is possible.
    undo_log: Option<Vec<UndoRecord>>,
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

    /// The approximate memory of all sessions. It is the same on every replica.
    pub(crate) fn memory_bytes(&self) -> usize {
        let of_replies = self.bytes - (self.len() + self.results) * RECORD_BYTES;
        self.len() * SESSION_MEMORY_BYTES + self.results * RESULT_MEMORY_BYTES + of_replies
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
        self.log(UndoRecord::Opened { token });
    }

    /// The owner of a session. For one from before cluster version 7, that is the user of its oldest stored
    /// command.
    pub(crate) fn owner(&self, token: u64) -> Option<u64> {
        let session = self.by_token.get(&token)?;
        session.owner.or_else(|| session.done.iter().next().map(|(_, done)| done.user))
    }

    /// The result of sequence number `n`, or `None` if it was not executed yet. Marks the session as used.
    pub(crate) fn lookup(
        &mut self,
        token: u64,
        n: u64,
        now_ms: u64,
    ) -> Result<Option<&OnceResult>, Forgotten> {
        self.prune(now_ms);
        let last_ms = self.set_last_use(token, now_ms).ok_or(Forgotten)?;
        self.log(UndoRecord::Used { token, last_ms });

        let session = &self.by_token[&token];
        match session.done.get(n) {
            None if n + WINDOW <= session.newest && !is_injected(Bug::ForgottenRunsAgain) => Err(Forgotten),
            found => Ok(found),
        }
    }

    /// Whether a request has a recorded result. This does not count as a use of its session.
    pub(crate) fn has_result(&self, token: u64, n: u64) -> bool {
        self.by_token.get(&token).is_some_and(|session| session.done.get(n).is_some())
    }

    /// Returns the time that it replaces, or `None` if there is no such session.
    fn set_last_use(&mut self, token: u64, now_ms: u64) -> Option<u64> {
        let session = self.by_token.get_mut(&token)?;
        let last_ms = std::mem::replace(&mut session.last_ms, now_ms);
        if last_ms != now_ms {
            self.by_use.remove(&(last_ms, token));
            self.by_owner.remove(&(session.owner, last_ms, token));
            self.by_use.insert((now_ms, token));
            self.by_owner.insert((session.owner, now_ms, token));
        }
        Some(last_ms)
    }

    /// Dates every later use to `now_ms`, so that idle sessions end after the log's time was set back.
    pub(crate) fn reset_time(&mut self, now_ms: u64) {
        for (_, token) in Vec::from_iter(self.by_use.range((now_ms, 0)..).copied()) {
            self.set_last_use(token, now_ms);
        }
    }

    /// Stores a result, and forgets those that leave the window.
    pub(crate) fn record(&mut self, token: u64, n: u64, done: OnceResult) {
        let Some(session) = self.by_token.get_mut(&token) else { return };
        let before = session.newest;
        let newest = before.max(n);
        session.newest = newest;
        self.log(UndoRecord::Newest { token, n: before });

        self.set_result(token, n, Some(done));
        while let Some(oldest) = self.by_token[&token].done.oldest()
            && oldest + WINDOW <= newest
        {
            self.set_result(token, oldest, None);
        }
    }

    /// Replaces or removes one result of a session that exists.
    fn set_result(&mut self, token: u64, n: u64, new: Option<OnceResult>) {
        let session = self.by_token.get_mut(&token).expect("the session exists");
        let old = session.done.remove(n);
        let [added, freed] = [&new, &old].map(|result| result.as_ref().map_or(0, OnceResult::bytes));
        self.results = self.results + usize::from(new.is_some()) - usize::from(old.is_some());
        if let Some(new) = new {
            session.done.insert(n, new);
        }

        let owner = session.owner;
        self.count(owner, added, freed);
        self.log(UndoRecord::Result { token, n, old });
    }

    /// Starts the records of a fork, whose last token is `token`. Below cluster version 8 they are not
    /// replicated.
    pub(crate) fn begin_fork(&mut self, token: u64, is_replicated: bool) {
        let retries = if is_replicated { &mut self.retries } else { &mut self.local_retries };
        retries.fork = token;
        for (_, session) in self.by_use.iter().rev() {
            retries.note_before_fork(*session, self.by_token[session].done.iter().rev().map(|(n, _)| *n));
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
            .is_some_and(|session| n + WINDOW > session.newest && !session.done.contains(n))
    }

    pub(crate) fn result(&self, token: u64, n: u64) -> Option<&OnceResult> {
        self.by_token.get(&token)?.done.get(n)
    }

    fn count(&mut self, owner: Option<u64>, added: usize, freed: usize) {
        self.bytes = self.bytes + added - freed;

        let bytes = self.bytes_by_owner.entry(owner).or_default();
        self.owners_by_bytes.remove(&(*bytes, owner));
        *bytes = *bytes + added - freed;
        if *bytes == 0 {
            self.bytes_by_owner.remove(&owner);
        } else {
            self.owners_by_bytes.insert((*bytes, owner));
        }
    }

    fn insert(&mut self, token: u64, session: Session) {
        self.by_use.insert((session.last_ms, token));
        self.by_owner.insert((session.owner, session.last_ms, token));
        self.count(session.owner, session.bytes(), 0);
        self.results += session.done.len();
        self.by_token.insert(token, session);
    }

    fn remove(&mut self, token: u64) -> Option<Session> {
        let gone = self.by_token.remove(&token)?;
        self.by_use.remove(&(gone.last_ms, token));
        self.by_owner.remove(&(gone.owner, gone.last_ms, token));
        self.count(gone.owner, 0, gone.bytes());
        self.results -= gone.done.len();
        Some(gone)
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
        for record in self.undo_log.take().into_iter().flatten().rev().filter(|_| undone) {
            match record {
                UndoRecord::Opened { token } => drop(self.remove(token)),
                UndoRecord::Ended { token, session } => self.insert(token, session),
                UndoRecord::Used { token, last_ms } => _ = self.set_last_use(token, last_ms),
                UndoRecord::Newest { token, n } => {
                    self.by_token.get_mut(&token).expect("the session exists").newest = n;
                }
                UndoRecord::Result { token, n, old } => self.set_result(token, n, old),
            }
        }
    }

    fn log(&mut self, record: UndoRecord) {
        if let Some(undo_log) = &mut self.undo_log {
            undo_log.push(record);
        }
    }

    /// Copies a session and the result of one sequence number from `others`.
    pub(crate) fn copy_from(&mut self, others: &Self, token: u64, n: u64) {
        let Some(theirs) = others.by_token.get(&token) else { return };
        if !self.by_token.contains_key(&token) {
            self.insert(token, Session { done: Window::default(), ..*theirs });
        }
        if let Some(done) = theirs.done.get(n) {
            self.record(token, n, done.clone());
        }
    }

    /// A copy with only these sequence numbers and their sessions, or with everything.
    pub(crate) fn remote_read(&self, numbers: Option<&[(u64, u64)]>) -> Self {
        let Some(numbers) = numbers else { return self.clone() };
        let mut part = Self::default();
        for &(token, n) in numbers {
            part.copy_from(self, token, n);
            // The reader of the snapshot needs the highest number to tell which numbers are outside the
            // window.
            part.copy_from(self, token, self.by_token.get(&token).map_or(n, |session| session.newest));
        }
        part
    }

    /// Reports the updates for `others`, the sessions of a shard that receives keys from this one. A session
    /// that either shard has dropped is unknown to the receiver afterwards, unless the receiver is new.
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
            let lacks = |n: u64| n + WINDOW > theirs.newest && !theirs.done.contains(n);
            for (n, done) in ours.done.iter().filter(|(n, _)| lacks(**n)) {
                emit(*token, SessionUpdate::Done(*n, done));
            }
        }
    }

    pub(crate) fn end(&mut self, token: u64) {
        if let Some(session) = self.remove(token) {
            self.last_dropped = self.last_dropped.max(token);
            self.log(UndoRecord::Ended { token, session });
        }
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
        self.drop_while(|sessions| sessions.bytes > BYTES_MAX);
    }

    /// Drops sessions until their memory is within `share`, if there is one, and within the byte limit.
    pub(crate) fn limit_memory(&mut self, share: Option<usize>) {
        let bytes_max = share.map_or(BYTES_MAX, |share| share.min(BYTES_MAX));
        self.drop_while(|sessions| sessions.memory_bytes() > bytes_max);
    }

    /// Each time, the user with the most bytes loses its least recently used session.
    fn drop_while(&mut self, is_too_large: impl Fn(&Self) -> bool) {
        while is_too_large(self)
            && let Some(&(_, owner)) = self.owners_by_bytes.last()
            && let Some(token) = self.least_recently_used(owner)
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
        let done = |n: u64| OnceResult::new(0, n, &[0; 10]);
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
    fn every_change_is_rolled_back() {
        let done = |n: u64| OnceResult::new(0, n, &n.to_le_bytes());
        let mut sessions = OnceSessions::default();
        for token in [7, 8] {
            sessions.begin(token, Some(token), 0);
            (1..=300).for_each(|n| sessions.record(token, n, done(n)));
        }
        let before = sessions.clone();

        sessions.begin_undo();
        assert!(sessions.lookup(7, 301, 5).is_ok());
        // A new result, a replaced one, one outside the window, and one that empties the window.
        [301, 300, 2, 1000].into_iter().for_each(|n| sessions.record(7, n, done(0)));
        sessions.begin(8, None, 6);
        sessions.begin(9, None, 2 * IDLE_MS);
        sessions.end_undo(true);

        sessions.take_last_dropped();
        assert_eq!(sessions, before);
    }

    #[test]
    fn memory_is_bounded() {
        let mut sessions = OnceSessions::default();
        for token in 1..=2000 {
            sessions.begin(token, None, token);
            sessions.record(token, 1, OnceResult::new(0, 0, &vec![0; REPLY_BYTES_MAX]));
        }
        assert!(
            sessions.bytes <= BYTES_MAX + REPLY_BYTES_MAX + 2 * RECORD_BYTES && sessions.by_token.len() > 200
        );
        assert!(sessions.lookup(2000, 1, 2000).is_ok() && sessions.lookup(1, 1, 2000).is_err());
        assert_eq!(OnceResult::new(0, 0, &vec![0; REPLY_BYTES_MAX + 1]).reply, None);
    }

    #[test]
    fn one_user_cannot_push_out_the_sessions_of_another() {
        let mut sessions = OnceSessions::default();
        sessions.begin(1, Some(2), 0);
        for token in 2..=2000 {
            sessions.begin(token, Some(3), token);
            sessions.record(token, 1, OnceResult::new(3, 0, &vec![0; REPLY_BYTES_MAX]));
        }
        assert!(sessions.lookup(1, 1, 2000).is_ok() && sessions.lookup(2, 1, 2000).is_err());
        sessions.end_all_of(|owner| owner == 3);
        assert_eq!((sessions.len(), sessions.bytes), (1, RECORD_BYTES));
    }
}
