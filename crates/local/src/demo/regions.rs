//! `quorate demo --regions 2`: a switchover, the loss of the primary region, a takeover, and the return of
//! the lost region.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context;
use quorate_client::admin;
use quorate_env::Instant;
use quorate_resp::{Value, ValueDecoder, ValueLimits};

use super::writers::{self, Record};
use super::{
    CATCH_UP_TIMEOUT, CLIENTS, Demo, NODES, READ_BATCH, REPLY_TIMEOUT, START_TIMEOUT, WRITE_TIME, print_line,
    took, verify_writes,
};
use crate::regions::{ROUND_TRIP_MS, start_network};
use crate::{ClusterSpec, LocalCluster};

impl Demo {
    /// Returns whether the switchover has lost no write, a file has each write that the takeover has lost,
    /// and all nodes agree.
    pub(super) fn run_regions(mut self, plan: &ClusterSpec) -> anyhow::Result<bool> {
        let (begin, _network) = (Instant::now(), start_network(plan, Duration::from_millis(ROUND_TRIP_MS))?);
        self.cluster.start(START_TIMEOUT, &self.stop)?;
        print_line(&format!(
            "started the primary region east and its standby west, with {NODES} nodes each and a round trip \
             of {ROUND_TRIP_MS} ms ({})",
            took(begin)
        ))?;
        print_line(&format!("{CLIENTS} clients are writing unique keys through all nodes of both regions"))?;
        let lost_by_switchover = self.change_primary(|demo| demo.order(["SWITCH", "west"]))?;
        self.cluster
            .connect(1, REPLY_TIMEOUT)?
            .pipeline([vec!["FLUSHALL"], vec!["QUORATE", "REGION", "WAIT", "1", "0"]])?;
        let lost = self.change_primary(|demo| {
            demo.cluster.nodes_in("west").into_iter().try_for_each(|id| demo.cluster.kill(id))?;
            print_line("killed all nodes of west with SIGKILL")?;
            demo.order(["TAKEOVER", "west"])
        })?;
        let (begin, stop) = (Instant::now(), self.stop.clone());
        self.cluster.nodes_in("west").into_iter().try_for_each(|id| self.cluster.restart(id))?;
        self.cluster.wait(begin + CATCH_UP_TIMEOUT, &stop, LocalCluster::why_not_ready)?;
        let saved = lost.intersection(&saved_keys(&self.cluster)).count();
        print_line(&format!("restarted west, which has rejoined as the standby ({})", took(begin)))?;
        print_line(&format!(
            "west has saved {saved} of the {} lost writes in a file, for quorate replay",
            lost.len()
        ))?;
        let is_sound = self.compare(Instant::now() + CATCH_UP_TIMEOUT)?
            && lost_by_switchover.is_empty()
            && saved == lost.len();
        self.cluster.stop();
        print_line(if is_sound { "Every acknowledged write is accounted for." } else { "FAILED." })?;
        Ok(is_sound)
    }

    /// Changes the primary region while the clients write. Returns the keys of the acknowledged writes that
    /// are lost.
    fn change_primary(
        &mut self,
        change: impl FnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<BTreeSet<String>> {
        let (changed_at, records, _) = self.while_writing(|demo, control| {
            demo.sleep(WRITE_TIME)?;
            let regions = admin::regions(&mut demo.cluster.connect(1, REPLY_TIMEOUT)?);
            let standby = regions
                .iter()
                .find(|region| region.role == "standby")
                .context("there is no standby region")?;
            print_line(&format!("region {standby}"))?;
            let changed_at = control.now();
            change(demo)?;
            demo.sleep(WRITE_TIME).map(|()| changed_at)
        })?;
        let (lost, total) = (
            self.missing_keys(&records)?,
            records.iter().map(|record| record.acknowledged.len()).sum::<usize>(),
        );
        let pause = writers::longest_pause(&records, changed_at).as_millis();
        print_line(&format!(
            "writes paused for {pause} ms, and {} of {total} acknowledged writes are lost",
            lost.len()
        ))?;
        Ok(lost)
    }

    fn order(&self, [action, region]: [&str; 2]) -> anyhow::Result<()> {
        let reply =
            self.cluster.connect(1, CATCH_UP_TIMEOUT)?.expect(&["QUORATE", "REGION", action, region])?;
        Ok(print_line(&format!("QUORATE REGION {action} {region}: {}", reply.as_str().unwrap_or_default()))?)
    }

    fn missing_keys(&self, records: &[Record]) -> anyhow::Result<BTreeSet<String>> {
        let (mut client, mut missing) =
            (self.cluster.connect(self.leader()?, REPLY_TIMEOUT)?, BTreeSet::new());
        for record in records {
            for batch in record.acknowledged.chunks(READ_BATCH) {
                let found = batch.iter().zip(verify_writes(&mut client, record.client, batch)?);
                missing.extend(
                    found
                        .filter(|(_, exists)| !exists)
                        .map(|(sequence, _)| writers::key(record.client, *sequence)),
                );
            }
        }
        Ok(missing)
    }
}

/// The keys in the files with lost writes.
fn saved_keys(cluster: &LocalCluster) -> BTreeSet<String> {
    let mut decoder = ValueDecoder::new(ValueLimits::default());
    decoder.feed(&cluster.lost_write_files().concat());
    let commands = std::iter::from_fn(|| decoder.next().ok().flatten());
    commands.filter_map(|command: Value| Some(command.as_array()?.get(1)?.as_str()?.to_owned())).collect()
}
