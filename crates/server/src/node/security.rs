//! Reloads the cluster secret from the data directory, and raises warnings about secrets, certificates and
//! failing handshakes.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::Cluster;
use quorate_tls::Tls;

const INTERVAL: Duration = Duration::from_secs(1);

/// Checks once a second for the lifetime of the node.
pub(crate) async fn monitor(cluster: Cluster, tls: Arc<Tls>) {
    let mut logged = None;
    loop {
        cluster.set_process_warning("certificate", tls.warning());
        cluster.set_process_warning("handshakes", failing_handshakes(&cluster));
        cluster.set_process_warning("unfenced", unfenced_nodes(&cluster));
        let consensus = cluster.consensus().clone();
        let Ok(reloaded) = tokio::task::spawn_blocking(move || consensus.reload_secrets()).await else {
            return;
        };
        let rotation = reloaded.as_ref().ok().and_then(Option::as_deref).map(rotation_warning);
        let error = reloaded.err().map(|error| format!("cannot reload the cluster secret: {error}"));
        if let Some(error) = error.as_ref().filter(|_| error != logged) {
            tracing::warn!("{error}");
        }
        logged.clone_from(&error);
        cluster.set_process_warning("secret", error.or(rotation));
        quorate_env::sleep(INTERVAL).await;
    }
}

fn rotation_warning(fingerprint: &str) -> String {
    format!(
        "a rotation of the cluster secret is in progress, with the fingerprint {fingerprint}: when every \
         node reports this fingerprint, rename cluster-secret.next to cluster-secret in each data directory"
    )
}

fn failing_handshakes(cluster: &Cluster) -> Option<String> {
    let failing = cluster.consensus().failing_handshakes();
    let each: Vec<_> =
        failing.iter().map(|(id, why)| format!("cannot connect to node {id}: {why}")).collect();
    (!each.is_empty()).then(|| each.join("; "))
}

fn unfenced_nodes(cluster: &Cluster) -> Option<String> {
    let describe = |(bus, why): (String, String)| {
        format!(
            "a node at {bus}, the address of a former member, cannot be fenced and may accept writes beside \
             this cluster: stop it, unless it belongs to another database ({why})"
        )
    };
    let each = Vec::from_iter(cluster.unfenced_addresses().into_iter().map(describe));
    (!each.is_empty()).then(|| each.join("; "))
}
