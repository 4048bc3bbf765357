//! The HTTP client for cache origins (the `origin` parameter). It runs on its own thread.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use quorate_admin::metrics::origins::{Counts, OriginCounters};
use quorate_cluster::config::Origin;
use quorate_env::{BoxFuture, Budget, Instant, MemoryUse};
use quorate_session::{LARGE_BYTES, OriginRequest, OriginResponse, OriginTransport};
use reqwest::header::{ACCEPT_ENCODING, CONTENT_ENCODING, TRANSFER_ENCODING};
use reqwest::redirect::Policy;
use reqwest::{Client, Response, StatusCode, Url};
use tokio::sync::{mpsc, oneshot};

/// The timeout of a request, including the time to connect.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a PUT with a large value.
const LARGE_PUT_TIMEOUT: Duration = Duration::from_secs(50);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of a fetched value.
const BODY_BYTES_MAX: usize = 8 << 20;
/// The longest URL that the `http` crate accepts.
const URL_BYTES_MAX: usize = u16::MAX as usize - 1;
/// The header with the fencing token. The token grows with each write of a key, so the origin can reject an
/// out-of-order write.
const TOKEN_HEADER: &str = "quorate-token";
/// The bytes to percent-encode: all but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

struct QueuedRequest {
    prefix: Arc<str>,
    url: Url,
    request: OriginRequest,
    answer: oneshot::Sender<Result<OriginResponse, String>>,
}

/// Sends requests to cache origins, and counts them for `/metrics`.
pub(crate) struct HttpOriginClient {
    queue: mpsc::UnboundedSender<QueuedRequest>,
    pub(crate) counters: OriginCounters,
}

impl HttpOriginClient {
    /// Validates the URLs and starts the client thread.
    pub(crate) fn start(origins: &[Origin], memory: Budget) -> anyhow::Result<Self> {
        for origin in origins {
            let address = address(origin, b"name");
            address.with_context(|| {
                format!("the origin of {} has an invalid URL: {}", origin.prefix, origin.url)
            })?;
        }
        // Requests go to the configured URL only: no redirects, and no proxy from the environment.
        let client = Client::builder()
            .redirect(Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .connect_timeout(CONNECT_TIMEOUT);
        let is_plain = origins.iter().all(|origin| !origin.url.to_ascii_lowercase().starts_with("https:"));
        // On a host without CA certificates, building a client fails unless the system's trust store is
        // disabled.
        let client = if is_plain { client.tls_certs_only([]) } else { client };
        let client = client.no_proxy().build().context("cannot create the HTTP client for cache origins")?;
        let tally = OriginCounters(Arc::new(
            origins.iter().map(|origin| (origin.prefix.to_string(), Counts::default())).collect(),
        ));
        let (queue, mut receiver) = mpsc::unbounded_channel::<QueuedRequest>();
        let counts = tally.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new().name("origins".to_owned()).spawn(move || {
            runtime.block_on(async move {
                while let Some(queued) = receiver.recv().await {
                    tokio::spawn(send_request(client.clone(), memory.clone(), counts.clone(), queued));
                }
            });
        })?;
        Ok(Self { queue, counters: tally })
    }
}

impl OriginTransport for HttpOriginClient {
    fn send(
        &self,
        origin: &Origin,
        name: &[u8],
        request: OriginRequest,
    ) -> BoxFuture<'static, Result<OriginResponse, String>> {
        let (answer, answered) = oneshot::channel();
        let sent = address(origin, name).map_err(|error| error.to_string()).map(|url| {
            let _ = self.queue.send(QueuedRequest { prefix: origin.prefix.clone(), url, request, answer });
        });
        Box::pin(async move {
            sent?;
            answered.await.unwrap_or_else(|_| Err("the node stops".to_owned()))
        })
    }

    fn check_name(&self, origin: &Origin, name: &[u8]) -> Result<(), String> {
        address(origin, name).map(drop).map_err(|error| error.to_string())
    }
}

/// The URL of a key. Clients choose key names, so a name must not escape the origin's path, as `..` would.
fn address(origin: &Origin, name: &[u8]) -> anyhow::Result<Url> {
    // Some servers decode `%2F` before they resolve `..`.
    let climbs = name.split(|byte| b"/\\".contains(byte)).any(|segment| segment == b"..");
    let name = percent_encode(name, ENCODED).to_string();
    let url = Url::parse(&format!("{}{name}", origin.url))?;
    let leaves_path = !url.as_str().ends_with(&name) || climbs && url.query().is_none();
    ensure!(!leaves_path && url.as_str().len() <= URL_BYTES_MAX, "a key of this name has no address");
    Ok(url)
}

async fn send_request(client: Client, memory: Budget, tally: OriginCounters, queued: QueuedRequest) {
    let begun = Instant::now();
    let is_get = queued.request == OriginRequest::Get;
    let request = match queued.request {
        // A request without this header accepts every content coding.
        OriginRequest::Get => client.get(queued.url).header(ACCEPT_ENCODING, "identity"),
        OriginRequest::Put(value, token) => {
            let time = if value.len() > LARGE_BYTES { LARGE_PUT_TIMEOUT } else { REQUEST_TIMEOUT };
            let put = client.put(queued.url).header(TOKEN_HEADER, token).timeout(time);
            put.header("content-type", "application/octet-stream").body(value)
        }
        OriginRequest::Delete(token) => client.delete(queued.url).header(TOKEN_HEADER, token),
    };
    let answered = match request.send().await {
        Ok(response) => match unusable_body_reason(&response).filter(|_| is_get) {
            Some(why) => Err(why.to_owned()),
            None => read(response, &memory).await,
        },
        Err(error) => Err(describe_error(&error)),
    };
    if let Some(counts) = tally.0.get(&*queued.prefix) {
        let works = |answer: &OriginResponse| {
            (200..300).contains(&answer.status) || [404, 410].contains(&answer.status)
        };
        counts.requests.fetch_add(1, Ordering::Relaxed);
        counts.errors.fetch_add(u64::from(!answered.as_ref().is_ok_and(works)), Ordering::Relaxed);
        counts.nanoseconds.fetch_add(begun.elapsed().as_nanos() as u64, Ordering::Relaxed);
    }
    let _ = queued.answer.send(answered);
}

/// Why the body of a successful response is not the value of the key.
fn unusable_body_reason(response: &Response) -> Option<&'static str> {
    let has_coding = |header, plain: &[u8]| {
        let values = response.headers().get_all(header).into_iter();
        let mut codings = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
        codings
            .any(|coding| ![plain, b""].iter().any(|known| coding.trim_ascii().eq_ignore_ascii_case(known)))
    };
    if !response.status().is_success() {
        None
    } else if response.status() == StatusCode::PARTIAL_CONTENT {
        Some("it answers 206, which is only a part of the value")
    } else if has_coding(CONTENT_ENCODING, b"identity") || has_coding(TRANSFER_ENCODING, b"chunked") {
        Some("its answer is encoded, although the request accepts only identity")
    } else {
        None
    }
}

/// Reads the status, and the body if the status is 2xx.
async fn read(mut response: Response, memory: &Budget) -> Result<OriginResponse, String> {
    let (status, mut body) = (response.status().as_u16(), Vec::new());
    let mut charge = memory.charge(MemoryUse::Replies);
    if response.status().is_success() {
        while let Some(piece) = response.chunk().await.map_err(|error| describe_error(&error))? {
            if body.len() + piece.len() > BODY_BYTES_MAX {
                return Err(format!("its answer has more than {} MiB", BODY_BYTES_MAX >> 20));
            }
            body.extend_from_slice(&piece);
            if !charge.try_set(body.len()) {
                return Err("the node has no memory for its answer".to_owned());
            }
        }
    }
    Ok(OriginResponse { status, body })
}

/// Describes a failed request. The text omits the URL, because it is sent to clients.
fn describe_error(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "it does not answer in time".to_owned();
    }
    let mut cause: &dyn Error = error;
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    if cause.is::<reqwest::Error>() { "it does not answer".to_owned() } else { cause.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_name_cannot_escape_the_origin_path() {
        let origins = Origin::parse_all("u: http://h/u/ p: http://h/p?name= q: http://h/a/../b/").unwrap();
        let address = |at: usize, name: &[u8]| address(&origins[at], name).map(|url| url.to_string());
        assert_eq!(address(0, b"7").unwrap(), "http://h/u/7");
        assert_eq!(address(0, b"a/b ?#%\xff").unwrap(), "http://h/u/a%2Fb%20%3F%23%25%FF");
        assert_eq!(address(1, b"a&b=c").unwrap(), "http://h/p?name=a%26b%3Dc");
        assert_eq!(address(2, b"..x").unwrap(), "http://h/b/..x");
        for name in [&b".."[..], b".", b"../x", b"a/../../x", b"..\\x", &[b'x'; URL_BYTES_MAX]] {
            assert!(address(0, name).is_err());
        }
    }
}
