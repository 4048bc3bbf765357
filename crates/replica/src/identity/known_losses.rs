//! The file `lost-history`: losses of acknowledged writes that no member can stop for, because no member has
//! the writes.
//!
//! Each line is a warning. Status shows them until the operator deletes the file.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use super::Identity;
use crate::durable::replace_file;

const FILE: &str = "lost-history";
const FILE_BYTES_MAX: usize = 16 << 10;

/// The lines of the file, so that status reads no disk.
#[derive(Default)]
pub(super) struct KnownLosses {
    text: String,
    /// Only then does a missing file mean that the operator has deleted it.
    is_stored: bool,
}

impl Identity {
    /// Reads the file at startup. A failed read is an error, or the next loss would overwrite the others.
    /// Blocks.
    pub(super) fn load_losses(&self) -> io::Result<()> {
        let bytes = match self.env.disk.read(&self.losses_path(), 0, FILE_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Bytes::new(),
            read => read?,
        };

        let text = String::from_utf8_lossy(&bytes).replace(|c: char| c.is_control() && c != '\n', " ");
        self.known().losses = KnownLosses { is_stored: !text.is_empty(), text };
        Ok(())
    }

    /// Logs a loss and stores it, unless it is known. Blocks.
    pub(crate) fn store_loss(&self, loss: &str) {
        let losses = &mut self.known().losses;
        if losses.text.lines().any(|known| known == loss) {
            return;
        }

        tracing::error!("{loss}");
        if losses.text.len() + loss.len() >= FILE_BYTES_MAX {
            return;
        }

        losses.text.extend([loss, "\n"]);
        match replace_file(&*self.env.disk, &self.losses_path(), &losses.text.clone().into()) {
            Ok(()) => losses.is_stored = true,
            Err(error) => tracing::error!(%error, "cannot write {}", self.losses_path().display()),
        }
    }

    pub(crate) fn warns_of(&self, loss: &str) -> bool {
        self.known().losses.text.lines().any(|known| known == loss)
    }

    /// Ends the warnings if the operator has deleted the file. Blocks, but only while there are warnings.
    pub(crate) fn forget_deleted_losses(&self) {
        let losses = &mut self.known().losses;
        if losses.is_stored && matches!(self.env.disk.len(&self.losses_path()), Ok(None)) {
            *losses = KnownLosses::default();
        }
    }

    pub(super) fn loss_warnings(&self) -> Vec<String> {
        let text = self.known().losses.text.clone();
        let path = self.losses_path();
        let warning = |loss| {
            format!(
                "node {}: {loss}. See the runbook \"Volume restore\", and then delete {}",
                self.node_id(),
                path.display()
            )
        };
        text.lines().map(warning).collect()
    }

    fn losses_path(&self) -> PathBuf {
        self.dir().join(FILE)
    }
}
