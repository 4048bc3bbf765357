//! Exposes a [`Tree`] to the kernel as a FUSE file system.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, InitFlags, KernelConfig, LockOwner, Mode, MountOption, OpenFlags, Owner,
    RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};

use super::tree::{Ino, Tree};

/// The TTL for the kernel's caches. It must cache nothing, because a power loss changes the tree without its
/// knowledge.
const NO_CACHING: Duration = Duration::ZERO;
const BLOCK: u32 = 4096;

/// A tree shared between the FUSE thread and the fault injector.
pub(super) type SharedTree = Arc<Mutex<Tree>>;

pub(super) fn lock(tree: &SharedTree) -> MutexGuard<'_, Tree> {
    tree.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Mounts a tree on an existing directory, for the current user only. Fails without root or without FUSE.
pub(super) fn mount(tree: &SharedTree, dir: &Path) -> io::Result<BackgroundSession> {
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("quorate-torture".into()), MountOption::NoAtime];
    fuser::spawn_mount(FuseFs(Arc::clone(tree)), dir, &config)
}

struct FuseFs(SharedTree);

impl FuseFs {
    fn attributes(tree: &Tree, ino: Ino) -> Result<FileAttr, Errno> {
        let len = tree.stat(ino).map_err(errno)?;
        let (kind, perm, nlink) = match len {
            Some(_) => (FileType::RegularFile, 0o600, 1),
            None => (FileType::Directory, 0o700, 2),
        };
        let (size, epoch) = (len.unwrap_or(0), SystemTime::UNIX_EPOCH);
        Ok(FileAttr {
            ino: INodeNo(ino),
            size,
            blocks: size.div_ceil(512),
            atime: epoch,
            mtime: epoch,
            ctime: epoch,
            crtime: epoch,
            kind,
            perm,
            nlink,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: BLOCK,
            flags: 0,
        })
    }

    /// Runs an operation on the tree, and replies with the attributes of the inode that it returns.
    fn entry(&self, reply: ReplyEntry, act: impl FnOnce(&mut Tree) -> Result<Ino, rustix::io::Errno>) {
        let mut tree = lock(&self.0);
        match act(&mut tree).map_err(errno).and_then(|ino| Self::attributes(&tree, ino)) {
            Ok(attributes) => reply.entry(&NO_CACHING, &attributes, Generation(0)),
            Err(error) => reply.error(error),
        }
    }

    fn empty(&self, reply: ReplyEmpty, act: impl FnOnce(&mut Tree) -> Result<(), rustix::io::Errno>) {
        match act(&mut lock(&self.0)) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(errno(error)),
        }
    }
}

fn errno(error: rustix::io::Errno) -> Errno {
    Errno::from_i32(error.raw_os_error())
}

impl Filesystem for FuseFs {
    /// With asynchronous direct I/O, the kernel would turn the short write of a full disk into `EIO`.
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.entry(reply, |tree| tree.lookup(parent.0, name));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match Self::attributes(&lock(&self.0), ino.0) {
            Ok(attributes) => reply.attr(&NO_CACHING, &attributes),
            Err(error) => reply.error(error),
        }
    }

    /// Only the size is stored. Owners, modes and times are ignored.
    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let mut tree = lock(&self.0);
        let done = changes.size.map_or(Ok(()), |len| tree.set_len(ino.0, len)).map_err(errno);
        match done.and_then(|()| Self::attributes(&tree, ino.0)) {
            Ok(attributes) => reply.attr(&NO_CACHING, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.entry(reply, |tree| tree.make_dir(parent.0, name));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.empty(reply, |tree| tree.remove(parent.0, name));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.empty(reply, |tree| tree.remove(parent.0, name));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if flags.is_empty() {
            self.empty(reply, |tree| tree.rename((parent.0, name), (new_parent.0, new_name)));
        } else {
            reply.error(Errno::EINVAL);
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mut tree = lock(&self.0);
        match tree.create(parent.0, name).map_err(errno).and_then(|ino| Self::attributes(&tree, ino)) {
            Ok(attributes) => {
                reply.created(
                    &NO_CACHING,
                    &attributes,
                    Generation(0),
                    FileHandle(0),
                    FopenFlags::FOPEN_DIRECT_IO,
                );
            }
            Err(error) => reply.error(error),
        }
    }

    /// Direct I/O bypasses the page cache, so every read and write reaches the tree.
    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        match lock(&self.0).open(ino.0) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO),
            Err(error) => reply.error(errno(error)),
        }
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        lock(&self.0).close(ino.0);
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match lock(&self.0).read(ino.0, offset, size as usize) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(errno(error)),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match lock(&self.0).write(ino.0, offset, data) {
            Ok(written) => {
                reply.written(u32::try_from(written).expect("a FUSE request is smaller than 4 GB"))
            }
            Err(error) => reply.error(errno(error)),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        if !mode.is_empty() {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.empty(reply, |tree| {
            let len = tree.stat(ino.0)?.unwrap_or(0);
            tree.set_len(ino.0, len.max(offset.saturating_add(length)))
        });
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.empty(reply, |tree| tree.sync(ino.0));
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.empty(reply, |tree| tree.sync(ino.0));
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let tree = lock(&self.0);
        let mut entries = match tree.entries(ino.0) {
            Ok(entries) => entries,
            Err(error) => return reply.error(errno(error)),
        };
        // Sort by inode number, so that offsets stay valid while entries are added and removed.
        entries.sort_by_key(|(_, ino)| *ino);
        for (name, ino) in entries.into_iter().filter(|(_, ino)| *ino >= offset) {
            let kind = match tree.stat(ino) {
                Ok(Some(_)) => FileType::RegularFile,
                _ => FileType::Directory,
            };
            if reply.add(INodeNo(ino), ino + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = 1 << 28;
        reply.statfs(blocks, blocks, blocks, blocks, blocks, BLOCK, 255, BLOCK);
    }
}
