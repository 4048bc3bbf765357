//! Snapshot files as they are read, from a disk or from another node: each piece is checked.

use std::io;

use bytes::{Bytes, BytesMut};
use quorate_env::Env;

use super::{MAGIC, PIECE_BYTES_MAX, READ_BYTES, SnapshotFile};
use crate::other_version::other_version;
use crate::types::SnapshotMeta;
use crate::wire5;

/// Whether the first bytes of `what` are those of a snapshot of another format.
fn check_format(magic: &[u8], what: impl Fn() -> String) -> io::Result<()> {
    let (name, format) = MAGIC.split_at(MAGIC.len() - 1);
    match magic.strip_prefix(name) {
        Some(found) if found != format => Err(other_version(format!(
            "{} has format {}, this version reads {}",
            what(),
            found[0],
            format[0]
        ))),
        _ => Ok(()),
    }
}

/// Checks the bytes of a snapshot file as they pass.
#[derive(Default)]
pub(crate) struct Verifier {
    buf: BytesMut,
    begun: bool,
    ended: bool,
}

impl Verifier {
    /// Checks what has come. An error means that the sender's file is damaged.
    pub(crate) fn check(&mut self, data: &[u8]) -> io::Result<()> {
        self.buf.extend_from_slice(data);
        if !self.begun && self.buf.len() >= MAGIC.len() {
            let magic = self.buf.split_to(MAGIC.len());
            check_format(&magic, || "the snapshot that is sent".to_owned())?;
            if magic != MAGIC.as_slice() {
                return Err(damaged_on_the_way());
            }
            self.begun = true;
        }
        while self.begun && self.buf.len() >= 8 {
            let len = u32::from_le_bytes(self.buf[..4].try_into().expect("four bytes")) as usize;
            let crc = u32::from_le_bytes(self.buf[4..8].try_into().expect("four bytes"));
            if self.ended || len > PIECE_BYTES_MAX {
                return Err(damaged_on_the_way());
            }
            if self.buf.len() < 8 + len {
                break;
            }
            let piece = self.buf.split_to(8 + len);
            if crc32c::crc32c(&piece[8..]) != crc {
                return Err(damaged_on_the_way());
            }
            self.ended = len == 0;
        }
        Ok(())
    }

    /// Whether the file is whole.
    pub(crate) fn finish(&self) -> io::Result<()> {
        if self.ended && self.buf.is_empty() { Ok(()) } else { Err(damaged_on_the_way()) }
    }
}

fn damaged_on_the_way() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the snapshot that was sent is damaged; it was not taken")
}

/// A snapshot being read.
pub(crate) struct Reader {
    env: Env,
    file: SnapshotFile,
    offset: u64,
    buf: BytesMut,
    /// What to do if it is damaged.
    way_out: &'static str,
    /// What the snapshot covers.
    pub(crate) meta: SnapshotMeta,
}

impl Reader {
    /// Begins with what the file covers.
    pub(crate) fn open(env: &Env, file: &SnapshotFile, way_out: &'static str) -> io::Result<Self> {
        Self::open_at(env, file, 0, way_out)
    }

    /// The same of a snapshot that begins within a file.
    pub(crate) fn open_at(
        env: &Env,
        file: &SnapshotFile,
        offset: u64,
        way_out: &'static str,
    ) -> io::Result<Self> {
        let mut r = Self {
            env: env.clone(),
            file: file.clone(),
            offset,
            buf: BytesMut::new(),
            way_out,
            meta: SnapshotMeta { last_log_id: None, last_membership: Default::default() },
        };
        let magic = r.take(MAGIC.len())?;
        check_format(&magic, || format!("snapshot {}", file.path.display()))?;
        if magic != MAGIC.as_slice() {
            return Err(r.damaged("it does not begin as a snapshot"));
        }
        let meta = r.piece()?.ok_or_else(|| r.damaged("it says nothing of what it covers"))?;
        r.meta = wire5::decode(&meta).map_err(|e| {
            other_version(format!(
                "snapshot {} does not say what it covers as here ({e})",
                file.path.display()
            ))
        })?;
        Ok(r)
    }

    /// The file that is read.
    pub(crate) fn file(&self) -> &SnapshotFile {
        &self.file
    }

    /// The next piece of the state; `None` at the end mark.
    pub(crate) fn piece(&mut self) -> io::Result<Option<Bytes>> {
        let head = self.take(8)?;
        let len = u32::from_le_bytes(head[..4].try_into().expect("four bytes")) as usize;
        let crc = u32::from_le_bytes(head[4..].try_into().expect("four bytes"));
        if len > PIECE_BYTES_MAX {
            return Err(self.damaged("a piece has an impossible length"));
        }
        let data = self.take(len)?;
        if crc32c::crc32c(&data) != crc {
            return Err(self.damaged("a piece has a wrong checksum"));
        }
        Ok((len > 0).then_some(data))
    }

    fn take(&mut self, len: usize) -> io::Result<Bytes> {
        while self.buf.len() < len {
            let more = self.env.disk.read(&self.file.path, self.offset, READ_BYTES)?;
            if more.is_empty() {
                return Err(self.damaged("it ends too early"));
            }
            self.offset += more.len() as u64;
            self.buf.extend_from_slice(&more);
        }
        Ok(self.buf.split_to(len).freeze())
    }

    fn damaged(&self, why: &str) -> io::Error {
        let at = self.offset - self.buf.len() as u64;
        let (path, way_out) = (self.file.path.display(), self.way_out);
        let text = format!("snapshot {path} is damaged near offset {at}: {why}. {way_out}");
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}
