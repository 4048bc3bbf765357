//! Reads snapshot files from disk or from another node, and verifies each chunk.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use quorate_env::Env;

use super::{CHUNK_BYTES_MAX, CHUNK_HEADER_BYTES, MAGIC, READ_BYTES, SnapshotFile};
use crate::codec::unsupported_version::other_version;
use crate::codec::v5;
use crate::types::SnapshotMeta;

/// Fails if `magic` is that of a snapshot in another format version. `what` names the snapshot.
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

/// What precedes the data of a chunk.
struct ChunkHeader {
    len: usize,
    crc: u32,
}

impl ChunkHeader {
    /// `bytes` has at least [`CHUNK_HEADER_BYTES`].
    fn parse(mut bytes: &[u8]) -> Self {
        let len = bytes.get_u32_le() as usize;
        let crc = bytes.get_u32_le();
        Self { len, crc }
    }
}

/// The checksum of a chunk whose data arrives in parts.
struct PartialChunk {
    header: ChunkHeader,
    received: usize,
    crc: u32,
}

impl PartialChunk {
    fn new(header: ChunkHeader) -> Self {
        Self { header, received: 0, crc: 0 }
    }

    /// Takes as much of `data` as belongs to the chunk, and returns that length.
    fn push(&mut self, data: &[u8]) -> usize {
        let len = data.len().min(self.header.len - self.received);
        self.crc = crc32c::crc32c_append(self.crc, &data[..len]);
        self.received += len;
        len
    }

    fn is_complete(&self) -> bool {
        self.received == self.header.len
    }

    fn is_intact(&self) -> bool {
        self.is_complete() && self.crc == self.header.crc
    }
}

/// Verifies a snapshot file while it is streamed.
#[derive(Default)]
pub(crate) struct Verifier {
    /// The bytes that do not form the magic or a whole header yet.
    buf: BytesMut,
    /// The chunk whose data is arriving. Its data is not kept, because a damaged length could be huge.
    chunk: Option<PartialChunk>,
    /// Whether the magic has been verified.
    begun: bool,
    /// Whether the end mark has been verified. Nothing may follow it.
    ended: bool,
}

impl Verifier {
    /// Verifies the next bytes. An error means that the sender's file is damaged.
    pub(crate) fn check(&mut self, data: &[u8]) -> io::Result<()> {
        self.buf.extend_from_slice(data);

        if !self.begun && self.buf.len() >= MAGIC.len() {
            let magic = self.buf.split_to(MAGIC.len());
            check_format(&magic, || "the received snapshot".to_owned())?;
            if magic != MAGIC.as_slice() {
                return Err(damaged_in_transfer());
            }
            self.begun = true;
        }

        while self.begun {
            let chunk = match &mut self.chunk {
                Some(chunk) => chunk,
                None if self.buf.len() < CHUNK_HEADER_BYTES => break,
                None if self.ended => return Err(damaged_in_transfer()),
                none => {
                    none.insert(PartialChunk::new(ChunkHeader::parse(&self.buf.split_to(CHUNK_HEADER_BYTES))))
                }
            };
            let taken = chunk.push(&self.buf);
            self.buf.advance(taken);
            if !chunk.is_complete() {
                break;
            }

            if !chunk.is_intact() {
                return Err(damaged_in_transfer());
            }
            self.ended = chunk.header.len == 0;
            self.chunk = None;
        }
        Ok(())
    }

    /// Checks that the file is complete.
    pub(crate) fn finish(&self) -> io::Result<()> {
        if self.ended && self.buf.is_empty() { Ok(()) } else { Err(damaged_in_transfer()) }
    }
}

fn damaged_in_transfer() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the received snapshot is damaged and was discarded")
}

/// A snapshot being read.
pub(crate) struct Reader {
    env: Env,
    file: SnapshotFile,
    offset: u64,
    buf: BytesMut,
    /// Advice for the operator if the file is damaged.
    advice: &'static str,
    /// The snapshot's last entry and membership.
    pub(crate) meta: SnapshotMeta,
}

impl Reader {
    /// Opens a snapshot and reads its metadata.
    pub(crate) fn open(env: &Env, file: &SnapshotFile, advice: &'static str) -> io::Result<Self> {
        Self::open_at(env, file, 0, advice)
    }

    /// Opens a snapshot that starts at `offset` within a file.
    pub(crate) fn open_at(
        env: &Env,
        file: &SnapshotFile,
        offset: u64,
        advice: &'static str,
    ) -> io::Result<Self> {
        let mut reader = Self {
            env: env.clone(),
            file: file.clone(),
            offset,
            buf: BytesMut::new(),
            advice,
            meta: SnapshotMeta { last_log_id: None, last_membership: Default::default() },
        };

        let magic = reader.take(MAGIC.len())?;
        check_format(&magic, || format!("snapshot {}", file.path.display()))?;
        if magic != MAGIC.as_slice() {
            return Err(reader.damaged("it does not start like a snapshot"));
        }

        let meta = reader.next_chunk()?.ok_or_else(|| reader.damaged("it has no metadata"))?;
        // The checksum is valid, so metadata that cannot be decoded is not damage.
        reader.meta = v5::decode(&meta).map_err(|e| {
            other_version(format!("the metadata of snapshot {} cannot be decoded ({e})", file.path.display()))
        })?;
        Ok(reader)
    }

    /// The file that is being read.
    pub(crate) fn file(&self) -> &SnapshotFile {
        &self.file
    }

    /// The next chunk, or `None` at the end mark.
    pub(crate) fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        let header = self.take(CHUNK_HEADER_BYTES)?;
        let ChunkHeader { len, crc } = ChunkHeader::parse(&header);
        if len > CHUNK_BYTES_MAX && !self.is_intact_ahead(ChunkHeader { len, crc })? {
            return Err(self.damaged("a chunk has an invalid length"));
        }

        let data = self.take(len)?;
        if crc32c::crc32c(&data) != crc {
            return Err(self.damaged("a chunk has a wrong checksum"));
        }
        Ok((len > 0).then_some(data))
    }

    /// Whether the data of this chunk follows. Keeps none of it in memory, because a damaged length could be
    /// huge.
    fn is_intact_ahead(&self, header: ChunkHeader) -> io::Result<bool> {
        let mut chunk = PartialChunk::new(header);
        let mut offset = self.offset - self.buf.len() as u64;
        while !chunk.is_complete() {
            let data = self.env.disk.read(&self.file.path, offset, READ_BYTES)?;
            if data.is_empty() {
                break;
            }
            offset += chunk.push(&data) as u64;
        }
        Ok(chunk.is_intact())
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
        let path = self.file.path.display();
        let advice = self.advice;
        let separator = if advice.is_empty() { "" } else { ". " };
        let text = format!("snapshot {path} is damaged near offset {at}: {why}{separator}{advice}");
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}

#[cfg(test)]
mod tests {
    use super::super::put_chunk;
    use super::*;

    /// A file as the earlier releases wrote it for a huge key.
    fn file_with_oversized_chunk() -> BytesMut {
        let meta = SnapshotMeta { last_log_id: None, last_membership: Default::default() };
        let mut file = BytesMut::from(&MAGIC[..]);
        put_chunk(&mut file, &v5::encode(&meta));
        put_chunk(&mut file, &vec![7; CHUNK_BYTES_MAX + 1]);
        put_chunk(&mut file, &[]);
        file
    }

    fn verify(file: &[u8]) -> io::Result<()> {
        let mut verifier = Verifier::default();
        let (head, rest) = file.split_at(100);
        head.chunks(3).chain(rest.chunks(READ_BYTES)).try_for_each(|part| verifier.check(part))?;
        verifier.finish()
    }

    fn first_chunk_len(file: &[u8]) -> io::Result<usize> {
        let (env, dir) = (quorate_env::real::env()?, tempfile::tempdir()?);
        let stored = SnapshotFile { path: dir.path().join("snapshot").into(), bytes: file.len() as u64 };
        env.disk
            .run(crate::durable::write_atomically(stored.path.to_path_buf(), Bytes::copy_from_slice(file)))?;
        Ok(Reader::open(&env, &stored, "")?.next_chunk()?.map_or(0, |chunk| chunk.len()))
    }

    #[test]
    fn an_oversized_chunk_is_read_if_its_checksum_is_valid() {
        let mut file = file_with_oversized_chunk();
        verify(&file).unwrap();
        assert_eq!(first_chunk_len(&file).unwrap(), CHUNK_BYTES_MAX + 1);

        let cut = &file[..CHUNK_BYTES_MAX];
        assert!(verify(cut).is_err() && first_chunk_len(cut).is_err());

        file[CHUNK_BYTES_MAX] ^= 1;
        assert!(verify(&file).is_err() && first_chunk_len(&file).is_err());
    }
}
