//! Data that a run stores before its clients start, so that the faults meet large logs and a long queue.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use quorate_checkers::{Promise, Violation};
use quorate_client::Client;

use crate::history::{Call, Event};
use crate::keys;

const MEGABYTE: u64 = 1 << 20;
/// The jobs that one script adds.
const JOBS_PER_SCRIPT: u64 = 5000;
const ADD_JOBS: &str = "for n = 1, ARGV[1] do redis.call('QADD', KEYS[1], n) end";
/// An upper bound of the memory of a job.
const JOB_BYTES: u64 = 400;
/// A node can have its data, the old values of a snapshot in progress, and a snapshot that it receives.
const COPIES: u64 = 3;

/// The amounts of `--megabytes` and `--jobs`.
#[derive(Clone, Copy)]
pub(crate) struct Preload {
    pub(crate) megabytes: u64,
    pub(crate) jobs: u64,
}

impl Preload {
    pub(crate) fn store(self, client: &mut Client) -> anyhow::Result<()> {
        // SETRANGE builds a large string from a small log entry.
        let last_byte = (MEGABYTE - 1).to_string();
        for number in 0..self.megabytes {
            client.expect(&["SETRANGE", &keys::preloaded(number), &last_byte, "x"])?;
        }
        for first in (0..self.jobs).step_by(JOBS_PER_SCRIPT as usize) {
            let count = JOBS_PER_SCRIPT.min(self.jobs - first).to_string();
            client.expect(&["EVAL", ADD_JOBS, "1", keys::BACKLOG, &count])?;
        }
        Ok(())
    }

    /// The memory that a node may use for it.
    pub(crate) fn memory_bytes(self) -> u64 {
        COPIES * (self.megabytes * MEGABYTE + self.jobs * JOB_BYTES)
    }

    /// Checks that all strings remain, and that the queue has gained one job for each payment in the journal.
    pub(crate) fn check<'a>(
        self,
        client: &mut Client,
        events: impl Iterator<Item = &'a Event>,
        journal: &[u64],
    ) -> anyhow::Result<Option<Violation>> {
        for key in (0..self.megabytes).map(keys::preloaded) {
            if length(client, &["STRLEN", &key])? != MEGABYTE {
                return Ok(Some(Violation::new(Promise::NoLostAck, format!("{key} is lost"))));
            }
        }
        if self.jobs == 0 {
            return Ok(None);
        }

        let payments: BTreeSet<u64> = events
            .filter_map(
                |event| if let Call::Payment { number, .. } = event.call { Some(number) } else { None },
            )
            .collect();
        let expected = self.jobs + journal.iter().filter(|number| payments.contains(number)).count() as u64;
        let reply = client.expect(&["QINFO", keys::BACKLOG])?;
        // The reply begins with the number of waiting jobs.
        let found = reply.as_array().and_then(|fields| fields.get(1)?.as_int()).map_or(0, i64::unsigned_abs);
        ensure!(
            length(client, &["LLEN", keys::JOURNAL])? == journal.len() as u64,
            "a late transfer has committed"
        );
        let what = format!("the queue has {found} jobs, but the journal accounts for {expected}");
        Ok((found != expected).then(|| Violation::new(Promise::NoLostAck, what)))
    }
}

fn length(client: &mut Client, line: &[&str]) -> anyhow::Result<u64> {
    let reply = client.expect(line)?;
    reply.as_int().map(i64::unsigned_abs).with_context(|| format!("{line:?} has replied {reply:?}"))
}
