//! Refuses a file whose writes the cluster may have already, and one whose jobs a worker could repeat (R196).
//!
//! The cluster has a write if a later fork has kept its log entry, or if an earlier replay has covered that
//! entry. Each replay records its entries in a hash, which outlasts the progress key.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, bail};
use quorate_keyspace::lost_writes::replay::Connection;
use quorate_keyspace::lost_writes::{PROGRESS_KEY, Span};

use super::file::{Line, Write, Writes};

/// The most queues and streams that a message names.
const SHOWN_KEYS: usize = 20;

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
}

/// The span that a command records, if it is the bookkeeping of a replay.
fn recorded_span(line: &Line) -> Option<Span> {
    let [name, key, _, span] = &line[..] else { return None };
    let is_record = name == b"HSET" && key.ends_with(history_key("").as_bytes());
    Span::parse(str::from_utf8(span).ok().filter(|_| is_record)?)
}

impl Summary {
    /// Notes the next write of the file.
    pub(super) fn add(&mut self, write: &Write, is_skipped: bool) {
        self.span.extend(&write.footprint.span);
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
