//! Applies cluster-wide settings (parameters and users) that the operator has changed in the configuration
//! file or the environment.
//!
//! A start compares three values: the setting at the last start, the setting now, and the value in the
//! cluster. An unchanged setting does nothing, so a restart never undoes CONFIG SET or ACL SETUSER. A changed
//! setting is applied unless a command has changed the cluster's value, too. Every change that is not applied
//! raises a warning.
//!
//! Equal values do not show that another node has applied the same change, and a command has undone it. So a
//! node that applies a change leaves a marker in the log. A node that has missed that marker applies nothing.

mod record;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::config::{Config, Mutability, PARAMETERS, Scope, find, password_hash};
use quorate_env::{Env, clock};
use quorate_keyspace::acl::Acl;
use tokio::sync::Mutex;

use super::initial::{
    DEFAULT_USER, configured_parameters, configured_users, logged_value, write, write_user,
};
use super::{PASSWORD, replicated_command};
use crate::acl::{read_file, replace_file};
use crate::node::Node;
use record::{Action, Entry, Record};

/// The record, in the data directory.
const FILE: &str = "configured";
/// Precedes the name of a user in the name of a setting.
const USER_PREFIX: &str = "user ";
/// The name of the entry whose `configured` is the number of the next new user, as this node last saw it.
const NEXT_USER: &str = "next-user";
/// The replicated setting with the log index at which a node last applied a change of its configuration. Also
/// the name of the entry whose `configured` is that index, as this node last saw it.
const LAST_APPLIED: &str = "configuration-applied";
/// Beyond this many entries, users that are not configured are not recorded.
const RECORD_MAX: usize = 10_000;
/// Nor are users with a longer name, because the record outlives them and no limit of `maxmemory` covers it.
const RECORDED_NAME_BYTES_MAX: usize = 256;
/// How often the values of the cluster are compared with the record.
const INTERVAL: Duration = Duration::from_secs(1);

/// Where the settings of a node come from.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// Parameters that the command line sets. They apply only when the cluster is created.
    pub command_line: Vec<&'static str>,
    /// Parameters whose changes are reported and not applied (`--keep`).
    pub kept: Vec<&'static str>,
    /// Whether the configuration file was written after the last start. It matters only if that start left no
    /// record.
    pub is_file_newer: bool,
}

/// The cluster-wide settings in this node's configuration, with the record of the last start.
pub struct Configured {
    env: Env,
    path: Arc<Path>,
    sources: Sources,
    /// The settings of this start, by name.
    values: BTreeMap<String, String>,
    /// `None` if no start has written a record yet.
    record: RefCell<Option<Record>>,
    /// The contents of the file.
    saved: Mutex<String>,
    /// The last write has failed, so the file may have other contents than `saved`.
    is_unsaved: Cell<bool>,
    /// Why changes were not applied, by name of the setting.
    warnings: RefCell<BTreeMap<String, String>>,
}

impl Configured {
    /// Reads the record of the last start. Blocks.
    ///
    /// # Errors
    /// If the record cannot be read. A start without it would take every change for an old setting.
    pub fn open(env: Env, data_dir: &Path, config: &Config, mut sources: Sources) -> io::Result<Self> {
        let path: Arc<Path> = data_dir.join(FILE).into();
        let text = read_file(&env, &path).map_err(|error| {
            let advice = "Start the node again. If the error persists, replace the file with an empty one";
            io::Error::new(
                error.kind(),
                format!("cannot read the settings of the last start: {error}. {advice}"),
            )
        })?;
        let record = record::parse(&text);
        // After the loss of a record, any setting may have changed, also outside the configuration file.
        sources.is_file_newer |= record.is_none() && env.disk.len(&path)?.is_some();
        let saved = Mutex::new(record.as_ref().map(record::to_text).unwrap_or_default());
        let parameters = configured_parameters(config)
            .into_iter()
            .map(|(name, value)| (name.to_owned(), logged_value(name, value)));
        let made = Values::of(config, &configured_users(config));
        let users = config.users().into_iter().map(|user| {
            let name = user_setting(&user.name);
            let line = made.get(&name).to_owned();
            (name, line)
        });
        let values = parameters.chain(users).collect();
        Ok(Self {
            env,
            path,
            sources,
            values,
            record: RefCell::new(record),
            saved,
            is_unsaved: Cell::new(false),
            warnings: RefCell::default(),
        })
    }

    /// The settings that are tracked. A line for the default user takes the place of `requirepass`.
    fn names(&self, config: &Config) -> BTreeSet<String> {
        let has_default = self.values.contains_key(&user_setting(DEFAULT_USER));
        let mut names: BTreeSet<String> = parameters(config).map(|(name, _)| name).collect();
        names.extend(self.values.keys().cloned());
        let record = self.record.borrow();
        names.extend(
            record.iter().flat_map(Record::keys).filter(|name| name.starts_with(USER_PREFIX)).cloned(),
        );
        names.retain(|name| {
            !(self.sources.command_line.contains(&&**name) || has_default && name == PASSWORD)
        });
        names
    }

    /// Whether the cluster has the configured value. The default user may have further passwords.
    fn is_in_force(&self, name: &str, present: &str) -> bool {
        self.values.get(name).is_some_and(|value| {
            value == present || name == PASSWORD && present.split(' ').any(|hash| hash == value)
        })
    }

    async fn reconcile(&self, node: &Node) {
        let (last, defaults) =
            (self.record.borrow().clone(), Values::of(&Config::default(), &Acl::default()));
        let mut present = Values::of_cluster(node);
        // A node that has just joined has changed nothing. Without a record, a newer file may or may not
        // differ from the last one.
        let may_be_changed = self.sources.is_file_newer && !node.replica.consensus().identity().is_new();
        let mut record = Record::new();
        let has_missed_user = last.as_ref().is_some_and(|last| has_missed_user(last, &node.access.users()));
        let has_missed_change = last.as_ref().is_some_and(|last| {
            last.get(LAST_APPLIED).and_then(|entry| entry.configured.clone()) != last_applied(node)
        });
        let do_users_fit = node.config.check_users().is_ok();
        let mut has_applied = false;
        for name in self.names(&node.config) {
            // Of users beyond the limits, none is created, rather than the first ones. The node has warned of
            // it.
            if !do_users_fit && name.starts_with(USER_PREFIX) && present.get(&name).is_empty() {
                record.extend(
                    last.as_ref().and_then(|last| last.get(&name).cloned()).map(|entry| (name, entry)),
                );
                continue;
            }
            let default = digest(defaults.get(&name));
            let configured = self.values.get(&name).map(|value| digest(value));
            let mut entry = match &last {
                Some(last) => last.get(&name).cloned().unwrap_or_else(|| {
                    // A new user may be the one that a command has deleted while this node was down.
                    let is_in_doubt = has_missed_user && name.starts_with(USER_PREFIX);
                    Entry { base: (!is_in_doubt).then(|| default.clone()), ..Entry::default() }
                }),
                None => {
                    Entry { configured: configured.clone(), is_pending: may_be_changed, ..Entry::default() }
                }
            };
            let before = present.get(&name).to_owned();
            let warning = match entry.action(configured.as_ref(), &digest(&before)) {
                _ if self.is_in_force(&name, &before) => None,
                Action::Nothing => None,
                Action::Removed if digest(&before) == default => None,
                Action::Removed => Some(format!(
                    "{name} was removed from the configuration of this node, and the cluster keeps its \
                     value: change it with {}, or restart this node to accept it",
                    command_for(&name)
                )),
                Action::Conflict => {
                    Some(not_applied(&name, "a command or another node may have set the cluster's value"))
                }
                Action::Apply if has_missed_change => {
                    // Without a base, the next start does not apply it either.
                    entry.base = None;
                    Some(not_applied(&name, "a command may have undone this change while the node was down"))
                }
                Action::Apply if node.shards.has_outdated_log() && self.check(node, &name).is_ok() => {
                    // Nothing was applied yet. The cluster's values may change during the wait, so all
                    // settings are compared again.
                    node.shards.wait_for_all_logs(&name).await;
                    self.warnings.borrow_mut().clear();
                    return Box::pin(self.reconcile(node)).await;
                }
                Action::Apply => {
                    let applied = self.apply(node, &name).await;
                    has_applied |= applied.is_ok();
                    present = Values::of_cluster(node);
                    applied.err()
                }
            };
            let now = Some(digest(present.get(&name)));
            let is_base = now == entry.base || now == configured.clone().or(Some(default.clone()));
            let is_pending = warning.is_some() && configured.is_some();
            if let Some(warning) = warning {
                tracing::warn!("{warning}");
                self.warnings.borrow_mut().insert(name.clone(), warning);
            }
            let entry = Entry { configured, rewritten: None, base: now.filter(|_| is_base), is_pending };
            // A user that is no longer configured is tracked only until its warning ends.
            let is_forgotten = entry.configured.is_none() && !self.warnings.borrow().contains_key(&name);
            if !(name.starts_with(USER_PREFIX) && is_forgotten) {
                record.insert(name, entry);
            }
        }
        *self.record.borrow_mut() = Some(record);
        if has_applied {
            mark_applied(node).await;
        }
    }

    /// Applies the users that the cluster has refused. A newer cluster version may have the commands that
    /// their rules name.
    async fn retry_users(&self, node: &Node) {
        let (record, present) = (self.record.borrow().clone().unwrap_or_default(), Values::of_cluster(node));
        for (name, entry) in record.iter().filter(|(name, _)| name.starts_with(USER_PREFIX)) {
            if matches!(entry.action(entry.configured.as_ref(), &digest(present.get(name))), Action::Apply)
                && self.warnings.borrow().contains_key(name)
            {
                match self.apply(node, name).await {
                    Ok(()) => mark_applied(node).await,
                    Err(warning) => tracing::warn!("{warning}"),
                }
            }
        }
    }

    /// Checks that a start may change a setting. The error is the warning.
    fn check(&self, node: &Node, name: &str) -> Result<(), String> {
        let is_of_default = name == PASSWORD || name == user_setting(DEFAULT_USER);
        if is_of_default && configured_users(&node.config).allows_anonymous() {
            return Err(not_applied(name, "a restart never removes the password"));
        }
        if self.sources.kept.contains(&name) {
            return Err(not_applied(name, "--keep names it"));
        }
        if find(name).is_some_and(|parameter| parameter.mutability != Mutability::Live) {
            return Err(format!(
                "{name} has changed in the configuration of this node, but it is fixed when the cluster is \
                 created: restore the old value"
            ));
        }
        Ok(())
    }

    /// Writes a changed setting to the log. The error is the warning.
    async fn apply(&self, node: &Node, name: &str) -> Result<(), String> {
        self.check(node, name)?;

        let answer = match node.config.users().iter().find(|user| user_setting(&user.name) == name) {
            Some(user) => {
                // The log would skip the user, and still reply with OK.
                if let Some(placement) = node.placement() {
                    placement.check_has_definitions().map_err(|why| not_applied(name, why.text()))?;
                }
                write_user(&node.replica, user).await
            }
            None => {
                let pair = configured_parameters(&node.config).into_iter().find(|(given, _)| *given == name);
                let value = pair.map(|(_, value)| value).unwrap_or_default();
                let changes =
                    node.config.check_all(&[name, &value]).map_err(|why| not_applied(name, &why))?;
                match replicated_command(node, &changes).map_err(|why| not_applied(name, why.text()))? {
                    Some(line) => write(&node.replica, &line).await,
                    None => return Ok(()),
                }
            }
        };
        if let Some(why) = answer.strip_prefix(b"-") {
            return Err(not_applied(name, String::from_utf8_lossy(why).trim()));
        }
        tracing::warn!(
            "{name} has changed in the configuration of this node: the new value now applies on all nodes"
        );
        Ok(())
    }

    /// Records which values commands have changed, clears obsolete warnings, and saves the record.
    async fn observe(&self, node: &Node) {
        let mut saved = self.saved.lock().await;
        let text = {
            let (mut record, mut warnings) = (self.record.borrow_mut(), self.warnings.borrow_mut());
            let Some(record) = record.as_mut() else { return };
            let present = Values::of_cluster(node);
            // A user that a command has created, and perhaps deleted since, is not created by a start.
            for user in node.access.users().iter().filter(|user| **user.name() != *DEFAULT_USER) {
                if record.len() < RECORD_MAX && user.name().len() <= RECORDED_NAME_BYTES_MAX {
                    record.entry(user_setting(user.name())).or_default();
                }
            }
            for (name, entry) in record.iter_mut() {
                let now = Some(digest(present.get(name)));
                if entry.is_pending && self.is_in_force(name, present.get(name)) {
                    warnings.remove(name);
                    (entry.is_pending, entry.base) = (false, entry.configured.clone());
                }
                if entry.base != now {
                    entry.base = None;
                    if entry.configured.is_none() {
                        warnings.remove(name);
                    }
                }
            }
            let next_user = Some(node.access.users().next_number().to_string());
            record.insert(NEXT_USER.to_owned(), Entry { configured: next_user, ..Entry::default() });
            record.insert(
                LAST_APPLIED.to_owned(),
                Entry { configured: last_applied(node), ..Entry::default() },
            );
            let all = warnings.values().map(String::as_str).collect::<Vec<_>>().join("; ");
            node.cluster.set_process_warning("configuration", Some(all).filter(|all| !all.is_empty()));
            record::to_text(record)
        };
        if text != *saved || self.is_unsaved.get() {
            let written = replace_file(&self.env, &self.path, text.clone().into()).await;
            let had_failed = self.is_unsaved.replace(written.is_err());
            if let Err(error) = written
                && !had_failed
            {
                tracing::warn!("cannot write {}: {error}", self.path.display());
            }
            *saved = text;
        }
    }
}

/// Applies the changed settings, after the node has caught up and before it serves clients. Then keeps the
/// record current.
pub(crate) async fn apply_changes(node: &Rc<Node>) {
    let Some(configured) = &node.process.configured else { return };
    let level_of = |node: &Node| node.replica.with_keyspace(|k| k.level().level);
    let mut level = level_of(node);
    configured.reconcile(node).await;
    configured.observe(node).await;
    let node = node.clone();
    tokio::task::spawn_local(async move {
        let mut last = (Vec::new(), node.access.users(), None);
        while let Some(configured) = &node.process.configured {
            clock::tick(INTERVAL).await;
            if level_of(&node) > level {
                level = level_of(&node);
                configured.retry_users(&node).await;
            }
            let now: (Vec<_>, _, _) =
                (parameters(&node.config).collect(), node.access.users(), last_applied(&node));
            let has_changed = now.0 != last.0 || !Arc::ptr_eq(&now.1, &last.1) || now.2 != last.2;
            if has_changed || configured.is_unsaved.get() {
                configured.observe(&node).await;
            }
            last = now;
        }
    });
}

/// CONFIG REWRITE has written the values of the cluster to the configuration file.
pub(crate) async fn note_rewrite(node: &Node) {
    let Some(configured) = &node.process.configured else { return };
    if let Some(record) = configured.record.borrow_mut().as_mut() {
        let external = node.config.external_users().unwrap_or_default();
        let external = BTreeSet::from_iter(external.iter().map(|name| user_setting(name)));
        for user in node.access.users().iter() {
            record.entry(user_setting(user.name())).or_default();
        }
        let present = Values::of_cluster(node);
        for (name, entry) in record.iter_mut().filter(|(name, _)| !external.contains(*name)) {
            entry.rewritten = Some(digest(present.get(name)));
        }
    }
    configured.observe(node).await;
}

/// Whether a user was created and deleted since the record was written. Its name is unknown.
fn has_missed_user(last: &Record, users: &Acl) -> bool {
    let first = last.get(NEXT_USER).and_then(|entry| entry.configured.as_ref()?.parse::<u64>().ok());
    first.is_some_and(|first| has_deleted_user(users, first))
}

/// Whether a user with the number `first` or a later one was deleted.
pub(super) fn has_deleted_user(users: &Acl, first: u64) -> bool {
    (first..users.next_number()).any(|number| users.by_number(number).is_none())
}

/// The value of [`LAST_APPLIED`] in the cluster.
fn last_applied(node: &Node) -> Option<String> {
    node.replica.with_keyspace(|k| k.metadata().get(LAST_APPLIED).map(|it| it.escape_ascii().to_string()))
}

/// Records in the log that this node has applied a change of its configuration.
async fn mark_applied(node: &Node) {
    let index = node.replica.with_keyspace(|k| k.index()).to_string();
    let line = [b"\0directory.set".to_vec(), LAST_APPLIED.into(), index.into()];
    if let Some(why) = write(&node.replica, &line).await.strip_prefix(b"-") {
        let why = String::from_utf8_lossy(why.trim_ascii_end());
        tracing::warn!("a node that is down now may apply the changed configuration again: {why}");
    }
}

fn user_setting(name: &[u8]) -> String {
    format!("{USER_PREFIX}{}", name.escape_ascii())
}

/// The values of all cluster-wide settings. A user is its line of ACL LIST, and the password is its hashes.
struct Values(BTreeMap<String, String>);

impl Values {
    fn of(config: &Config, users: &Acl) -> Self {
        let mut values: BTreeMap<String, String> = parameters(config).collect();
        values.extend(
            users.iter().map(|user| (user_setting(user.name()), user.line().escape_ascii().to_string())),
        );
        let default = values.get(&user_setting(DEFAULT_USER)).map_or("", String::as_str);
        let hashes: Vec<&str> = default.split(' ').filter(|word| word.starts_with('#')).collect();
        values.insert(PASSWORD.to_owned(), hashes.join(" "));
        Self(values)
    }

    fn of_cluster(node: &Node) -> Self {
        Self::of(&node.config, &node.access.users())
    }

    /// Empty for a user that does not exist.
    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }
}

fn parameters(config: &Config) -> impl Iterator<Item = (String, String)> {
    let of_cluster = PARAMETERS.iter().filter(|parameter| parameter.scope == Scope::Cluster);
    of_cluster.map(|parameter| (parameter.name.to_owned(), config.get(parameter.name).unwrap_or_default()))
}

fn digest(value: &str) -> String {
    password_hash(value.as_bytes())
}

fn command_for(name: &str) -> String {
    match name.strip_prefix(USER_PREFIX) {
        Some(user) => format!("ACL SETUSER {user}"),
        None => format!("CONFIG SET {name}"),
    }
}

/// The warning shows no value, because a value may hold credentials.
fn not_applied(name: &str, why: &str) -> String {
    format!(
        "{name} in the configuration of this node was not applied ({why}): apply it with {}, or configure \
         the cluster's value",
        command_for(name)
    )
}
