//! Read-only transactions and scripts that search. The workspace loads their keys from the current state of
//! all logs, which is the state that the node's indexes reflect.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_data::error::CommandError;

use super::Workspace;
use crate::command::admission::Route;
use crate::command::invoke::meter::CallContext;
use crate::command::invoke::searches::{Searcher, with_searcher};
use crate::command::invoke::view_keys::with_view;
use crate::command::lookup;
use crate::entry::apply::Host;
use crate::entry::batch::{Element, Header, Watch};
use crate::state::keyspace::Keyspace;

impl Workspace {
    /// Executes a read-only script or transaction once, on all logs from log 0 on, which must be at a
    /// consistent cut. Returns the sources that the caller must add to the script cache.
    ///
    /// # Errors
    /// If a key belongs to another region, or too many keys would have to be loaded. The caller must discard
    /// what the host has received.
    pub fn read_with_searches(
        &mut self,
        logs: &[&Keyspace],
        element: &Element<'_>,
        (now_ms, seed): (u64, u64),
        searcher: &dyn Searcher,
        host: &mut dyn Host,
    ) -> Result<Vec<Arc<[u8]>>, CommandError> {
        if let Element::Transaction { watches, .. } = element
            && watches.iter().any(|watch| is_broken(logs, watch))
        {
            let exec = lookup(b"exec").expect("EXEC is in the command table");
            host.reply(0, &mut |reply| {
                let begun = reply.begin();
                reply.null_array();
                reply.end(begun, exec, &[b"exec"], CallContext::Client, 0);
            });
            return Ok(Vec::new());
        }
        let databases = Vec::from_iter(logs.iter().flat_map(|log| log.current_databases().enumerate()));
        self.begin(Default::default(), std::slice::from_ref(element));
        self.prepare(logs[0], &Header { time_ms: read_time_ms(logs, now_ms), seed, ..Header::default() });
        let result = with_view(&databases, Some(logs[0]), || {
            with_searcher(searcher, || drop(self.apply(logs[0], host, &mut 0)));
        });
        self.clear();
        let lacking = BTreeSet::from_iter(logs[0].lacking_scripts(element));
        result.map(|()| lacking.iter().filter_map(|sha| self.keyspace.scripts.source(sha)).collect())
    }
}

/// Whether a watched key may have changed. This region cannot tell for a key that another one writes.
fn is_broken(logs: &[&Keyspace], watch: &Watch<'_>) -> bool {
    let Watch { db, key, as_of_version, existed } = *watch;
    logs.iter().find(|log| log.owns(key)).is_none_or(|log| {
        log.watch_broken(db, key, as_of_version, existed)
            || log.placement().is_some_and(|placement| {
                placement.refusal(placement.scope_of_key(key, false), Route::Transaction).is_some()
            })
    })
}

/// The current time, but before any expiry that a log has not reached: the indexes still have that key (R2).
fn read_time_ms(logs: &[&Keyspace], now_ms: u64) -> u64 {
    let expiries = logs.iter().flat_map(|log| {
        log.databases.iter().filter_map(|database| database.first_expiry_after(log.time_ms()))
    });
    let latest_ms = logs.iter().map(|log| log.time_ms()).fold(now_ms, u64::max);
    expiries.map(|expiry_ms| expiry_ms - 1).fold(latest_ms, u64::min)
}
