//! Keeps the standby region in the slot maps of its own cluster clients.
//!
//! The primary region hides the standby, so that its clients do not read over the distant link. But a client
//! of the standby also asks the primary for the slot map, and many libraries forget the nodes that a map
//! omits. They would know no live node after a takeover. Standby nodes therefore record the IP addresses of
//! their cluster clients in the replicated settings, and all nodes list the standby to those.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::{Rc, Weak};

use quorate_replica::{Member, NodeId, OnMetadata};
use tokio::sync::Notify;

use super::Node;
use crate::connection::Connection;
use crate::settings::initial::write;

/// The setting `standby-client.IP` has the Unix time of the record in milliseconds, a space, and the client's
/// region.
const PREFIX: &str = "standby-client.";
/// The most addresses that are recorded. The oldest are dropped.
const ADDRESSES_MAX: usize = 1000;

/// The addresses from which cluster clients have asked a standby node.
#[derive(Default)]
pub(crate) struct StandbyClients {
    /// A copy of the settings, which cannot be read during apply.
    recorded: RefCell<BTreeMap<IpAddr, (u64, String)>>,
    /// The addresses that wait to be recorded, with their region.
    new: RefCell<BTreeMap<IpAddr, String>>,
    on_new: Notify,
}

impl StandbyClients {
    fn load(&self, settings: &BTreeMap<String, Vec<u8>>) {
        let own = settings
            .range(PREFIX.to_owned()..)
            .map_while(|(name, value)| Some((name.strip_prefix(PREFIX)?, value)));
        let parsed = own.filter_map(|(ip, value)| {
            let (ms, region) = str::from_utf8(value).ok()?.split_once(' ')?;
            Some((ip.parse().ok()?, (ms.parse().ok()?, region.to_owned())))
        });
        self.recorded.replace(parsed.collect());
    }

    fn is_client_of(&self, ip: IpAddr, region: &str) -> bool {
        self.recorded.borrow().get(&ip).is_some_and(|(_, recorded)| recorded == region)
    }

    /// The names of the settings beyond the limit.
    fn excess(&self) -> Vec<Vec<u8>> {
        let mut by_age: Vec<_> = self.recorded.borrow().iter().map(|(ip, (ms, _))| (*ms, *ip)).collect();
        by_age.sort_unstable();
        by_age.iter().rev().skip(ADDRESSES_MAX).map(|(_, ip)| setting(*ip)).collect()
    }
}

fn setting(ip: IpAddr) -> Vec<u8> {
    format!("{PREFIX}{ip}").into_bytes()
}

fn ip_of(c: &Connection) -> Option<IpAddr> {
    c.peer.tcp_addr().filter(|_| !c.peer.is_proxied.get()).map(|addr| addr.ip().to_canonical())
}

impl Node {
    /// Records a client that asks for the slot map, if this is a standby node.
    pub(crate) fn note_cluster_client(&self, c: &Connection) {
        let (view, me, clients) = (self.cluster.view(), self.cluster.node_id(), &self.standby_clients);
        let Some((ip, member)) = ip_of(c).zip(view.members.get(&me)) else { return };
        let mut new = clients.new.borrow_mut();
        if view.is_standby(me) && !clients.is_client_of(ip, &member.region) && new.len() < ADDRESSES_MAX {
            new.insert(ip, member.region.clone());
            clients.on_new.notify_one();
        }
    }

    /// The reachable standby nodes that are listed to this client, although this node hides them from others.
    pub(crate) fn standby_of_client(&self, c: &Connection) -> BTreeMap<NodeId, Member> {
        let (view, liveness) = (self.cluster.view(), self.cluster.liveness());
        let mut members = view.members.clone();
        members.retain(|id, member| {
            self.is_in_distant_standby(&view, *id)
                && !view.is_witness(*id)
                && !liveness.is_down(*id)
                && ip_of(c).is_some_and(|ip| self.standby_clients.is_client_of(ip, &member.region))
        });
        if c.peer.is_tls.get() {
            members.iter_mut().for_each(|(id, member)| self.use_tls_address(*id, member));
        }
        members
    }
}

/// Extends the callback for changes of the replicated settings.
pub(crate) fn chain_settings_callback(first: OnMetadata, node: Rc<OnceCell<Weak<Node>>>) -> OnMetadata {
    Rc::new(move |settings| {
        first(settings);
        if let Some(node) = node.get().and_then(Weak::upgrade) {
            node.standby_clients.load(settings);
        }
    })
}

/// Background task: writes new addresses to the log. If that fails, the client's next request for the slot
/// map repeats it.
pub(crate) async fn record(node: Rc<Node>) {
    let clients = &node.standby_clients;
    node.replica.with_keyspace(|k| clients.load(k.metadata()));
    let submit = async |command: &[u8], args: Vec<Vec<u8>>| {
        if !args.is_empty() {
            write(&node.replica, &[vec![command.to_vec()], args].concat()).await;
        }
    };
    loop {
        clients.on_new.notified().await;
        let pair = |(ip, region)| [setting(ip), format!("{} {region}", node.now_ms()).into_bytes()];
        submit(b"\0directory.set", clients.new.take().into_iter().flat_map(pair).collect()).await;
        submit(b"\0directory.remove", clients.excess()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_address_beyond_the_limit_is_dropped() {
        let (clients, ip) = (StandbyClients::default(), |n: usize| IpAddr::from((n as u32).to_be_bytes()));
        let record = |n| (format!("{PREFIX}{}", ip(n)), format!("{} west", 5000 - n).into_bytes());
        clients.load(&(0..=ADDRESSES_MAX).map(record).collect());
        assert_eq!(clients.excess(), [setting(ip(ADDRESSES_MAX))]);
        assert!(clients.is_client_of(ip(1), "west") && !clients.is_client_of(ip(1), "east"));
    }
}
