//! `QUORATE REGION`, and its forms for a standby region. `active_regions` has those for active-active
//! regions.

use quorate_cluster::RegionStatus;
use quorate_keyspace::command::resolve;
use quorate_keyspace::regions::{Change, Placement};
use quorate_keyspace::{CommandError, Reply};

use super::table::Task;
use super::{active_regions, admin, conflicts};
use crate::connection::Connection;
use crate::connection::describe::text;
use crate::dispatch::LOADING;
use crate::node::{Node, maintenance};

const USAGE: CommandError = CommandError::fixed(
    "ERR usage: QUORATE REGION [SWITCH region | TAKEOVER region [FORCE] | REMOVE region | WAIT numregions \
     timeout | STATUS | JOIN address [FORCE] | LEAVE | WRITERS [prefix region ... [FORCE]] | CONFLICTS [FROM \
     id] [MATCH pattern] [COUNT count]]",
);

pub(super) async fn execute(Task { node, connection, args, .. }: Task) {
    let mut words: Vec<String> = args[2..].iter().map(|arg| text(arg).into()).collect();
    let action = words.first().map(|word| word.to_ascii_lowercase());
    let is_active = node.placement().is_some();
    // A region may have that name.
    let is_force = |word: &mut String| {
        word.eq_ignore_ascii_case("force")
            && node.active_regions().regions.iter().all(|region| region.name != *word)
    };
    let is_forced = words.len() > 2
        && matches!(action.as_deref(), Some("takeover" | "join" | "writers"))
        && words.pop_if(is_force).is_some();
    let outcome = match (action.as_deref(), words.len()) {
        (None, _) if !is_active => {
            return connection.reply(&mut |reply| list(&node.cluster.regions(), reply));
        }
        (Some("status"), 1) if !is_active => {
            return connection.reply(&mut |reply| standby_status(&node, reply));
        }
        (None, _) | (Some("status"), 1) => {
            return connection.reply(&mut |reply| active_regions::status(&node, reply));
        }
        (Some("wait"), 3) => return admin::wait_for_region(&node, &connection, &args[2..]).await,
        (Some("writers" | "conflicts" | "join" | "leave"), _) if !node.is_ready() => Err(LOADING),
        (Some("join"), _) if node.cluster.lacks_keys() => Err(crate::dispatch::LACKS_KEYS),
        (Some("writers"), 1) => {
            return connection.reply(&mut |reply| active_regions::list_writers(&node, reply));
        }
        (Some("conflicts"), _) => match conflicts::conflicts(&node, &connection, &args[3..]).await {
            Ok(conflicts) => {
                return connection.reply(&mut |reply| conflicts::reply_conflicts(&conflicts, reply));
            }
            Err(error) => Err(error),
        },
        (Some(action @ ("switch" | "takeover" | "remove")), 2)
        | (Some(action @ ("writers" | "join")), 2..)
        | (Some(action @ "leave"), 1) => {
            change(&node, &connection, action, &args, &words[1..], is_forced).await
        }
        (Some(action @ "takeover"), 3..) if is_active => {
            change(&node, &connection, action, &args, &words[1..], is_forced).await
        }
        _ => Err(USAGE),
    };
    connection.reply(&mut |reply| match &outcome {
        Ok(text) => reply.simple(text),
        Err(error) => reply.error(error),
    });
}

/// Whether a form changes the region table, and must therefore run in the primary region. A takeover from the
/// primary runs where it is sent.
pub(crate) fn runs_in_primary(placement: &Placement, args: &[&[u8]]) -> bool {
    let [_, _, action, rest @ ..] = args else { return false };
    match &action.to_ascii_lowercase()[..] {
        b"writers" | b"switch" | b"remove" => !rest.is_empty(),
        b"takeover" => !rest.contains(&placement.primary().as_bytes()),
        _ => false,
    }
}

/// Applications may use WAIT, so changing a region also takes the permission for QUORATE FAILOVER. `names`
/// are the words after the action.
async fn change(
    node: &Node,
    c: &Connection,
    action: &str,
    args: &[Vec<u8>],
    names: &[String],
    is_forced: bool,
) -> Result<String, CommandError> {
    let line: [&[u8]; 2] = [b"QUORATE", b"FAILOVER"];
    let (command, users) = (resolve(&line)?, node.known_users().ok_or(LOADING)?);
    users.check(c.auth.user.get(), command, &line).map_err(|denied| denied.error(command))?;
    let change = match action {
        "join" => return active_regions::join(node, names, is_forced).await,
        "leave" => return active_regions::leave(node).await,
        "writers" => Change::Writers(args[3].clone(), names[1..].to_vec()),
        _ if node.placement().is_none() => return change_standby(node, action, &names[0], is_forced).await,
        "switch" => Change::Switch(names[0].clone()),
        "remove" => Change::Remove(names[0].clone()),
        _ => Change::Takeover(names.to_vec()),
    };
    active_regions::change(node, change, is_forced).await
}

async fn change_standby(
    node: &Node,
    action: &str,
    region: &str,
    is_forced: bool,
) -> Result<String, CommandError> {
    let own = node.config.region();
    let is_live_primary =
        |other: &RegionStatus| other.is_primary && other.name == region && *other.name != *own;
    let outcome = match action {
        // A primary region that works hands over without a loss.
        "takeover"
            if is_forced
                && node.is_ready()
                && node.cluster.can_serve_reads()
                && node.cluster.regions().iter().any(is_live_primary) =>
        {
            match maintenance::announced(node, node.cluster.switch_region(&own)).await {
                // Only a primary that has failed meanwhile is fenced. Any other refusal is the answer.
                Err(_) if !node.cluster.consensus().is_current().await => {
                    node.cluster.take_over_from(region).await
                }
                switched => switched,
            }
        }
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
        put_figures(&figures(region), reply);
    }
}

/// `STATUS` of a cluster with a standby region: the fields of an active-active region, and then those of
/// [`list`].
fn standby_status(node: &Node, reply: &mut Reply<'_>) {
    let (regions, own) = (
        if node.cluster.has_two_regions() { node.cluster.regions() } else { Vec::new() },
        node.config.region(),
    );
    reply.array(regions.len());
    for region in &regions {
        let state = match () {
            () if *region.name == *own => "self",
            () if region.reachable * 2 <= region.nodes => "unreachable",
            () if !region.is_primary && region.applied_ms.is_none() => "joining",
            () => "connected",
        };
        // The lag and the backlog are those of the standby, and a primary region has neither.
        let of_standby = |figure: Option<u64>| figure.or(region.is_primary.then_some(0));
        let common = [
            ("lag-ms", of_standby(region.applied_ms)),
            ("backlog-bytes", of_standby(region.backlog_bytes)),
            ("clock-offset-ms", None),
            ("conflicts", Some(0)),
        ];
        reply.map(12);
        ["name", &region.name, "role", region.role(), "state", state]
            .iter()
            .for_each(|word| reply.bulk(word.as_bytes()));
        put_figures(common.iter().chain(&figures(region)[..5]), reply);
    }
}

fn put_figures<'a>(
    figures: impl IntoIterator<Item = &'a (&'static str, Option<u64>)>,
    reply: &mut Reply<'_>,
) {
    for (field, number) in figures {
        reply.bulk(field.as_bytes());
        match number {
            Some(number) => reply.int(*number as i64),
            None => reply.null(),
        }
    }
}

/// The lines of INFO replication. Empty without regions.
pub(super) fn info(node: &Node, out: &mut String) {
    if node.placement().is_some() {
        return active_regions::info(node, out);
    }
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
