//! Applies a node's startup configuration to the cluster.
//!
//! Cluster-wide parameters and users are stored in the log. The node that bootstraps the cluster writes its
//! own configuration there. From then on the cluster's values win, and a starting node warns about each
//! setting that differs. [`super::changes`] applies the settings that the operator has changed since the last
//! start. A node that is configured with a password sets it on a cluster that has none, unless it has just
//! joined.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::config::{Config, Mutability, UserLine, find, password_hash};
use quorate_env::{Env, clock, timeout};
use quorate_keyspace::acl::Acl;
use quorate_replica::Replica;

use super::PASSWORD;
use super::changes::{apply_changes, has_deleted_user};
use crate::node::Node;

/// The prefix of the cluster-wide parameters among the replicated settings.
const CONFIG_PREFIX: &str = "config.";
/// The parameter that sets the default channel permissions of new users.
const CHANNELS: &str = "acl-pubsub-default";
pub(crate) const DEFAULT_USER: &[u8] = b"default";
/// Pause between two attempts to set the password.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A bootstrapping node that is catching up rechecks its leadership after this time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The value of a cluster-wide parameter as the log stores it. A password is hashed.
pub(crate) fn logged_value(name: &str, value: String) -> String {
    let is_password = name == PASSWORD && !value.is_empty();
    if is_password { format!("#{}", password_hash(value.as_bytes())) } else { value }
}

/// The cluster-wide parameters that this node was started with. A `user default` line overrides
/// `requirepass`.
pub(crate) fn configured_parameters(config: &Config) -> Vec<(&'static str, String)> {
    let has_default = config.users().iter().any(|user| user.name == DEFAULT_USER);
    let mut given = config.explicit_cluster_values();
    given.retain(|(name, _)| *name != PASSWORD || !has_default);
    given
}

fn setting((name, value): (&str, String)) -> [Vec<u8>; 2] {
    [format!("{CONFIG_PREFIX}{name}").into_bytes(), logged_value(name, value).into_bytes()]
}

pub(crate) async fn write(replica: &Replica, line: &[Vec<u8>]) -> Vec<u8> {
    let line: Vec<&[u8]> = line.iter().map(Vec::as_slice).collect();
    replica.write_internal(&line).await
}

pub(crate) async fn write_user(replica: &Replica, user: &UserLine) -> Vec<u8> {
    let mut line = vec![b"ACL".to_vec(), b"SETUSER".to_vec(), user.name.clone()];
    line.extend(user.all_rules().map(<[u8]>::to_vec));
    write(replica, &line).await
}

/// Writes a user, and logs a failure. Returns the reply.
async fn create_user(replica: &Replica, user: &UserLine) -> Vec<u8> {
    let answer = write_user(replica, user).await;
    if let Some(why) = answer.strip_prefix(b"-") {
        let [name, why] = [&user.name, why.trim_ascii_end()].map(String::from_utf8_lossy);
        tracing::error!("cannot create the configured user {name}: {why}");
    }
    answer
}

/// Bootstraps a new cluster before the first client: writes the users, the cluster secret and the configured
/// parameters. A single entry completes the bootstrap, so an interrupted node repeats all of it.
pub(crate) async fn bootstrap_cluster(env: &Env, replica: &Replica, config: &Config) {
    let (given, users) = (configured_parameters(config), config.users());
    while replica.with_keyspace(|k| k.cluster_id().is_none()) {
        if !replica.leads() {
            clock::sleep(Duration::from_millis(5)).await;
            continue;
        }
        // After a restart the log may contain the bootstrap entry, and later ACL changes, that are not
        // applied yet.
        if !replica.consensus().identity().is_new()
            && (timeout(CATCH_UP_TIMEOUT, replica.catch_up()).await.is_err()
                || replica.with_keyspace(|k| k.cluster_id().is_some()))
        {
            continue;
        }
        // There is no other member yet, so the newest cluster version is safe.
        replica.consensus().raise_level(replica.consensus().identity().max_level()).await;
        if let Some(channels) = given.iter().find(|(name, _)| *name == CHANNELS && !users.is_empty()) {
            let [name, value] = setting(channels.clone());
            write(replica, &[b"\0directory.set".to_vec(), name, value]).await;
        }
        for user in &users {
            create_user(replica, user).await;
        }
        let mut secret = env.random.next_u64().to_le_bytes().to_vec();
        secret.extend(env.random.next_u64().to_le_bytes());
        let mut id = replica.consensus().identity().cluster().to_le_bytes().to_vec();
        id.extend([0; 8]);
        let mut line = vec![b"\0bootstrap".to_vec(), secret, id];
        line.extend(given.iter().cloned().flat_map(setting));
        write(replica, &line).await;
    }
}

/// Reconciles this node's configuration with the cluster's, after the node has caught up and before it serves
/// clients.
pub(crate) async fn reconcile_settings(node: &Rc<Node>) {
    let identity = node.replica.consensus().identity();
    let has_joined = identity.is_new() && !identity.is_founder();
    if node.access.users().allows_anonymous() && asks_for_password(&node.config) {
        if !node.replica.with_keyspace(quorate_keyspace::Keyspace::owns_users) {
            tracing::error!(
                "this node was given a password, but its group has none: set requirepass in the primary \
                 region"
            );
        } else if has_joined {
            tracing::error!(
                "this node was given a password, but the cluster that it has joined has none: set one on all \
                 nodes with CONFIG SET requirepass"
            );
        } else {
            set_cluster_password(node).await;
        }
    }
    if identity.has_foreign_backups() {
        clear_backup_location(node).await;
    }
    apply_changes(node).await;
    for note in differences(&node.config, &node.access.users()) {
        tracing::warn!("{note}");
    }
}

/// Keeps a separate database out of the backup location of its original.
async fn clear_backup_location(node: &Node) {
    node.shards.wait_for_all_logs("backup-to").await;

    let [name, value] = setting(("backup-to", String::new()));
    let line = [b"\0directory.set".to_vec(), name, value];
    while write(&node.replica, &line).await.starts_with(b"-") {
        clock::sleep(RETRY_PAUSE).await;
    }
    if let Err(error) = node.replica.consensus().identity().forget_foreign_backups() {
        tracing::error!(%error, "cannot write the identity file: the next start clears backup-to again");
    }
}

/// The users that this node's configuration defines.
pub(crate) fn configured_users(config: &Config) -> Acl {
    let mut users = Acl::default();
    for (_, password) in configured_parameters(config)
        .into_iter()
        .filter(|(name, value)| *name == PASSWORD && !value.is_empty())
    {
        let hash = logged_value(PASSWORD, password);
        // A hash is always a valid rule.
        let _ = users.set(DEFAULT_USER, &[b"resetpass", hash.as_bytes()], false);
    }
    for user in config.users() {
        // The rules were validated when the configuration was read.
        let _ = user.apply_to(&mut users);
    }
    users
}

/// Whether the configuration of this node requires a password.
pub(crate) fn asks_for_password(config: &Config) -> bool {
    !configured_users(config).allows_anonymous()
}

/// Sets this node's configured password on a cluster that has none. Missing users are created first, so that
/// no client is locked out, unless a command may have deleted them.
async fn set_cluster_password(node: &Rc<Node>) {
    node.shards.wait_for_all_logs("the password").await;

    let (config, replica) = (&node.config, &node.replica);
    let mut logged = String::new();
    while node.access.users().allows_anonymous()
        && replica.with_keyspace(quorate_keyspace::Keyspace::owns_users)
    {
        let (users, known) = (config.users(), node.access.users());
        let (default, others): (Vec<&UserLine>, Vec<&UserLine>) =
            users.iter().partition(|user| user.name == DEFAULT_USER);
        // The cluster does not keep the names of deleted users. `apply_changes` still creates a user that is
        // new in the configuration, and `differences` names the others.
        let may_create =
            config.check_users().is_ok() && !has_deleted_user(&known, Acl::default().next_number());
        let mut lacks_user = false;
        for user in others.into_iter().filter(|user| may_create && known.get(&user.name).is_none()) {
            lacks_user |= create_user(replica, user).await.starts_with(b"-CLUSTERDOWN");
        }

        // No user is created while the logs differ, and their repair may need an operator who can log in.
        let admin = configured_users(config).default_user().clone();
        if lacks_user && !(admin.is_enabled() && admin.is_unrestricted()) {
            tracing::warn!(
                "clients must wait until this node has created its users. If the logs differ, repair them \
                 through another node, or start this one with only requirepass"
            );
            clock::sleep(RETRY_PAUSE).await;
            continue;
        }

        let answer = match (
            default.first(),
            configured_parameters(config).into_iter().find(|(name, _)| *name == PASSWORD),
        ) {
            (Some(user), _) => write_user(replica, user).await,
            (None, Some(password)) => {
                let [name, value] = setting(password);
                write(replica, &[b"\0directory.set".to_vec(), name, value]).await
            }
            (None, None) => return,
        };
        let answer = String::from_utf8_lossy(&answer).trim().to_owned();
        if answer.starts_with('-') && answer != logged {
            tracing::warn!(
                "the cluster has no password yet, and clients must wait until this node has set its own; the \
                 last attempt failed: {answer}"
            );
            logged = answer;
        }
        if node.access.users().allows_anonymous() {
            clock::sleep(RETRY_PAUSE).await;
        }
    }
    tracing::warn!(
        "the cluster had no password: this node's password (requirepass, or the line of user default) now \
         applies on all nodes"
    );
}

/// Warnings about the settings of this node that the cluster overrides.
fn differences(config: &Config, users: &Arc<Acl>) -> Vec<String> {
    let mut notes = Vec::new();
    for (name, value) in configured_parameters(config) {
        if name == PASSWORD {
            let hash = logged_value(name, value.clone());
            let has_it =
                users.default_user().line().split(|byte| *byte == b' ').any(|word| word == hash.as_bytes());
            if !value.is_empty() && !has_it {
                notes.push(
                    "requirepass in this node's settings is not the password of the cluster, and is ignored: \
                     CONFIG SET requirepass changes it on all nodes"
                        .to_owned(),
                );
            }
            continue;
        }
        let present = config.get(name).unwrap_or_default();
        if present == value {
            continue;
        }
        let [value, present] =
            [&value, &present].map(|text| find(name).map_or(&**text, |parameter| parameter.quotable(text)));
        let way = match find(name).map(|parameter| parameter.mutability) {
            Some(Mutability::Live) => format!("CONFIG SET {name} changes it on all nodes"),
            _ => "it was fixed when the cluster was created".to_owned(),
        };
        notes.push(format!(
            "{name} is {value:?} in this node's settings and {present:?} in the cluster, whose value \
             applies: {way}"
        ));
    }
    let made = configured_users(config);
    for user in config.users() {
        let line = |users: &Acl| users.get(&user.name).map(|user| user.line());
        if line(&made) != line(users) {
            notes.push(format!(
                "user {} in this node's settings differs from the cluster's definition, which applies: ACL \
                 SETUSER changes it on all nodes",
                String::from_utf8_lossy(&user.name)
            ));
        }
    }
    notes
}
