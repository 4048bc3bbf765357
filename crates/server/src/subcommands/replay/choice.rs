//! Chooses the most complete one among the overlapping files that several nodes have written for one fork.
#![allow(clippy::disallowed_methods, reason = "reads the directories that the operator names")]

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use xxhash_rust::xxh3::xxh3_64;

use super::file::Writes;

/// The fields are in the order of their precedence.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    is_complete: bool,
    /// The position of its last write. Files of release 0.2.0 have none.
    end: Option<(u64, u64)>,
    writes: u64,
    path: PathBuf,
    /// Identifies its fork.
    fork: u64,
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
        candidate.writes = write.number;
    }
    Ok(candidate)
}

/// Returns the file to replay, and prints what becomes of each.
pub(super) fn most_complete(paths: &[PathBuf]) -> anyhow::Result<PathBuf> {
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
        return files.pop().context("there is no lost-writes file in these directories");
    }

    let mut candidates = files.iter().map(|file| examine(file)).collect::<anyhow::Result<Vec<_>>>()?;
    candidates.sort();
    let best = candidates.last().expect("there are files");

    // An incomplete file may lack the start of its fork, so it proves no other one.
    let comparable = candidates.iter().filter(|file| file.is_complete == best.is_complete);
    let by_fork = BTreeMap::from_iter(comparable.map(|file| (file.fork, file.path.display().to_string())));
    if by_fork.len() > 1 {
        let names = Vec::from_iter(by_fork.into_values()).join(", ");
        bail!(
            "the files begin with different writes, so they may be from different forks. The most complete \
             one of each: {names}"
        );
    }

    for file in candidates.iter().rev() {
        let outcome = match file {
            _ if file == best => "the most complete file",
            _ if file.fork == best.fork
                && file.end <= best.end
                && (file.is_complete || file.writes <= best.writes) =>
            {
                "not needed"
            }
            _ => {
                "incomplete and not used, but it may have further writes: keep it, and review it with --list"
            }
        };
        writeln!(io::stdout(), "{}: {} writes, {outcome}", file.path.display(), file.writes)?;
    }
    Ok(best.path.clone())
}
