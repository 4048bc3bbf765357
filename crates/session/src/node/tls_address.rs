//! The TLS address of each member.

use std::rc::Rc;

use quorate_replica::NodeId;

use super::Node;
use crate::settings::initial::write;

/// The prefix of the replicated settings that store the members' TLS addresses.
pub(crate) const TLS_ADDRESS_PREFIX: &str = "member.tls.";

/// A member's address for TLS clients, if it has published one.
pub(crate) fn tls_address_of(node: &Node, id: NodeId) -> Option<String> {
    let name = format!("{TLS_ADDRESS_PREFIX}{id}");
    node.replica
        .with_keyspace(|k| k.metadata().get(&name).map(|addr| String::from_utf8_lossy(addr).into_owned()))
}

/// Publishes this node's address for TLS clients, if it has changed.
pub(crate) async fn publish_tls_address(node: &Rc<Node>) {
    let id = node.cluster.node_id();
    let host = node.cluster.view().members.get(&id).map(|member| member.addr.clone()).unwrap_or_default();
    let host = host.rsplit_once(':').map_or("", |(host, _)| host);
    let port = match node.config.cluster_announce_tls_port() {
        0 => node.config.tls_port(),
        announced => announced,
    };
    let addr = (port != 0).then(|| format!("{host}:{port}"));
    if addr == tls_address_of(node, id) {
        return;
    }
    let name = format!("{TLS_ADDRESS_PREFIX}{id}").into_bytes();
    let line = match addr {
        Some(addr) => vec![b"\0directory.set".to_vec(), name, addr.into_bytes()],
        None => vec![b"\0directory.remove".to_vec(), name],
    };
    write(&node.replica, &line).await;
}
