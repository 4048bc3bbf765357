//! A copy of the ACL users, cached in a file beside the log.
//!
//! After a restart a node knows its users for certain only once it has caught up, which never happens without
//! a majority. Until then the cached users decide who may query the node's status: operators authenticate as
//! usual, and other clients learn nothing.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::config::UserLine;
use quorate_env::{Env, Op, Queue, clock};
use quorate_keyspace::acl::Acl;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_128;

/// The file name in the data directory. Each line is a user, in the format of ACL LIST.
const FILE: &str = "users";
/// A sanity limit on the file size. The limit on the users themselves is lower.
const BYTES_MAX: u64 = 1 << 30;
const LINE_START: &[u8] = b"user ";
/// A file of more than `SMALL_BYTES` is rewritten at no more than this rate.
const BYTES_PER_MS: usize = 2 << 10;
const SMALL_BYTES: usize = 16 << 10;
/// The pause after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The cached users and their file.
pub(super) struct UserCache {
    env: Env,
    path: Arc<Path>,
    users: RefCell<Option<Arc<Acl>>>,
    /// The hash of the file, or of the write in progress. The text itself would double the memory of the
    /// users.
    digest: Cell<u128>,
    /// The users have changed since the last write began.
    is_outdated: Cell<bool>,
    is_writing: Cell<bool>,
}

impl UserCache {
    /// Reads the file that an earlier run left in the data directory. Blocks.
    pub(super) fn open(env: Env, dir: &Path) -> Self {
        let path: Arc<Path> = dir.join(FILE).into();
        let text = read(&env, &path).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the cached ACL users: clients cannot authenticate until this \
                 node has caught up");
            Bytes::new()
        });
        let users = RefCell::new(parse(&text).map(Arc::new));
        let digest = Cell::new(xxh3_128(&text));
        Self { env, path, users, digest, is_outdated: Cell::new(false), is_writing: Cell::new(false) }
    }

    pub(super) fn users(&self) -> Option<Arc<Acl>> {
        self.users.borrow().clone()
    }

    /// Saves the users in the background. While a write is in progress, only the latest version waits.
    pub(super) fn save(self: &Rc<Self>, users: Arc<Acl>) {
        *self.users.borrow_mut() = Some(users);
        self.is_outdated.set(true);
        if !self.is_writing.replace(true) {
            let this = self.clone();
            tokio::task::spawn_local(async move { this.write().await });
        }
    }

    async fn write(&self) {
        while self.is_outdated.replace(false) {
            let Some(text) = self.users().map(|users| text_of(&users)) else { break };
            let (digest, bytes) = (xxh3_128(&text), text.len());
            if self.digest.replace(digest) == digest {
                continue;
            }
            if let Err(error) = replace(&self.env, &self.path, text).await {
                tracing::warn!(%error, "cannot write the cached ACL users to the data directory: retrying");
                // The old users must not apply after a restart. Without the file, nobody is admitted.
                let remove = vec![Op::Remove { path: self.path.to_path_buf() }];
                self.env.disk.submit(Queue::Snapshot, remove, Box::new(drop));
                self.digest.set(xxh3_128(&[]));
                self.is_outdated.set(true);
                clock::sleep(RETRY_DELAY).await;
                continue;
            }

            // A write costs the size of all users, so the changes of a pause share the next one (R216).
            if bytes > SMALL_BYTES {
                clock::sleep(Duration::from_millis((bytes / BYTES_PER_MS) as u64)).await;
            }
        }
        self.is_writing.set(false);
    }
}

/// The contents of a small file; empty if it does not exist. Blocks.
pub(crate) fn read(env: &Env, path: &Path) -> io::Result<Bytes> {
    match env.disk.len(path)? {
        Some(bytes @ 1..=BYTES_MAX) => env.disk.read(path, 0, usize::try_from(bytes).unwrap_or(0)),
        None | Some(0) => Ok(Bytes::new()),
        Some(_) => Err(io::Error::other(format!("{} is larger than {BYTES_MAX} bytes", path.display()))),
    }
}

/// Replaces a file atomically and durably.
pub(crate) async fn replace(env: &Env, path: &Arc<Path>, text: Bytes) -> io::Result<()> {
    let new: Arc<Path> = path.with_extension("new").into();
    let dir = path.parent().unwrap_or(path).to_path_buf();
    let ops = vec![
        Op::Create { path: new.to_path_buf(), len: 0 },
        Op::Write { path: new.clone(), offset: 0, bufs: vec![text] },
        Op::Sync { path: new.clone() },
        Op::Close { path: new.clone() },
        Op::Rename { from: new.to_path_buf(), to: path.to_path_buf() },
        Op::SyncDir { path: dir },
    ];
    let (tx, rx) = oneshot::channel();
    env.disk.submit(Queue::Snapshot, ops, Box::new(move |result| drop(tx.send(result))));
    rx.await.map_err(|_| io::Error::other("the disk was closed"))?
}

fn text_of(users: &Acl) -> Bytes {
    // A buffer that doubles could take twice the memory of the users.
    let mut text = Vec::with_capacity(users.iter().map(|user| user.line().len() + 1).sum());
    for user in users.iter() {
        text.extend(user.line());
        text.push(b'\n');
    }
    text.into()
}

/// `None` if the file is empty or malformed, for example if another version wrote it. No user is known then.
fn parse(text: &[u8]) -> Option<Acl> {
    let mut users = Acl::default();
    for line in text.strip_suffix(b"\n")?.split(|byte| *byte == b'\n') {
        UserLine::parse(line.strip_prefix(LINE_START)?).ok()?.apply_to(&mut users).ok()?;
    }
    Some(users)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_the_same_when_they_are_read_again() {
        let hash = quorate_cluster::config::password_hash(b"secret");
        let mut users = Acl::default();
        let password = format!("#{hash}");
        users.set(b"default", &[b"resetpass", password.as_bytes()], false).unwrap();
        users.set(b"app", &[b"on", b"nopass", b"~a*", b"+@read", b"(~b* +set)", b"(%R~c*)"], false).unwrap();
        users.set(b"of\xffbytes", &[b"off"], true).unwrap();
        let text = text_of(&users);
        let again = parse(&text).expect("serialized users parse");
        assert_eq!(text_of(&again), text);
        assert!(!again.allows_anonymous() && again.get(b"app").is_some_and(|app| app.takes_any_password()));
        assert!(parse(&text_of(&Acl::default())).is_some_and(|users| users.allows_anonymous()));
    }

    #[test]
    fn a_malformed_file_yields_no_users() {
        for text in
            ["", "user", "user default on nopass", "user default nonsense\n", "user app on (~a\n", "\n"]
        {
            assert!(parse(text.as_bytes()).is_none(), "{text:?}");
        }
    }
}
