//! The console's endpoints that read job queues.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::bail;
use quorate_keyspace::acl::User;
use serde_json::{Map, Value as Json, json};

use super::Dashboard;
use super::client::InProcessClient;
use super::preview::Preview;
use super::replies::{fields, show, to_json, to_object, url_encoded};
use super::request::Request;
use crate::auth::Named;
use crate::pacing::on_worker;

/// The number of queues in the list.
const QUEUES_MAX: usize = 100;
/// The number of jobs on a page.
const JOBS: &[u8] = b"20";

/// The body of `/dashboard/queues`: the largest queues that the user could find with SCAN, with their current
/// counts.
pub(super) async fn list(
    dashboard: &Dashboard,
    user: &User,
    client: &mut InProcessClient,
) -> anyhow::Result<Json> {
    // The names come from statistics. This command fails if the node could not tell a client about them now.
    client.call(&[b"SCAN", b"0", b"COUNT", b"1"]).await?;
    let mut sizes = BTreeMap::new();
    for queue in dashboard.view()?.queues().await {
        let key =
            hex::decode(&queue.key_hex).ok().filter(|key| dashboard.auth.may_see(user, Named::Queue(key)));
        sizes.extend(key.map(|key| ((queue.db, key), queue)));
    }
    let mut largest = Vec::from_iter(sizes);
    largest.sort_by_key(|(_, queue)| Reverse(queue.jobs));
    let mut by_db = BTreeMap::<usize, Vec<(Vec<u8>, u64)>>::new();
    for ((db, key), queue) in largest.into_iter().take(QUEUES_MAX) {
        by_db.entry(db).or_default().push((key, queue.oldest_ms));
    }
    let (mut queues, mut selected) = (Vec::new(), 0);
    for (db, mut keys) in by_db {
        if db != selected && client.call(&[b"SELECT", db.to_string().as_bytes()]).await.is_err() {
            continue;
        }
        selected = db;
        keys.sort();
        let commands: Vec<Vec<&[u8]>> = keys.iter().map(|(key, _)| vec![&b"QINFO"[..], key]).collect();
        for ((key, oldest_ms), reply) in keys.iter().zip(client.pipeline(&commands).await?) {
            // A queue may have been deleted since the statistics.
            if reply != Preview::Null {
                let (counts, error) = (counts(&reply, *oldest_ms), reply.as_error());
                queues.push(json!({
                    "db": db, "name": show(key), "id": url_encoded(key), "counts": counts, "error": error
                }));
            }
        }
    }
    Ok(json!({ "queues": queues }))
}

/// The body of `/dashboard/queue`. `counts` is null if the queue does not exist. `allowed` lists the user's
/// actions.
pub(super) async fn describe(
    dashboard: &Dashboard,
    user: &User,
    client: &mut InProcessClient,
    request: &Request,
) -> anyhow::Result<Json> {
    let name = request.required("name")?;
    let reply = client.call(&[b"QINFO", &name]).await?;
    let (db, key_hex) = (request.text("db", "0").parse(), hex::encode(&name));
    let summaries = dashboard.view()?.queues().await;
    let summary = summaries.iter().find(|queue| Ok(queue.db) == db && queue.key_hex == key_hex);
    let counts = (reply != Preview::Null).then(|| counts(&reply, summary.map_or(0, |queue| queue.oldest_ms)));
    let is_allowed =
        |action: &&str| dashboard.auth.may_execute(user, &[b"qjob", action.as_bytes(), &name, b"*"]);
    let allowed: Vec<&str> = ["retry", "cancel", "pause", "resume"].into_iter().filter(is_allowed).collect();
    Ok(json!({ "name": show(&name), "counts": counts, "allowed": allowed }))
}

/// The reply of QINFO. Its `oldest-ms` counts up to the last log entry, and so stands still in an idle
/// cluster. That of the statistics counts up to now.
fn counts(reply: &Preview, oldest_ms: u64) -> Map<String, Json> {
    let mut counts = to_object(reply);
    if let Some(oldest) = counts.get_mut("oldest-ms") {
        *oldest = oldest.as_u64().unwrap_or(0).max(oldest_ms).into();
    }
    counts
}

/// The body of `/dashboard/jobs`: the job with the given `id`, or else one page of the jobs in a `state`.
pub(super) async fn jobs(client: &mut InProcessClient, request: &Request) -> anyhow::Result<Json> {
    let name = request.required("name")?;
    if let Some(id) = request.bytes("id") {
        let job = client.call(&[b"QINFO", &name, b"ID", &id]).await?;
        let jobs = Vec::from_iter((job != Preview::Null).then(|| describe_job(&job)));
        return Ok(json!({ "cursor": "0", "jobs": jobs }));
    }
    let (state, cursor) = (request.required("state")?, request.text("cursor", "0"));
    let page = client.call(&[b"QINFO", &name, b"LIST", &state, cursor.as_bytes(), b"COUNT", JOBS]).await?;
    on_worker(move || describe_page(&page)).await
}

fn describe_page(page: &Preview) -> anyhow::Result<Json> {
    match page.as_array() {
        Some([next, Preview::Array(jobs, _)]) => {
            Ok(json!({ "cursor": to_json(next), "jobs": jobs.iter().map(describe_job).collect::<Vec<_>>() }))
        }
        None => Ok(json!({ "cursor": "0", "jobs": [] })),
        Some(_) => bail!("unexpected reply to QINFO"),
    }
}

/// All fields of a job, whatever their names. `cut` has the full length of those that are too long to show.
fn describe_job(job: &Preview) -> Json {
    let (mut shown, mut cut, mut id) = (Map::new(), Map::new(), None);
    for (name, value) in fields(job) {
        if name == "id" {
            id = value.whole().map(url_encoded);
        }
        if let (Preview::Bulk(_, length), None) = (value, value.whole()) {
            cut.insert(name.clone(), (*length).into());
        }
        shown.insert(name, to_json(value));
    }
    json!({ "id": id, "fields": shown, "cut": cut })
}
