//! The cluster saves itself: the parameter `backup-to` says where.
//!
//! One node does it, a follower if there is one: each node looks who is there and comes to the same answer. If two do it for a moment,
//! both write files of the same log, which do no harm. Whoever takes over finds in the store how far it is, so nothing is handed over.

use std::sync::mpsc as blocking;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use quorate_cluster::Cluster;
use quorate_cluster::config::Config;
use quorate_env::wall_ms;
use quorate_session::Node;
use std::rc::Rc;
use tokio::sync::mpsc;

use super::packing::Readers;
use super::progress::Progress;
use super::saver::{PAUSE, Saver};
use super::source::{Offer, Source};
use super::store::Store;

/// How long the node may take for a snapshot, or to read its log.
const ANSWER_TIME: Duration = Duration::from_secs(3600);
/// After a failure.
const LONG_PAUSE: Duration = Duration::from_secs(10);
/// So much behind everybody else.
const NICENESS: i32 = 10;

/// What the thread that saves asks the one that serves.
pub(crate) enum Ask {
    Begin(blocking::Sender<anyhow::Result<Offer>>),
    Read(u64, blocking::Sender<anyhow::Result<Vec<u8>>>),
    Release,
    Shards(blocking::Sender<anyhow::Result<usize>>),
    Log(usize, u64, u64, blocking::Sender<anyhow::Result<Option<Vec<u8>>>>),
}

/// The thread that sees to it.
#[derive(Clone)]
pub(crate) struct Schedule {
    pub(crate) config: Config,
    pub(crate) cluster: Cluster,
    pub(crate) progress: Progress,
}

/// Answers the thread that saves, for as long as the node serves.
pub(crate) async fn see_to_it(schedule: Schedule, node: Rc<Node>) {
    let (asks, mut asked) = mpsc::unbounded_channel();
    let started = thread::Builder::new().name("backup".to_owned()).spawn(move || schedule.run(asks));
    if let Err(error) = started {
        return tracing::error!(%error, "cannot start the thread for backups: this node makes none");
    }
    let mut backup = None;
    // Whoever does not wait for an answer any more has given up.
    while let Some(ask) = asked.recv().await {
        match ask {
            Ask::Begin(answer) => {
                backup = None;
                let begun = node.begin_backup().await.map(|begun| {
                    let (last, bytes) = ((begun.index(), begun.term()), begun.bytes());
                    backup = Some(begun);
                    Offer { cluster: node.cluster_number(), last, bytes }
                });
                let _ = answer.send(begun.map_err(anyhow::Error::msg));
            }
            Ask::Read(offset, answer) => {
                let piece = match &backup {
                    Some(backup) => backup.read(offset).await.map(|bytes| bytes.to_vec()).map_err(Into::into),
                    None => Err(anyhow::anyhow!("no snapshot was begun")),
                };
                let _ = answer.send(piece);
            }
            Ask::Release => backup = None,
            Ask::Shards(answer) => {
                let _ = answer.send(Ok(node.logs_to_save()));
            }
            Ask::Log(shard, index, term, answer) => {
                let entries = node.log_to_save(shard, index, term).await;
                let _ = answer.send(entries.context("the log cannot be read"));
            }
        }
    }
}

/// What says how to save.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Settings {
    to: String,
    keep: usize,
    rate: u32,
    readers: String,
}

impl Settings {
    fn of(config: &Config) -> Self {
        Self {
            to: config.backup_to().to_string(),
            keep: config.backup_keep(),
            rate: config.backup_rate(),
            readers: config.backup_encrypt_to().to_string(),
        }
    }

    fn saver(&self, progress: &Progress) -> anyhow::Result<Saver> {
        let store = Store::open(&self.to)?;
        store.clear_up()?;
        Ok(Saver {
            store,
            readers: Readers::parse(self.readers.split([' ', ',']).filter(|key| !key.is_empty()))?,
            keep: Some(self.keep).filter(|keep| *keep > 0).map(|keep| keep.max(2)),
            rate: self.rate,
            progress: progress.clone(),
        })
    }
}

impl Schedule {
    fn run(self, asks: mpsc::UnboundedSender<Ask>) {
        // Only this thread: Linux has a priority for each.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICENESS);
        while !asks.is_closed() {
            let settings = Settings::of(&self.config);
            if settings.to.is_empty() || !self.is_due_here() {
                self.progress.rest();
                self.cluster.warn_of_process("backup", None);
                thread::sleep(PAUSE);
                continue;
            }
            let goes_on = || {
                let figures = self.progress.figures();
                self.cluster.tell_of_backups(figures.complete_ms);
                if figures.failure.is_none() {
                    self.cluster.warn_of_process("backup", None);
                }
                !asks.is_closed() && self.is_due_here() && Settings::of(&self.config) == settings
            };
            let saved = settings.saver(&self.progress).and_then(|saver| {
                tracing::info!("this node saves the cluster to {}", settings.to);
                saver.follow(&mut self.inside(asks.clone()), &goes_on, &mut || {})
            });
            self.cluster.tell_of_backups(None);
            if let Err(error) = saved {
                let why = format!("nothing is saved to {} (backup-to): {error:#}", settings.to);
                if self.progress.figures().failure.as_ref() != Some(&why) {
                    tracing::error!("{why}");
                }
                self.cluster.warn_of_process("backup", Some(why.clone()));
                self.progress.failed(why);
                // Other settings may mend it.
                let since = Instant::now();
                while since.elapsed() < LONG_PAUSE && Settings::of(&self.config) == settings {
                    thread::sleep(PAUSE);
                }
            }
        }
    }

    fn inside(&self, asks: mpsc::UnboundedSender<Ask>) -> Inside {
        Inside { cluster: self.cluster.clone(), asks }
    }

    /// Whether it is this node that saves: the follower with the lowest number that is there, or else the leader.
    fn is_due_here(&self) -> bool {
        let (me, leader) = (self.cluster.node_id(), self.cluster.view().leader);
        let census = self.cluster.census();
        let mut followers = census.members.values().filter(|seen| {
            seen.votes
                && seen.member.role == quorate_replica::Role::Data
                && seen.is_up()
                && Some(seen.id) != leader
        });
        followers.next().map_or(leader == Some(me), |first| first.id == me)
    }
}

/// The node that this process is.
struct Inside {
    asks: mpsc::UnboundedSender<Ask>,
    cluster: Cluster,
}

impl Inside {
    fn ask<T>(&self, ask: impl FnOnce(blocking::Sender<anyhow::Result<T>>) -> Ask) -> anyhow::Result<T> {
        let (answer, answered) = blocking::channel();
        self.asks.send(ask(answer)).ok().context("the node stops")?;
        answered.recv_timeout(ANSWER_TIME).context("the node stops")?
    }
}

impl Source for Inside {
    fn cluster(&mut self) -> anyhow::Result<String> {
        Ok(format!("{:016x}", self.cluster.consensus().identity().cluster()))
    }

    fn shards(&mut self) -> anyhow::Result<usize> {
        self.ask(Ask::Shards)
    }

    fn begin(&mut self) -> anyhow::Result<Offer> {
        self.ask(Ask::Begin)
    }

    fn read(&mut self, offset: u64) -> anyhow::Result<Vec<u8>> {
        self.ask(|answer| Ask::Read(offset, answer))
    }

    fn release(&mut self) {
        let _ = self.asks.send(Ask::Release);
    }

    fn known_ms(&mut self, shard: usize) -> u64 {
        // The last linearizable read that was answered here says so.
        let age = self.cluster.groups().get(shard).and_then(|group| group.read_age());
        age.map_or(0, |age| wall_ms().saturating_sub(age.as_millis() as u64 + 1))
    }

    fn log(&mut self, shard: usize, index: u64, term: u64) -> anyhow::Result<Option<Vec<u8>>> {
        self.ask(|answer| Ask::Log(shard, index, term, answer))
    }
}
