//! `POST /dashboard/qjob`: retries and cancels jobs, and pauses and resumes a queue. It is the console's only
//! write.

use std::time::Duration;

use anyhow::Context;
use quorate_env::timeout;
use quorate_keyspace::acl::User;
use quorate_session::audit;
use serde_json::{Value as Json, json};

use super::client::InProcessClient;
use super::replies::to_json;
use super::request::{BadRequest, Request};

/// The time for the reply. It is shorter than the lifetime of an HTTP connection.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
const NO_REPLY: &str = "UNKNOWN the node has not replied: the action may have been applied";

/// The QJOB command that a request stands for.
pub(super) fn command(request: &Request) -> Result<Vec<Vec<u8>>, BadRequest> {
    let action = request.text("action", "").to_ascii_uppercase();
    let is_for_all = request.bytes("all").is_some_and(|value| value == b"1");
    let jobs = match (&*action, request.bytes("id"), is_for_all) {
        ("PAUSE" | "RESUME", None, _) | ("RETRY" | "CANCEL", None, true) => vec![b"*".to_vec()],
        // A single `*` means all jobs. Among several arguments it is an ID.
        ("RETRY" | "CANCEL", Some(id), false) if id == b"*" => vec![id.clone(), id],
        ("RETRY" | "CANCEL", Some(id), false) => vec![id],
        _ => {
            let usage = "action is pause or resume, or else retry or cancel with either id=ID or all=1";
            return Err(BadRequest(usage.to_owned()));
        }
    };
    Ok([vec![b"QJOB".to_vec(), action.into_bytes(), request.required("name")?], jobs].concat())
}

/// Executes the command, and writes it to the audit log, also if the node refuses it.
pub(super) async fn execute(
    mut client: InProcessClient,
    user: &User,
    request: &Request,
    command: Vec<Vec<u8>>,
) -> anyhow::Result<Json> {
    let (name, from, db) = (user.name().to_vec(), request.caller.from, request.text("db", "0"));
    // A separate task completes the audit record even if the browser disconnects.
    let task = tokio::spawn(async move {
        let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        let reply = timeout(WRITE_TIMEOUT, client.call(&args)).await.context(NO_REPLY).flatten();
        let words: Vec<String> = args.iter().map(|word| word.escape_ascii().to_string()).collect();
        let outcome = reply.as_ref().map_or_else(ToString::to_string, |_| "done".to_owned());
        audit(&name, &from, &format!("{} (console, database {db})", words.join(" ")), &outcome);
        reply
    });
    Ok(json!({ "changed": to_json(&task.await??) }))
}
