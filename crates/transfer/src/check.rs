//! Checks in advance whether the cluster will accept a key or a function library, by running the code that
//! the cluster loads it with.

use anyhow::{bail, ensure};
use quorate_client::admin;
use quorate_data::level::{self, Behaviour};
use quorate_data::rdb::{PayloadError, restore};
use quorate_resp::BULK_BYTES_MAX;

use crate::connection::{Connection, field};
use crate::fingerprint::RULES;
use crate::local::{LocalKeyspace, libraries};
use crate::progress::quote_key;
use crate::rdb::Key;

/// Describes what a cluster without [`Behaviour::has_module_types`] refuses.
pub(crate) const MODULES_NEED_UPGRADE: &str =
    "JSON or filter data below cluster version 8 (see `quorate upgrade`)";

/// The limits of the target cluster.
pub(crate) struct Limits {
    pub(crate) level: &'static Behaviour,
    /// `proto-max-bulk-len`
    pub(crate) bulk_bytes: usize,
    /// The prefixes of the keys in database 0 whose writes the cluster sends to an origin.
    pub(crate) origins: Vec<String>,
    /// Whether the import replaces keys that the cluster has.
    pub(crate) merges: bool,
}

impl Limits {
    /// Queries the cluster. Assumes the defaults for values that the ACL user may not read.
    pub(crate) fn query(cluster: &mut Connection) -> anyhow::Result<Self> {
        let status = cluster.call_raw(0, &[b"QUORATE", b"STATUS"])?;
        let number = field(&status, "level").and_then(|level| u16::try_from(level.as_int()?).ok());
        let level =
            level::behaviour(number.filter(|number| level::is_known(*number)).unwrap_or(level::NEWEST));
        ensure!(level.supports_once, "an import needs cluster version 6 or later: run `quorate upgrade`");
        let config = cluster.call_raw(0, &[b"CONFIG", b"GET", b"proto-max-bulk-len"])?;
        let bulk_bytes = field(&config, "proto-max-bulk-len").and_then(|bytes| bytes.as_str()?.parse().ok());
        let origins = cluster.with_retries(|client| Ok(admin::written_origins(client, "CONFIG")?))?;
        Ok(Self { level, bulk_bytes: bulk_bytes.unwrap_or(BULK_BYTES_MAX), origins, merges: false })
    }

    /// Returns the reason why the cluster would refuse a key.
    fn refusal(&self, key: &Key<'_>) -> Option<&'static str> {
        if key.is_of_module() && !self.level.has_module_types {
            return Some(MODULES_NEED_UPGRADE);
        }
        let payload = key.string.is_none().then(|| key.payload());
        let value = payload.as_deref().or(key.string.as_deref()).unwrap_or_default();
        if key.name.len().max(value.len()) > self.bulk_bytes {
            return Some("larger than the cluster's proto-max-bulk-len");
        }
        Some(match restore(&payload?, &RULES, self.level).err()? {
            PayloadError::Footer => "in a format that is too new",
            _ if key.is_of_module() => "damaged, or beyond the limits or options of documents and filters",
            PayloadError::Format => "damaged",
            PayloadError::TooLarge => "larger than 512 MB for a string or 1 GB in all",
        })
    }

    /// Returns the category under which a key is skipped, or `None` if the cluster accepts it. Without
    /// `may_skip`, a refused key is an error.
    pub(crate) fn check(&self, key: &Key<'_>, may_skip: bool) -> anyhow::Result<Option<String>> {
        // An origin gets strings, and the jobs of its queue. It also gets a deletion if a value of another
        // type replaces a cached string.
        let may_change_string = key.is_string() || self.merges;
        let is_sent = |prefix: &String| {
            let is_queue = key.name.strip_prefix(b"origin:") == Some(prefix.as_bytes());
            is_queue || (may_change_string && key.name.starts_with(prefix.as_bytes()))
        };
        if key.db == 0 && self.origins.iter().any(is_sent) {
            return Ok(Some(
                "keys of a cache origin with write=, which could replace newer values there".into(),
            ));
        }
        match self.refusal(key) {
            Some(reason) if !may_skip => bail!(
                "key {} at offset {} is refused: its value is {reason}. Use --skip-unsupported to skip it",
                quote_key(&key.name),
                key.offset
            ),
            reason => Ok(reason.map(|reason| format!("values that are {reason}"))),
        }
    }
}

/// Returns a local keyspace with the cluster's function libraries, in which new libraries can be test-loaded.
pub(crate) fn with_libraries_of(cluster: &mut Connection) -> anyhow::Result<LocalKeyspace> {
    let mut local = LocalKeyspace::new(1);
    let listed = cluster.call_raw(0, &[b"FUNCTION", b"LIST", b"WITHCODE"])?;
    libraries(&listed).try_for_each(|code| local.load_function(code))?;
    Ok(local)
}
