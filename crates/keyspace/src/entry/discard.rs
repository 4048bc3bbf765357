//! Describes the requests of an entry, and leaves out those that the operator discards.
//!
//! A discard is no part of the log and has no cluster version. The replicas agree on it beforehand, and
//! replace the entry with a snapshot.

use std::sync::Arc;

use quorate_data::error::CommandError;
use quorate_data::types::queue::{CallResult, Job, Settings};
use quorate_resp::encode_command;

use super::batch::{BatchBuilder, BatchReader, Element, Step};
use super::lock_conflict::lines;
use crate::command::routing::{resolve_any, unwrap_once};
use crate::state::catalog::users::NODE_USER;
use crate::state::keyspace::Keyspace;
use crate::state::observers::request_observer::{Request, RequestFate, RequestKind, RequestObserver};

/// The reply to a discarded blocked command, and the reason why a discarded job has failed.
pub(super) const DISCARDED: CommandError = CommandError::fixed("ERR the operator has discarded this request");
/// Replaces a discarded element. No cluster version has such a command, so it changes nothing and fails.
const PLACEHOLDER: &[u8] = b"DISCARDED-BY-OPERATOR";

/// A command line may be anything that a client has sent, so only names from the command table are reported.
fn name_of(args: &[&[u8]]) -> &'static str {
    let command = if args.is_empty() { None } else { resolve_any(unwrap_once(args)) };
    command.map_or("unknown", |command| command.name.trim_start_matches('\0'))
}

fn describe(element: &Element<'_>) -> Request {
    let (kind, command, user) = match element {
        Element::Command { user, args, .. } => (RequestKind::Command, name_of(args), *user),
        Element::Transaction { user, .. } => (RequestKind::Transaction, "multi", *user),
    };
    let has_internal_command =
        lines(element).any(|args| args.first().is_some_and(|name| name.starts_with(b"\0")));
    let kind = if has_internal_command || user == NODE_USER { RequestKind::Internal } else { kind };
    Request { kind, command, user }
}

/// Describes the elements of an entry, in order, up to any damage.
pub fn requests_in(payload: &[u8]) -> impl Iterator<Item = Request> {
    let mut reader = BatchReader::new(payload).ok().map(|(_, reader)| reader);
    std::iter::from_fn(move || reader.as_mut()?.next_element().ok()?).map(|element| describe(&element))
}

/// Appends a command line to a file of commands, in RESP.
pub fn save_command(file: &mut Vec<u8>, db: usize, args: &[&[u8]]) {
    encode_command(file, &["SELECT", &db.to_string()]);
    encode_command(file, args);
}

fn save_element(file: &mut Vec<u8>, element: &Element<'_>) {
    match element {
        Element::Command { db, args, .. } => save_command(file, *db, args),
        Element::Transaction { steps, .. } => {
            encode_command(file, &["MULTI"]);
            let mut selected = None;
            for step in steps {
                match step {
                    Step::Command { db, args } if selected == Some(*db) => encode_command(file, args),
                    Step::Command { db, args } => {
                        selected = Some(*db);
                        save_command(file, *db, args);
                    }
                    Step::Local(_) => {}
                }
            }
            encode_command(file, &["EXEC"]);
        }
    }
}

/// An entry without some of its elements.
#[derive(Debug)]
pub struct ReducedEntry {
    /// The payload. Every other element keeps its position, and with that its random numbers.
    pub payload: Vec<u8>,
    /// The missing elements, as commands in RESP.
    pub removed: Vec<u8>,
}

/// Removes the elements at these positions, from 0. `None` if the entry is damaged, or if one of them is not
/// discardable.
#[must_use]
pub fn without_elements(payload: &[u8], positions: &[usize]) -> Option<ReducedEntry> {
    let (header, mut reader) = BatchReader::new(payload).ok()?;
    let mut batch = BatchBuilder::new();
    let mut removed = Vec::new();

    while let Some(element) = reader.next_element().ok()? {
        if !positions.contains(&batch.commands()) {
            batch.element(&element);
            continue;
        }

        let Request { kind, user, .. } = describe(&element);
        if !kind.is_discardable() {
            return None;
        }
        save_element(&mut removed, &element);
        let args = [PLACEHOLDER][..].into();
        batch.element(&Element::Command { user, follows: element.follows(), db: 0, args });
    }
    Some(ReducedEntry { payload: batch.finish(&header), removed })
}

impl Keyspace {
    /// Sets the observer of indirect requests, unless there is one.
    pub fn observe_requests(&mut self, observer: impl FnOnce() -> Arc<dyn RequestObserver>) {
        self.request_observer.get_or_insert_with(observer);
    }

    /// Announces an indirect request. The caller must call [`Self::end_indirect`] after it, whatever its
    /// fate.
    pub(super) fn begin_indirect(
        &self,
        kind: RequestKind,
        user: u64,
        db: usize,
        args: &[&[u8]],
    ) -> RequestFate {
        let Some(observer) = &self.request_observer else { return RequestFate::Execute };
        let fate = observer.begin_indirect(Request { kind, command: name_of(args), user }, db, args);
        assert!(fate == RequestFate::Execute || kind.is_discardable(), "{kind:?} cannot be discarded");
        fate
    }

    /// Announces the prepared commands of a pipeline as one request, under the name of the first.
    pub(super) fn begin_prepared(&self, mut commands: BatchReader<'_>) {
        if let Ok(Some(Element::Command { user, db, args, .. })) = commands.next_element() {
            self.begin_indirect(RequestKind::Prepared, user, db, &args);
        }
    }

    pub(super) fn end_indirect(&self) {
        if let Some(observer) = &self.request_observer {
            observer.end_indirect();
        }
    }

    /// Fails a job as if its command had returned an error, and pauses its queue.
    pub(super) fn discard_job(&mut self, db: usize, key: &[u8], job: &Job) {
        let now_ms = self.time_ms();
        self.change_queue(db, key, |queue| {
            queue.record_call_result(job.number, now_ms, CallResult::Failed(DISCARDED.text().into()));
            // A similar job, or the next run of this one, would stop the cluster again before the operator
            // could cancel it.
            queue.set_settings(Settings { is_paused: true, ..queue.settings() });
        });
    }
}
