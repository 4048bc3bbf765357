//! Files and directories in memory that lose unsynced changes in a power loss. The simulator's disks and the
//! FUSE disks of `quorate torture` are built from them.
//!
//! A change is visible at once. It is durable only after an fsync: of the file for its contents, and of the
//! directory for its entries. POSIX promises no more.

mod directory;
mod file;

use fastrand::Rng;

pub use directory::{Directory, EntryChange, FileId};
pub use file::{File, Image, SECTOR};

/// Which unsynced changes survive a power loss.
#[derive(Debug, Clone, Copy)]
pub enum Survival {
    /// None.
    None,
    /// All of them.
    All,
    /// Each change is kept, lost or torn, regardless of its order.
    Some,
}

impl Survival {
    /// Chooses at random. Half of all power losses keep some changes.
    pub fn draw(rng: &mut Rng) -> Self {
        [Self::None, Self::All, Self::Some, Self::Some][rng.usize(..4)]
    }
}
