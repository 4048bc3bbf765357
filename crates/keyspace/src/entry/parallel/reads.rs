//! Executes reads on several threads. They share the keyspace, which cannot change while it is borrowed
//! (R122).

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};

use super::{RUN_BYTES_MAX, Workers};
use crate::command::invoke::execute::ReadOutcome;
use crate::command::reply::recorded_reply::{RecordedReply, Recorder, ReplyFormat};
use crate::entry::batch::Args;
use crate::state::keyspace::Keyspace;

/// The arguments of [`Keyspace::read_as_user`].
#[derive(Debug)]
pub struct ParallelRead<'a> {
    /// The ID of the user.
    pub user: u64,
    /// The database.
    pub db: usize,
    /// The command line.
    pub args: Args<'a>,
    /// The random seed.
    pub seed: u64,
    /// How to write the reply.
    pub format: ReplyFormat,
}

impl Keyspace {
    /// Executes reads in parallel. A read has no result if its reply is large or needs a later log time; the
    /// caller then executes it.
    pub fn read_parallel(
        &self,
        reads: &[ParallelRead<'_>],
        now_ms: u64,
        workers: &dyn Workers,
    ) -> Vec<Option<RecordedReply>> {
        let results: Vec<Mutex<Option<RecordedReply>>> = reads.iter().map(|_| Mutex::default()).collect();
        let (bytes, now_ns) = (AtomicUsize::new(0), workers.clock());
        workers.run(reads.len(), &|at| {
            if bytes.load(Relaxed) > RUN_BYTES_MAX {
                return;
            }
            let ParallelRead { user, db, ref args, seed, format } = reads[at];
            // The keys are always recorded: a client may have turned tracking on since the last entry set the
            // keyspace's interest.
            let mut recorder = Recorder::new(Some(format), true, now_ns);
            let mut outcome = ReadOutcome::Done;
            recorder.write(&mut |reply| outcome = self.read_as_user(user, db, args, now_ms, seed, reply));
            let result = recorder.finish().filter(|_| outcome == ReadOutcome::Done);
            bytes.fetch_add(result.as_ref().map_or(0, RecordedReply::size), Relaxed);
            *results[at].lock().unwrap_or_else(PoisonError::into_inner) = result;
        });
        let results: Vec<_> = results.into_iter().map(|result| result.into_inner().ok().flatten()).collect();
        let used = results.iter().flatten().count();
        workers.report(used, reads.len() - used);
        results
    }
}
