//! The marker of a `quorate recover` that drops entries and has not finished.
//!
//! The recovery cuts the logs in several steps, and replaces an entry by truncating and appending. In
//! between, the directory has a state that the cluster never had. So only the same recovery may use it.
//!
//! The file `recovering` has one line: the name of the copy with the original files, and the recovery point
//! if there is one.

use std::io;
use std::path::{Path, PathBuf};

use quorate_env::{Env, Op};

use super::point_in_time::RecoveryPoint;
use crate::durable::{read_if_present, replace_file};

const FILE: &str = "recovering";

/// A recovery that has begun to change a data directory.
pub(super) struct Unfinished {
    /// The copy of the files from before its first attempt.
    pub(super) copy: PathBuf,
    /// Its recovery point, or an empty text.
    point: String,
}

fn text_of(point: Option<RecoveryPoint>) -> String {
    point.map(|point| point.to_string()).unwrap_or_default()
}

/// Fails if a recovery of this data directory was interrupted. Blocks.
pub fn check_none(env: &Env, dir: &Path) -> io::Result<()> {
    Unfinished::read(env, dir)?.map_or(Ok(()), |unfinished| Err(unfinished.refusal(dir)))
}

impl Unfinished {
    fn read(env: &Env, dir: &Path) -> io::Result<Option<Self>> {
        let remedy = "run `quorate restore` from the dropped-N of the interrupted recovery";
        let Some(bytes) = read_if_present(&*env.disk, &dir.join(FILE), 4096, remedy)? else {
            return Ok(None);
        };

        let text = String::from_utf8_lossy(&bytes);
        let mut words = text.split_whitespace();
        let copy = dir.join(words.next().unwrap_or_default());
        Ok(Some(Self { copy, point: words.next().unwrap_or_default().to_owned() }))
    }

    /// The interrupted recovery to `point`, if there is one. Fails if one to another point was interrupted.
    pub(super) fn to(env: &Env, dir: &Path, point: Option<RecoveryPoint>) -> io::Result<Option<Self>> {
        match Self::read(env, dir)? {
            Some(other) if other.point != text_of(point) => Err(other.refusal(dir)),
            same => Ok(same),
        }
    }

    /// Durably marks the directory. `copy` is the complete copy of its files.
    pub(super) fn begin(
        env: &Env,
        dir: &Path,
        copy: &Path,
        point: Option<RecoveryPoint>,
    ) -> io::Result<Self> {
        let point = text_of(point);
        let line = format!("{} {point}\n", copy.file_name().unwrap_or_default().display());
        replace_file(&*env.disk, &dir.join(FILE), &line.into())?;
        Ok(Self { copy: copy.to_owned(), point })
    }

    /// Durably removes the marker.
    pub(super) fn finish(env: &Env, dir: &Path) -> io::Result<()> {
        env.disk.run(vec![Op::Remove { path: dir.join(FILE) }, Op::SyncDir { path: dir.to_owned() }])
    }

    fn refusal(&self, dir: &Path) -> io::Error {
        let before =
            if self.point.is_empty() { "no --before".to_owned() } else { format!("--before {}", self.point) };
        let text = format!(
            "a recovery of {} was interrupted: repeat `quorate recover --accept-loss` with {before}. The \
             original data is in {}, which `quorate restore` reads",
            dir.display(),
            self.copy.display()
        );
        io::Error::new(io::ErrorKind::InvalidInput, text)
    }
}
