//! The HTTP server and the endpoints of a node:
//!
//! - `/health/live`: 200 while the process is running, regardless of other nodes.
//! - `/health/ready`: 200 while the node is ready, as `quorate_cluster` defines that; otherwise 503 with the
//!   reason. With `?wait-for-indexes=SECONDS`, it also waits up to that long for the search indexes after a
//!   start.
//! - `/health/leader`: 200 while the node is ready and leads shard 0; otherwise 503.
//! - `/metrics`: Prometheus metrics in the OpenMetrics text format ([`crate::metrics`]).
//! - `/dashboard`: the console ([`crate::dashboard`]).
//! - `/status`: the node's view of itself and its cluster, as JSON ([`NodeStatus`]).
//!
//! Keys and their names are shown only to callers that pass [`crate::auth`].
#![allow(clippy::disallowed_types, reason = "the HTTP listener uses real sockets")]

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_env::{Stream, clock, timeout};
use quorate_tls::{Tls, begins_encrypted};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;

use crate::auth::{Caller, Named};
use crate::dashboard::{self, Dashboard};
use crate::metrics::as_prometheus_text;
use crate::pacing::take_turn;
use crate::status::{NodeStatus, StatusFn};

/// The maximum number of open connections. A new one evicts the longest idle one, so idle connections cannot
/// block a health check.
const CONNECTIONS_MAX: usize = 64;
/// The time within which the request headers must arrive.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum lifetime of a connection.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(60);
/// The maximum size of the request line and headers.
const HEADER_BYTES_MAX: usize = 16 << 10;
/// The delay after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The default content type of `/metrics`.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The content type for scrapers that do not support OpenMetrics.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Whether a request accepts plain text but not OpenMetrics.
fn wants_prometheus_text<B>(request: &Request<B>) -> bool {
    let accepted = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    accepted.contains("text/plain") && !accepted.contains("openmetrics")
}

/// The option `wait-for-indexes` of a health check, or zero. `None` if it is invalid.
fn index_wait<B>(request: &Request<B>) -> Option<Duration> {
    let mut options = request.uri().query().unwrap_or_default().split('&');
    let value = options.find_map(|option| option.strip_prefix("wait-for-indexes")).unwrap_or("=0");
    value.strip_prefix('=')?.parse().ok().map(Duration::from_secs)
}

/// Builds the response to a scrape, in the format that the scraper accepts.
pub fn metrics_response<B>(request: &Request<B>, page: String) -> HttpResponse {
    match wants_prometheus_text(request) {
        true => build_response(StatusCode::OK, PROMETHEUS_TEXT, as_prometheus_text(&page).into()),
        false => build_response(StatusCode::OK, OPEN_METRICS, page.into()),
    }
}

/// Produces the body of `/metrics`. Its argument decides whether the caller may see the name of a queue or an
/// index.
pub type MetricsFn = Arc<dyn Fn(&dyn Fn(Named<'_>) -> bool) -> String + Send + Sync>;

/// The endpoints of a node, with their data sources.
#[derive(Clone)]
pub struct NodeEndpoints {
    /// For `/status` and the health checks.
    pub status: StatusFn,
    /// For `/metrics`.
    pub metrics: MetricsFn,
    /// For `/dashboard`.
    pub dashboard: Dashboard,
}

/// Binds the HTTP port. Needs a tokio runtime with I/O enabled.
pub async fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(addr)
        .await
        .map_err(|error| io::Error::new(error.kind(), format!("cannot listen on {addr} for HTTP: {error}")))
}

struct OpenConnection {
    /// A logical timestamp of the accept or the latest request.
    last_active: Arc<AtomicU64>,
    task: AbortHandle,
}

/// Serves requests until the future is dropped. Connections that are still open then end on their own.
///
/// The port accepts both HTTP and, if `tls` has a certificate, HTTPS.
pub async fn serve(listener: TcpListener, endpoints: impl Endpoints, tls: Option<Arc<Tls>>) -> Infallible {
    let events = Arc::new(AtomicU64::new(0));
    let mut open: Vec<OpenConnection> = Vec::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                open.retain(|connection| !connection.task.is_finished());
                if open.len() >= CONNECTIONS_MAX
                    && let Some(idle) =
                        (0..open.len()).min_by_key(|&at| open[at].last_active.load(Ordering::Relaxed))
                {
                    open.swap_remove(idle).task.abort();
                }
                let last_active = Arc::new(AtomicU64::new(events.fetch_add(1, Ordering::Relaxed)));
                let mark_active = {
                    let (events, last_active) = (Arc::clone(&events), Arc::clone(&last_active));
                    move || last_active.store(events.fetch_add(1, Ordering::Relaxed), Ordering::Relaxed)
                };
                let task =
                    tokio::spawn(serve_connection(stream, from, endpoints.clone(), tls.clone(), mark_active))
                        .abort_handle();
                open.push(OpenConnection { last_active, task });
            }
            Err(error) => {
                tracing::warn!("cannot accept an HTTP connection: {error}");
                clock::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves one connection. `mark_active` is called for each request.
async fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    endpoints: impl Endpoints,
    tls: Option<Arc<Tls>>,
    mark_active: impl Fn(),
) {
    let (stream, has_certificate): (Stream, bool) = match tls {
        Some(tls) if begins_encrypted(&stream).await => match tls.accept_http(Box::new(stream), from).await {
            Ok(accepted) => accepted,
            Err(error) => return tracing::debug!(%error, "TLS handshake failed on an HTTP connection"),
        },
        _ => (Box::new(stream), false),
    };
    let caller = Caller { from, secured: stream.tls_peer().cloned(), has_certificate };
    let service = service_fn(|request: Request<Incoming>| {
        mark_active();
        let (endpoints, caller) = (&endpoints, caller.clone());
        async move { Ok::<_, Infallible>(respond(request.map(drop), endpoints, caller).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    // Disconnects and timeouts of the client are not worth logging.
    let _ = timeout(CONNECTION_TIME_MAX, connection).await;
}

async fn respond(request: Request<()>, endpoints: &impl Endpoints, caller: Caller) -> HttpResponse {
    match *request.method() {
        Method::GET | Method::HEAD => endpoints.get(request, caller).await,
        Method::POST => endpoints.post(request, caller).await,
        _ => only_get(),
    }
}

fn only_get() -> HttpResponse {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD\n".into());
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}

/// An HTTP response.
pub type HttpResponse = Response<Full<Bytes>>;

/// The HTTP endpoints of a node or a proxy.
pub trait Endpoints: Clone + Send + Sync + 'static {
    /// Handles a GET or HEAD request.
    fn get(&self, request: Request<()>, caller: Caller) -> impl Future<Output = HttpResponse> + Send;

    /// Handles a POST request. Its body is ignored.
    fn post(&self, _request: Request<()>, _caller: Caller) -> impl Future<Output = HttpResponse> + Send {
        std::future::ready(only_get())
    }
}

impl Endpoints for NodeEndpoints {
    async fn post(&self, request: Request<()>, caller: Caller) -> HttpResponse {
        let (head, ()) = request.into_parts();
        if head.uri.path() != dashboard::ACTION_PATH {
            return only_get();
        }
        self.dashboard.act(dashboard::Request { uri: head.uri, headers: head.headers, caller }).await
    }

    async fn get(&self, request: Request<()>, caller: Caller) -> HttpResponse {
        let Self { status, metrics, dashboard } = self;
        if !request.uri().path().starts_with("/health/") {
            take_turn().await;
        }
        match request.uri().path() {
            "/health/live" => text(StatusCode::OK, "live\n".into()),
            "/health/ready" | "/health/serving" if index_wait(&request).is_none() => {
                text(StatusCode::BAD_REQUEST, "wait-for-indexes needs a number of seconds\n".into())
            }
            path @ ("/health/ready" | "/health/serving") => match status() {
                NodeStatus { is_witness: true, .. } => {
                    text(StatusCode::SERVICE_UNAVAILABLE, "not ready: a witness serves no clients\n".into())
                }
                NodeStatus { is_serving: true, first_index_build: Some(elapsed), .. }
                    if index_wait(&request).is_some_and(|wait| elapsed < wait) =>
                {
                    text(
                        StatusCode::SERVICE_UNAVAILABLE,
                        "not ready: search indexes are being built\n".into(),
                    )
                }
                NodeStatus { not_ready: None, .. } => text(StatusCode::OK, "ready\n".into()),
                NodeStatus { not_ready: Some(reason), is_serving: true, .. } if path == "/health/serving" => {
                    text(StatusCode::OK, format!("serving, but {reason}\n"))
                }
                NodeStatus { not_ready: Some(reason), .. } => {
                    text(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n"))
                }
            },
            "/health/leader" => match status() {
                NodeStatus { not_ready: None, is_witness: false, id, leader, .. } if leader == Some(id) => {
                    text(StatusCode::OK, "leader\n".into())
                }
                _ => text(StatusCode::SERVICE_UNAVAILABLE, "not the leader, or not ready\n".into()),
            },
            "/status" => match serde_json::to_vec_pretty(&status()) {
                Ok(body) => build_response(StatusCode::OK, "application/json", body.into()),
                Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
            },
            "/metrics" => {
                let user = dashboard.user_of_scrape(caller, request.headers()).await;
                let page =
                    metrics(&|named| user.as_ref().is_some_and(|user| dashboard.auth.may_see(user, named)));
                metrics_response(&request, page)
            }
            _ => {
                let (head, _) = request.into_parts();
                let asked = dashboard::Request { uri: head.uri, headers: head.headers, caller };
                dashboard.respond(asked).await.unwrap_or_else(|| {
                    text(
                    StatusCode::NOT_FOUND,
                    "not found; the endpoints are /dashboard, /health/live, /health/ready, /health/serving, \
                     /health/leader, /metrics and /status\n".into(),
                )
                })
            }
        }
    }
}

/// Builds an uncacheable plain-text response.
pub fn text(code: StatusCode, body: String) -> Response<Full<Bytes>> {
    build_response(code, "text/plain; charset=utf-8", body.into())
}

/// Builds an uncacheable response with the content type `kind`.
pub fn build_response(code: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::status::MemberStatus;

    /// Returns the raw response of a node with this status.
    async fn ask(request: &str, status: NodeStatus) -> String {
        let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let endpoints = NodeEndpoints {
            status: Arc::new(move || status.clone()),
            metrics: Arc::new(|_| "figures\n# EOF\n".into()),
            dashboard: Dashboard::default(),
        };
        let server = tokio::spawn(serve(listener, endpoints, None));
        let mut stream = TcpStream::connect(addr).await.unwrap();
        let request = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        server.abort();
        answer
    }

    #[tokio::test]
    async fn liveness_and_readiness() {
        let ready = NodeStatus::default();
        let waiting = NodeStatus { not_ready: Some("no leader".into()), ..NodeStatus::default() };
        assert!(ask("GET /health/live", waiting.clone()).await.starts_with("HTTP/1.1 200"));
        assert!(ask("GET /health/ready", ready).await.starts_with("HTTP/1.1 200"));
        let answer = ask("GET /health/ready", waiting).await;
        assert!(answer.starts_with("HTTP/1.1 503") && answer.ends_with("not ready: no leader\n"), "{answer}");
    }

    #[tokio::test]
    async fn idle_connections_delay_no_request() {
        let listener = bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let status = Arc::new(NodeStatus::default);
        let endpoints =
            NodeEndpoints { status, metrics: Arc::new(|_| String::new()), dashboard: Dashboard::default() };
        let server = tokio::spawn(serve(listener, endpoints, None));
        let ask = async |stream: &mut TcpStream| {
            stream.write_all(b"GET /health/live HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
            let mut answer = Vec::new();
            while !answer.ends_with(b"\r\n\r\nlive\n") {
                assert_ne!(stream.read_buf(&mut answer).await.unwrap(), 0, "the connection was closed");
            }
        };

        let mut kept = TcpStream::connect(addr).await.unwrap();
        let mut idle = Vec::new();
        for _ in 0..3 * CONNECTIONS_MAX {
            idle.push(TcpStream::connect(addr).await.unwrap());
            ask(&mut kept).await;
        }
        let mut new = TcpStream::connect(addr).await.unwrap();
        quorate_env::timeout(HEADER_TIMEOUT / 2, ask(&mut new))
            .await
            .expect("a new connection is served at once");
        server.abort();
    }

    #[tokio::test]
    async fn status_is_json() {
        let member = MemberStatus { id: 2, role: "follower".into(), lag: Some(3), ..MemberStatus::default() };
        let status = NodeStatus { id: 1, leader: Some(1), members: vec![member], ..NodeStatus::default() };
        let answer = ask("GET /status", status).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.contains("application/json"), "{head}");
        let json: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!((&json["id"], &json["leader"]), (&1.into(), &1.into()));
        assert_eq!((&json["members"][0]["lag"], &json["digest"]), (&3.into(), &serde_json::Value::Null));
    }

    #[tokio::test]
    async fn metrics_have_their_type() {
        let answer = ask("GET /metrics", NodeStatus::default()).await;
        assert!(answer.contains("application/openmetrics-text") && answer.ends_with("# EOF\n"), "{answer}");
    }

    #[tokio::test]
    async fn the_page_is_there_before_the_node_serves() {
        assert!(ask("GET /", NodeStatus::default()).await.contains("location: /dashboard"));
        let page = ask("GET /dashboard", NodeStatus::default()).await;
        assert!(
            page.starts_with("HTTP/1.1 200") && page.contains("content-security-policy: default-src 'none'")
        );
        let refused = ask("GET /dashboard/keys", NodeStatus::default()).await;
        assert!(refused.starts_with("HTTP/1.1 403") && refused.contains("by its IP address"), "{refused}");
    }

    #[tokio::test]
    async fn everything_else_is_refused() {
        assert!(ask("GET /nothing", NodeStatus::default()).await.starts_with("HTTP/1.1 404"));
        assert!(ask("GET /dashboard/nothing", NodeStatus::default()).await.starts_with("HTTP/1.1 404"));
        assert!(ask("DELETE /status", NodeStatus::default()).await.starts_with("HTTP/1.1 405"));
        assert!(ask("POST /status", NodeStatus::default()).await.starts_with("HTTP/1.1 405"));
        assert!(ask("nonsense", NodeStatus::default()).await.starts_with("HTTP/1.1 400"));
    }
}
