//! An in-memory file system with paths, built from [`quorate_faultfs`]. It tracks visible and durable state
//! separately, so a [power loss](FileTree::lose_power) keeps the durable state and any part of the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use fastrand::Rng;

use quorate_env::Op;
use quorate_faultfs::{EntryChange, File, FileId, Image, Survival};

/// The kinds of operation that can be made to fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpKind {
    /// `Op::Create`.
    Create,
    /// `Op::Write`.
    Write,
    /// `Op::Sync`.
    Sync,
    /// `Op::SetLen`.
    SetLen,
    /// `Op::Rename`.
    Rename,
    /// `Op::Remove`.
    Remove,
    /// `Op::SyncDir`.
    SyncDir,
    /// `Op::Close`.
    Close,
}

impl OpKind {
    pub(crate) fn of(op: &Op) -> Self {
        match op {
            Op::Create { .. } => Self::Create,
            Op::Write { .. } => Self::Write,
            Op::Sync { .. } => Self::Sync,
            Op::SetLen { .. } => Self::SetLen,
            Op::Rename { .. } => Self::Rename,
            Op::Remove { .. } => Self::Remove,
            Op::SyncDir { .. } => Self::SyncDir,
            Op::Close { .. } => Self::Close,
        }
    }
}

/// A copy of all files below a directory, as a backup or a cloned disk would hold them.
#[derive(Debug, Clone, Default)]
pub struct DirImage {
    /// By path relative to the directory.
    files: BTreeMap<PathBuf, Image>,
    dirs: BTreeSet<PathBuf>,
}

/// The contents of one disk.
#[derive(Debug, Default)]
pub(crate) struct FileTree {
    files: BTreeMap<FileId, File>,
    dirs: BTreeMap<PathBuf, Directory>,
    next_id: FileId,
    /// In bytes; `None` for no limit.
    pub(crate) capacity: Option<u64>,
}

type Directory = quorate_faultfs::Directory<String>;

impl FileTree {
    /// Executes one operation.
    pub(crate) fn apply(&mut self, op: &Op) -> io::Result<()> {
        match op {
            Op::Create { path, len } => self.create(path, *len),
            Op::Write { path, offset, bufs } => self.write(path, *offset, bufs),
            Op::Sync { path } => {
                self.file_mut(path)?.sync();
                Ok(())
            }
            Op::SetLen { path, len } => self.set_len(path, *len),
            Op::Rename { from, to } => self.rename(from, to),
            Op::Remove { path } => self.remove(path),
            Op::SyncDir { path } => {
                let dir = self.dirs.get_mut(path).ok_or(io::ErrorKind::NotFound)?;
                dir.sync();
                self.forget_unreachable();
                Ok(())
            }
            Op::Close { .. } => Ok(()),
        }
    }

    /// The number of changes to a file so far. An fsync that starts now makes these durable.
    pub(crate) fn changes(&self, path: &Path) -> u64 {
        self.file(path).map_or(0, File::changes)
    }

    /// Completes an fsync that started after this number of changes.
    pub(crate) fn sync_up_to(&mut self, path: &Path, changes: u64) -> io::Result<()> {
        self.file_mut(path)?.sync_up_to(changes);
        Ok(())
    }

    /// Applies what a failed or interrupted operation may leave: part of a write, or after a failed fsync,
    /// changes that stay visible and that no later fsync makes durable (R7).
    pub(crate) fn apply_partly(&mut self, op: &Op, rng: &mut Rng) {
        match op {
            Op::Write { path, offset, bufs } => {
                let bytes = concat(bufs);
                let part = bytes.slice(..rng.usize(..=bytes.len()));
                // A write that fails has no effect.
                let _unwritten = self.write(path, *offset, &[part]);
            }
            Op::Sync { path } => {
                if let Ok(file) = self.file_mut(path) {
                    file.fail_sync(rng);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn read(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        Ok(self.file(path)?.read(offset, len).into())
    }

    pub(crate) fn len(&self, path: &Path) -> Option<u64> {
        self.file(path).ok().map(File::len)
    }

    pub(crate) fn list(&self, path: &Path) -> Vec<String> {
        let files = self.dirs.get(path).into_iter().flat_map(|dir| dir.entries().keys().cloned());
        let dirs = self.dirs.keys().filter(|dir| dir.parent() == Some(path)).filter_map(|p| name(p).ok());
        files.chain(dirs).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(crate) fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        for dir in path.ancestors() {
            if self.file(dir).is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
        }
        for dir in path.ancestors() {
            self.dirs.entry(dir.to_owned()).or_default();
        }
        Ok(())
    }

    pub(crate) fn has_dir(&self, path: &Path) -> bool {
        self.dirs.contains_key(path)
    }

    /// Discards some or all unsynced changes.
    pub(crate) fn lose_power(&mut self, rng: &mut Rng) {
        let survival = Survival::draw(rng);
        for file in self.files.values_mut() {
            file.lose_power(survival, rng);
        }
        for dir in self.dirs.values_mut() {
            dir.lose_power(survival, rng);
        }
        self.forget_unreachable();
    }

    /// Flips one bit of a file, in the visible and in the durable contents.
    pub(crate) fn flip_bit(&mut self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let file = self.file_mut(path)?;
        if offset >= file.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.flip_bit(offset, bit);
        Ok(())
    }

    /// Copies the visible contents of all files below `root`.
    pub(crate) fn image(&self, root: &Path) -> DirImage {
        let mut image = DirImage::default();
        for (path, dir) in &self.dirs {
            let Ok(relative) = path.strip_prefix(root) else { continue };
            image.dirs.insert(relative.to_owned());
            for (name, id) in dir.entries() {
                image.files.insert(relative.join(name), self.files[id].image());
            }
        }
        image
    }

    /// Durably replaces everything below `root` with `image`.
    pub(crate) fn restore(&mut self, root: &Path, image: &DirImage) -> io::Result<()> {
        self.dirs.retain(|path, _| !path.starts_with(root));
        self.create_dir(root)?;
        for dir in &image.dirs {
            self.create_dir(&join(root, dir))?;
        }
        for (path, contents) in &image.files {
            let id = self.add_file(File::durable(contents));
            let (dir, name) = self.place_mut(&join(root, path))?;
            dir.change(EntryChange::Link(name, id));
            dir.sync();
        }
        self.forget_unreachable();
        Ok(())
    }

    fn create(&mut self, path: &Path, len: u64) -> io::Result<()> {
        if self.has_dir(path) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        // An old file of this name keeps its identity and loses its contents.
        if self.file(path).is_ok() {
            self.set_len(path, 0)?;
        } else {
            self.place_mut(path)?;
            let id = self.add_file(File::default());
            let (dir, name) = self.place_mut(path)?;
            dir.change(EntryChange::Link(name, id));
        }
        self.set_len(path, len)
    }

    fn write(&mut self, path: &Path, offset: u64, bufs: &[Bytes]) -> io::Result<()> {
        let len: usize = bufs.iter().map(Bytes::len).sum();
        let end = offset.checked_add(len as u64).ok_or(io::ErrorKind::FileTooLarge)?;
        self.check_room(path, end)?;
        let file = self.file_mut(path)?;
        let mut at = offset;
        for bytes in bufs {
            file.write(at, bytes.clone());
            at += bytes.len() as u64;
        }
        Ok(())
    }

    fn set_len(&mut self, path: &Path, len: u64) -> io::Result<()> {
        self.check_room(path, len)?;
        self.file_mut(path)?.set_len(len);
        Ok(())
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let id = self.id(from)?;
        let (source, old) = self.place_mut(from)?;
        if from.parent() == to.parent() {
            source.change(EntryChange::Rename(old, name(to)?, id));
            return Ok(());
        }
        self.place_mut(to)?;
        let (source, old) = self.place_mut(from)?;
        source.change(EntryChange::Unlink(old));
        let (target, new) = self.place_mut(to)?;
        target.change(EntryChange::Link(new, id));
        Ok(())
    }

    fn remove(&mut self, path: &Path) -> io::Result<()> {
        if self.id(path).is_ok() {
            let (dir, name) = self.place_mut(path)?;
            dir.change(EntryChange::Unlink(name));
        }
        Ok(())
    }

    /// The visible size of all files.
    pub(crate) fn used(&self) -> u64 {
        self.files.values().map(File::len).sum()
    }

    fn check_room(&self, path: &Path, len: u64) -> io::Result<()> {
        let Some(capacity) = self.capacity else { return Ok(()) };
        let old = self.len(path).unwrap_or(0);
        if len > old && self.used() + (len - old) > capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn add_file(&mut self, file: File) -> FileId {
        let id = self.next_id;
        self.next_id += 1;
        self.files.insert(id, file);
        id
    }

    fn id(&self, path: &Path) -> io::Result<FileId> {
        let dir = path.parent().and_then(|dir| self.dirs.get(dir));
        let id = dir.and_then(|dir| dir.entries().get(&name(path).ok()?).copied());
        id.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn file(&self, path: &Path) -> io::Result<&File> {
        Ok(&self.files[&self.id(path)?])
    }

    fn file_mut(&mut self, path: &Path) -> io::Result<&mut File> {
        let id = self.id(path)?;
        Ok(self.files.get_mut(&id).expect("an entry names a file"))
    }

    /// The directory of `path` and the name within it.
    fn place_mut(&mut self, path: &Path) -> io::Result<(&mut Directory, String)> {
        let dir = path.parent().and_then(|dir| self.dirs.get_mut(dir));
        Ok((dir.ok_or(io::ErrorKind::NotFound)?, name(path)?))
    }

    /// Frees the files that no directory names, now or after a power loss.
    fn forget_unreachable(&mut self) {
        let named: BTreeSet<FileId> = self.dirs.values().flat_map(Directory::ids).collect();
        self.files.retain(|id, _| named.contains(id));
    }
}

fn concat(bufs: &[Bytes]) -> Bytes {
    match bufs {
        [one] => one.clone(),
        many => Bytes::from(many.concat()),
    }
}

fn name(path: &Path) -> io::Result<String> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    Ok(name.to_string_lossy().into_owned())
}

/// `Path::join`, but without a trailing slash for an empty `relative`.
fn join(root: &Path, relative: &Path) -> PathBuf {
    if relative.as_os_str().is_empty() { root.to_owned() } else { root.join(relative) }
}

#[cfg(test)]
mod tests {
    use quorate_faultfs::SECTOR;

    use super::*;

    fn tree() -> FileTree {
        let mut tree = FileTree::default();
        tree.create_dir(Path::new("/data")).expect("made");
        tree
    }

    fn path(name: &str) -> PathBuf {
        Path::new("/data").join(name)
    }

    fn create(tree: &mut FileTree, name: &str) {
        tree.apply(&Op::Create { path: path(name), len: 0 }).expect("created");
    }

    fn write(tree: &mut FileTree, name: &str, offset: u64, bytes: &[u8]) {
        let bufs = vec![Bytes::copy_from_slice(bytes)];
        tree.apply(&Op::Write { path: path(name).into(), offset, bufs }).expect("written");
    }

    fn sync(tree: &mut FileTree, name: &str) {
        tree.apply(&Op::Sync { path: path(name).into() }).expect("synced");
    }

    fn sync_dir(tree: &mut FileTree) {
        tree.apply(&Op::SyncDir { path: "/data".into() }).expect("synced");
    }

    fn contents(tree: &FileTree, name: &str) -> Option<Bytes> {
        tree.read(&path(name), 0, usize::MAX).ok()
    }

    #[test]
    fn what_is_synced_survives_every_power_loss() {
        for seed in 0..200 {
            let (mut rng, mut tree) = (Rng::with_seed(seed), tree());
            create(&mut tree, "log");
            sync_dir(&mut tree);
            let mut model = Vec::new();
            for _ in 0..rng.usize(1..20) {
                let bytes = vec![rng.u8(1..); rng.usize(1..3 * SECTOR)];
                let at = rng.usize(..=model.len());
                write(&mut tree, "log", at as u64, &bytes);
                model.resize(model.len().max(at + bytes.len()), 0);
                model[at..at + bytes.len()].copy_from_slice(&bytes);
                if rng.u8(..3) == 0 {
                    let len = rng.usize(..=model.len());
                    tree.apply(&Op::SetLen { path: path("log").into(), len: len as u64 }).expect("cut");
                    model.truncate(len);
                }
            }
            sync(&mut tree, "log");
            write(&mut tree, "log", model.len() as u64, &[7; 2000]);
            tree.lose_power(&mut rng);
            let kept = contents(&tree, "log").expect("its directory was synced");
            assert_eq!(kept[..model.len()], model, "seed {seed}");
        }
    }

    #[test]
    fn what_is_not_synced_may_be_kept_lost_or_torn() {
        let (mut kept, mut lost, mut torn) = (0, 0, 0);
        for seed in 0..100 {
            let mut tree = tree();
            create(&mut tree, "log");
            sync(&mut tree, "log");
            sync_dir(&mut tree);
            write(&mut tree, "log", 0, &[7; 4 * SECTOR]);
            tree.lose_power(&mut Rng::with_seed(seed));
            match contents(&tree, "log").expect("its directory was synced") {
                bytes if bytes.is_empty() => lost += 1,
                bytes if bytes == vec![7; 4 * SECTOR] => kept += 1,
                bytes => {
                    assert!(bytes.chunks(SECTOR).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
                    torn += 1;
                }
            }
        }
        assert!(kept > 10 && lost > 10 && torn > 10, "{kept} {lost} {torn}");
    }

    #[test]
    fn entries_need_a_sync_of_their_dir() {
        let (mut created, mut renamed) = (0, 0);
        for seed in 0..100 {
            let (mut rng, mut tree) = (Rng::with_seed(seed), tree());
            create(&mut tree, "old");
            write(&mut tree, "old", 0, b"old");
            sync(&mut tree, "old");
            sync_dir(&mut tree);
            create(&mut tree, "new");
            write(&mut tree, "new", 0, b"new");
            sync(&mut tree, "new");
            tree.apply(&Op::Rename { from: path("new"), to: path("old") }).expect("renamed");
            create(&mut tree, "other");
            tree.lose_power(&mut rng);

            created += u32::from(contents(&tree, "other").is_some());
            let old = contents(&tree, "old").expect("it is one or the other");
            assert!(old == "old" || old == "new", "{old:?}");
            renamed += u32::from(old == "new");
        }
        assert!((10..90).contains(&created) && (10..90).contains(&renamed), "{created} {renamed}");
    }

    #[test]
    fn a_failed_sync_is_not_made_good_by_the_next_one() {
        let mut lost = 0;
        for seed in 0..50 {
            let (mut rng, mut tree) = (Rng::with_seed(seed), tree());
            create(&mut tree, "log");
            sync_dir(&mut tree);
            write(&mut tree, "log", 0, b"unlucky");
            tree.apply_partly(&Op::Sync { path: path("log").into() }, &mut rng);
            sync(&mut tree, "log");
            assert_eq!(contents(&tree, "log").expect("there"), "unlucky");
            tree.lose_power(&mut rng);
            lost += u32::from(contents(&tree, "log").expect("there") != "unlucky");
        }
        assert!((5..45).contains(&lost), "{lost}");
    }

    #[test]
    fn an_image_of_a_dir_is_put_back_elsewhere() {
        let mut tree = tree();
        tree.create_dir(Path::new("/data/inner/deep")).expect("made");
        create(&mut tree, "a");
        create(&mut tree, "inner/b");
        write(&mut tree, "inner/b", 5000, b"deep");
        let image = tree.image(Path::new("/data"));

        let mut other = FileTree::default();
        other.create_dir(Path::new("/else")).expect("made");
        other.apply(&Op::Create { path: "/else/stale".into(), len: 3 }).expect("created");
        other.restore(Path::new("/else"), &image).expect("restored");
        other.lose_power(&mut Rng::with_seed(0));
        assert_eq!(other.list(Path::new("/else")), ["a", "inner"]);
        assert_eq!(other.list(Path::new("/else/inner")), ["b", "deep"]);
        assert_eq!(other.read(Path::new("/else/inner/b"), 5000, 9).expect("there"), "deep");
    }

    #[test]
    fn a_full_disk_takes_no_more_and_gives_room_back() {
        let mut tree = tree();
        tree.capacity = Some(10_000);
        create(&mut tree, "a");
        write(&mut tree, "a", 0, &[1; 9_000]);
        let too_much = Op::Create { path: path("b"), len: 1_001 };
        assert_eq!(tree.apply(&too_much).expect_err("full").kind(), io::ErrorKind::StorageFull);
        write(&mut tree, "a", 0, &[2; 9_000]);
        tree.apply(&Op::SetLen { path: path("a").into(), len: 8_999 }).expect("shorter");
        tree.apply(&too_much).expect("room again");
    }
}
