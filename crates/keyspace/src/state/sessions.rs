//! What was carried out once, for clients that send a command again because its answer was lost (R81, R82).

use std::collections::{BTreeMap, BTreeSet};

use quorate_planted::{Bug, is_planted};

/// So many numbers of a session are known behind its newest one.
const WINDOW: u64 = 256;
/// Longer replies are not kept: only that the command is done.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 10;
/// A session that is idle for so long is forgotten,
const IDLE_MS: u64 = 3600 * 1000;
/// All sessions together take at most this: enough for about 1,800 clients whose numbers are all known. Above it, the user with the most
/// bytes loses its least recently used session.
const BYTES_MAX: usize = 64 << 20;
/// What a record takes beside its reply, about.
const RECORD_BYTES: usize = 128;

/// A command that was carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Done {
    /// Whose it was.
    pub(crate) user: u64,
    /// Of its words.
    pub(crate) hash: u64,
    /// In RESP3; `None`: it was too long.
    pub(crate) reply: Option<Box<[u8]>>,
}

impl Done {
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
    /// The user that began it. Sessions from before level 7 have none.
    owner: Option<u64>,
    last_ms: u64,
    newest: u64,
    done: BTreeMap<u64, Done>,
}

impl Session {
    fn bytes(&self) -> usize {
        RECORD_BYTES + self.done.values().map(Done::bytes).sum::<usize>()
    }
}

/// Whether a command was carried out is not known any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Forgotten;

/// What another shard has to learn of a session.
pub(crate) enum Handed<'a> {
    /// With its owner.
    Begin(Option<u64>),
    End,
    Done(u64, &'a Done),
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sessions {
    by_token: BTreeMap<u64, Session>,
    /// By when they were used last.
    by_use: BTreeSet<(u64, u64)>,
    /// The same for each owner.
    by_owner: BTreeSet<(Option<u64>, u64, u64)>,
    bytes: usize,
    bytes_by_owner: BTreeMap<Option<u64>, usize>,
    /// While things can be put back: sessions before they changed.
    before: Option<Vec<(u64, Option<Session>)>>,
}

impl Sessions {
    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.by_token.len()
    }

    /// Begins a session, and forgets those that are idle or take too much memory.
    pub(crate) fn begin(&mut self, token: u64, owner: Option<u64>, now_ms: u64) {
        self.restore(token, owner, now_ms);
        self.forget(now_ms);
    }

    /// Begins a session of a snapshot.
    pub(crate) fn restore(&mut self, token: u64, owner: Option<u64>, last_ms: u64) {
        self.end(token);
        self.insert(token, Session { owner, last_ms, ..Session::default() });
    }

    /// The user that a session belongs to. For one from before level 7, that is the user of its oldest known command.
    pub(crate) fn owner(&self, token: u64) -> Option<u64> {
        let session = self.by_token.get(&token)?;
        session.owner.or_else(|| session.done.values().next().map(|done| done.user))
    }

    /// What has become of number `n`; nothing yet if there is nothing.
    pub(crate) fn look(&mut self, token: u64, n: u64, now_ms: u64) -> Result<Option<&Done>, Forgotten> {
        self.forget(now_ms);
        self.keep(token);
        let session = self.by_token.get_mut(&token).ok_or(Forgotten)?;
        if session.last_ms != now_ms {
            self.by_use.remove(&(session.last_ms, token));
            self.by_owner.remove(&(session.owner, session.last_ms, token));
            session.last_ms = now_ms;
            self.by_use.insert((now_ms, token));
            self.by_owner.insert((session.owner, now_ms, token));
        }
        match session.done.get(&n) {
            None if n + WINDOW <= session.newest && !is_planted(Bug::ForgottenRunsAgain) => Err(Forgotten),
            found => Ok(found),
        }
    }

    pub(crate) fn note(&mut self, token: u64, n: u64, done: Done) {
        self.keep(token);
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

    /// What changes from now on can be put back.
    pub(crate) fn begin_undo(&mut self) {
        self.before = Some(Vec::new());
    }

    /// Puts back what has changed, if that is wanted.
    pub(crate) fn end_undo(&mut self, undone: bool) {
        for (token, session) in self.before.take().into_iter().flatten().rev().filter(|_| undone) {
            self.remove(token);
            if let Some(session) = session {
                self.insert(token, session);
            }
        }
    }

    /// Called before a session changes.
    fn keep(&mut self, token: u64) {
        if let Some(before) = &mut self.before {
            before.push((token, self.by_token.get(&token).cloned()));
        }
    }

    /// Knows of a number what others know, and of its session.
    pub(crate) fn follow(&mut self, others: &Self, token: u64, n: u64) {
        let Some(theirs) = others.by_token.get(&token) else { return };
        if !self.by_token.contains_key(&token) {
            self.insert(token, Session { done: BTreeMap::new(), ..*theirs });
        }
        if let Some(done) = theirs.done.get(&n) {
            self.note(token, n, done.clone());
        }
    }

    /// What is known of these numbers and their sessions, or of all.
    pub(crate) fn excerpt(&self, numbers: Option<&[(u64, u64)]>) -> Self {
        let Some(numbers) = numbers else { return self.clone() };
        let mut part = Self::default();
        for &(token, n) in numbers {
            part.follow(self, token, n);
            // By that one a snapshot tells which are forgotten.
            part.follow(self, token, self.by_token.get(&token).map_or(n, |session| session.newest));
        }
        part
    }

    /// Tells what `others` have to learn who get keys from here. What either has forgotten, they do not know afterwards, unless they
    /// are new.
    pub(crate) fn hand_over(&self, others: &Self, are_new: bool, mut tell: impl FnMut(u64, Handed<'_>)) {
        for token in others.by_token.keys().filter(|token| !self.by_token.contains_key(token)) {
            tell(*token, Handed::End);
        }
        let none = Session::default();
        for (token, ours) in &self.by_token {
            let theirs = match others.by_token.get(token) {
                Some(theirs) => theirs,
                None if are_new => {
                    tell(*token, Handed::Begin(ours.owner));
                    &none
                }
                None => continue,
            };
            let lacks = |n: u64| n + WINDOW > theirs.newest && !theirs.done.contains_key(&n);
            for (n, done) in ours.done.iter().filter(|(n, _)| lacks(**n)) {
                tell(*token, Handed::Done(*n, done));
            }
        }
    }

    pub(crate) fn end(&mut self, token: u64) {
        self.keep(token);
        self.remove(token);
    }

    /// Ends all sessions of the users that are gone.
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

    fn forget(&mut self, now_ms: u64) {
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

    /// For snapshots: sessions with their owners, when they were used, and each number.
    pub(crate) fn iter(
        &self,
    ) -> impl Iterator<Item = (u64, Option<u64>, u64, impl Iterator<Item = (&u64, &Done)>)> {
        self.by_token
            .iter()
            .map(|(token, session)| (*token, session.owner, session.last_ms, session.done.iter()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_sessions_are_forgotten_and_that_is_told() {
        let done = |n: u64| Done::new(0, n, vec![0; 10]);
        let mut sessions = Sessions::default();
        sessions.begin(7, None, 0);
        assert_eq!(sessions.look(7, 1, 1), Ok(None));
        (1..=300).for_each(|n| sessions.note(7, n, done(n)));
        assert_eq!(sessions.look(7, 300, 2), Ok(Some(&done(300))));
        assert_eq!(sessions.look(7, 44, 2), Err(Forgotten));
        assert_eq!(sessions.look(8, 1, 2), Err(Forgotten));
        assert!(sessions.look(7, 45, 2).unwrap().is_some());
        sessions.begin(9, None, IDLE_MS);
        assert!(sessions.look(7, 300, IDLE_MS + 2).is_ok(), "it was used");
        assert_eq!(sessions.look(9, 1, 3 * IDLE_MS), Err(Forgotten));
        assert_eq!(sessions, Sessions::default(), "nothing is left");
    }

    #[test]
    fn memory_is_bounded() {
        let mut sessions = Sessions::default();
        for token in 1..=2000 {
            sessions.begin(token, None, token);
            sessions.note(token, 1, Done::new(0, 0, vec![0; REPLY_BYTES_MAX]));
        }
        assert!(
            sessions.bytes <= BYTES_MAX + REPLY_BYTES_MAX + 2 * RECORD_BYTES && sessions.by_token.len() > 200
        );
        assert!(sessions.look(2000, 1, 2000).is_ok() && sessions.look(1, 1, 2000).is_err());
        assert_eq!(Done::new(0, 0, vec![0; REPLY_BYTES_MAX + 1]).reply, None);
    }

    #[test]
    fn one_user_cannot_push_out_the_sessions_of_another() {
        let mut sessions = Sessions::default();
        sessions.begin(1, Some(2), 0);
        for token in 2..=2000 {
            sessions.begin(token, Some(3), token);
            sessions.note(token, 1, Done::new(3, 0, vec![0; REPLY_BYTES_MAX]));
        }
        assert!(sessions.look(1, 1, 2000).is_ok() && sessions.look(2, 1, 2000).is_err());
        sessions.end_all_of(|owner| owner == 3);
        assert_eq!((sessions.len(), sessions.bytes), (1, RECORD_BYTES));
    }
}
