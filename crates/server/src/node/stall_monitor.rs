//! The thread that watches the node thread. It records and reports a request that does not end, and obeys a
//! stop signal meanwhile.
//!
//! It is not the watchdog thread, because it writes a file, which must not delay Raft (R20).

#![allow(clippy::disallowed_methods, reason = "the server binary creates the threads")]

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use quorate_admin::metrics::STALLS;
use quorate_cluster::Cluster;
use quorate_env::Instant;
use quorate_local::interrupt::StopFlag;
use quorate_replica::{ApplyPosition, ApplyProgress, RUNBOOK};
use tokio::runtime::Handle;

use super::executor::SlowWork;
use crate::process::{log_limit, systemd};

/// How often the lower bound of the applied entries is recorded.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// How often slow work is looked at. A request can allocate tens of megabytes in this time.
const SLOW_INTERVAL: Duration = Duration::from_millis(10);
/// One entry or command that takes this long is a stall. A stall is also logged at most this often.
const STALL_TIME: Duration = Duration::from_secs(5);
/// How long a stalled node waits for Raft to stop and for its log to close.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The topic of the warning in the status.
const WARNING: &str = "stall";

/// One entry, or one work item outside the log, that the node thread is still busy with.
struct Busy {
    /// The number of the work item, and the shard and index of its entry.
    work: (u64, Option<(u32, u64)>),
    since: Instant,
    /// The position at the last look.
    position: Option<ApplyPosition>,
    is_entry_recorded: bool,
    is_request_recorded: bool,
    /// When the stall was last logged, and at which position.
    logged: Option<(Instant, Option<ApplyPosition>)>,
}

struct StallMonitor {
    cluster: Cluster,
    progress: Arc<ApplyProgress>,
    slow_work: SlowWork,
    stop: StopFlag,
    runtime: Handle,
    busy: Option<Busy>,
}

/// Starts the thread, which runs until the process ends.
pub(super) fn start(cluster: Cluster, slow_work: SlowWork, stop: StopFlag) -> io::Result<()> {
    let progress = cluster.consensus().apply_progress().clone();
    let mut monitor =
        StallMonitor { cluster, progress, slow_work, stop, runtime: Handle::current(), busy: None };
    let watch = move || {
        monitor.slow_work.unpark_this_thread();
        loop {
            thread::park_timeout(if monitor.look() { SLOW_INTERVAL } else { IDLE_INTERVAL });
        }
    };
    thread::Builder::new().name("stall-monitor".to_owned()).spawn(watch).map(|_thread| ())
}

impl StallMonitor {
    /// Looks at the node thread once. Returns whether it is busy with slow work.
    fn look(&mut self) -> bool {
        let position = self.progress.position();
        let work = self.slow_work.current().map(|number| (number, position.map(|position| position.entry)));

        if let Some(ended) = self.busy.take_if(|busy| Some(busy.work) != work)
            && ended.logged.is_some()
        {
            tracing::warn!("this node is no longer stuck, after {} s", ended.since.elapsed().as_secs());
            self.cluster.set_process_warning(WARNING, None);
        }

        if let Some(mut busy) = self.busy.take() {
            self.record(&mut busy, position);
            if busy.since.elapsed() >= STALL_TIME {
                self.handle_stall(&mut busy);
            }
            self.busy = Some(busy);
        } else {
            self.progress.record_lower_bound();
            self.busy = work.map(|work| Busy {
                work,
                since: Instant::now(),
                position,
                is_entry_recorded: false,
                is_request_recorded: false,
                logged: None,
            });
        }
        self.busy.is_some()
    }

    /// Records an entry and a request that two looks in a row have found, in case the kernel kills the
    /// process for its memory.
    fn record(&self, busy: &mut Busy, position: Option<ApplyPosition>) {
        let is_same_request = std::mem::replace(&mut busy.position, position) == position;
        let is_due = !busy.is_entry_recorded || (is_same_request && !busy.is_request_recorded);
        if position.is_some() && is_due {
            self.progress.record_slow_entry(is_same_request);
        } else if position.is_none() {
            self.progress.record_slow_command();
        }
        (busy.is_entry_recorded, busy.is_request_recorded) = (true, is_same_request);
    }

    fn handle_stall(&self, busy: &mut Busy) {
        let is_news =
            busy.logged.is_none_or(|(at, position)| position != busy.position && at.elapsed() >= STALL_TIME);
        // Before the node serves, the only long work outside the log is the loading of a snapshot.
        let is_loading = busy.position.is_none() && self.cluster.consensus().read_age().is_none();

        if is_news && !is_loading {
            let place = self.progress.describe().unwrap_or_else(|| self.progress.describe_outside_log());
            let text = format!("this node is stuck at {place}. If that does not end, see {RUNBOOK}");
            tracing::warn!(seconds = busy.since.elapsed().as_secs(), "{text}");
            self.cluster.set_process_warning(WARNING, Some(text));
            STALLS.fetch_add(u64::from(busy.logged.is_none()), Relaxed);
            busy.logged = Some((Instant::now(), busy.position));
        }

        if self.stop.is_set() {
            self.exit();
        }
    }

    /// Ends the process without the node thread. Every acknowledged write is in the log, and the running
    /// entry is applied again at the next start. The watchdog thread runs Raft meanwhile.
    fn exit(&self) -> ! {
        tracing::warn!("stopping without waiting for the running command");
        systemd::notify(systemd::STOPPING);
        self.cluster.set_stopping();

        let (cluster, (done, closed)) = (self.cluster.clone(), mpsc::channel());
        self.runtime.spawn(async move {
            // Under `appendfsync everysec`, the last second is then on disk even if Raft does not stop in
            // time.
            cluster.consensus().log().sync(Box::new(|_| ()));
            for shard in cluster.groups().iter().skip(1) {
                shard.stop().await;
            }
            let _ = done.send(super::shut_down(&cluster).await);
        });
        let closed = closed.recv_timeout(STOP_TIMEOUT).unwrap_or_else(|timeout| Err(timeout.into()));
        if let Err(error) = &closed {
            tracing::error!(
                "the log was not closed cleanly, so the next start recovers it as after a crash: {error:#}"
            );
        }

        log_limit::end_period();
        self.progress.record_end();
        std::process::exit(i32::from(closed.is_err()))
    }
}
