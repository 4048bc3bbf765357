//! Tells the operator how the cluster must present itself to the applications of a standalone server.

use crate::connection::{Connection, field};

/// What the importer knows about the kind of the source.
#[derive(Clone, Copy)]
pub(crate) enum SourceKind {
    Standalone,
    /// A file does not show whether its server was part of a cluster.
    Unknown,
}

/// The advice to set `announce-mode`, unless the cluster has that setting, or is of a release without the
/// parameter.
pub(crate) fn advice(source: SourceKind, target: &mut Connection) -> anyhow::Result<Option<String>> {
    let reply = target.call_raw(0, &[b"CONFIG", b"GET", b"announce-mode"])?;
    let mode = field(&reply, "announce-mode").and_then(|mode| mode.as_str());
    // The user of the import may not be allowed to read it.
    if mode != Some("auto") && reply.as_error().is_none() {
        return Ok(None);
    }

    let condition = match source {
        SourceKind::Standalone => "the source is a standalone server, so",
        SourceKind::Unknown => "if the source was a standalone server,",
    };
    Ok(Some(format!(
        "note: {condition} run `CONFIG SET announce-mode standalone` before its applications connect. Every \
         node then answers CLUSTER, INFO, ROLE and HELLO as one standalone primary. Otherwise an application \
         may detect a cluster and miss its data"
    )))
}
