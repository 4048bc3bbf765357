//! Chooses the most complete one among the overlapping files that several nodes have written for one fork.
#![allow(clippy::disallowed_methods, reason = "reads the directories that the operator names")]

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use quorate_keyspace::lost_writes::Span;
use xxhash_rust::xxh3::xxh3_64;

use super::file::Writes;

/// The file to replay.
pub(super) struct Choice {
    pub(super) file: PathBuf,
    /// The files that may have writes which it lacks.
    pub(super) others: Vec<PathBuf>,
}

#[derive(Default)]
struct Candidate {
    is_complete: bool,
    /// The position of its last write. Files of release 0.2.0 have none.
    end: Option<(u64, u64)>,
    writes: u64,
    path: PathBuf,
    /// Identifies its fork.
    fork: u64,
    /// Empty for a file of release 0.2.0.
    span: Span,
}

impl Candidate {
    /// The greatest is the most complete one.
    fn rank(&self) -> (bool, Option<(u64, u64)>, u64, PathBuf) {
        (self.is_complete, self.end, self.writes, self.path.clone())
    }

    /// Whether it is proved to have all writes of another file. A later end proves nothing, because a
    /// recovery can begin a second branch after the same fork.
    fn contains(&self, other: &Self) -> anyhow::Result<bool> {
        if self.span.is_empty() || other.span.is_empty() {
            return begins_with(&self.path, &other.path);
        }
        // The span of an incomplete file has gaps.
        Ok(self.span.contains(&other.span) && (self.is_complete || begins_with(&self.path, &other.path)?))
    }
}

/// Whether the first writes of a file are all the writes of another one.
fn begins_with(file: &Path, prefix: &Path) -> anyhow::Result<bool> {
    let mut writes = Writes::open(file)?;
    let mut prefix = Writes::open(prefix)?;
    while let Some(expected) = prefix.next()? {
        if !writes.next()?.is_some_and(|write| write.lines().eq(expected.lines())) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The file itself, or the lost-writes files in a directory.
fn files_at(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.into()]);
    }
    let entries = path.read_dir().with_context(|| format!("cannot list {}", path.display()))?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| name_of(file).starts_with("lost-writes-") && name_of(file).ends_with(".resp"));
    Ok(files)
}

fn examine(path: &Path) -> anyhow::Result<Candidate> {
    let mut candidate = Candidate {
        is_complete: !name_of(path).contains("-incomplete"),
        path: path.into(),
        ..Candidate::default()
    };
    let mut writes = Writes::open(path)?;
    while let Some(write) = writes.next()? {
        let source = write.footprint.source;
        if write.number == 1 {
            // Without a source, only the same first write shows that two files overlap.
            candidate.fork =
                source.map_or_else(|| xxh3_64(&write.commands.concat().join(&b' ')), |source| source.fork);
        }
        candidate.end = source.map(|source| source.position).or(candidate.end);
        candidate.span.extend(&write.footprint.span);
        candidate.writes = write.number;
    }
    Ok(candidate)
}

/// Fails unless the files are known to be from one fork. The most complete file must be the last.
fn check_one_fork<'a>(files: impl Iterator<Item = &'a Candidate>) -> anyhow::Result<()> {
    let by_fork = BTreeMap::from_iter(files.map(|file| (file.fork, file)));
    if by_fork.len() <= 1 {
        return Ok(());
    }

    let names = Vec::from_iter(by_fork.values().map(|file| file.path.display().to_string())).join(", ");
    let has_new = by_fork.values().any(|file| file.end.is_some());
    let has_old = by_fork.values().any(|file| file.end.is_none() && file.writes > 0);
    if has_new && has_old {
        bail!(
            "the files are from different releases, so the replay cannot tell whether they have the same \
             writes. Compare them with --list. Replay only one file of each fork, because a second one \
             applies their common writes twice. The most complete files: {names}"
        );
    }
    bail!(
        "the files begin with different writes, so they may be from different forks. The most complete one \
         of each: {names}"
    )
}

/// Returns the file to replay, and prints what becomes of each.
pub(super) fn most_complete(paths: &[PathBuf]) -> anyhow::Result<Choice> {
    let mut files = paths.iter().map(|path| files_at(path)).collect::<anyhow::Result<Vec<_>>>()?.concat();

    // The definitions of a removed region overlap with no file of writes.
    let has_definitions = |file: &PathBuf| name_of(file).ends_with("-functions.resp");
    if !files.iter().all(has_definitions) {
        for file in files.extract_if(.., |file| has_definitions(file)) {
            writeln!(
                io::stdout(),
                "{}: functions and search indexes, not used: replay it separately",
                file.display()
            )?;
        }
    }
    if files.len() <= 1 {
        let file = files.pop().context("there is no lost-writes file in these directories")?;
        return Ok(Choice { file, others: Vec::new() });
    }

    let mut candidates = files.iter().map(|file| examine(file)).collect::<anyhow::Result<Vec<_>>>()?;
    candidates.sort_by_cached_key(Candidate::rank);
    let best = candidates.last().expect("there are files");

    // An incomplete file may lack the start of its fork, so it proves no other one.
    check_one_fork(candidates.iter().filter(|file| file.is_complete == best.is_complete))?;

    let mut others = Vec::new();
    for file in candidates.iter().rev() {
        let outcome = if file.path == best.path {
            "the most complete file"
        } else if best.contains(file)? {
            "not needed"
        } else {
            others.push(file.path.clone());
            "not used, but it may have further writes: keep it, and review it with --list"
        };
        writeln!(io::stdout(), "{}: {} writes, {outcome}", file.path.display(), file.writes)?;
    }
    Ok(Choice { file: best.path.clone(), others })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_two_releases_are_not_called_two_forks() {
        let file = |fork, end| Candidate { fork, end, writes: 1, ..Candidate::default() };
        let refusal = |files: [Candidate; 2]| check_one_fork(files.iter()).unwrap_err().to_string();

        assert!(refusal([file(1, None), file(2, Some((1, 1)))]).contains("only one file of each fork"));
        assert!(refusal([file(1, None), file(2, None)]).contains("different forks"));
    }
}
