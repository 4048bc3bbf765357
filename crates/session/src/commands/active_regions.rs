//! The forms of `QUORATE REGION` for active-active regions.

use std::time::Duration;

use quorate_env::{Instant, clock};
use quorate_keyspace::acl::{Acl, User};
use quorate_keyspace::regions::{Change, LAST_UNKNOWN, NewRegion, RegionId, Regions, Request};
use quorate_keyspace::{Catalog, CommandError, Keyspace, Reply};
use quorate_resp::Value;

use super::snapshot::check_not_ahead;
use crate::node::Node;
use crate::regions::identity::{ANY_REGION, Membership};
use crate::regions::link::{Link, secret};
use crate::regions::status::ActiveRegion;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a change of the table waits for the other regions before it replies.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// After this long, a region that has failed has the state `unreachable`.
const LOST_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a takeover from the primary region waits for a round trip through the other members.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a first copy waits until the other members have its changesets.
const COPY_CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);
/// How many stopped jobs and captures a reply names.
const NAMED_MAX: usize = 10;
/// How long the primary region may take for the snapshot of a first copy.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(3600);
/// The bytes of a first copy in one log entry.
const CHUNK_BYTES: usize = 256 << 10;
/// A join fails if the clock of the primary region is further ahead.
const CLOCK_WAIT_MAX_MS: u64 = 60_000;

fn refusal(text: impl std::fmt::Display) -> CommandError {
    CommandError::new(format!("ERR {text}"))
}

/// This cluster as a region, if it can be one.
pub(super) fn describe_cluster(node: &Node) -> Result<NewRegion, CommandError> {
    let (id, name) = (node.cluster.node_id(), node.config.region());
    let lacks = match () {
        () if name.is_empty() => format!("a name: start node {id} with --region"),
        () if !node.replica.with_keyspace(|k| k.level().supports_regions) => {
            "cluster version 7: see QUORATE UPGRADE".to_owned()
        }
        () if node.shards.is_multi_shard() => quorate_cluster::NEEDS_ONE_LOG.to_owned(),
        () if node.config.wants_several_logs() => {
            "a cluster with one log: set shard-logs shared and shard-placement everywhere".to_owned()
        }
        () if node.cluster.has_two_regions() => "a cluster without a standby region".to_owned(),
        () if node.origins.is_some() => "a cluster without cache origins".to_owned(),
        () => {
            secret(node).map_err(refusal)?;
            let cluster = node.timeline_id();
            return Ok(NewRegion { name: name.to_string(), cluster, addresses: node.region_addresses() });
        }
    };
    Err(refusal(format_args!("an active-active region needs {lacks}")))
}

/// `JOIN` of a member: tells it where another region of its group is reached.
async fn reconnect(node: &Node, addresses: &[String]) -> Result<String, CommandError> {
    let identity = node.with_regions(Regions::identity).unwrap_or_default();
    let asked = Link::connect_to_region(node, addresses, ANY_REGION).await.map(|(_, answer)| answer);
    match asked {
        Ok(answer)
            if answer.membership == Membership::Member
                && answer.region != identity.1
                && answer.region != ANY_REGION
                && !addresses
                    .iter()
                    .all(|addr| node.addresses_of(|id| id == answer.region).contains(addr)) =>
        {
            let is_stored = node.set_hint(answer.region, addresses).await;
            is_stored
                .then(|| "OK".to_owned())
                .ok_or(CommandError::fixed("TRYAGAIN this region has no leader"))
        }
        Ok(answer)
            if answer.membership != Membership::Member
                && node.with_regions(|regions| {
                    !regions.was_removed(answer.region) && answer.region != ANY_REGION
                }) == Some(true) =>
        {
            node.set_hint(answer.region, addresses).await;
            // The leader does not ask a region that has joined since.
            if answer.membership == Membership::Removed {
                let last = answer.of(identity.1).position.closed.0;
                let _or_known = node.request_in_region(&Request::Removed { identity, last }, &[]).await;
            }
            Err(CommandError::fixed("TRYAGAIN this region is just learning that the others have removed it"))
        }
        Ok(_) => Err(refusal("this cluster is already an active-active region")),
        Err(_) if node.with_regions(Regions::is_removed) == Some(true) => {
            Err(CommandError::fixed("TRYAGAIN this region has just ended its membership"))
        }
        Err(error) => Err(refusal(format_args!(
            "this cluster is already an active-active region, and reaches no other region of its group \
             there: {error}"
        ))),
    }
}

/// The names of the users that a first copy has changed or removed. The default user of a new cluster does
/// not count. For a former member, the users that it adds count too, because that may have deleted them.
fn replaced_users(before: &Acl, after: &Acl, was_member: bool) -> Vec<String> {
    let is_in =
        |user: &User, users: &Acl| users.get(user.name()).is_some_and(|other| other.has_rules_of(user));
    let replaced = before.iter().filter(|user| !is_in(user, after) && !is_in(user, &Acl::default()));
    let added = after.iter().filter(|user| was_member && before.get(user.name()).is_none());
    replaced.chain(added).map(|user| user.name().escape_ascii().to_string()).collect()
}

/// `JOIN address ... [FORCE]`: makes this cluster a region, with a copy of the primary region's data.
pub(super) async fn join(node: &Node, addresses: &[String], is_forced: bool) -> Result<String, CommandError> {
    let own = describe_cluster(node)?;
    node.replica.catch_up().await;
    if node.with_regions(Regions::exchanges) == Some(true) {
        return reconnect(node, addresses).await;
    }
    node.regions.has_joined.set(true);
    let was_member = node.with_regions(Regions::is_removed) == Some(true);
    node.prepare_rejoin(addresses, is_forced).await?;
    // The leader lists the void writes as conflicts.
    let next_void = || node.with_regions(Regions::next_void).flatten();
    while let Some(next) = next_void() {
        let begun = Instant::now();
        while next_void() == Some(next) && begun.elapsed() < CONFIRM_TIMEOUT {
            clock::sleep(POLL_INTERVAL).await;
        }
        if next_void() == Some(next) {
            // The leader lacks that changeset.
            if let Some(identity) = node.with_regions(Regions::identity).filter(|_| is_forced) {
                node.request_in_region(&Request::Removed { identity, last: LAST_UNKNOWN }, &[]).await?;
            }
            break;
        }
    }
    // The copy does not lower the log's time, so the other regions would not apply this one's writes (R162).
    check_not_ahead(node, node.replica.with_keyspace(Keyspace::time_ms))?;
    node.replica.with_keyspace(Keyspace::check_may_join)?;
    let failed = |error: std::io::Error| {
        let text = error.to_string();
        if text.starts_with("TRYAGAIN") {
            CommandError::new(text)
        } else {
            refusal(format_args!("cannot join: {}", text.trim_start_matches("ERR ")))
        }
    };
    let mut link = Link::connect(node, addresses).await.map_err(failed)?;
    let ((level, is_open), users) = (link.describe().await.map_err(failed)?, node.access.users());
    let own_level = node.replica.with_keyspace(|k| k.level().level);
    if level != i64::from(own_level) {
        return Err(refusal(format_args!(
            "cannot join: the group has cluster version {level}, and this cluster has {own_level}. Raise the \
             lower one with QUORATE UPGRADE"
        )));
    }
    if is_open && !users.allows_anonymous() && !is_forced {
        return Err(refusal(
            "this cluster requires a password, but the group does not, and JOIN replaces the users: set \
             requirepass in the primary region first, or add FORCE",
        ));
    }
    let words = [own.name, own.cluster.to_string(), node.databases().to_string()]
        .into_iter()
        .chain(own.addresses)
        .collect::<Vec<_>>();
    let request = Vec::from_iter([&b"ADD"[..]].into_iter().chain(words.iter().map(String::as_bytes)));
    link.call_within(&request, SNAPSHOT_TIMEOUT).await.map_err(failed)?;
    let indexes = node.replica.with_keyspace(|k| k.search_indexes().clone());
    let (attempt, mut chunk) = (node.regions.random.next_u64(), 0);
    loop {
        let reply = link.call_within(&[b"COPY"], SNAPSHOT_TIMEOUT).await.map_err(failed)?;
        let Some([Value::Bulk(bytes), Value::Int(time_ms)]) = reply.as_array() else {
            return Err(refusal("the copy is damaged"));
        };
        if bytes.is_empty() {
            break;
        }
        // This region's first write must be later than every write of the copy.
        while let ahead_ms @ 1.. = (time_ms.unsigned_abs() + 2).saturating_sub(node.now_ms()) {
            if ahead_ms > CLOCK_WAIT_MAX_MS {
                return Err(refusal(format_args!(
                    "the clock of the primary region is {} s ahead of this one's",
                    ahead_ms / 1000
                )));
            }
            clock::sleep(Duration::from_millis(ahead_ms)).await;
        }
        for piece in bytes.chunks(CHUNK_BYTES) {
            node.request_in_region(&Request::Load { attempt, chunk }, &[piece]).await?;
            chunk += 1;
        }
    }
    if node.with_regions(Regions::exchanges) != Some(true) {
        return Err(CommandError::fixed("TRYAGAIN the copy could not be loaded"));
    }
    node.report_readiness();
    let replaced = replaced_users(&users, &node.replica.with_keyspace(|k| k.users().clone()), was_member);
    let indexes = node.replica.with_keyspace(|k| replaced_indexes(&indexes, k.search_indexes()));
    let notes = [("users and passwords", replaced), ("search indexes and aliases", indexes)]
        .into_iter()
        .filter(|(_, names)| !names.is_empty())
        .map(|(what, names)| format!("the {what} of the group have replaced these: {}", names.join(", ")));
    let text = Vec::from_iter(notes).join("; ");
    if text.is_empty() {
        return Ok("OK".to_owned());
    }
    tracing::warn!("{text}");
    Ok(format!("OK, but {text}"))
}

/// The names and aliases that no longer have the same definition.
fn replaced_indexes(old: &Catalog, new: &Catalog) -> Vec<String> {
    let names = old.iter().map(|(db, index)| (db, &index.name[..]));
    names
        .chain(old.aliases().map(|(db, alias, _)| (db, alias)))
        .filter(|(db, name)| old.resolve(*db, name) != new.resolve(*db, name))
        .map(|(_, name)| name.escape_ascii().to_string())
        .collect()
}

/// `LEAVE`
pub(super) async fn leave(node: &Node) -> Result<String, CommandError> {
    node.request_in_region(&Request::Leave, &[]).await?;
    node.report_readiness();
    Ok("OK".to_owned())
}

/// Refuses a takeover from a region whose writes still arrive. It waits until a region that has just failed
/// counts as unreachable.
async fn check_lost(node: &Node, names: &[String]) -> Result<(), CommandError> {
    let is_live = |region: &ActiveRegion| {
        names.contains(&region.name) && ["connected", "relayed", "merging", "newer"].contains(&region.state)
    };
    let begun = Instant::now();
    while let Some(region) = node.active_regions().regions.into_iter().find(is_live) {
        if begun.elapsed() > LOST_TIMEOUT {
            return Err(refusal(format_args!(
                "region {} is {}, and a takeover makes its last writes void: use SWITCH, WRITERS and REMOVE, \
                 or add FORCE",
                region.name, region.state
            )));
        }
        clock::sleep(10 * POLL_INTERVAL).await;
    }
    Ok(())
}

/// A member that cannot confirm a change of the table, and why, as a phrase. Regions in `except` do not
/// count.
fn obstacle(node: &Node, except: &[String]) -> Option<String> {
    let stays = |region: &ActiveRegion| region.role != "removed" && !except.contains(&region.name);
    node.active_regions().regions.into_iter().filter(stays).find_map(|region| {
        let why = match region.state {
            "unreachable" => "is unreachable",
            "diverged" => "has diverged",
            state if state == "newer" || region.is_older => "runs another cluster version",
            _ => return None,
        };
        Some(format!("region {} {why}", region.name))
    })
}

/// Refuses a change of the table that a member outside `except` could not confirm.
pub(super) fn check_connected(node: &Node, except: &[String]) -> Result<(), CommandError> {
    match obstacle(node, except) {
        Some(obstacle) => Err(CommandError::new(format!("TRYAGAIN {obstacle}. Nothing was changed"))),
        None => Ok(()),
    }
}

/// Another member that is not known to have applied these changesets, each given by its region and its
/// number. Regions in `except` do not count.
fn member_without(node: &Node, changesets: &[(RegionId, u64)], except: &[String]) -> Option<String> {
    let find = |regions: &Regions| {
        let lacks_one =
            |member| changesets.iter().any(|(region, number)| regions.seen_by(member, *region) < *number);
        let mut others = regions.reports().into_iter().filter(|report| {
            report.id != regions.me() && regions.is_member(report.id) && !except.contains(&report.name)
        });
        others.find(|report| lacks_one(report.id)).map(|report| report.name)
    };
    node.with_regions(find).flatten()
}

/// Waits until the members other than `joining` have all changesets that this region has now.
///
/// A new region cannot relay the changesets in its first copy, among them the one that names it. If the
/// primary region were lost, a member that lacks them would never get them.
pub(super) async fn until_members_have_copy(node: &Node, joining: &[String]) -> Result<(), CommandError> {
    let in_copy = |regions: &Regions| {
        // The last parts of a removed region may never become a whole changeset.
        let last = |region, whole| match region {
            // The copy also has the writes of this region's open changeset.
            _ if region == regions.me() => whole + 1,
            _ if regions.is_member(region) => regions.received_of(region).0,
            _ => whole,
        };
        Vec::from_iter(regions.applied().into_iter().map(|(region, whole)| (region, last(region, whole))))
    };
    let changesets = node.with_regions(in_copy).unwrap_or_default();

    let begun = Instant::now();
    while let Some(name) = member_without(node, &changesets, joining) {
        if begun.elapsed() > COPY_CONFIRM_TIMEOUT || obstacle(node, joining).is_some() {
            return Err(CommandError::new(format!(
                "TRYAGAIN region {name} has not confirmed the new region: repeat JOIN when all regions are \
                 connected. Until then the new region stays listed"
            )));
        }
        clock::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Before a takeover from the primary region: waits until this region has all that the remaining members have
/// of the `lost` regions. Returns a member for which that is not known in time.
///
/// A new primary with outdated users, functions or index definitions cannot change them. Below cluster
/// version 9, it replaces the current ones.
async fn catch_up_with_members(node: &Node, lost: &[String]) -> Option<String> {
    let is_lost_primary = |region: &ActiveRegion| region.role == "primary" && lost.contains(&region.name);
    node.active_regions().regions.into_iter().find(is_lost_primary)?;
    // Apply refuses the takeover of a removed region, with a better error.
    node.with_regions(Regions::exchanges).filter(|exchanges| *exchanges)?;

    // A member confirms this region's next changeset in one of its own, which is applied after its causes.
    let next = node.with_regions(|regions| (regions.me(), regions.applied_of(regions.me()) + 1))?;
    let begun = Instant::now();
    loop {
        let name = member_without(node, &[next], lost)?;
        if begun.elapsed() > CATCH_UP_TIMEOUT {
            return Some(name);
        }
        clock::sleep(POLL_INTERVAL).await;
    }
}

/// Refuses a takeover that could lose confirmed changes. For a forced one, returns a note on that risk.
async fn check_takeover(
    node: &Node,
    lost: &[String],
    is_forced: bool,
) -> Result<Option<String>, CommandError> {
    if !is_forced {
        check_lost(node, lost).await?;
    }
    let Some(name) = catch_up_with_members(node, lost).await else { return Ok(None) };

    if !is_forced {
        return Err(CommandError::new(format!(
            "TRYAGAIN region {name} may have later users, functions and indexes than this one. Nothing was \
             changed: repeat TAKEOVER when {name} is connected, name it too if it is lost, or add FORCE"
        )));
    }
    let note = if node.replica.with_keyspace(|k| k.level().takes_over_table_only) {
        format!("users, functions and indexes cannot change until region {name} is connected or removed")
    } else {
        format!("changes of users, functions and indexes that only region {name} has received are lost")
    };
    tracing::warn!("forced takeover: {note}");
    Ok(Some(note))
}

/// Changes the table, and waits a while for the other regions to confirm that.
pub(super) async fn change(node: &Node, change: Change, is_forced: bool) -> Result<String, CommandError> {
    let leaving = match &change {
        Change::Remove(name) => std::slice::from_ref(name),
        Change::Takeover(names) => names,
        _ => &[],
    };
    let risk = if matches!(change, Change::Takeover(_)) {
        check_takeover(node, leaving, is_forced).await?
    } else {
        // Keys whose writers change are unavailable until all regions have confirmed the change.
        check_connected(node, leaving)?;
        None
    };

    let unconfirmed = async |leaving: &[String]| {
        let begun = Instant::now();
        loop {
            let waiting = node.with_regions(|regions| regions.unconfirmed().map(str::to_owned)).flatten();
            if waiting.as_ref().is_none_or(|name| leaving.contains(name)) || begun.elapsed() > CONFIRM_TIMEOUT
            {
                return waiting;
            }
            clock::sleep(POLL_INTERVAL).await;
        }
    };
    if !matches!(change, Change::Takeover(_)) {
        unconfirmed(leaving).await;
    }
    let checked = change.clone();
    let mut stopped = node.replica.with_keyspace_on_executor(move |k| k.stopped_by(&checked)).await;
    if stopped.len() > NAMED_MAX {
        let more = stopped.split_off(NAMED_MAX).len();
        stopped.push(format!("and {more} more"));
    }
    if matches!(change, Change::Writers(..)) && !stopped.is_empty() && !is_forced {
        return Err(refusal(format_args!(
            "the change would stop {}. Give their keys a prefix with one writer first, or add FORCE",
            stopped.join(", ")
        )));
    }
    node.request_in_region(&Request::Change(change), &[]).await?;
    let late = unconfirmed(&[]).await.map(|name| format!("region {name} has not confirmed the change yet"));
    let stops = (!stopped.is_empty()).then(|| format!("it stops {}", stopped.join(", ")));
    let notes = Vec::from_iter([late, stops, risk].into_iter().flatten());
    Ok(if notes.is_empty() { "OK".to_owned() } else { format!("OK, but {}", notes.join(", and ")) })
}

/// `WRITERS`
pub(super) fn list_writers(node: &Node, reply: &mut Reply<'_>) {
    let rules = node.with_regions(Regions::writers).unwrap_or_default();
    reply.array(rules.len());
    for (prefix, names) in rules {
        reply.array(1 + names.len());
        reply.bulk(&prefix);
        names.iter().for_each(|name| reply.bulk(name.as_bytes()));
    }
}

fn figures(region: &ActiveRegion) -> [(&'static str, i64); 4] {
    [
        ("lag-ms", region.lag_ms as i64),
        ("backlog-bytes", region.backlog_bytes as i64),
        ("clock-offset-ms", region.clock_offset_ms),
        ("conflicts", region.conflicts as i64),
    ]
}

/// `STATUS`
pub(super) fn status(node: &Node, reply: &mut Reply<'_>) {
    let regions = node.active_regions().regions;
    reply.array(regions.len());
    for region in &regions {
        reply.map(7);
        ["name", &region.name, "role", region.role, "state", region.state]
            .iter()
            .for_each(|word| reply.bulk(word.as_bytes()));
        for (field, number) in figures(region) {
            reply.bulk(field.as_bytes());
            reply.int(number);
        }
    }
}

/// The lines of INFO replication.
pub(super) fn info(node: &Node, out: &mut String) {
    let all = node.active_regions();
    for (number, region) in all.regions.iter().enumerate() {
        let figures =
            String::from_iter(figures(region).map(|(field, n)| format!(",{}={n}", field.replace('-', "_"))));
        *out += &format!(
            "quorate_active_region{number}:name={},role={},state={}{figures}\r\n",
            region.name, region.role, region.state
        );
    }
    let (keys, bytes) = all.unsettled;
    *out += &format!(
        "quorate_unsettled_keys:{keys}\r\nquorate_unsettled_bytes:{bytes}\r\nquorate_changeset_bytes:{}\r\n",
        all.retained_bytes
    );
}
