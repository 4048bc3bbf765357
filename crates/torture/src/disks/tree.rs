//! The files and directories of one disk, by inode number.
//!
//! A change is visible immediately, but durable only after an fsync: of the file for its contents, and of the
//! directory for its entries. POSIX guarantees no more, although common file systems do. The simulator's disk
//! follows the same rules.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::{fs, io};

use fastrand::Rng;
use quorate_faultfs::{EntryChange, File, Survival};
use rustix::io::Errno;

type Directory = quorate_faultfs::Directory<OsString>;

/// An inode number.
pub(super) type Ino = u64;
/// The inode number of the root directory in FUSE.
pub(super) const ROOT: Ino = 1;

/// The contents of one disk.
#[derive(Debug)]
pub(super) struct Tree {
    inodes: BTreeMap<Ino, Inode>,
    next: Ino,
    /// The number of open handles per file. An open file survives the removal of its name.
    opened: BTreeMap<Ino, u64>,
    rng: Rng,
    full: bool,
    ignores_sync: bool,
}

#[derive(Debug)]
enum Inode {
    File(File),
    Directory(Directory),
}

impl Tree {
    /// Creates an empty disk. `seed` determines what survives each power loss.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            inodes: BTreeMap::from([(ROOT, Inode::Directory(Directory::default()))]),
            next: ROOT + 1,
            opened: BTreeMap::new(),
            rng: Rng::with_seed(seed),
            full: false,
            ignores_sync: false,
        }
    }

    /// Sets whether writes and file creation fail with ENOSPC.
    pub(super) fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// From now on, a sync succeeds without making anything durable, and a power loss drops all unsynced
    /// changes.
    pub(super) fn ignore_sync(&mut self) {
        self.ignores_sync = true;
    }

    /// Simulates a power loss. Durable data survives, along with a random part of the rest.
    pub(super) fn lose_power(&mut self) {
        let survival = Survival::draw(&mut self.rng);
        let survival = if self.ignores_sync { Survival::None } else { survival };
        for inode in self.inodes.values_mut() {
            match inode {
                Inode::File(file) => file.lose_power(survival, &mut self.rng),
                Inode::Directory(dir) => dir.lose_power(survival, &mut self.rng),
            }
        }
        self.free_unreachable();
    }

    /// Returns the size of a file, or `None` for a directory.
    pub(super) fn stat(&self, ino: Ino) -> Result<Option<u64>, Errno> {
        match self.inodes.get(&ino).ok_or(Errno::NOENT)? {
            Inode::File(file) => Ok(Some(file.len())),
            Inode::Directory(_) => Ok(None),
        }
    }

    pub(super) fn lookup(&self, parent: Ino, name: &OsStr) -> Result<Ino, Errno> {
        self.dir(parent)?.entries().get(name).copied().ok_or(Errno::NOENT)
    }

    /// Returns the names and inode numbers in a directory, sorted by name.
    pub(super) fn entries(&self, ino: Ino) -> Result<Vec<(OsString, Ino)>, Errno> {
        Ok(self.dir(ino)?.entries().iter().map(|(name, ino)| (name.clone(), *ino)).collect())
    }

    /// Creates and opens a file.
    pub(super) fn create(&mut self, parent: Ino, name: &OsStr) -> Result<Ino, Errno> {
        let ino = self.add(parent, name, Inode::File(File::default()))?;
        self.open(ino)?;
        Ok(ino)
    }

    pub(super) fn make_dir(&mut self, parent: Ino, name: &OsStr) -> Result<Ino, Errno> {
        self.add(parent, name, Inode::Directory(Directory::default()))
    }

    pub(super) fn open(&mut self, ino: Ino) -> Result<(), Errno> {
        self.file(ino)?;
        *self.opened.entry(ino).or_default() += 1;
        Ok(())
    }

    pub(super) fn close(&mut self, ino: Ino) {
        let Some(count) = self.opened.get_mut(&ino) else { return };
        *count -= 1;
        if *count == 0 {
            self.opened.remove(&ino);
            self.free_unreachable();
        }
    }

    pub(super) fn read(&self, ino: Ino, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        Ok(self.file(ino)?.read(offset, len))
    }

    /// Returns the number of bytes written. On a full disk, a write is short or fails. That includes writes
    /// to preallocated space, as on a copy-on-write file system.
    pub(super) fn write(&mut self, ino: Ino, offset: u64, bytes: &[u8]) -> Result<usize, Errno> {
        self.file(ino)?;
        let mut taken = bytes.len();
        if self.full {
            taken = if self.rng.bool() { self.rng.usize(..bytes.len().max(1)) } else { 0 };
            if taken == 0 {
                return Err(Errno::NOSPC);
            }
        }
        self.file_mut(ino)?.write(offset, bytes[..taken].to_vec().into());
        Ok(taken)
    }

    pub(super) fn set_len(&mut self, ino: Ino, len: u64) -> Result<(), Errno> {
        if self.full && len > self.file(ino)?.len() {
            return Err(Errno::NOSPC);
        }
        self.file_mut(ino)?.set_len(len);
        Ok(())
    }

    /// fsync of a file or a directory.
    pub(super) fn sync(&mut self, ino: Ino) -> Result<(), Errno> {
        let ignores = self.ignores_sync;
        match self.inodes.get_mut(&ino).ok_or(Errno::NOENT)? {
            _ if ignores => {}
            Inode::File(file) => file.sync(),
            Inode::Directory(dir) => {
                dir.sync();
                self.free_unreachable();
            }
        }
        Ok(())
    }

    /// Removes a file or an empty directory.
    pub(super) fn remove(&mut self, parent: Ino, name: &OsStr) -> Result<(), Errno> {
        let ino = self.lookup(parent, name)?;
        self.check_replaceable(ino)?;
        self.dir_mut(parent)?.change(EntryChange::Unlink(name.to_owned()));
        Ok(())
    }

    /// Renames an entry, replacing an existing target.
    pub(super) fn rename(&mut self, from: (Ino, &OsStr), to: (Ino, &OsStr)) -> Result<(), Errno> {
        let ino = self.lookup(from.0, from.1)?;
        match self.lookup(to.0, to.1) {
            Ok(there) if there == ino => return Ok(()),
            Ok(there) => self.check_replaceable(there)?,
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
        let (old, new) = (from.1.to_owned(), to.1.to_owned());
        if from.0 == to.0 {
            self.dir_mut(from.0)?.change(EntryChange::Rename(old, new, ino));
        } else {
            self.dir_mut(from.0)?.change(EntryChange::Unlink(old));
            self.dir_mut(to.0)?.change(EntryChange::Link(new, ino));
        }
        Ok(())
    }

    /// Flips a bit in the written data of a random file whose path `wanted` accepts. Returns the path and the
    /// offset, or `None` if there is no such data.
    pub(super) fn flip_random_bit(&mut self, wanted: impl Fn(&str) -> bool) -> Option<(String, u64)> {
        let mut files: Vec<(String, Ino)> =
            self.files().into_iter().filter(|(path, _)| wanted(path)).collect();
        self.rng.shuffle(&mut files);
        for (path, ino) in files {
            let (draw, bit) = (self.rng.u64(..), self.rng.u8(..8));
            let Ok(file) = self.file_mut(ino) else { continue };
            let Some(place) = file.offset_of_content(draw) else { continue };
            file.flip_bit(place, bit);
            return Some((path, place));
        }
        None
    }

    /// The paths and contents of the files that `wanted` accepts.
    pub(super) fn contents(&self, wanted: impl Fn(&str) -> bool) -> Vec<(String, Vec<u8>)> {
        let read =
            |(path, ino)| Some((path, self.file(ino).ok().map(|file| file.read(0, file.len() as usize))?));
        self.files().into_iter().filter(|(path, _)| wanted(path)).filter_map(read).collect()
    }

    /// Flips the lowest bit of a byte.
    pub(super) fn flip_bit(&mut self, path: &str, offset: u64) {
        let ino = self.files().into_iter().find(|(name, _)| name == path).map(|(_, ino)| ino);
        ino.and_then(|ino| self.file_mut(ino).ok()).into_iter().for_each(|file| file.flip_bit(offset, 0));
    }

    /// Copies all files into an existing, empty directory.
    pub(super) fn export(&self, to: &Path) -> io::Result<()> {
        for (path, ino) in self.files() {
            let path = to.join(path);
            fs::create_dir_all(path.parent().unwrap_or(to))?;
            if let Ok(file) = self.file(ino) {
                file.export(&mut fs::File::create(&path)?)?;
            }
        }
        Ok(())
    }

    /// Returns all files that have a name, sorted by path.
    fn files(&self) -> Vec<(String, Ino)> {
        let (mut files, mut dirs) = (Vec::new(), vec![(String::new(), ROOT)]);
        while let Some((path, ino)) = dirs.pop() {
            for (name, ino) in self.entries(ino).unwrap_or_default() {
                let path = format!("{path}{}", name.to_string_lossy());
                match self.stat(ino) {
                    Ok(Some(_)) => files.push((path, ino)),
                    _ => dirs.push((path + "/", ino)),
                }
            }
        }
        files.sort();
        files
    }

    fn add(&mut self, parent: Ino, name: &OsStr, inode: Inode) -> Result<Ino, Errno> {
        if self.full {
            return Err(Errno::NOSPC);
        }
        if self.dir(parent)?.entries().contains_key(name) {
            return Err(Errno::EXIST);
        }
        let ino = self.next;
        self.next += 1;
        self.inodes.insert(ino, inode);
        self.dir_mut(parent)?.change(EntryChange::Link(name.to_owned(), ino));
        Ok(ino)
    }

    fn check_replaceable(&self, ino: Ino) -> Result<(), Errno> {
        match self.inodes.get(&ino) {
            Some(Inode::Directory(dir)) if !dir.entries().is_empty() => Err(Errno::NOTEMPTY),
            _ => Ok(()),
        }
    }

    fn file(&self, ino: Ino) -> Result<&File, Errno> {
        match self.inodes.get(&ino).ok_or(Errno::NOENT)? {
            Inode::File(file) => Ok(file),
            Inode::Directory(_) => Err(Errno::ISDIR),
        }
    }

    fn file_mut(&mut self, ino: Ino) -> Result<&mut File, Errno> {
        match self.inodes.get_mut(&ino).ok_or(Errno::NOENT)? {
            Inode::File(file) => Ok(file),
            Inode::Directory(_) => Err(Errno::ISDIR),
        }
    }

    fn dir(&self, ino: Ino) -> Result<&Directory, Errno> {
        match self.inodes.get(&ino).ok_or(Errno::NOENT)? {
            Inode::Directory(dir) => Ok(dir),
            Inode::File(_) => Err(Errno::NOTDIR),
        }
    }

    fn dir_mut(&mut self, ino: Ino) -> Result<&mut Directory, Errno> {
        match self.inodes.get_mut(&ino).ok_or(Errno::NOENT)? {
            Inode::Directory(dir) => Ok(dir),
            Inode::File(_) => Err(Errno::NOTDIR),
        }
    }

    /// Frees the inodes that are not open, and that no directory refers to now or could refer to after a
    /// power loss.
    fn free_unreachable(&mut self) {
        let mut kept: BTreeSet<Ino> = self.opened.keys().copied().collect();
        let mut dirs = vec![ROOT];
        kept.insert(ROOT);
        while let Some(ino) = dirs.pop() {
            let Some(Inode::Directory(dir)) = self.inodes.get(&ino) else { continue };
            dirs.extend(dir.ids().filter(|ino| kept.insert(*ino)));
        }
        self.inodes.retain(|ino, _| kept.contains(ino));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> &OsStr {
        OsStr::new(text)
    }

    fn names(tree: &Tree, ino: Ino) -> Vec<String> {
        let entries = tree.entries(ino).unwrap();
        entries.into_iter().map(|(name, _)| name.to_string_lossy().into_owned()).collect()
    }

    /// Creates a durable directory with a durable, closed file `old` that contains "old".
    fn prepared(seed: u64) -> (Tree, Ino) {
        let mut tree = Tree::new(seed);
        let dir = tree.make_dir(ROOT, name("folder")).unwrap();
        let file = tree.create(dir, name("old")).unwrap();
        tree.write(file, 0, b"old").unwrap();
        tree.close(file);
        for ino in [file, dir, ROOT] {
            tree.sync(ino).unwrap();
        }
        (tree, dir)
    }

    #[test]
    fn an_entry_is_durable_after_a_sync_of_its_dir() {
        let mut seen = BTreeSet::new();
        for seed in 0..40 {
            let (mut tree, dir) = prepared(seed);
            let new = tree.create(dir, name("new")).unwrap();
            tree.write(new, 0, b"new").unwrap();
            tree.sync(new).unwrap();
            tree.rename((dir, name("new")), (dir, name("old"))).unwrap();
            tree.close(new);
            assert_eq!(names(&tree, dir), ["old"]);
            tree.lose_power();
            assert_eq!(names(&tree, ROOT), ["folder"]);
            let content = |of: &str| tree.read(tree.lookup(dir, name(of)).unwrap(), 0, 9).unwrap();
            let all: Vec<(String, Vec<u8>)> =
                names(&tree, dir).into_iter().map(|name| (name.clone(), content(&name))).collect();
            assert!(all.iter().any(|(name, _)| name == "old"), "a rename is atomic: {all:?}");
            seen.insert(all);
        }
        assert!(seen.len() >= 3, "nothing, all and some: {seen:?}");
        let (mut tree, dir) = prepared(1);
        let new = tree.create(dir, name("new")).unwrap();
        tree.sync(dir).unwrap();
        tree.close(new);
        tree.lose_power();
        assert_eq!(names(&tree, dir), ["new", "old"]);
    }

    #[test]
    fn a_dir_that_was_not_synced_may_be_gone_with_all_that_is_in_it() {
        let mut gone = 0;
        for seed in 0..20 {
            let mut tree = Tree::new(seed);
            let dir = tree.make_dir(ROOT, name("folder")).unwrap();
            let file = tree.create(dir, name("file")).unwrap();
            tree.close(file);
            tree.sync(file).unwrap();
            tree.sync(dir).unwrap();
            tree.lose_power();
            gone += usize::from(tree.lookup(ROOT, name("folder")) == Err(Errno::NOENT));
            assert_eq!(tree.stat(file).is_ok(), tree.stat(dir).is_ok());
        }
        assert!((1..20).contains(&gone), "{gone}");
    }

    #[test]
    fn an_open_file_outlives_its_name() {
        let (mut tree, dir) = prepared(1);
        let file = tree.lookup(dir, name("old")).unwrap();
        tree.open(file).unwrap();
        tree.remove(dir, name("old")).unwrap();
        tree.sync(dir).unwrap();
        assert_eq!(tree.read(file, 0, 9).unwrap(), b"old");
        tree.close(file);
        assert_eq!(tree.read(file, 0, 9), Err(Errno::NOENT));
        assert_eq!(tree.remove(ROOT, name("nothing")), Err(Errno::NOENT));
        let _file = tree.create(dir, name("more")).unwrap();
        assert_eq!(tree.remove(ROOT, name("folder")), Err(Errno::NOTEMPTY));
    }

    #[test]
    fn a_full_disk_takes_nothing_and_gives_everything_back() {
        let (mut tree, dir) = prepared(1);
        let file = tree.lookup(dir, name("old")).unwrap();
        tree.set_full(true);
        assert_eq!(tree.create(dir, name("new")), Err(Errno::NOSPC));
        assert_eq!(tree.make_dir(dir, name("new")), Err(Errno::NOSPC));
        assert_eq!(tree.set_len(file, 4), Err(Errno::NOSPC));
        let written: Vec<_> = (0..20).map(|_| tree.write(file, 0, b"older")).collect();
        assert!(written.contains(&Err(Errno::NOSPC)), "{written:?}");
        assert!(written.iter().all(|result| result.is_err() || result.is_ok_and(|n| n < 5)), "{written:?}");
        tree.set_len(file, 1).unwrap();
        tree.remove(dir, name("old")).unwrap();
        tree.set_full(false);
        assert_eq!(tree.create(dir, name("new")).map(|ino| tree.write(ino, 0, b"new")), Ok(Ok(3)));
    }

    #[test]
    fn a_disk_that_ignores_syncs_forgets_what_it_confirmed() {
        for seed in 0..10 {
            let (mut tree, dir) = prepared(seed);
            tree.ignore_sync();
            let file = tree.lookup(dir, name("old")).unwrap();
            tree.write(file, 0, b"new").unwrap();
            tree.create(dir, name("other")).unwrap();
            tree.sync(file).unwrap();
            tree.sync(dir).unwrap();
            tree.lose_power();
            assert_eq!(tree.read(file, 0, 9).unwrap(), b"old");
            assert_eq!(names(&tree, dir), ["old"]);
        }
    }

    #[test]
    fn what_is_there_can_be_copied_out() {
        let (mut tree, dir) = prepared(1);
        let file = tree.lookup(dir, name("old")).unwrap();
        tree.write(file, 10_000, b"far").unwrap();
        tree.set_len(file, 20_000).unwrap();
        let to = tempfile::tempdir().unwrap();
        tree.export(to.path()).unwrap();
        let copy = fs::read(to.path().join("folder/old")).unwrap();
        assert_eq!(copy.len(), 20_000);
        assert_eq!((&copy[..4], &copy[10_000..10_004]), (&b"old\0"[..], &b"far\0"[..]));
        let (path, place) = tree.flip_random_bit(|path| path == "folder/old").unwrap();
        assert_eq!((path.as_str(), place < 10_003), ("folder/old", true));
        assert_ne!(tree.read(file, 0, 20_000).unwrap(), copy);
        assert_eq!(tree.flip_random_bit(|path| path.ends_with("nothing")), None);
    }
}
