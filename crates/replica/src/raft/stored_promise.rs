//! The length of this node's lease promise, stored so that a restart with shorter timeouts does not break it
//! (R3).
//!
//! The file has a number of milliseconds and its checksum. It exists only on a node that has promised more
//! than the default timing does.

use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_bus::secret::replace_file;
use quorate_env::{Env, Instant, clock};

use crate::durable::read_if_present;
use crate::timing::Timing;

const FILE: &str = "lease-promise";
const FILE_BYTES_MAX: usize = 64;

/// Records the promise of this run, and returns when the promises of all earlier runs have ended. Blocks.
pub(super) fn renew(env: &Env, dir: &Path, timing: &Timing) -> io::Result<Instant> {
    let path = dir.join(FILE);
    let default_ms = Timing::default().silence_after_restart().as_millis() as u64;
    let own_ms = default_ms.max(timing.silence_after_restart().as_millis() as u64);
    let earlier_ms = read(env, &path)?.unwrap_or(default_ms);
    let earlier_end = Instant::now() + Duration::from_millis(earlier_ms);

    if own_ms > earlier_ms {
        // The longer promise must be durable before this node makes it.
        replace_file(env, &path, encode(own_ms).into())?;
    } else if own_ms < earlier_ms {
        tracing::info!(
            earlier_ms,
            "this node had longer election timeouts, and waits that long before it votes"
        );
        let env = env.clone();
        tokio::spawn(async move {
            // Until then, another restart must find the longer promise.
            clock::sleep_until(earlier_end).await;
            if let Err(error) = replace_file(&env, &path, encode(own_ms).into()) {
                tracing::warn!(%error, "cannot update the file {FILE}: the next start waits as long as this \
                     one");
            }
        });
    }
    Ok(earlier_end)
}

fn encode(ms: u64) -> String {
    format!("{ms} {:08x}\n", crc32c::crc32c(&ms.to_le_bytes()))
}

/// The stored milliseconds, unless the file is missing or damaged. A failed read is an error, because the
/// file may have a longer promise.
fn read(env: &Env, path: &Path) -> io::Result<Option<u64>> {
    let remedy = "keep this node stopped for twice the longest election-timeout-max that it has had, and \
                  then delete the file";
    Ok(read_if_present(&*env.disk, path, FILE_BYTES_MAX, remedy)?.and_then(|bytes| decode(&bytes)))
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let text = str::from_utf8(bytes).ok()?;
    let ms = text.split_once(' ')?.0.parse().ok()?;
    (text == encode(ms)).then_some(ms)
}
