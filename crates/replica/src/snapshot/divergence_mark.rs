//! The file that makes the next start replace the snapshots of a diverged replica (R146).
//!
//! Its first line is a log index, and each further line is a bus address.

use std::io;
use std::path::Path;

use quorate_env::Disk;

/// Release b60eeed parses this many bytes as the index, so the index is padded to them.
const INDEX_DIGITS: usize = 32;
const FILE_BYTES_MAX: usize = 64 << 10;

pub(crate) struct DivergenceMark {
    /// The entry at which the replica differed.
    pub(crate) index: u64,
    /// The nodes outside the majority, which may have diverged too. The others may move to new addresses.
    /// Empty in a file of release b60eeed.
    pub(crate) excluded: Vec<String>,
}

impl DivergenceMark {
    /// `None` if there is no such file. A damaged one still shows that the snapshots are wrong.
    pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Self>> {
        let bytes = match disk.read(path, 0, FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        Ok(Some(Self::parse(&bytes).unwrap_or(Self { index: 0, excluded: Vec::new() })))
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut lines = str::from_utf8(bytes).ok()?.lines();
        Some(Self { index: lines.next()?.parse().ok()?, excluded: lines.map(str::to_owned).collect() })
    }

    pub(super) fn text(&self) -> String {
        format!("{:0INDEX_DIGITS$}\n{}", self.index, self.excluded.join("\n"))
    }
}
