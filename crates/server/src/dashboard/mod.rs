//! `/dashboard`: a page for people, on the port for HTTP.
//!
//! It is part of the program and shows what this node knows, also when it is cut off. Its figures, like those of `/status`, are for
//! everybody who reaches the port. Slow commands and keys are [`private`]: they are fetched as a client would, with the rights
//! of whoever has logged in.

mod history;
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

pub(crate) use history::{History, Sample};
pub(crate) use private::{Visitor, let_in};

use crate::http_auth::{Authentication, Authenticator, Caller};
use crate::metrics::Board;

/// The page loads nothing from elsewhere, and is in no frame of another one.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The files of the page: path, type, contents.
const FILES: [(&str, &str, &str); 3] = [
    ("/dashboard", "text/html; charset=utf-8", include_str!("page.html")),
    ("/dashboard/page.css", "text/css; charset=utf-8", include_str!("page.css")),
    ("/dashboard/page.js", "text/javascript; charset=utf-8", include_str!("page.js")),
];

/// What the page is made of.
#[derive(Clone, Default)]
pub(crate) struct Dashboard {
    pub(crate) board: Board,
    pub(crate) auth: Arc<Authenticator>,
    /// To the thread that serves clients, once it does.
    pub(crate) door: Arc<OnceLock<UnboundedSender<Visitor>>>,
}

/// One request for it.
pub(crate) struct Request {
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) caller: Caller,
}

impl Dashboard {
    /// Answers what belongs to the page; `None` if nothing does.
    pub(crate) async fn respond(&self, request: Request) -> Option<Response<Full<Bytes>>> {
        let path = request.uri.path().trim_end_matches('/');
        if path.is_empty() {
            let mut response =
                answer(StatusCode::FOUND, "text/plain; charset=utf-8", "see /dashboard\n".into());
            response.headers_mut().insert(LOCATION, HeaderValue::from_static("/dashboard"));
            return Some(response);
        }
        if let Some((_, kind, text)) = FILES.iter().find(|(name, ..)| *name == path) {
            return Some(answer(StatusCode::OK, kind, Bytes::from_static(text.as_bytes())));
        }
        match path.strip_prefix("/dashboard/")? {
            "history" => {
                let since = private::parameter(&request.uri, "since").and_then(|since| since.parse().ok());
                Some(json(StatusCode::OK, &self.board.history(since.unwrap_or(0))))
            }
            what => private::respond(self, what, &request).await,
        }
    }

    /// The user whose permissions decide which names a scrape shows. A failed login does not fail the scrape.
    pub(crate) async fn user_of_scrape(&self, caller: Caller, headers: &HeaderMap) -> Option<Arc<User>> {
        match self.auth.authenticate(&caller, headers) {
            Authentication::User(user) => Some(user),
            Authentication::Failed(login) => {
                private::record_failed_login(self.door.get()?, caller, &login).await;
                None
            }
            Authentication::Missing | Authentication::Starting | Authentication::Forbidden(_) => None,
        }
    }
}

fn json(code: StatusCode, value: &serde_json::Value) -> Response<Full<Bytes>> {
    answer(code, "application/json", value.to_string().into())
}

fn answer(code: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}
