//! Asks the other regions whether they use the keys that the leader wants to evict (R172).

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_env::{clock, timeout};
use quorate_keyspace::Victim;
use quorate_keyspace::regions::RegionId;
use quorate_resp::Value;

use super::CHECK_INTERVAL;
use super::link::{LINK_TIMEOUT, Link};
use crate::node::Node;

/// How often the leader looks for candidates while `maxmemory` is set.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a node that has not answered is left out. It would delay every round.
const PAUSE: Duration = Duration::from_secs(10);
const KEYS_PER_REQUEST: usize = 1024;

/// The link to one node, or the time at which it has failed.
#[derive(Default)]
struct Source {
    link: Option<Link>,
    failed: Option<quorate_env::Instant>,
}

impl Source {
    /// The node's score of each candidate. Empty if its release cannot tell.
    async fn scores(
        &mut self,
        node: &Node,
        (region, addr): &(RegionId, String),
        candidates: &[Victim],
    ) -> io::Result<Vec<u64>> {
        let mut link = match self.link.take().and_then(|mut link| link.is_usable(node).then_some(link)) {
            Some(link) => link,
            None => Link::connect_to_region(node, std::slice::from_ref(addr), *region).await?.0,
        };
        let (is_lfu, mut scores) = (node.config.maxmemory_policy().is_lfu(), Vec::new());
        let requests =
            candidates.chunks(KEYS_PER_REQUEST).take(if link.is_released { 0 } else { usize::MAX });
        for some in requests.clone() {
            let keys =
                some.iter().flat_map(|victim| [victim.db.to_string().into_bytes(), victim.key.clone()]);
            let head = [b"USAGE".to_vec(), if is_lfu { b"LFU" } else { b"LRU" }.to_vec()];
            link.send_request(&Vec::from_iter(head.into_iter().chain(keys)));
        }
        for _ in requests {
            let reply = link.receive_result(LINK_TIMEOUT).await?;
            scores.extend(
                reply.as_array().unwrap_or_default().iter().filter_map(Value::as_int).map(i64::unsigned_abs),
            );
        }
        self.link = Some(link);
        Ok(scores)
    }
}

/// Background task. Each node tracks its own reads, so the leader asks all nodes. One answer from each region
/// suffices.
pub(super) async fn ask_other_regions(node: &Node) {
    let mut sources: BTreeMap<(RegionId, String), Source> = BTreeMap::new();
    loop {
        let candidates = node.replica.eviction_candidates();
        if candidates.is_empty() {
            let is_likely = node.config.maxmemory() > 0 && node.replica.leads();
            clock::sleep(if is_likely { POLL_INTERVAL } else { CHECK_INTERVAL }).await;
            continue;
        }
        let others: Vec<_> =
            node.with_regions(|regions| regions.asked_members().collect()).unwrap_or_default();
        let places = others
            .iter()
            .flat_map(|region| node.addresses_of(|id| id == *region).into_iter().map(|addr| (*region, addr)));
        sources = places.map(|place| (place.clone(), sources.remove(&place).unwrap_or_default())).collect();
        let asking =
            sources.iter_mut().filter(|(_, source)| source.failed.is_none_or(|at| at.elapsed() > PAUSE));
        let answers = join_all(asking.map(async |(place, source)| {
            let scores = timeout(LINK_TIMEOUT, source.scores(node, place, &candidates))
                .await
                .ok()
                .and_then(Result::ok);
            source.failed = scores.is_none().then(quorate_env::Instant::now);
            Some((place.0, scores?))
        }));
        let answers = Vec::from_iter(answers.await.into_iter().flatten());
        let is_answered = others.iter().all(|region| answers.iter().any(|(other, _)| other == region));
        let decided = node.replica.with_keyspace(|k| {
            let decide = |(at, victim): (usize, Victim)| {
                let least = answers.iter().filter_map(|(_, scores)| scores.get(at)).min();
                let is_used = least.is_some_and(|score| k.adopt_score(victim.db, &victim.key, *score));
                // A region may have been cut off since the key was chosen.
                let evicts = is_answered && !is_used && k.may_evict(victim.db, &victim.key);
                (victim, evicts)
            };
            candidates.into_iter().enumerate().map(decide).collect()
        });
        node.replica.decide_evictions(decided);
        if !is_answered {
            sources.clear();
            clock::sleep(CHECK_INTERVAL).await;
        }
    }
}
