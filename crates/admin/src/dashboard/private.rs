//! The console's endpoints that need an ACL user. Each request runs its commands in a
//! [session](super::client) of that user.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use quorate_env::timeout;
use quorate_keyspace::acl::User;
use serde_json::{Value as Json, json};
use tokio::sync::Semaphore;

use super::client::InProcessClient;
use super::replies::{show, to_json, to_object, to_objects};
use super::request::{BadRequest, Request};
use super::{Dashboard, STARTING, actions, failure, indexes, json as answer, queues, values};
use crate::auth::{Authentication, Login};
use crate::pacing::on_worker;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const SLOWLOG_COUNT: &[u8] = b"100";
const HOT_KEYS_COUNT: &[u8] = b"10";

/// The requests that read keys, values, jobs or indexes at one time. Each can hold a few megabytes.
static PAGE_READS: Semaphore = Semaphore::const_new(4);

/// An endpoint that only reads.
#[derive(Clone, Copy)]
pub(super) enum Query {
    User,
    SlowLog,
    Keys,
    Key,
    HotKeys,
    Moves,
    Regions,
    Queues,
    Queue,
    Jobs,
    Indexes,
}

impl Query {
    /// The endpoint `/dashboard/{name}`.
    pub(super) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "user" => Self::User,
            "slow" => Self::SlowLog,
            "keys" => Self::Keys,
            "key" => Self::Key,
            "hotkeys" => Self::HotKeys,
            "moves" => Self::Moves,
            "regions" => Self::Regions,
            "queues" => Self::Queues,
            "queue" => Self::Queue,
            "jobs" => Self::Jobs,
            "indexes" => Self::Indexes,
            _ => return None,
        })
    }
}

/// Handles a GET request.
pub(super) async fn get(dashboard: &Dashboard, query: Query, request: &Request) -> Response<Full<Bytes>> {
    let found = within_timeout(async {
        let (mut client, user) = open(dashboard, request).await?;
        let reads_page = matches!(query, Query::Keys | Query::Key | Query::Jobs | Query::Indexes);
        let _permit = if reads_page { Some(PAGE_READS.acquire().await?) } else { None };
        read(dashboard, query, request, &mut client, &user).await
    });
    respond(request, found.await).await
}

/// Handles `POST /dashboard/qjob`.
pub(super) async fn post(dashboard: &Dashboard, request: &Request) -> Response<Full<Bytes>> {
    if !request.is_same_origin() {
        let why = "an action needs the header X-Quorate-Console, and must not come from another site";
        return failure(StatusCode::FORBIDDEN, why);
    }
    let done = async {
        let command = actions::command(request)?;
        let (client, user) = within_timeout(open(dashboard, request)).await?;
        actions::execute(client, &user, request, command).await
    };
    respond(request, done.await).await
}

async fn within_timeout<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let done = timeout(QUERY_TIMEOUT, work).await;
    done.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", QUERY_TIMEOUT.as_secs())))
}

/// The caller is refused before any password is checked.
#[derive(Debug)]
struct Forbidden(&'static str);

impl std::fmt::Display for Forbidden {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Forbidden {}

/// Opens a session as the caller's user, in the database that the request names.
async fn open(dashboard: &Dashboard, request: &Request) -> anyhow::Result<(InProcessClient, Arc<User>)> {
    let user = match dashboard.auth.authenticate(&request.caller, &request.headers) {
        Authentication::Forbidden(why) => return Err(Forbidden(why).into()),
        Authentication::Starting => return Err(anyhow!(STARTING)),
        Authentication::User(user) => Some(user),
        // The session checks the password again, and records a failure.
        Authentication::Missing | Authentication::Failed(_) => None,
    };
    let sessions = dashboard.session_requests.get().context(STARTING)?;
    let mut client = InProcessClient::open(sessions, request.caller.clone(), false)?;
    if let Some(login) = Login::of(&request.headers) {
        client.log_in(&login).await?;
    }
    let user = user.context("NOAUTH Authentication required.")?;
    let db = request.text("db", "0");
    if db != "0" {
        client.call(&[b"SELECT", db.as_bytes()]).await?;
    }
    Ok((client, user))
}

async fn read(
    dashboard: &Dashboard,
    query: Query,
    request: &Request,
    client: &mut InProcessClient,
    user: &User,
) -> anyhow::Result<Json> {
    Ok(match query {
        Query::User => json!({ "name": show(user.name()) }),
        Query::SlowLog => {
            json!({ "slow": to_json(&client.call(&[b"SLOWLOG", b"GET", SLOWLOG_COUNT]).await?) })
        }
        Query::Keys => {
            values::list(
                client,
                &request.text("cursor", "0"),
                &request.text("match", "*"),
                &request.text("type", ""),
            )
            .await?
        }
        Query::Key => {
            values::describe(client, &request.required("name")?, &request.text("cursor", "0")).await?
        }
        Query::HotKeys => {
            json!({ "keys": to_objects(&client.call(&[b"QUORATE", b"HOTKEYS", HOT_KEYS_COUNT]).await?) })
        }
        Query::Moves => to_object(&client.call(&[b"QUORATE", b"REBALANCE", b"STATUS"]).await?).into(),
        Query::Regions => {
            json!({ "regions": to_objects(&client.call(&[b"QUORATE", b"REGION", b"STATUS"]).await?) })
        }
        Query::Queues => queues::list(dashboard, user, client).await?,
        Query::Queue => queues::describe(dashboard, user, client, request).await?,
        Query::Indexes => indexes::list(dashboard, user, client).await?,
        Query::Jobs => queues::jobs(client, request).await?,
    })
}

async fn respond(request: &Request, found: anyhow::Result<Json>) -> Response<Full<Bytes>> {
    let error = match found {
        Ok(found) => return on_worker(move || answer(StatusCode::OK, &found)).await,
        Err(error) => error,
    };
    let text = format!("{error:#}");
    let begins = |codes: &[&str]| codes.iter().any(|code| text.starts_with(code));
    let code = if begins(&["NOAUTH", "WRONGPASS"]) {
        StatusCode::UNAUTHORIZED
    } else if error.is::<Forbidden>() || begins(&["NOPERM", "DENIED"]) {
        StatusCode::FORBIDDEN
    } else if error.is::<BadRequest>() {
        StatusCode::BAD_REQUEST
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let mut response = failure(code, &text);
    if code == StatusCode::UNAUTHORIZED && !request.is_from_script() {
        let asks = HeaderValue::from_static("Basic realm=\"Quorate\", charset=\"UTF-8\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, asks);
    }
    response
}
