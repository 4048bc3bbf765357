//! Finds out whether the cluster has changed a user, a setting, a function library or a search index since
//! the fork. They are compared by their text.

use std::io;

use quorate_inject::inject;

use super::{Connection, Options, accepted, conflict, words};
use crate::lost_writes::contents::{MISSING, shortened};
use crate::state::timelines::definitions::{ALIASES, LIBRARY, SETTING, USER, definition_name};
use crate::state::timelines::footprint::{Base, Footprint};

/// The most characters of a definition that are shown.
const SHOWN_DEFINITION: usize = 300;

/// Whether the operator can apply a write that would be withheld, from the least strict to the strictest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Overwrite {
    Allowed,
    /// Only by its number, because the file lacks the old text of a user or a setting, or because it
    /// grants access.
    ByNumber,
    /// It would undo the change of a user or a setting.
    Never,
}

/// Watches the definitions of a write, and adds a reason for each that has changed or cannot be watched.
pub(super) fn check(
    cluster: &mut dyn Connection,
    options: &Options,
    number: u64,
    write: &Footprint,
    reasons: &mut Vec<String>,
) -> io::Result<Overwrite> {
    let mut overwrite = Overwrite::Allowed;
    for (name, base) in &write.definitions {
        let is_protected = name.starts_with(USER) || name.starts_with(SETTING);

        // The WATCH comes first, so that no change falls between the comparison and the transaction.
        let is_watched = watch(cluster, &options.key_prefix, name)?;
        if !is_watched && (is_protected || name.starts_with(LIBRARY)) {
            reasons.push(format!(
                "only cluster version 9 can watch {name}: complete the upgrade, or use --overwrite while \
                 nobody changes it"
            ));
        }

        let Some(current) = changed_text(cluster, name, *base)? else { continue };
        let is_known = *base != Base::Unknown;
        reasons.push(conflict(name, is_known, None, &current));

        if is_protected && is_known {
            reasons.push("a replay never overwrites a changed user or setting".into());
            overwrite = Overwrite::Never;
        } else if is_protected {
            reasons.push(format!("if you know that it has not, apply this write with --overwrite {number}"));
            overwrite = overwrite.max(Overwrite::ByNumber);
        }
    }

    // The text of a user is the same after an administrator has repeated a grant and then revoked it.
    if write.grants_access && overwrite == Overwrite::Allowed {
        reasons.push(format!(
            "it grants access that may have been revoked since the fork, so only --overwrite {number} \
             applies it"
        ));
        overwrite = Overwrite::ByNumber;
    }
    Ok(overwrite)
}

/// Watches the users of the jobs that a write restores, and returns a reason for each that is missing.
pub(super) fn missing_owners(
    cluster: &mut dyn Connection,
    options: &Options,
    write: &Footprint,
) -> io::Result<Vec<String>> {
    let mut reasons = Vec::new();
    for user in &write.job_owners {
        watch(cluster, &options.key_prefix, &definition_name(USER, user))?;
        if accepted(cluster.send(vec![words(&[b"ACL", b"GETUSER", user])])?.remove(0))?.is_null() {
            reasons.push(format!(
                "it has jobs of the missing user {}, so --overwrite does not apply it: create that user or \
                 apply its lost ACL SETUSER, and run the replay again",
                shortened(user)
            ));
        }
    }
    Ok(reasons)
}

/// Makes the transaction abort if a definition changes from now on. Returns false below cluster version 9.
fn watch(cluster: &mut dyn Connection, key_prefix: &str, name: &str) -> io::Result<bool> {
    inject!(ReplayDoesNotWatchDefinitions => return Ok(true));

    let query = words(&[b"QUORATE", b"DIGEST", b"WATCH", key_prefix.as_bytes(), name.as_bytes()]);
    let reply = cluster.send(vec![query])?.remove(0);
    let Some(key) = reply.as_bytes() else { return Ok(false) };

    accepted(cluster.send(vec![words(&[b"WATCH", key])])?.remove(0))?;
    Ok(true)
}

/// The current text of a definition, unless it is unchanged.
fn changed_text(cluster: &mut dyn Connection, name: &str, base: Base) -> io::Result<Option<String>> {
    // DBSIZE makes the node catch up with all logs.
    let query = words(&[b"QUORATE", b"DIGEST", b"DEFINITION", name.as_bytes()]);
    let mut replies = cluster.send(vec![words(&[b"DBSIZE"]), query])?;
    accepted(replies.remove(0))?;
    let reply = replies.remove(0);
    if let Some(why) = reply.as_error() {
        return Ok(Some(format!("unknown, because the node refuses the query: {why}")));
    }

    let text = reply.as_str();
    let is_unchanged = match base {
        // The removal of an index destroys only the aliases that it has now.
        _ if name.starts_with(ALIASES) && text.is_none() => true,
        // A missing user may have been deleted, and must not regain access.
        Base::Unknown => text.is_none() && !name.starts_with(USER),
        base => base == Base::of_definition(text),
    };
    Ok((!is_unchanged).then(|| text.unwrap_or(MISSING).chars().take(SHOWN_DEFINITION).collect()))
}
