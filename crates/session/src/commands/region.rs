//! `QUORATE REGION [SWITCH region | TAKEOVER region | REMOVE region | WAIT numregions timeout]`

use quorate_cluster::RegionStatus;
use quorate_keyspace::command::resolve;
use quorate_keyspace::{CommandError, Reply};

use super::admin;
use super::table::Task;
use crate::connection::Connection;
use crate::connection::describe::text;
use crate::dispatch::LOADING;
use crate::node::{Node, maintenance};

const USAGE: CommandError = CommandError::fixed(
    "ERR usage: QUORATE REGION [SWITCH region | TAKEOVER region | REMOVE region | WAIT numregions timeout]",
);

pub(super) async fn execute(Task { node, connection, args, .. }: Task) {
    let words: Vec<String> = args[2..].iter().map(|arg| text(arg).into()).collect();
    let action = words.first().map(|word| word.to_ascii_lowercase());
    let outcome = match (action.as_deref(), words.len()) {
        (None, _) => return connection.reply(&mut |reply| list(&node.cluster.regions(), reply)),
        (Some("wait"), 3) => return admin::wait_for_region(&node, &connection, &args[2..]).await,
        (Some(action @ ("switch" | "takeover" | "remove")), 2) => {
            change(&node, &connection, action, &words[1]).await
        }
        _ => Err(USAGE),
    };
    connection.reply(&mut |reply| match &outcome {
        Ok(text) => reply.simple(text),
        Err(error) => reply.error(error),
    });
}

/// Applications may use WAIT, so changing a region also takes the permission for QUORATE FAILOVER.
async fn change(node: &Node, c: &Connection, action: &str, region: &str) -> Result<String, CommandError> {
    let line: [&[u8]; 2] = [b"QUORATE", b"FAILOVER"];
    let (command, users) = (resolve(&line)?, node.known_users().ok_or(LOADING)?);
    users.check(c.user.get(), command, &line).map_err(|denied| denied.error(command))?;
    let outcome = match action {
        "switch" if node.is_ready() => maintenance::announced(node, node.cluster.switch_region(region)).await,
        "switch" => return Err(LOADING),
        "takeover" => node.cluster.take_over_from(region).await,
        _ => node.cluster.remove_region(region).await,
    };
    outcome.map_err(|why| CommandError::new(format!("ERR {why}")))
}

/// The figures of a region, by field name. Those of the primary region are `None`.
fn figures(region: &RegionStatus) -> [(&'static str, Option<u64>); 6] {
    [
        ("nodes", Some(region.nodes as u64)),
        ("reachable", Some(region.reachable as u64)),
        ("stored-ms", region.stored_ms),
        ("applied-ms", region.applied_ms),
        ("at-risk", region.at_risk),
        ("backlog-bytes", region.backlog_bytes),
    ]
}

fn list(regions: &[RegionStatus], reply: &mut Reply<'_>) {
    reply.array(regions.len());
    for region in regions {
        reply.map(8);
        ["name", &region.name, "role", region.role()].iter().for_each(|word| reply.bulk(word.as_bytes()));
        for (field, number) in figures(region) {
            reply.bulk(field.as_bytes());
            match number {
                Some(number) => reply.int(number as i64),
                None => reply.null(),
            }
        }
    }
}

/// The lines of INFO replication. Empty without regions.
pub(super) fn info(node: &Node, out: &mut String) {
    for (number, region) in node.cluster.regions().iter().enumerate() {
        let known = figures(region)
            .into_iter()
            .filter_map(|(field, n)| Some(format!(",{}={}", field.replace('-', "_"), n?)));
        *out += &format!(
            "quorate_region{number}:name={},role={}{}\r\n",
            region.name,
            region.role(),
            String::from_iter(known)
        );
    }
}
