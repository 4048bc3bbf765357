//! What stands aside: commands of this node's clients that met a key which a transaction over several shards holds, or that need
//! keys of other shards. Nothing of them has happened. What their connections have sent behind them waits with them (R40).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_env::Instant;
use quorate_keyspace::batch::{BatchBuilder, only_element};
use quorate_keyspace::{Element, Keyspace};

use crate::outbox::Local;
use crate::waiting::Nobody;
use crate::{AtPlace, Client};

/// One of them, in the order of its connection.
pub(crate) enum Again {
    /// An element of an entry, alone in a payload.
    Write(Vec<u8>, Vec<Local>),
    /// The line of a read.
    Read(Vec<u8>),
    Local(AtPlace),
}

/// What one connection had sent at once, from the first command on that did not run.
pub struct Run {
    pub(crate) client: Rc<dyn Client>,
    pub(crate) items: Vec<Again>,
    /// When its first command was first sent, to whatever shard.
    pub(crate) since: Instant,
    /// How often something had been released when it met a hold.
    releases: u64,
    /// The first command runs where the keys of all shards are.
    pub(crate) strays: bool,
}

impl Run {
    pub(crate) fn new(client: Rc<dyn Client>, releases: u64, strays: bool) -> Self {
        Self { client, items: Vec::new(), since: Instant::now(), releases, strays }
    }

    /// The command before it is answered: its own time begins.
    #[must_use]
    pub fn anew(self) -> Self {
        Self { since: Instant::now(), ..self }
    }
}

/// A command or a transaction that is carried out where the keys of all shards are.
pub struct Strayed {
    /// Who waits for it.
    pub client: Rc<dyn Client>,
    /// A payload with nothing else in it.
    pub payload: Vec<u8>,
    /// What only the session carries out of it.
    pub locals: Vec<Local>,
    /// Goes on behind it: see [`Replica::go_on`](crate::Replica::go_on).
    pub rest: Run,
}

impl Strayed {
    /// When it was first sent.
    #[must_use]
    pub fn since(&self) -> Instant {
        self.rest.since
    }

    /// It and the rest, for another shard.
    #[must_use]
    pub fn into_run(mut self) -> Run {
        self.rest.items.insert(0, Again::Write(self.payload, self.locals));
        self.rest
    }
}

/// What several clients have under way, sorted by client. Of those without a number each command stands alone.
#[derive(Default)]
pub(crate) struct Runs {
    pub(crate) all: Vec<Run>,
    places: BTreeMap<u64, usize>,
}

impl Runs {
    fn of(&mut self, client: u64) -> &mut Run {
        let next = self.all.len();
        let place = if client == 0 { next } else { *self.places.entry(client).or_insert(next) };
        if place == next {
            self.all.push(Run::new(Rc::new(Nobody), 0, false));
        }
        &mut self.all[place]
    }

    pub(crate) fn write(&mut self, client: Rc<dyn Client>, element: &Element<'_>, locals: Vec<Local>) {
        let run = self.of(client.id());
        run.items.push(Again::Write(payload_of(element), locals));
        run.client = client;
    }

    /// It goes through the log from now on.
    pub(crate) fn read(&mut self, client: Rc<dyn Client>, db: usize, args: &[&[u8]]) {
        let element = Element::Command { user: client.user(), follows: false, db, args: args.into() };
        self.write(client, &element, Vec::new());
    }

    pub(crate) fn local(&mut self, client: u64, f: AtPlace) {
        self.of(client).items.push(Again::Local(f));
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Aside(Vec<Run>);

impl Aside {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn put(&mut self, run: Run) {
        self.0.push(run);
    }

    /// Those that may run now.
    pub(crate) fn take_released(&mut self, keyspace: &Keyspace) -> Vec<Run> {
        let is_held = |first: &Again| matches!(first, Again::Write(payload, _) if keyspace.would_stop(&only_element(payload)));
        let releases = keyspace.releases();
        self.0
            .extract_if(.., |run| {
                std::mem::replace(&mut run.releases, releases) != releases && !is_held(&run.items[0])
            })
            .collect()
    }

    pub(crate) fn take_all(&mut self) -> Vec<Run> {
        std::mem::take(&mut self.0)
    }

    /// The node stood still for `time`: nothing has waited meanwhile.
    pub(crate) fn forgive(&mut self, time: Duration) {
        let now = Instant::now();
        self.0.iter_mut().for_each(|run| run.since = (run.since + time).min(now));
    }

    /// Those that have waited for longer than `limit`.
    pub(crate) fn expire(&mut self, limit: Duration) -> Vec<Run> {
        self.0.extract_if(.., |run| run.since.elapsed() > limit).collect()
    }
}

/// A payload with one element.
pub(crate) fn payload_of(element: &Element<'_>) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    batch.element(element);
    batch.finish_alone()
}

/// Adds the only element of a payload to a batch.
pub(crate) fn put_again(batch: &mut BatchBuilder, payload: &[u8], follows: bool) {
    let at = batch.len();
    batch.element(&only_element(payload));
    if follows {
        batch.follow(at);
    }
}
