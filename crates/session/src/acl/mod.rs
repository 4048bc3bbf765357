//! ACL checks on this node, against the users in its replica of shard 0.
//!
//! - `cache`: a copy of the users on disk, used until the node has caught up.
//! - `log`: `ACL LOG`.

pub(crate) mod cache;
pub(crate) mod log;

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use quorate_cluster::config::Config;
use quorate_env::Env;
use quorate_keyspace::acl::{Acl, DEFAULT_USER, Denied};
use quorate_keyspace::command::Command;
use quorate_replica::Consensus;

use cache::UserCache;

pub(crate) use cache::{read as read_file, replace as replace_file};
pub(crate) use log::{AclEvent, AclLog, Context};

/// Called with the users before and after a change.
type OnChange = Box<dyn Fn(&Acl, &Acl)>;

/// The node's copy of the ACL. It never borrows the replica, so it can be used while an entry is applied.
pub(crate) struct Access {
    users: RefCell<Arc<Acl>>,
    /// Whether the default user is unrestricted. This is the fast path of every command.
    is_open: Cell<bool>,
    on_change: RefCell<Option<OnChange>>,
    cached: Rc<UserCache>,
    /// Whether the node has applied everything that was committed when it started. Later changes are not
    /// replay.
    has_caught_up: Cell<bool>,
    pub(crate) acl_log: AclLog,
    /// A copy of `users` for other threads.
    pub(crate) published: tokio::sync::watch::Sender<Arc<Acl>>,
}

impl Access {
    /// `dir` is the data directory. Blocks.
    pub(crate) fn new(config: Config, consensus: Consensus, env: Env, dir: &Path) -> Rc<Self> {
        let users = Arc::<Acl>::default();
        Rc::new(Self {
            is_open: Cell::new(users.is_open()),
            published: tokio::sync::watch::Sender::new(users.clone()),
            users: RefCell::new(users),
            on_change: RefCell::default(),
            cached: Rc::new(UserCache::open(env, dir)),
            has_caught_up: Cell::new(false),
            acl_log: AclLog::new(config, consensus),
        })
    }

    /// The users, as of the last entry applied.
    pub(crate) fn users(&self) -> Arc<Acl> {
        self.users.borrow().clone()
    }

    /// The cached users, which apply until the node has caught up. `None` if no users are known.
    pub(crate) fn cached(&self) -> Option<Arc<Acl>> {
        // If the log already has a password and the cache has none, the cache is outdated.
        let is_outdated = |users: &Acl| users.allows_anonymous() && !self.users.borrow().allows_anonymous();
        self.cached.users().filter(|users| !is_outdated(users))
    }

    /// Records that the node has caught up, and starts to keep the cache current.
    pub(crate) fn caught_up(&self) {
        self.has_caught_up.set(true);
        self.cached.save(self.users());
    }

    /// Calls `f` after each change of users.
    pub(crate) fn on_change(&self, f: impl Fn(&Acl, &Acl) + 'static) {
        *self.on_change.borrow_mut() = Some(Box::new(f));
    }

    /// Installs the users as an applied entry has left them.
    pub(crate) fn set_users(&self, users: &Arc<Acl>) {
        self.is_open.set(users.is_open());
        self.published.send_replace(users.clone());
        let before = self.users.replace(users.clone());
        if self.has_caught_up.get() {
            self.cached.save(users.clone());
        }
        if let Some(f) = &*self.on_change.borrow() {
            f(&before, users);
        }
    }

    /// The users to check this user's commands against, or `None` if all commands are permitted.
    pub(crate) fn restrictions(&self, user: u64) -> Option<Arc<Acl>> {
        (user != DEFAULT_USER || !self.is_open.get()).then(|| self.users())
    }

    /// Checks whether the user with this number may run a command.
    pub(crate) fn check(&self, user: u64, command: &'static Command, args: &[&[u8]]) -> Result<(), Denied> {
        if user == DEFAULT_USER && self.is_open.get() {
            return Ok(());
        }
        self.users.borrow().check(user, command, args)
    }
}
