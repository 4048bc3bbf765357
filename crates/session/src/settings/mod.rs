//! Cluster-wide settings from the configuration file and the environment.
//!
//! - `initial`: writes them when the cluster is bootstrapped, and warns about differences at later starts.
//! - `changes`: applies the settings that the operator has changed since the last start.

pub(crate) mod changes;
pub(crate) mod initial;

use quorate_cluster::config::{Change, SECRET_SHOWN, Scope, is_several_logs};
use quorate_inject::{Bug, is_injected};
use quorate_keyspace::CommandError;

use crate::node::Node;
use initial::logged_value;

pub(crate) const NO_PASSWORD_TO_KEEP: CommandError = CommandError::fixed(
    "ERR CONFIG SET failed (possibly related to argument 'requirepass') - '(set)' is what CONFIG GET shows \
     in place of a password, and there is none",
);

pub(crate) fn shown_password(node: &Node) -> &'static str {
    let users = node.access.users();
    let has_password = !users.default_user().takes_any_password();
    if has_password { SECRET_SHOWN } else { "" }
}

/// Checks that the cluster version supports `count` shards.
pub(crate) fn check_shards(node: &Node, count: usize) -> Result<(), CommandError> {
    if count > 1 && !node.replica.with_keyspace(|k| k.level().supports_shards) {
        return Err(CommandError::fixed(
            "ERR several shards need a newer cluster version: start all nodes with this release, then \
             QUORATE UPGRADE NOW",
        ));
    }
    Ok(())
}

/// The internal command that applies the cluster-wide parameters among `changes`, if there are any.
pub(crate) fn replicated_command(
    node: &Node,
    changes: &[Change],
) -> Result<Option<Vec<Vec<u8>>>, CommandError> {
    let mut line: Vec<Vec<u8>> = vec![b"\0directory.set".to_vec()];
    for change in changes.iter().filter(|c| c.scope == Scope::Cluster) {
        if change.name == "shards" {
            check_shards(node, change.value.parse().unwrap_or(0))?;
        }
        if is_several_logs(change.name, &change.value) && node.cluster.has_two_regions() {
            return Err(CommandError::fixed(
                "ERR a cluster with a standby region has one log: QUORATE REGION REMOVE it first",
            ));
        }
        if is_several_logs(change.name, &change.value)
            && node.placement().is_some()
            && !is_injected(Bug::RegionSplitsItsLog)
        {
            // The history of a key would have to move with its slot (R173).
            return Err(CommandError::fixed("ERR an active-active region has one log"));
        }
        // Tools write back what CONFIG GET returned, so the placeholder keeps the password.
        let is_shown = change.name == PASSWORD && change.value == SECRET_SHOWN;
        if is_shown && shown_password(node).is_empty() {
            return Err(NO_PASSWORD_TO_KEEP);
        }
        if change.name == PASSWORD
            && !is_shown
            && let Some(placement) = node.placement()
        {
            if !placement.is_primary() {
                return Err(CommandError::new(format!(
                    "ERR all regions have the same users: set requirepass in region {}",
                    placement.primary()
                )));
            }
            placement.check_has_definitions()?;
        }
        if !is_shown {
            line.push(format!("config.{}", change.name).into_bytes());
            line.push(logged_value(change.name, change.value.clone()).into_bytes());
        }
    }
    Ok((line.len() > 1).then_some(line))
}

/// The parameter that is a property of the default user.
pub(crate) const PASSWORD: &str = "requirepass";
