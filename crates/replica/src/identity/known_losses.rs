//! The file `lost-history`: losses of acknowledged writes that no member can stop for, because no member has the writes.
//!
//! Each line is a warning. Status shows them until the operator deletes the file.

use std::io;
use std::path::PathBuf;

use super::Identity;
use crate::durable::write_atomically;

const FILE: &str = "lost-history";
const FILE_BYTES_MAX: usize = 16 << 10;

impl Identity {
    /// Logs a loss and stores it, unless it is known. Blocks.
    pub(crate) fn store_loss(&self, loss: &str) {
        let mut text = self.read_losses();
        if text.lines().any(|known| known == loss) {
            return;
        }
        tracing::error!("{loss}");
        text.extend([loss, "\n"]);
        if text.len() <= FILE_BYTES_MAX
            && let Err(error) = self.write_losses(text)
        {
            tracing::error!(%error, "cannot write {}", self.losses_path().display());
        }
    }

    /// A warning for each stored loss. Blocks.
    pub(super) fn loss_warnings(&self) -> Vec<String> {
        let warning = |loss| {
            format!(
                "node {}: {loss}. See the runbook \"Volume restore\", and then delete {}",
                self.node_id(),
                self.losses_path().display()
            )
        };
        self.read_losses().lines().map(warning).collect()
    }

    fn losses_path(&self) -> PathBuf {
        self.dir().join(FILE)
    }

    fn read_losses(&self) -> String {
        let bytes = self.env.disk.read(&self.losses_path(), 0, FILE_BYTES_MAX).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace(|c: char| c.is_control() && c != '\n', " ")
    }

    fn write_losses(&self, text: String) -> io::Result<()> {
        self.env.disk.run(write_atomically(self.losses_path(), text.into()))
    }
}
