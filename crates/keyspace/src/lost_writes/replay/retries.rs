//! The ONCE requests of a file that their clients have retried in the cluster.
//!
//! A retry has run before the lost writes that preceded its request, so those could undo it. A comparison of
//! keys does not show that: a retried DEL changes nothing if only a lost write has created its key.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::{Connection, words};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{Footprint, Usage};

/// The queries in one pipeline.
const QUERIES_MAX: usize = 1024;

/// A request, with the number of its write and the keys that it writes.
struct Request {
    number: u64,
    /// Its session, its sequence number and its hash.
    id: [u64; 3],
    keys: Vec<(DbKey, Usage)>,
}

/// What the cluster knows of the requests of a file.
#[derive(Default)]
pub(super) struct Retries {
    unasked: Vec<Request>,
    /// The writes whose requests the cluster has executed.
    numbers: BTreeSet<u64>,
    /// The writes whose requests the cluster may have executed and forgotten.
    unknown: BTreeSet<u64>,
    /// The last retried request that uses a key in each way.
    by_key: BTreeMap<(DbKey, Usage), u64>,
}

impl Retries {
    /// Notes the request of a write, if it has one.
    pub(super) fn scan(&mut self, number: u64, write: &Footprint) {
        let keys = write.keys.iter().map(|(at, key)| (at.clone(), key.usage));
        self.unasked.extend(write.request.map(|id| Request { number, id, keys: keys.collect() }));
    }

    /// Asks the cluster which of the requests it has executed. If a retry comes later, the script of the
    /// request still skips it.
    pub(super) fn ask(&mut self, cluster: &mut dyn Connection) -> io::Result<()> {
        let query = |request: &Request| {
            let [session, n, hash] = request.id.map(|number| number.to_string().into_bytes());
            words(&[b"QUORATE", b"DIGEST", b"REQUEST", &session, &n, &hash])
        };

        for requests in std::mem::take(&mut self.unasked).chunks(QUERIES_MAX) {
            let replies = cluster.send(requests.iter().map(query).collect())?;
            for (request, reply) in requests.iter().zip(replies) {
                match reply.as_int() {
                    Some(1) => {
                        self.numbers.insert(request.number);
                        self.by_key.extend(request.keys.iter().map(|key| (key.clone(), request.number)));
                    }
                    Some(0) => {}
                    // Also an error, which says nothing of the request.
                    _ => _ = self.unknown.insert(request.number),
                }
            }
        }
        Ok(())
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.numbers.contains(&number)
    }

    pub(super) fn is_unknown(&self, number: u64) -> bool {
        self.unknown.contains(&number)
    }

    /// A later write whose retry this one could undo. Two additions may run in any order.
    pub(super) fn undone_by(&self, number: u64, write: &Footprint) -> Option<u64> {
        let later = write.keys.iter().flat_map(|(at, key)| {
            let rivals: &[Usage] = match key.usage {
                Usage::Reads => &[],
                Usage::Adds => &[Usage::Changes],
                Usage::Changes => &[Usage::Adds, Usage::Changes],
            };
            rivals.iter().filter_map(|usage| self.by_key.get(&(at.clone(), *usage)).copied())
        });
        later.max().filter(|later| *later > number)
    }
}
