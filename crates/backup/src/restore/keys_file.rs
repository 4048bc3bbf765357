//! `quorate restore --keys-to`: writes the keys as `QUORATE LOAD` commands, for a cluster that no single host
//! can hold.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::path::Path;

use anyhow::Context;
use quorate_env::Env;
use quorate_keyspace::{Keyspace, seal_chunk};
use quorate_replica::recovery::point_in_time::{self, RecoverySource, RecoveryTarget, Remark};
use tempfile::NamedTempFile;

/// A chunk ends when it reaches this size.
const CHUNK_BYTES: usize = 2 << 20;
/// The size of a chunk of queues. They come last and together, so that no job runs before the keys that it
/// uses have arrived.
const QUEUE_CHUNK_BYTES: usize = 128 << 20;

struct ChunkWriter {
    out: BufWriter<NamedTempFile>,
    id: String,
    steps: Vec<u8>,
    chunks: u64,
}

impl ChunkWriter {
    fn add(&mut self, step: &[u8], chunk_bytes: usize) -> io::Result<()> {
        if self.steps.len() + step.len() > chunk_bytes {
            self.end_chunk()?;
        }
        self.steps.extend_from_slice(step);
        Ok(())
    }

    fn end_chunk(&mut self) -> io::Result<()> {
        if self.steps.is_empty() { Ok(()) } else { self.write_chunk() }
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        let chunk = seal_chunk(std::mem::take(&mut self.steps), self.chunks);
        let mut command = Vec::new();
        let number = self.chunks.to_string();
        quorate_resp::encode_command(
            &mut command,
            &[b"QUORATE", &b"LOAD"[..], self.id.as_bytes(), number.as_bytes(), &chunk],
        );
        self.chunks += 1;
        self.out.write_all(&command)
    }

    /// Adds the steps in `file`, each of which follows its length.
    fn add_queues(&mut self, mut file: File, count: usize) -> io::Result<()> {
        file.rewind()?;
        let mut file = io::BufReader::new(file);
        for _ in 0..count {
            let mut length = [0; 8];
            file.read_exact(&mut length)?;
            let mut step = vec![0; u64::from_le_bytes(length) as usize];
            file.read_exact(&mut step)?;
            self.add(&step, QUEUE_CHUNK_BYTES)?;
        }
        Ok(())
    }
}

/// Writes the keys at `moment` to a new file. Returns the rest of the state, which waits for them, and their
/// number. With `reset_ms`, the keys are those of a state whose time was set back to it.
pub(super) fn write(
    env: &Env,
    from: RecoverySource,
    moment: RecoveryTarget,
    reset_ms: Option<u64>,
    path: &Path,
    note: &mut dyn FnMut(Remark),
) -> anyhow::Result<(Keyspace, usize)> {
    anyhow::ensure!(!path.exists(), "--keys-to {}: the file exists; nothing was changed", path.display());
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let out =
        NamedTempFile::new_in(dir).with_context(|| format!("cannot create a file in {}", dir.display()))?;
    let id = format!("{:016x}", env.random.next_u64());
    let mut chunks = ChunkWriter { out: BufWriter::new(out), id, steps: Vec::new(), chunks: 0 };

    // The queues wait in a temporary file until all other keys are written.
    let mut queues = BufWriter::new(tempfile::tempfile_in(dir)?);
    let mut queue_count = 0;
    let mut key_count = 0;
    let mut take_keys = |log: &mut Keyspace| {
        if let Some(now_ms) = reset_ms {
            super::reset_time(log, now_ms);
        }
        log.drain_keys(|step, is_queue| {
            key_count += 1;
            if !is_queue {
                return chunks.add(step, CHUNK_BYTES);
            }
            queue_count += 1;
            queues.write_all(&(step.len() as u64).to_le_bytes())?;
            queues.write_all(step)
        })?;
        chunks.end_chunk()
    };
    let scratch = || Ok(Box::new(tempfile::tempfile_in(dir)?) as _);
    let mut state = point_in_time::state_by_log(env, from, moment, note, &scratch, &mut take_keys)?;
    chunks.add_queues(queues.into_inner()?, queue_count)?;
    chunks.end_chunk()?;

    // An empty chunk marks the end.
    chunks.write_chunk()?;
    state.await_keys(&chunks.id);

    // The file gets its name only when it is complete.
    let file = chunks.out.into_inner().map_err(io::IntoInnerError::into_error)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path).with_context(|| path.display().to_string())?;
    // The restored cluster waits for this file, so its name must be durable first.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()?;

    // The streams of captures have stayed in the state.
    key_count += state.keys();
    Ok((state, key_count))
}
