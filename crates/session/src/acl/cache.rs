//! A copy of the ACL users, cached in a file beside the log.
//!
//! After a restart a node knows its users for certain only once it has caught up, which never happens without a majority. Until then the
//! cached users decide who may query the node's status: operators authenticate as usual, and other clients learn nothing.

use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::config::UserLine;
use quorate_env::{Env, Op, Queue};
use quorate_keyspace::acl::Acl;
use tokio::sync::oneshot;

/// The file name in the data directory. Each line is a user, in the format of ACL LIST.
const FILE: &str = "users";
/// A sanity limit on the file size. The limit on the users themselves is lower.
const BYTES_MAX: u64 = 1 << 30;
const LINE_START: &[u8] = b"user ";

/// The cached users and their file.
pub(super) struct UserCache {
    env: Env,
    path: Arc<Path>,
    users: RefCell<Option<Arc<Acl>>>,
    /// The contents of the file, or of the write in progress.
    text: RefCell<Bytes>,
    is_writing: Cell<bool>,
}

impl UserCache {
    /// Reads the file that an earlier run left in the data directory. Blocks.
    pub(super) fn open(env: Env, dir: &Path) -> Self {
        let path: Arc<Path> = dir.join(FILE).into();
        let text = read(&env, &path).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the cached ACL users: clients cannot authenticate until this node has caught up");
            Bytes::new()
        });
        let users = RefCell::new(parse(&text).map(Arc::new));
        Self { env, path, users, text: RefCell::new(text), is_writing: Cell::new(false) }
    }

    pub(super) fn users(&self) -> Option<Arc<Acl>> {
        self.users.borrow().clone()
    }

    /// Saves the users in the background. While a write is in progress, only the latest version waits.
    pub(super) fn save(self: &Rc<Self>, users: Arc<Acl>) {
        *self.users.borrow_mut() = Some(users);
        if !self.is_writing.replace(true) {
            let this = self.clone();
            tokio::task::spawn_local(async move { this.write().await });
        }
    }

    async fn write(&self) {
        while let Some(text) = self.users().map(|users| text_of(&users)).filter(|t| *t != *self.text.borrow())
        {
            *self.text.borrow_mut() = text.clone();
            if let Err(error) = replace(&self.env, &self.path, text).await {
                tracing::warn!(%error, "cannot write the cached ACL users to the data directory");
                break;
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
    let mut text = Vec::new();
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
