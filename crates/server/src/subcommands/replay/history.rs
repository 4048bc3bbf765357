//! Refuses a file whose writes the cluster may have already, and one whose jobs a worker could repeat (R196).
//!
//! The cluster has a write if a later fork has kept its log entry, or if an earlier replay has covered that
//! entry. Each replay records its entries in a hash, which outlasts the progress key.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, bail};
use quorate_keyspace::lost_writes::replay::Connection;
use quorate_keyspace::lost_writes::{PROGRESS_KEY, Span};
use quorate_resp::Value;

use super::file::{Line, Write, Writes};

/// The most queues and streams that a message names.
const SHOWN_KEYS: usize = 20;
/// The COUNT of the SCAN for the records of earlier replays.
const SCAN_COUNT: &[u8] = b"10000";

/// The hash with the span of each replayed file, by its checksum. Eviction spares it like the progress key.
pub(super) fn history_key(prefix: &str) -> String {
    format!("{prefix}history:{PROGRESS_KEY}")
}

/// What the checks need to know of a whole file.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) span: Span,
    /// The spans of the files whose replay was lost too, and is among the writes of this one.
    lost_replays: Vec<Span>,
    /// The queues and streams in which a write acknowledges work together with its effects.
    acknowledged: BTreeSet<String>,
    /// The file is that of a removed active-active region.
    is_void: bool,
}

/// The span that a command records, if it is the bookkeeping of a replay.
fn recorded_span(line: &Line) -> Option<Span> {
    let [name, key, _, span] = &line[..] else { return None };
    let is_record = name == b"HSET" && key.ends_with(history_key("").as_bytes());
    Span::parse(str::from_utf8(span).ok().filter(|_| is_record)?)
}

/// Sends one command of the search for earlier replays, and returns the elements of its reply.
fn read_array(cluster: &mut dyn Connection, words: &[&[u8]]) -> anyhow::Result<Vec<Value>> {
    let line = Line::from_iter(words.iter().map(|word| word.to_vec()));
    let reply = cluster.send(vec![line])?.pop().context("the node has not answered")?;
    if let Some(why) = reply.as_error() {
        bail!("cannot look for a replay with another --key-prefix: {why}");
    }
    Ok(reply.as_array().unwrap_or_default().to_vec())
}

/// The `--key-prefix` of each replay that has left a record.
fn recorded_prefixes(cluster: &mut dyn Connection) -> anyhow::Result<BTreeSet<Vec<u8>>> {
    let suffix = history_key("");
    let pattern = history_key("*");
    let mut prefixes = BTreeSet::new();
    let mut cursor = b"0".to_vec();
    loop {
        let scan: [&[u8]; 6] = [b"SCAN", &cursor, b"MATCH", pattern.as_bytes(), b"COUNT", SCAN_COUNT];
        let page = read_array(cluster, &scan)?;
        let [next, keys] = &page[..] else { bail!("the reply to SCAN is not valid") };

        let keys = keys.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes);
        prefixes.extend(keys.filter_map(|key| key.strip_suffix(suffix.as_bytes())).map(<[u8]>::to_vec));

        cursor = next.as_bytes().context("the reply to SCAN has no cursor")?.to_vec();
        if cursor == b"0" {
            return Ok(prefixes);
        }
    }
}

impl Summary {
    /// Notes the next write of the file.
    pub(super) fn add(&mut self, write: &Write, is_skipped: bool) {
        self.span.extend(&write.footprint.span);
        self.is_void |= write.footprint.is_void();
        self.lost_replays.extend(write.commands.iter().filter_map(recorded_span));

        if !is_skipped {
            let keys = write.footprint.acknowledged.iter();
            self.acknowledged
                .extend(keys.map(|(db, key)| format!("{} in database {db}", key.escape_ascii())));
        }
    }

    /// Fails if a write has the effects of a job or of a stream entry. The file removes that job, or moves
    /// the consumer group, only at its end, so a worker could repeat the effects meanwhile.
    pub(super) fn check_no_workers_needed(&self) -> anyhow::Result<()> {
        if self.acknowledged.is_empty() {
            return Ok(());
        }
        let mut names = Vec::from_iter(self.acknowledged.iter().map(String::as_str).take(SHOWN_KEYS));
        names.extend((self.acknowledged.len() > SHOWN_KEYS).then_some("and more"));
        bail!(
            "nothing was applied: the file has work that a running worker would repeat. Stop the workers and \
             consumers of these keys until no write is withheld, and add --workers-stopped: {}",
            names.join(", ")
        )
    }

    /// Fails if a replay with another prefix has covered void writes of the file. This run would not see its
    /// progress. Other files need no prefix, so they are spared the scan of all keys.
    pub(super) fn check_no_other_prefix(
        &self,
        cluster: &mut dyn Connection,
        prefix: &str,
    ) -> anyhow::Result<()> {
        if !self.is_void {
            return Ok(());
        }

        let mut others = recorded_prefixes(cluster)?;
        others.remove(prefix.as_bytes());
        for other in others {
            let key = [&other[..], history_key("").as_bytes()].concat();
            let records = read_array(cluster, &[b"HVALS", &key])?;
            let mut spans = records.iter().filter_map(|record| Span::parse(record.as_str()?));
            if spans.any(|span| span.overlaps(&self.span)) {
                bail!(
                    "nothing was applied: an earlier run with --key-prefix '{}' has covered writes of this \
                     file. Use that prefix, or they would be applied twice",
                    other.escape_ascii()
                );
            }
        }
        Ok(())
    }

    /// Fails if the cluster may have a write of the file already.
    pub(super) fn check_no_overlap(
        &self,
        cluster: &mut dyn Connection,
        prefix: &str,
        file: &Path,
    ) -> anyhow::Result<()> {
        let key = history_key(prefix);
        let line = |words: &[&str]| Line::from_iter(words.iter().map(|word| word.as_bytes().to_vec()));
        // The read comes first, because it succeeds only on a node that follows the current timeline.
        let replies = cluster.send(vec![line(&["HVALS", &key]), line(&["QUORATE", "DIGEST", "ANCESTRY"])])?;
        let [records, ancestry] = &replies[..] else { bail!("the node has not answered") };
        if let Some(why) = records.as_error() {
            bail!("cannot read the key {key}: {why}");
        }

        // Release 0.2.0 replies with an error.
        let inherited = Vec::from_iter(ancestry.as_str().and_then(Span::parse));
        self.check_against(&inherited, "a later takeover or recovery has kept", file)?;

        let replayed = records.as_array().unwrap_or_default().iter().map(|it| Span::parse(it.as_str()?));
        let replayed: Vec<Span> =
            replayed.collect::<Option<_>>().with_context(|| format!("the key {key} is not valid"))?;
        self.check_against(&replayed, "an earlier replay, complete or not, has covered", file)?;

        if self.lost_replays.iter().any(|lost| replayed.iter().any(|span| span.overlaps(lost))) {
            bail!(
                "nothing was applied: the file contains the replay of a file that this cluster has got too. \
                 Find those writes with --list, leave them out with --skip, and add --allow-overlap"
            );
        }
        Ok(())
    }

    /// Fails if the file overlaps with one of the `known` spans. `cause` says why the cluster has those.
    fn check_against(&self, known: &[Span], cause: &str, file: &Path) -> anyhow::Result<()> {
        if !known.iter().any(|span| span.overlaps(&self.span)) {
            return Ok(());
        }
        if known.iter().any(|span| span.contains(&self.span)) {
            bail!(
                "nothing was applied: {cause} all writes of this file. To apply some of them anyway, leave \
                 the others out with --skip, and add --allow-overlap"
            );
        }

        let shared = match shared_writes(known, file)? {
            Some((first, last)) => format!("the writes {first} to {last}"),
            None => "some writes".to_owned(),
        };
        bail!(
            "nothing was applied: {cause} {shared} of this file, whose jobs and stream entries are near its \
             end. Find them with --list, leave them out with --skip, and add --allow-overlap"
        )
    }
}

/// The numbers of the first and the last write whose log entry one of the spans has.
fn shared_writes(known: &[Span], file: &Path) -> anyhow::Result<Option<(u64, u64)>> {
    let mut writes = Writes::open(file)?;
    let mut shared = None;
    let mut is_shared = false;
    while let Some(write) = writes.next()? {
        // Only the first write of an entry has a span.
        if let Some((term, index)) = write.footprint.span.last() {
            is_shared = known.iter().any(|span| span.contains(&Span::of_entry(term, index)));
        }
        if is_shared {
            let (_, last) = shared.get_or_insert((write.number, write.number));
            *last = write.number;
        }
    }
    Ok(shared)
}
