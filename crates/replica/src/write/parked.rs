//! Parked commands: commands of this node's clients that hit the lock of a cross-shard transaction, or need
//! keys of other shards. They have had no effect yet. The commands pipelined behind them wait with them
//! (R40).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::batch::{BatchBuilder, only_element};
use quorate_keyspace::{Element, Keyspace};

use super::announcement::Announcement;
use super::blocked_clients::DiscardingClient;
use super::transaction::LocalStep;
use crate::client::{Client, OrderedCallback};

/// One parked item.
pub(crate) enum ParkedItem {
    /// A command or transaction, as a payload with one element.
    Write(Vec<u8>, Vec<LocalStep>, Option<Announcement>),
    /// An encoded read.
    Read(Vec<u8>),
    Local(OrderedCallback),
}

/// The pipelined commands of one connection, starting with the first that did not run.
pub struct ParkedPipeline {
    pub(crate) client: Rc<dyn Client>,
    pub(crate) items: Vec<ParkedItem>,
    /// When the first command was first submitted, to any shard.
    pub(crate) since: Instant,
    /// The shard's count of lock releases when the locks were last checked.
    releases: u64,
    /// The first command must run as a cross-shard transaction.
    pub(crate) is_rerouted: bool,
}

impl ParkedPipeline {
    pub(crate) fn new(client: Rc<dyn Client>, releases: u64, is_rerouted: bool) -> Self {
        Self { client, items: Vec::new(), since: Instant::now(), releases, is_rerouted }
    }

    /// Restarts the timeout, because the preceding command has completed.
    #[must_use]
    pub fn restart_timeout(self) -> Self {
        Self { since: Instant::now(), ..self }
    }

    /// Whether the first command would still hit a lock.
    fn is_held(&self, keyspace: &Keyspace) -> bool {
        let ParkedItem::Write(payload, ..) = &self.items[0] else { return false };
        keyspace.would_conflict(&only_element(payload))
    }
}

/// A command or transaction that must run as a cross-shard transaction.
pub struct Rerouted {
    /// The client that waits for it.
    pub client: Rc<dyn Client>,
    /// The command, as a payload with one element.
    pub payload: Vec<u8>,
    /// Its steps that only the gateway node executes.
    pub locals: Vec<LocalStep>,
    pub(crate) announcement: Option<Announcement>,
    /// The commands pipelined behind it, which the caller resubmits afterwards.
    pub rest: ParkedPipeline,
}

impl Rerouted {
    /// When it was first submitted.
    #[must_use]
    pub fn since(&self) -> Instant {
        self.rest.since
    }

    /// The command and the writes right behind it, as long as `accept` returns true for them.
    pub fn leading(&self, accept: impl Fn(&Element<'_>) -> bool) -> impl Iterator<Item = Element<'_>> {
        let behind = self.rest.items.iter().map_while(|item| match item {
            ParkedItem::Write(payload, ..) => Some(payload),
            ParkedItem::Read(_) | ParkedItem::Local(_) => None,
        });
        std::iter::once(&self.payload).chain(behind).map(|payload| only_element(payload)).take_while(accept)
    }

    /// The commands behind the first `count`, which have been executed.
    #[must_use]
    pub fn skip(mut self, count: usize) -> ParkedPipeline {
        self.rest.items.drain(..count - 1);
        self.rest.restart_timeout()
    }

    /// Joins the command and those behind it, for submission to another shard.
    #[must_use]
    pub fn into_pipeline(mut self) -> ParkedPipeline {
        self.rest.items.insert(0, ParkedItem::Write(self.payload, self.locals, self.announcement));
        self.rest
    }
}

/// Pending commands, grouped by client. Each command without a client ID forms its own group.
#[derive(Default)]
pub(crate) struct PipelinesByClient {
    pub(crate) all: Vec<ParkedPipeline>,
    /// Each client's position in `all`.
    places: BTreeMap<u64, usize>,
}

impl PipelinesByClient {
    /// The pipeline of a client. A new one gets its real client with its first command.
    fn of(&mut self, client: u64) -> &mut ParkedPipeline {
        let next = self.all.len();
        let place = if client == 0 { next } else { *self.places.entry(client).or_insert(next) };
        if place == next {
            self.all.push(ParkedPipeline::new(Rc::new(DiscardingClient), 0, false));
        }
        &mut self.all[place]
    }

    pub(crate) fn write(&mut self, client: Rc<dyn Client>, element: &Element<'_>, locals: Vec<LocalStep>) {
        self.announced_write(client, element, locals, None);
    }

    pub(crate) fn announced_write(
        &mut self,
        client: Rc<dyn Client>,
        element: &Element<'_>,
        locals: Vec<LocalStep>,
        announcement: Option<Announcement>,
    ) {
        let run = self.of(client.id());
        run.items.push(ParkedItem::Write(payload_of(element), locals, announcement));
        run.client = client;
    }

    /// Adds a read, which goes through the log from now on.
    pub(crate) fn read(&mut self, client: Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let element = Element::Command { user: client.user(), follows: false, db, args: args.into() };
        self.write(client, &element, Vec::new());
    }

    pub(crate) fn local(&mut self, client: u64, f: OrderedCallback) {
        self.of(client).items.push(ParkedItem::Local(f));
    }
}

/// The commands that wait for locks in one shard.
#[derive(Default)]
pub(crate) struct ParkedCommands(Vec<ParkedPipeline>);

impl ParkedCommands {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Parks a pipeline until the locks that its first command has hit are released.
    pub(crate) fn put(&mut self, run: ParkedPipeline) {
        debug_assert!(
            matches!(run.items.first(), Some(ParkedItem::Write(..))),
            "only an element of an entry can hit a lock"
        );
        self.0.push(run);
    }

    /// Takes the commands whose locks have been released.
    pub(crate) fn take_released(&mut self, keyspace: &Keyspace) -> Vec<ParkedPipeline> {
        let releases = keyspace.lock_releases();
        let is_released = |run: &mut ParkedPipeline| {
            // Without a release since the last check, the command would hit the same lock.
            let has_new_releases = std::mem::replace(&mut run.releases, releases) != releases;
            has_new_releases && !run.is_held(keyspace)
        };
        self.0.extract_if(.., is_released).collect()
    }

    pub(crate) fn take_all(&mut self) -> Vec<ParkedPipeline> {
        std::mem::take(&mut self.0)
    }

    /// Extends all timeouts by `time`, for which the node was stalled.
    pub(crate) fn extend_timeouts(&mut self, time: Duration) {
        let now = Instant::now();
        for run in &mut self.0 {
            run.since = (run.since + time).min(now);
        }
    }

    /// Takes the commands that have waited longer than `limit`.
    pub(crate) fn expire(&mut self, limit: Duration) -> Vec<ParkedPipeline> {
        self.0.extract_if(.., |run| run.since.elapsed() > limit).collect()
    }
}

/// Encodes a payload with one element, which follows no other. In its next batch, the element before it may
/// belong to another client.
pub(crate) fn payload_of(element: &Element<'_>) -> Vec<u8> {
    let mut alone = element.clone();
    let (Element::Command { follows, .. } | Element::Transaction { follows, .. }) = &mut alone;
    *follows = false;

    let mut batch = BatchBuilder::new();
    batch.element(&alone);
    batch.finish_alone()
}

/// Appends the only element of a payload to a batch.
pub(crate) fn put_again(batch: &mut BatchBuilder, payload: &[u8], follows: bool) {
    let at = batch.len();
    batch.element(&only_element(payload));
    if follows {
        batch.follow(at);
    }
}
