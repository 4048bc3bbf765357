//! An input file that can be read several times: a regular file, or a temporary copy of a pipe. gzip is
//! decompressed on each pass.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use flate2::read::MultiGzDecoder;

use crate::rdb::{self, End, Item};

/// The path that means standard input.
pub(crate) const STDIN: &str = "-";
/// Enough for the header of a tar archive, and for the metadata of an RDB file.
const HEAD_BYTES: u64 = 512;
const GZIP: &[u8] = b"\x1f\x8b";
/// Other compression formats: magic number, name, and a command that decompresses to standard output.
const COMPRESSIONS: [(&[u8], &str, &str); 5] = [
    (b"\x28\xb5\x2f\xfd", "zstd", "zstd -dc"),
    (b"\xfd7zXZ\0", "xz", "xz -dc"),
    (b"BZh", "bzip2", "bzip2 -dc"),
    (b"\x04\x22\x4d\x18", "lz4", "lz4 -dc"),
    (b"PK\x03\x04", "zip", "unzip -p"),
];
/// A diskless transfer ends with this many hexadecimal digits, which `redis-cli --rdb -` leaves in its
/// output.
const EOF_MARK_BYTES: usize = 40;

/// An RDB file or a part of an AOF, possibly gzipped.
pub(crate) struct InputFile {
    /// For messages.
    pub(crate) name: String,
    /// The absolute path. `None` for a pipe.
    pub(crate) path: Option<PathBuf>,
    /// The first bytes, decompressed.
    pub(crate) head: Vec<u8>,
    file: File,
    /// The size when it was opened. What a running server appends later is not read.
    size: u64,
    is_gzip: bool,
}

impl InputFile {
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        let (name, mut file) = if path == Path::new(STDIN) {
            ensure!(!io::stdin().is_terminal(), "standard input is a terminal: pipe a file into the import");
            ("standard input".to_owned(), spool(io::stdin().lock())?)
        } else {
            let name = path.display().to_string();
            let file = File::open(path).with_context(|| format!("cannot open {name}"))?;
            (name, file)
        };
        if !file.metadata()?.is_file() {
            file = spool(file).with_context(|| name.clone())?;
        }
        let path = path.canonicalize().ok().filter(|found| path != Path::new(STDIN) && found.is_file());
        let mut input =
            Self { name, path, head: Vec::new(), size: file.metadata()?.len(), file, is_gzip: false };
        input.read_head()?;
        if input.head.starts_with(GZIP) {
            input.is_gzip = true;
            input.read_head()?;
        }
        input.refuse_containers()?;
        Ok(input)
    }

    fn read_head(&mut self) -> anyhow::Result<()> {
        let mut head = Vec::new();
        self.reader()?.take(HEAD_BYTES).read_to_end(&mut head).with_context(|| self.name.clone())?;
        self.head = head;
        Ok(())
    }

    fn refuse_containers(&self) -> anyhow::Result<()> {
        let name = &self.name;
        if let Some((_, format, tool)) = COMPRESSIONS.iter().find(|(magic, ..)| self.head.starts_with(magic))
        {
            bail!(
                "{name} is compressed with {format}, and only gzip is supported. Use `{tool} FILE | quorate \
                 import -`"
            );
        }
        let is_tar = !self.is_rdb() && !self.is_commands() && self.head.get(257..262) == Some(b"ustar");
        ensure!(!is_tar, "{name} is a tar archive: extract it, and import the RDB file or the AOF directory");
        Ok(())
    }

    /// Whether the file starts with the magic string of an RDB file.
    pub(crate) fn is_rdb(&self) -> bool {
        self.head.starts_with(b"REDIS") || self.head.starts_with(b"VALKEY")
    }

    /// Whether the file starts like an AOF without an RDB preamble.
    pub(crate) fn is_commands(&self) -> bool {
        begins_commands(&self.head)
    }

    /// Whether the RDB metadata has this field with the value 1.
    pub(crate) fn has_flag(&self, field: &str) -> bool {
        let mut is_set = false;
        // The head is only the start of the file, so parsing usually fails after the metadata.
        let _ = rdb::read(&self.head[..], None, |item| {
            is_set |= matches!(item, Item::Aux(name, text) if name == field.as_bytes() && text == b"1");
            Ok(())
        });
        is_set
    }

    /// The decompressed contents from the start. Only one reader can be in use at a time.
    pub(crate) fn reader(&self) -> io::Result<Box<dyn Read + '_>> {
        (&self.file).rewind()?;
        let stored = (&self.file).take(self.size);
        Ok(if self.is_gzip { Box::new(Gunzip(MultiGzDecoder::new(stored))) } else { Box::new(stored) })
    }

    /// Reads the RDB file at the start. [`End::rest`] is empty only if nothing else follows, and the reader
    /// continues after it.
    pub(crate) fn read_rdb(
        &self,
        each: impl FnMut(Item<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<(End, Box<dyn Read + '_>)> {
        let mut reader = self.reader()?;
        let mut end = rdb::read(&mut reader, (!self.is_gzip).then_some(self.size), each)?;
        // This also reaches the end of a gzip stream, where its checksum is verified.
        (&mut reader).take(HEAD_BYTES).read_to_end(&mut end.rest)?;
        if end.rest.len() == EOF_MARK_BYTES && end.rest.iter().all(u8::is_ascii_hexdigit) {
            end.rest.clear();
        }
        Ok((end, reader))
    }
}

/// Whether the bytes begin with a command or an annotation of an AOF.
pub(crate) fn begins_commands(bytes: &[u8]) -> bool {
    matches!(bytes.first(), Some(b'*' | b'#'))
}

/// Copies a pipe into a temporary file that has no name, so that it disappears with the process.
fn spool(mut pipe: impl Read) -> anyhow::Result<File> {
    let copy = tempfile::tempfile().and_then(|mut file| io::copy(&mut pipe, &mut file).map(|_| file));
    copy.with_context(|| {
        format!(
            "cannot copy the input into {}; TMPDIR selects another directory",
            std::env::temp_dir().display()
        )
    })
}

/// A gzip decoder whose errors mention gzip.
struct Gunzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gunzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            io::Error::new(error.kind(), format!("the gzip stream is cut off or damaged: {error}"))
        })
    }
}
