//! `/dashboard`: the console, a web UI on the HTTP port.
//!
//! It shows the whole cluster as this node sees it, also during a partition. Statistics are public, like
//! those of `/status`. Everything with a key name needs an ACL user, and runs as ordinary commands of that
//! user.
//!
//! | module | contents |
//! |---|---|
//! | `files` | the page and its scripts, from `web/` |
//! | `cluster` | the public view, with the reports of the other nodes |
//! | `private` | the endpoints that need a user |
//! | `values`, `documents`, `queues`, `actions` | keys; JSON documents; queues and their jobs; retry, cancel and pause |
//! | `indexes` | search indexes |
//! | `request`, `client`, `replies` | parameters and the cross-site check; the in-process session; RESP as JSON |
//! | `preview` | reads replies in bounded memory |

mod actions;
mod client;
mod cluster;
mod documents;
mod files;
mod indexes;
mod preview;
mod private;
mod queues;
mod replies;
mod request;
mod values;

use std::sync::{Arc, OnceLock};

use anyhow::Context;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{HeaderMap, Response, StatusCode};
use quorate_keyspace::acl::User;
use tokio::sync::mpsc::UnboundedSender;

use crate::auth::{Authentication, Authenticator, Caller};
use crate::metrics::SharedStats;
use crate::pacing::on_worker;

pub use client::{SessionRequest, serve_sessions};
pub use cluster::ClusterView;
pub(crate) use request::Request;

/// The content security policy: the page loads nothing from other sites, and cannot be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The only path that accepts POST.
pub(crate) const ACTION_PATH: &str = "/dashboard/qjob";

const STARTING: &str = "the node is starting";

/// The data sources of the dashboard.
#[derive(Clone, Default)]
pub struct Dashboard {
    /// The statistics of the node.
    pub stats: SharedStats,
    /// Decides which requests may see keys.
    pub auth: Arc<Authenticator>,
    /// Opens sessions on the thread that serves clients. It is set once the node serves.
    pub session_requests: Arc<OnceLock<UnboundedSender<SessionRequest>>>,
    /// The view of the other nodes. It is set once the node is a member.
    pub cluster: Arc<OnceLock<ClusterView>>,
}

impl Dashboard {
    /// Handles a GET request. Returns `None` if the path does not belong to the dashboard.
    pub(crate) async fn respond(&self, request: Request) -> Option<Response<Full<Bytes>>> {
        let path = request.uri.path().trim_end_matches('/');
        if path.is_empty() {
            let mut response =
                build_response(StatusCode::FOUND, "text/plain; charset=utf-8", "see /dashboard\n".into());
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("/dashboard"));
            return Some(response);
        }
        if let Some((kind, text)) = files::find(path) {
            return Some(build_response(StatusCode::OK, kind, Bytes::from_static(text.as_bytes())));
        }
        let since_ms = request.text("since", "0").parse().unwrap_or(0);
        Some(match (path.strip_prefix("/dashboard/")?, self.cluster.get()) {
            ("history", _) => {
                let history = self.stats.history(since_ms);
                on_worker(move || json(StatusCode::OK, &history)).await
            }
            ("cluster" | "samples", None) => failure(StatusCode::SERVICE_UNAVAILABLE, STARTING),
            ("cluster", Some(view)) => json(StatusCode::OK, &view.describe().await),
            ("samples", Some(view)) => match request.text("node", "").parse() {
                Err(_) => failure(StatusCode::BAD_REQUEST, "the node parameter must be a node ID"),
                Ok(id) => match view.samples(id, since_ms).await {
                    Some(samples) => json(StatusCode::OK, &samples),
                    None => failure(StatusCode::SERVICE_UNAVAILABLE, &format!("node {id} does not answer")),
                },
            },
            (name, _) => private::get(self, private::Query::named(name)?, &request).await,
        })
    }

    /// Handles a POST request to [`ACTION_PATH`].
    pub(crate) async fn act(&self, request: Request) -> Response<Full<Bytes>> {
        private::post(self, &request).await
    }

    fn view(&self) -> anyhow::Result<&ClusterView> {
        self.cluster.get().context(STARTING)
    }

    /// The user whose permissions decide which queue and index names a scrape shows. A failed login does not
    /// fail the scrape.
    pub(crate) async fn user_of_scrape(&self, caller: Caller, headers: &HeaderMap) -> Option<Arc<User>> {
        match self.auth.authenticate(&caller, headers) {
            Authentication::User(user) => Some(user),
            Authentication::Failed(login) => {
                client::record_failed_login(self.session_requests.get()?, caller, &login).await;
                None
            }
            Authentication::Missing | Authentication::Starting | Authentication::Forbidden(_) => None,
        }
    }
}

fn failure(code: StatusCode, why: &str) -> Response<Full<Bytes>> {
    json(code, &serde_json::json!({ "error": why }))
}

fn json(code: StatusCode, value: &serde_json::Value) -> Response<Full<Bytes>> {
    build_response(code, "application/json", value.to_string().into())
}

fn build_response(code: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
