//! Scrubbing of the identity file, which a running node can write again from memory (R193).

use std::io;

use super::{FILE_BYTES_MAX, Identity, has_valid_checksum, parse};

impl Identity {
    /// Writes the identity file again if it is missing or damaged. Blocks.
    ///
    /// # Errors
    /// Also if another process has taken the data directory over, which stops this node.
    pub(crate) fn scrub(&self) -> io::Result<()> {
        let (disk, dir) = (&self.env.disk, self.dir());
        disk.check_lock(dir)?;
        match disk.read(&self.path, 0, FILE_BYTES_MAX) {
            Ok(bytes) if has_valid_checksum(&bytes) => {
                let found = parse(&self.path, &bytes)?;
                // Another incarnation or start count means that another process has written the file.
                if (found.incarnation, found.start) == (self.incarnation(), self.start()) {
                    return Ok(());
                }
                let error = io::Error::other(format!("another process has replaced {}", self.path.display()));
                disk.stop_node(&error);
                return Err(error);
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        disk.create_dir(dir)?;
        self.save()?;

        let damage = format_args!("{} is missing or damaged", self.path.display());
        self.integrity.repaired(damage, "it was written again from memory");
        Ok(())
    }
}
