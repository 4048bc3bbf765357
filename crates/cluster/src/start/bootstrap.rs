//! Decides whether a node with an empty data directory may create the cluster (`--bootstrap`, R92).
//!
//! It may only when all of its peers confirm, in one round, that they have no data. A peer that does not
//! answer may hold the database.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{Env, Instant};
use quorate_inject::{Bug, is_injected};
use quorate_replica::{Secret, confirm_empty};

use super::StartArgs;
use super::data_directory::bootstrap_guard_time;

/// A cluster counts as running for this long after one of its members has connected.
const MEMBER_CALL_AGE: Duration = Duration::from_secs(5);

/// What a node without data has observed on its bus port.
pub(crate) struct Bootstrap {
    listens_since: Instant,
    member_call: Cell<Option<Instant>>,
}

impl Bootstrap {
    pub(crate) fn new() -> Self {
        Self { listens_since: Instant::now(), member_call: Cell::new(None) }
    }

    /// A member of a cluster has connected. It need not be one of the peers.
    pub(crate) fn note_member(&self) {
        self.member_call.set(Some(Instant::now()));
    }

    /// Asks all peers once. The error says why no cluster may be created now.
    pub(crate) async fn check(&self, env: &Env, secret: &Secret, args: &StartArgs) -> Result<(), String> {
        quorate_env::sleep_until(self.listens_since + bootstrap_guard_time(args)).await;
        let answers = join_all(args.join.iter().map(|peer| confirm_empty(env, secret, peer))).await;
        for (peer, answer) in args.join.iter().zip(answers) {
            match answer {
                Ok(node) if node.bootstraps && node.bus < args.member.bus => {
                    return Err(format!("{peer} has --bootstrap too, and the lower address"));
                }
                Ok(_) => {}
                Err(_) if is_injected(Bug::BootstrapWithoutPeers) => {}
                Err(why) => return Err(format!("{peer} has not confirmed that it has no data ({why})")),
            }
        }
        match self.member_call.get().is_some_and(|at| at.elapsed() < MEMBER_CALL_AGE) {
            true => Err("members of a cluster connect to this address".to_owned()),
            false => Ok(()),
        }
    }
}
