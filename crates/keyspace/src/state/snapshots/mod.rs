//! Snapshots and digests of the whole state.
//!
//! | module | contents |
//! |---|---|
//! | `contents` | serializing a point-in-time view |
//! | `digest` | computing the content digest, in slices |
//! | `metadata_only` | the state of a witness or a non-hosting node |
//! | `snapshot` | writing a snapshot, in slices |
//! | `snapshot_scan` | scanning a point-in-time view while keys change |

pub(crate) mod contents;
pub(crate) mod digest;
pub(crate) mod metadata_only;
pub(crate) mod snapshot;
pub(crate) mod snapshot_scan;
