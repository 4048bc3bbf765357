//! The checksums of the cluster secret in the identity file. They show whether the secret in the data
//! directory is damaged or has been replaced.

use std::io;

use quorate_bus::secret::{self, Secret};
use quorate_log::correct_one_byte;

use super::{Identity, IdentityFile};

impl Identity {
    /// Whether a secret read from the data directory matches a recorded checksum.
    pub fn matches_secret(&self, secret: &Secret) -> bool {
        let stored = self.stored();
        let checksum = Some(secret.checksum());
        stored.secret.is_none() || stored.secret == checksum || stored.next_secret == checksum
    }

    /// Whether this is the node's current secret, or the previous or next one of a rotation.
    pub fn knows_secret(&self, secret: &Secret) -> bool {
        let stored = self.stored();
        [stored.previous_secret, stored.secret, stored.next_secret].contains(&Some(secret.checksum()))
    }

    /// Durably records the secrets of a running node. Blocks.
    pub(crate) fn record_secrets(&self, current: &Secret, next: Option<&Secret>) -> io::Result<()> {
        // Without the lock, the write of the file could undo a concurrent change of another field.
        let mut old = self.stored();
        let secret = Some(current.checksum());
        let next_secret = next.map(Secret::checksum);
        let previous_secret = if secret == old.secret { old.previous_secret } else { old.secret };
        let new = IdentityFile { secret, next_secret, previous_secret, ..old.clone() };
        if new == *old {
            return Ok(());
        }

        new.save(&self.env, &self.path)?;
        *old = new;
        Ok(())
    }

    /// Durably stores the cluster secret in the data directory. Blocks; call it before the node serves.
    pub fn store_secret(&self, secret: &Secret) -> io::Result<()> {
        let dir = self.path.parent().expect("the file is in the data directory");
        if Secret::stored_in(&self.env, dir).ok().flatten().as_ref() != Some(secret) {
            secret.store(&self.env, dir)?;
        }

        if self.stored().secret == Some(secret.checksum()) {
            return Ok(());
        }

        // The secret was replaced while the node was down. Its command line may still name the previous one.
        self.record_secrets(secret, None)
    }

    /// Corrects one wrong byte in the stored cluster secret.
    pub(super) fn repair_secret(&self) -> io::Result<()> {
        let is_valid = |file: &[u8]| Secret::parse(file).is_ok_and(|secret| self.matches_secret(&secret));
        let path = Secret::path(self.dir());
        let Some(file) = secret::read(&self.env, &path)? else { return Ok(()) };

        // Without a recorded checksum, nothing shows which correction is right.
        let has_checksum = self.stored().secret.is_some();
        if !has_checksum || is_valid(&file) {
            return Ok(());
        }

        if let Some(corrected) = correct_one_byte(&file, is_valid)
            && let Ok(secret) = Secret::parse(&corrected)
        {
            secret.store(&self.env, self.dir())?;
            self.integrity.repaired(path.display(), "its checksum has corrected one byte");
        }
        Ok(())
    }
}
