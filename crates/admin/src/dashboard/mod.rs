//! `/dashboard`: the built-in web UI on the HTTP port.
//!
//! The page (`page.html`, `page.js`, `page.css`) is embedded in the binary. It shows this node's view, also during a partition. Its
//! statistics are public, like those of `/status`. The slow log and keys need authentication: `private` fetches them as a client would,
//! with the ACL permissions of the logged-in user, and `values` formats a single key.

mod private;
mod values;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{HeaderMap, Response, StatusCode, Uri};
use quorate_keyspace::acl::User;
use tokio::sync::mpsc::UnboundedSender;

use crate::auth::{Authentication, Authenticator, Caller};
use crate::metrics::SharedStats;

pub use private::{SessionRequest, serve_sessions};

/// The content security policy: the page loads nothing from other sites, and cannot be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The static files: path, content type and contents.
const FILES: [(&str, &str, &str); 3] = [
    ("/dashboard", "text/html; charset=utf-8", include_str!("page.html")),
    ("/dashboard/page.css", "text/css; charset=utf-8", include_str!("page.css")),
    ("/dashboard/page.js", "text/javascript; charset=utf-8", include_str!("page.js")),
];

/// The data sources of the dashboard.
#[derive(Clone, Default)]
pub struct Dashboard {
    /// The statistics of the node.
    pub stats: SharedStats,
    /// Decides which requests may see keys.
    pub auth: Arc<Authenticator>,
    /// Opens sessions on the thread that serves clients. It is set once the node serves.
    pub session_requests: Arc<OnceLock<UnboundedSender<SessionRequest>>>,
}

/// A request to the dashboard.
pub(crate) struct Request {
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) caller: Caller,
}

impl Dashboard {
    /// Handles a request. Returns `None` if the path does not belong to the dashboard.
    pub(crate) async fn respond(&self, request: Request) -> Option<Response<Full<Bytes>>> {
        let path = request.uri.path().trim_end_matches('/');
        if path.is_empty() {
            let mut response =
                build_response(StatusCode::FOUND, "text/plain; charset=utf-8", "see /dashboard\n".into());
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("/dashboard"));
            return Some(response);
        }
        if let Some((_, kind, text)) = FILES.iter().find(|(name, ..)| *name == path) {
            return Some(build_response(StatusCode::OK, kind, Bytes::from_static(text.as_bytes())));
        }
        match path.strip_prefix("/dashboard/")? {
            "history" => {
                let since = private::parameter(&request.uri, "since").and_then(|since| since.parse().ok());
                Some(json(StatusCode::OK, &self.stats.history(since.unwrap_or(0))))
            }
            what => private::respond(self, what, &request).await,
        }
    }

    /// The user whose permissions decide which queue names a scrape shows. A failed login does not fail the scrape.
    pub(crate) async fn user_of_scrape(&self, caller: Caller, headers: &HeaderMap) -> Option<Arc<User>> {
        match self.auth.authenticate(&caller, headers) {
            Authentication::User(user) => Some(user),
            Authentication::Failed(login) => {
                private::record_failed_login(self.session_requests.get()?, caller, &login).await;
                None
            }
            Authentication::Missing | Authentication::Starting | Authentication::Forbidden(_) => None,
        }
    }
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
