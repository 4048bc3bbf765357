//! Combines the reports of all nodes into one view of the cluster, for `quorate status` and `quorate check`.

use std::collections::BTreeMap;

use quorate_client::admin::{NodeView, Shard};

/// Shown if `backup-to` is set but no node reports a time up to which the cluster can be restored.
pub(crate) const NO_BACKUP_YET: &str = "no node confirms a restorable backup yet";

/// The nodes whose view counts: the ready ones, or all if none is ready. A partitioned node's view reflects
/// only its own isolation.
fn trusted_views<'a>(views: &[&'a NodeView]) -> Vec<&'a NodeView> {
    let is_any_ready = views.iter().any(|view| view.not_ready.is_none());
    views.iter().copied().filter(|view| view.not_ready.is_none() || !is_any_ready).collect()
}

/// Lists each warning once, with the nodes that raise it unless all do.
pub(crate) fn warnings(views: &[&NodeView]) -> Vec<String> {
    let mut raised = BTreeMap::<(&str, bool), Vec<String>>::new();
    for view in views {
        for warning in &view.warnings {
            let own = warning.strip_prefix(&format!("node {}: ", view.id));
            raised.entry((own.unwrap_or(warning), own.is_some())).or_default().push(view.id.to_string());
        }
    }
    let line = |((text, is_own), ids): ((&str, bool), Vec<String>)| match (&ids[..], is_own) {
        ([id], true) => format!("node {id}: {text}"),
        (_, true) => format!("nodes {}: {text}", ids.join(", ")),
        _ if ids.len() == views.len() => text.to_owned(),
        ([id], _) => format!("reported by node {id}: {text}"),
        _ => format!("reported by nodes {}: {text}", ids.join(", ")),
    };
    raised.into_iter().map(line).collect()
}

/// How many more voters may fail, as the minimum over all shards. -1 means that a shard has lost its quorum;
/// `None`, that no node reports it.
pub(crate) fn failures_to_spare(views: &[&NodeView]) -> Option<i64> {
    // A recovering voter is not ready, and is the only node that knows that it does not vote.
    let with_quorum = views.iter().filter(|view| view.failures_to_spare >= Some(0));
    trusted_views(views).iter().chain(with_quorum).filter_map(|view| view.failures_to_spare).min()
}

/// The state of each shard, preferably from a node that knows its leader. A leader that is not among `views`
/// is reported as no leader.
pub(crate) fn shards(views: &[&NodeView]) -> Vec<Shard> {
    let mut shards = BTreeMap::<u64, Shard>::new();
    for shard in trusted_views(views).iter().flat_map(|view| &view.shards) {
        let leader = shard.leader.filter(|id| views.iter().any(|view| view.id == *id));
        if shards.get(&shard.shard).is_none_or(|known| known.leader.is_none() && leader.is_some()) {
            shards.insert(shard.shard, Shard { leader, ..shard.clone() });
        }
    }
    shards.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(id: u64, warnings: &[&str]) -> NodeView {
        NodeView {
            id,
            warnings: warnings.iter().map(|text| (*text).to_owned()).collect(),
            ..NodeView::default()
        }
    }

    #[test]
    fn a_warning_names_its_nodes() {
        let one = view(1, &["a: disk of node 2", "b: no answer from 3", "node 1: c", "node 1: d"]);
        let two = view(2, &["a: disk of node 2", "b: no answer from 3", "node 2: c"]);
        let three = view(3, &["a: disk of node 2", "e: no majority"]);
        assert_eq!(
            warnings(&[&one, &two, &three]),
            [
                "a: disk of node 2",
                "reported by nodes 1, 2: b: no answer from 3",
                "nodes 1, 2: c",
                "node 1: d",
                "reported by node 3: e: no majority"
            ]
        );
    }

    #[test]
    fn a_recovering_voter_lowers_the_failures_to_spare() {
        let ready = NodeView { failures_to_spare: Some(1), ..view(1, &[]) };
        let recovering =
            NodeView { not_ready: Some(String::new()), failures_to_spare: Some(0), ..view(2, &[]) };
        assert_eq!(failures_to_spare(&[&ready, &recovering]), Some(0));
    }

    #[test]
    fn the_view_of_a_partitioned_node_is_ignored() {
        let led_by = |leaders: [Option<u64>; 2]| {
            (0..).zip(leaders).map(|(shard, leader)| Shard { shard, leader, ..Shard::default() }).collect()
        };
        let cut_off = NodeView {
            not_ready: Some(String::new()),
            failures_to_spare: Some(-1),
            shards: led_by([None; 2]),
            ..view(3, &[])
        };
        let ready =
            NodeView { failures_to_spare: Some(0), shards: led_by([Some(1), Some(2)]), ..view(1, &[]) };
        assert_eq!(failures_to_spare(&[&cut_off, &ready]), Some(0));
        assert_eq!(failures_to_spare(&[&cut_off]), Some(-1));
        assert_eq!(shards(&[&cut_off, &ready]), led_by([Some(1), None]), "node 2 is unreachable");
    }
}
