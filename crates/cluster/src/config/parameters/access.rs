//! The parameters for authentication, and what clients may use or reach.

use super::{Parameter, cluster, count, node};
use crate::config::kind::Kind;

/// The words of `enable-debug-command`, in the order of [`DebugAccess`](crate::config::DebugAccess).
const DEBUG_ACCESS: &[&str] = &["no", "yes", "local"];

pub(super) const ACCESS: &[Parameter] = &[
    node("protected-mode", Kind::Bool, "yes")
        .doc("Accepts only clients from the local host while no password is set."),
    cluster("requirepass", Kind::Secret, "").doc(
        "Sets the password of the default user. If empty, no password is required. As with ACL SETUSER, only \
         a hash is stored: CONFIG GET shows `(set)`, and CONFIG SET accepts that value as the unchanged \
         password.",
    ),
    cluster("acl-pubsub-default", Kind::Enum(&["resetchannels", "allchannels"]), "resetchannels")
        .doc("Sets the Pub/Sub channels that a user or selector may access when it is created or `reset`."),
    node("tracking-table-max-keys", count(0, i64::MAX), "1000000").doc(
        "Sets the maximum number of keys that the node tracks for client-side caching (CLIENT TRACKING). \
         Beyond it, the node sends invalidations for some keys. 0 means no limit.",
    ),
    node("acllog-max-len", count(0, i64::MAX), "128")
        .doc("Sets the maximum number of entries in each node's ACL LOG."),
    node("enable-debug-command", Kind::Enum(DEBUG_ACCESS), "no").at_start().doc(
        "Controls which clients may use DEBUG, which is intended for tests: none (`no`), all (`yes`), or \
         those on the local host (`local`).",
    ),
    node("migrate-targets", Kind::Text, "*").at_start().doc(
        "Lists the servers to which MIGRATE may send keys, separated by spaces and spelled as clients write \
         them: `HOST:PORT`, or `HOST` for any port. `*` allows any server, and an empty value allows none. \
         Any user who may run MIGRATE can make this node connect to the listed servers.",
    ),
    node("origin", Kind::Origins, "").at_start().doc(
        "Configures [read-through and write-through caching](../guides/caching.md). Missing keys with the \
         prefix are fetched from an HTTP origin, and changes can be written back to it: `user: \
         http://10.0.0.5/u/ ttl=60000 write=behind`. Set it on all nodes.",
    ),
];
