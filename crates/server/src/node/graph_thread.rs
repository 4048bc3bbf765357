//! The thread that builds the HNSW graphs of vector indexes.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use tokio::sync::oneshot;

use quorate_cluster::Cluster;
use quorate_env::{Env, Instant};
use quorate_search::vector::{GraphBuilder, Graphs};

use super::graph_cache::GraphFiles;
use crate::process::{allocator, panics};

/// How often an idle thread looks for new vectors, if there is a graph.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the files of unknown graphs are removed. The first time is well after the node has loaded its
/// index definitions.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// How long a shutdown waits for graphs to be saved.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to the thread.
pub(super) struct GraphThread {
    pub(super) graphs: Graphs,
    wake: mpsc::SyncSender<()>,
    /// The thread drops the value when it has finished.
    stop: oneshot::Sender<oneshot::Sender<()>>,
}

impl GraphThread {
    pub(super) fn start(env: &Env, data_dir: &Path, cluster: Cluster) -> io::Result<Self> {
        let files = Arc::new(GraphFiles::new(data_dir, env.disk.clone(), cluster.clone()));
        let ((wake, woken), (stop, stopped)) = (mpsc::sync_channel(1), oneshot::channel());
        let (graphs, builder) = Graphs::new(files.clone(), wake.clone());
        allocator::count_graphs(graphs.clone());
        let worker = Worker { graphs: graphs.clone(), builder, files, cluster, woken, stopped };
        thread::Builder::new().name(panics::GRAPH_THREAD.to_owned()).spawn(|| worker.run())?;
        Ok(Self { graphs, wake, stop })
    }

    /// Saves the graphs, if that is quick.
    pub(super) async fn stop(self) {
        let (finish, finished) = oneshot::channel();
        if self.stop.send(finish).is_ok() {
            let _is_awake = self.wake.try_send(());
            let _or_late = quorate_env::timeout(STOP_TIMEOUT, finished).await;
        }
    }
}

struct Worker {
    graphs: Graphs,
    builder: GraphBuilder,
    files: Arc<GraphFiles>,
    cluster: Cluster,
    woken: mpsc::Receiver<()>,
    stopped: oneshot::Receiver<oneshot::Sender<()>>,
}

impl Worker {
    fn run(mut self) {
        let (mut serving_since, mut cleaned_at) = (None, Duration::ZERO);
        self.files.retain(|_| true);
        let _finish = loop {
            if let Ok(finish) = self.stopped.try_recv() {
                break finish;
            }
            self.files.yield_space();
            // While the node replays its log, the indexes are older than the cached graphs.
            serving_since = serving_since.or_else(|| self.cluster.is_serving().then(Instant::now));
            let pause =
                serving_since.map_or(5 * POLL_INTERVAL, |since| self.step(since.elapsed(), &mut cleaned_at));
            let _or_timeout = self.woken.recv_timeout(pause);
        };
        self.builder.save();
    }

    /// Returns the time until the next step.
    fn step(&mut self, now: Duration, cleaned_at: &mut Duration) -> Duration {
        if now >= *cleaned_at + CLEANUP_INTERVAL {
            self.files.retain(|id| self.graphs.contains(id));
            *cleaned_at = now;
        }
        match self.builder.step(now) {
            Ok(true) => Duration::ZERO,
            Ok(false) if self.builder.is_empty() => CLEANUP_INTERVAL,
            Ok(false) => POLL_INTERVAL,
            Err(error) => {
                tracing::error!(
                    "an HNSW graph has failed: {error}. No data is lost: its field uses exact search until \
                     the node restarts"
                );
                POLL_INTERVAL
            }
        }
    }
}
