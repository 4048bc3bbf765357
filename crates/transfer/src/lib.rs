//! Migration from and to Redis and Valkey: `quorate import`, `quorate export` and `quorate compare`.
//!
//! All three run outside the server and connect to it as clients. An import loads an RDB file or an AOF, or
//! replicates from a running server with PSYNC until the cut-over. It keeps a checkpoint in the cluster, so
//! that it can be resumed.
//!
//! | module | contents |
//! |---|---|
//! | [`options`], `progress` | command-line options; progress output |
//! | `endpoint`, `connection` | discovery of the primaries of a source; a connection that reconnects and retries |
//! | `file`, `rdb`, `aof` | input files, pipes and gzip; the RDB parser; AOF replay |
//! | `from_file`, `other_files` | the import of a file; the files beside it that may have other data |
//! | `live`, `follow`, `replication_link` | the import from a running server; replication from one primary; the PSYNC protocol |
//! | `translate`, `postponed_ttls`, `users` | translation of replicated commands; TTLs until the cut-over; ACL users |
//! | `indexes` | the definitions of search indexes |
//! | `recopy` | copies keys whose commands had another result again, before the cut-over |
//! | `source_replica` | whether a source that is a replica has all writes of its primary |
//! | `losses` | what the decoding of a document loses |
//! | `announcement` | the advice to set `announce-mode` |
//! | `check`, `local` | checks whether the cluster will accept a key; a keyspace inside the importer |
//! | `loader`, `checkpoint` | bulk loading of keys; the checkpoint, and exactly-once execution of commands |
//! | `compare_keys`, `fingerprint` | `quorate compare`; the parts of a key that are compared |
//! | `to_file` | `quorate export` |
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the tools work with real files, threads and time"
)]

mod announcement;
mod aof;
mod check;
pub(crate) mod checkpoint;
pub(crate) mod compare_keys;
pub(crate) mod connection;
pub(crate) mod endpoint;
mod file;
pub(crate) mod fingerprint;
mod follow;
mod from_file;
mod indexes;
mod live;
mod loader;
mod local;
mod losses;
pub mod options;
mod other_files;
pub(crate) mod postponed_ttls;
pub(crate) mod progress;
mod rdb;
mod recopy;
pub(crate) mod replication_link;
mod source_replica;
mod to_file;
mod translate;
mod users;

use std::process::ExitCode;
use std::thread;

use anyhow::ensure;

pub use compare_keys::compare;
pub use to_file::export;

/// Runs `quorate import`.
pub fn import(command: &options::Import) -> anyhow::Result<ExitCode> {
    let (into, login) = command.login.resolve_all_databases("--into", &command.into)?;
    let target = connection::Connection::open(&into, &login)?;
    ensure!(
        target.is_quorate(),
        "--into {into} is not a Quorate node, or the user may not run the QUORATE command"
    );
    match &command.source {
        None => live::finish_without_source(command, target)?,
        Some(url) if url.contains("://") => live::run(command, url, target)?,
        // Commands and scripts run in this process, and need the same stack size as on a node.
        Some(path) => thread::scope(|scope| {
            let builder = thread::Builder::new().stack_size(quorate_keyspace::STACK_BYTES);
            let import = builder.spawn_scoped(scope, || from_file::run(command, path, target))?;
            import.join().expect("a panic aborts the process")
        })?,
    }
    Ok(ExitCode::SUCCESS)
}
