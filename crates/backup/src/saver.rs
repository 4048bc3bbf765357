//! Writes base backups and log files to a backup location.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_env::Instant;
use quorate_env::calendar::stamp;
use quorate_replica::backup::BackupVerifier;
use quorate_replica::backup::log_archive::{self, Name, Packing};
use quorate_replica::backup::position::PositionId;

use crate::chain::time_of_new_base;
use crate::cluster_clock::ClusterClock;
use crate::compression::Recipients;
use crate::expiry::Policy;
use crate::listing::KeyMarker;
use crate::positions::{self, Position};
use crate::progress::Progress;
use crate::runtime::sleep;
use crate::source::Snapshot;
use crate::store::{NewFile, Store};

/// A backup location with the settings for writing to it.
pub(crate) struct Saver {
    pub(crate) store: Store,
    pub(crate) recipients: Recipients,
    pub(crate) policy: Policy,
    /// The rate limit for base backups, in megabytes per second.
    pub(crate) rate: u32,
    pub(crate) progress: Progress,
    pub(crate) clock: ClusterClock,
}

/// A base backup that is uploaded, but not visible until [`Saver::publish`].
pub(crate) struct Upload<'a> {
    file: NewFile<'a>,
    /// The name of the backup, followed by the mark of each other shard.
    pub(crate) positions: Vec<Name>,
    /// The size before compression.
    pub(crate) bytes: u64,
    /// The backup contains every write acknowledged before this time.
    pub(crate) complete_ms: u64,
    /// It contains no write after this time.
    pub(crate) taken_ms: u64,
}

/// The name of the mark with the index and the term at which the backup `base` has another shard.
fn mark_of(base: &Name, shard: usize, (last, term): (u64, u64)) -> Name {
    Name { shard, last, term, packing: Packing::default(), ..base.clone() }
}

impl Saver {
    /// Only simulated nodes have a location in memory.
    pub(crate) fn is_simulated(&self) -> bool {
        matches!(self.store, Store::Memory(_))
    }

    /// The location, for a change. Fails once the shipper is abandoned: another node may have continued the
    /// chain, so whatever this one has read is outdated.
    ///
    /// The change of one file for each thread can still complete late, and that is safe:
    ///
    /// - A log file, base backup, mark or marker has its own name, and states a fact of the same history.
    /// - A removed file had expired, and no later file gets its name.
    /// - An outdated head file names files that exist or are superseded. The next check replaces it.
    pub(crate) fn writable(&self) -> anyhow::Result<&Store> {
        ensure!(!self.progress.is_detached(), "this shipper is abandoned");
        Ok(&self.store)
    }

    /// Uploads a snapshot. Calls `begun` with [`Upload::positions`] as soon as they are known. The
    /// name of the backup sorts after `previous`.
    pub(crate) async fn upload(
        &self,
        snapshot: &mut impl Snapshot,
        previous: Option<&Name>,
        is_cancelled: &AtomicBool,
        begun: impl FnOnce(&[Name]),
    ) -> anyhow::Result<Upload<'_>> {
        // Taking the snapshot can be the longest step.
        self.progress.set_uploaded(0, 0);

        // The node takes the snapshot at some moment between these two times.
        let complete_ms = self.clock.now_ms();
        let info = snapshot.begin().await?;
        let taken_ms = self.clock.now_ms();

        let (last, term) = info.last;
        let packing = self.recipients.packing();
        let time = time_of_new_base(last, taken_ms, previous);
        let name = Name { last, term, time, cluster: info.cluster, packing, ..Name::default() };
        self.write_key_marker(&name)?;
        let mut file = self.recipients.pack(self.writable()?.create(&name.to_string(), info.bytes)?)?;

        let began = Instant::now();
        let mut verifier = BackupVerifier::default();
        let mut positions = vec![name.clone()];
        let mut begun = Some(begun);
        let mut offset = 0;
        while offset < info.bytes {
            ensure!(!is_cancelled.load(Ordering::Relaxed), "the base backup was cancelled");
            self.writable()?;
            let piece = snapshot.read(offset).await?;
            ensure!(!piece.is_empty(), "the node's snapshot ends after {offset} of {} bytes", info.bytes);

            // A damaged snapshot must not be published, because older backups would expire in its favour.
            verifier.update(&piece)?;
            if let Some(lasts) = verifier.other_shards()
                && let Some(begun) = begun.take()
            {
                positions.extend((1..).zip(lasts).map(|(shard, last)| mark_of(&name, shard, *last)));
                begun(&positions);
            }

            file.write_all(&piece).with_context(|| self.cannot_write(&name))?;
            offset += piece.len() as u64;
            self.progress.set_uploaded(offset, info.bytes);

            let time_at_rate = Duration::from_secs_f64(offset as f64 / f64::from(self.rate) / 1e6);
            sleep(time_at_rate.saturating_sub(began.elapsed())).await;
        }
        verifier.finish()?;

        if positions.len() > 1 && stamp(self.clock.now_ms()) == name.time {
            // While shard 0 is idle, the name of the next base backup differs only in its time. Wait for the
            // next second.
            sleep(Duration::from_millis(1000 - self.clock.now_ms() % 1000)).await;
        }
        let file = file.finish().with_context(|| self.cannot_write(&name))?;
        Ok(Upload { file, positions, bytes: offset, complete_ms, taken_ms })
    }

    /// Records the keys that a base backup is encrypted for, if there are any.
    fn write_key_marker(&self, base: &Name) -> anyhow::Result<()> {
        let Some(fingerprint) = self.recipients.fingerprint() else { return Ok(()) };
        let marker = KeyMarker { base: base.clone(), fingerprint: fingerprint.to_owned() };
        self.writable()?.put(&marker.to_string(), b"")
    }

    /// Makes a base backup visible in the location. `ids` identify its positions. Returns its stored size.
    pub(crate) fn publish(&self, upload: Upload<'_>, ids: &[PositionId]) -> anyhow::Result<u64> {
        // The identities come first, so that a crash leaves no backup whose history is unknown.
        positions::write(self.writable()?, &upload.positions, ids)?;
        self.writable()?;
        let stored = upload.file.finish().with_context(|| self.cannot_write(&upload.positions[0]))?;

        self.progress.update(|stats| {
            stats.bytes += upload.bytes;
            stats.backups += 1;
        });
        Ok(stored)
    }

    /// Writes a log file with the `entries` after `from`, up to `to`. Returns the name and size of the file.
    pub(crate) fn write_log(
        &self,
        cluster: &str,
        from: Position,
        to: Position,
        entries: &[u8],
    ) -> anyhow::Result<(Name, u64)> {
        assert!(from.shard == to.shard && from.index < to.index, "a log file has entries of one shard");
        let name = Name {
            shard: to.shard,
            last: to.index,
            term: to.term,
            first: Some(from.index + 1),
            time: stamp(self.clock.now_ms()),
            cluster: cluster.to_owned(),
            packing: self.recipients.packing(),
            follows: from.id,
            ends: to.id,
        };

        let mut file =
            self.recipients.pack(self.writable()?.create(&name.to_string(), entries.len() as u64)?)?;
        let written = file.write_all(log_archive::MAGIC).and_then(|()| file.write_all(entries));
        let stored =
            written.and_then(|()| file.finish()?.finish()).with_context(|| self.cannot_write(&name))?;

        self.progress.update(|stats| stats.bytes += entries.len() as u64);
        Ok((name, stored))
    }

    fn cannot_write(&self, name: &Name) -> String {
        format!("cannot write {}", self.store.display_path(&name.to_string()))
    }
}
