//! Finds out whether a source that is a replica has all writes of its primary.
//!
//! A stalled replica looks like one without writers, and reports its link as up until `repl-timeout`.
//!
//! Only the operator can name the primary. From the importer's host, the address that the replica reports may
//! be that of another service, which must not get the password.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use quorate_client::login::{Login, LoginOptions};

use crate::connection::Connection;
use crate::endpoint::{QUERY_TIMEOUT, info};
use crate::options::Import;
use crate::progress::print_line;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The default of `repl-timeout`, which the period of a primary's heartbeats must stay below.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);

/// The fields of `INFO replication`.
type Replication = BTreeMap<String, String>;

/// The server that `--source-primary` names.
pub(crate) struct NamedPrimary {
    addr: String,
    login: Login,
}

impl NamedPrimary {
    /// `None` without that option. A bare address gets the login of the source.
    pub(crate) fn parse(command: &Import, of_source: &Login) -> anyhow::Result<Option<Self>> {
        let Some(text) = &command.source_primary else { return Ok(None) };
        let options = LoginOptions { password: command.source_password.clone(), ..LoginOptions::default() };
        let (addr, login) = options.resolve("--source-primary", text)?;

        let is_url = text.contains(['/', '@']);
        Ok(Some(Self { addr, login: if is_url { login } else { of_source.clone() } }))
    }

    /// Reports a wrong address or login at the start, and not hours later at the cut-over.
    pub(crate) fn check(&self, source: &mut Connection) -> anyhow::Result<()> {
        let source = source.with_retries(|client| Ok(info(client, "replication")?))?;
        if !is_replica(&source) {
            print_line("the source is no replica, so --source-primary has no effect");
            return Ok(());
        }
        self.offset(&source).map(drop).context("nothing was written: --source-primary")
    }

    /// Fails unless this server is the origin of the replica's stream.
    fn offset(&self, replica: &Replication) -> anyhow::Result<u64> {
        let server = info(&mut self.login.connect(&self.addr, QUERY_TIMEOUT)?, "replication")?;
        ensure!(!is_replica(&server), "{} is a replica too: name the first server of the chain", self.addr);
        ensure!(
            server.get("master_replid") == replica.get("master_replid"),
            "{} is not the primary of the source",
            self.addr
        );
        offset_of(&server).context("it reports no replication offset")
    }
}

/// The position in the replication stream that a replica must reach before a cut-over.
pub(crate) struct Goal {
    id: Option<String>,
    offset: u64,
    /// The primary has reported this offset. Otherwise it is the replica's next byte, which shows only that
    /// the link works.
    pub(crate) is_confirmed: bool,
}

impl Goal {
    /// The goal for a source. `None` if it is no replica.
    pub(crate) fn query(
        primary: Option<&NamedPrimary>,
        source: &Replication,
    ) -> anyhow::Result<Option<Self>> {
        if !is_replica(source) {
            return Ok(None);
        }

        let offset = match primary {
            Some(primary) => primary.offset(source).context("no cut-over: --source-primary")?,
            None => offset_of(source).unwrap_or(0).saturating_add(1),
        };
        Ok(Some(Self { id: source.get("master_replid").cloned(), offset, is_confirmed: primary.is_some() }))
    }

    pub(crate) fn is_reached_by(&self, replica: &Replication) -> bool {
        replica.get("master_replid") == self.id.as_ref() && offset_of(replica) >= Some(self.offset)
    }

    pub(crate) fn name(&self) -> &'static str {
        if self.is_confirmed { "the last writes of its primary" } else { "a heartbeat of its primary" }
    }

    pub(crate) fn timeout(&self) -> Duration {
        if self.is_confirmed { CATCH_UP_TIMEOUT } else { HEARTBEAT_TIMEOUT }
    }
}

/// Whether a server is a replica that reports its link as down.
pub(crate) fn is_cut_off(server: &Replication) -> bool {
    server.get("master_link_status").is_some_and(|status| status != "up")
}

fn is_replica(server: &Replication) -> bool {
    server.contains_key("master_link_status")
}

fn offset_of(server: &Replication) -> Option<u64> {
    server.get("master_repl_offset")?.parse().ok()
}
