//! Sends and adopts what regions share beside their keys: Pub/Sub messages, the results of ONCE, and the
//! settings of captures.

use quorate_inject::inject;

use crate::state::keyspace::Keyspace;
use crate::state::observers::change_capture::{self, Capture};
use crate::state::patterns::once_sessions::OnceResult;
use crate::state::regions::note::{Executed, Note};

/// How far the token of another region's ONCE session may be ahead of this region's tokens: a minute.
const TOKEN_LEAD_MAX: u64 = 60_000_000;
/// No message is kept for regions that lag by more than this.
const MESSAGE_LAG_MAX_MS: u64 = 10_000;

fn executed(n: u64, OnceResult { user, hash, reply }: OnceResult) -> Executed {
    Executed { n, user, hash, reply }
}

impl Keyspace {
    /// Adds a note to the running command's effects. Cluster version 7 has no notes.
    pub(super) fn send_note(&mut self, note: impl FnOnce(&Self) -> Note) {
        if !self.regions().is_some_and(|regions| regions.follows_merge_rules && regions.exchanges()) {
            return;
        }

        let note = note(self);
        if let Some(regions) = &mut self.observers.regions {
            regions.recorder.notes.push((regions.recorder.staged.len(), note));
        }
    }

    /// Whether every message goes to all regions, so that PUBLISH must take the log.
    #[must_use]
    pub fn sends_all_messages(&self) -> bool {
        self.settings.has_global_channels && self.regions().is_some_and(|regions| regions.follows_merge_rules)
    }

    /// Sends a message to the other regions, if it is for them.
    pub(crate) fn send_message(&mut self, channel: &[u8], text: &[u8], is_sharded: bool) {
        let Some(regions) = self.regions() else { return };
        if !regions.recorder.element.is_forwardable && !self.sends_all_messages() {
            return;
        }

        let mut others = regions.live.progress.peers.iter().filter(|(region, _)| **region != regions.me());
        if others.any(|(_, peer)| peer.last.closed_ms + MESSAGE_LAG_MAX_MS > self.time_ms()) {
            self.send_note(|_| Note::Message { channel: channel.into(), text: text.into(), is_sharded });
        }
    }

    /// Marks the start of the effects of a ONCE request, for the lost-writes file.
    pub(crate) fn begin_request_in_region(&mut self) {
        self.send_note(|_| Note::Request);
        // It may have followed its session from another region.
        if let Some((element, _)) = self.running_element() {
            element.is_forwardable = true;
        }
    }

    /// Marks the start of the effects of a job with CALL or, with `None`, their end.
    pub(crate) fn set_job_in_region(&mut self, job: Option<(usize, &[u8], u64)>) {
        if self.regions().is_some_and(|regions| regions.follows_merge_rules) {
            // The earlier effects must precede the note.
            self.record_changes();
            self.end_transaction_in_region();
            self.send_note(|_| Note::Job(job.map(|(db, key, number)| (db, key.into(), number))));
        }
    }

    /// Ends the sessions whose results a rebuild cannot keep.
    pub(super) fn limit_pending_results(&mut self) {
        while let Some(regions) = &mut self.observers.regions
            && let Some(token) = regions.rebuild.as_mut().and_then(|rebuild| rebuild.notes.drop_excess())
        {
            // Without its results, the session would execute a retry a second time.
            regions.core.forgotten_session = regions.core.forgotten_session.max(token);
            self.meta.sessions.end(token);
        }
    }

    /// Sends the result of a ONCE request with its effects, so that a new home of its keys knows it (R208).
    pub(crate) fn send_result(&mut self, (token, n): (u64, u64), result: &OnceResult) {
        inject!(OnceResultStays => return);

        self.send_note(|keyspace| Note::Session {
            token,
            owner: keyspace.meta.sessions.owner(token),
            request: Some(executed(n, result.clone())),
        });
    }

    /// Called when the setting of the capture into a key has changed. Each region has it, and the home of the
    /// key acts on it.
    pub(crate) fn send_capture(&mut self, db: usize, key: &[u8]) {
        if self.is_home_of(key) {
            let name = Capture::name(db, key);
            self.send_note(|keyspace| Note::Capture { value: keyspace.metadata().get(&name).cloned(), name });
        }
    }

    /// Sends the captures that were set below cluster version 8.
    pub(super) fn send_own_captures(&mut self) {
        for capture in Capture::all(&self.meta).iter() {
            self.send_capture(capture.db, &capture.key);
        }
    }

    /// The sessions and captures for the first copy of a new region.
    pub(super) fn all_notes(&self) -> impl Iterator<Item = Note> {
        let sessions = self.meta.sessions.iter().flat_map(|(token, owner, _, done)| {
            let requests = done.map(|(n, result)| Some(executed(*n, result.clone())));
            [None].into_iter().chain(requests).map(move |request| Note::Session { token, owner, request })
        });
        let captures = self.metadata().iter().filter(|(name, _)| name.starts_with(change_capture::PREFIX));
        sessions.chain(
            captures.map(|(name, value)| Note::Capture { name: name.clone(), value: Some(value.clone()) }),
        )
    }

    /// Forgets the sessions and captures of a cluster whose data a first copy replaces.
    pub(super) fn forget_notes(&mut self) {
        for token in Vec::from_iter(self.meta.sessions.iter().map(|(token, ..)| token)) {
            self.meta.sessions.end(token);
        }
        for capture in Capture::all(&self.meta).iter() {
            _ = self.end_capture(capture.db, &capture.key);
        }
    }

    /// Lets a note of another region take effect.
    pub(super) fn adopt_note(&mut self, note: Note) {
        match note {
            Note::Message { channel, text, is_sharded } => self.events.message(&channel, &text, is_sharded),
            Note::Capture { name, value } if name.starts_with(change_capture::PREFIX) => {
                self.set_metadata(&name, value.as_deref());
            }
            // A note may set no other metadata.
            Note::Capture { .. } => {}
            Note::Session { token, owner, request } => self.adopt_session(token, owner, request),
            // These are for the lost-writes file of their own region.
            Note::Request | Note::Job(_) | Note::Command(..) | Note::Transaction(_) | Note::Write { .. } => {}
        }
    }

    fn adopt_session(&mut self, token: u64, owner: Option<u64>, request: Option<Executed>) {
        let now_ms = self.time_ms();
        if self.is_new_session(token) {
            self.meta.sessions.begin(token, owner, now_ms);
        }

        // A result that the session already has stays, because a client may have seen it.
        if let Some(Executed { n, user, hash, reply }) = request
            && matches!(self.meta.sessions.lookup(token, n, now_ms), Ok(None))
        {
            self.meta.sessions.record(token, n, OnceResult { user, hash, reply });
            self.meta.sessions.retries.note(token, n);
        }
    }

    /// Whether this region has never had a session. It must not open one again that it has dropped with its
    /// results.
    fn is_new_session(&mut self, token: u64) -> bool {
        let Some(regions) = &mut self.observers.regions else { return false };
        let core = &mut regions.core;
        core.forgotten_session = core.forgotten_session.max(self.meta.sessions.take_last_dropped());
        token > core.forgotten_session && !self.meta.sessions.contains(token)
    }

    /// Opens a ONCE session of a removed region for the replay of its lost writes.
    pub(crate) fn open_lost_session(&mut self, token: u64, user: u64) {
        if self.is_new_session(token) {
            self.meta.sessions.begin(token, Some(user), self.meta.time_ms);
        }
    }

    /// Opens a ONCE session of another region at its first forwarded command.
    pub(crate) fn open_foreign_session(&mut self, token: u64) {
        if !self.is_new_session(token) {
            return;
        }

        let is_plausible = token < self.meta.last_token.max(self.meta.time_ms * 1000) + TOKEN_LEAD_MAX;
        if is_plausible && self.own_token(token) != token {
            self.meta.sessions.begin(token, self.new_owner(), self.meta.time_ms);
        }
    }
}
