//! The dashboard endpoints that need authentication: the slow log and keys.
//!
//! Each request runs as an in-process client session. It logs in with the browser's credentials, and its commands, all read-only, pass the
//! same ACL checks as those of any other client.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode, Uri};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use quorate_env::timeout;
use quorate_resp::{Value, ValueDecoder, ValueLimits, encode_command};
use quorate_session::{Node, Session, refusal};
use serde_json::{Value as Json, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::{Dashboard, Request, json as answer, values};
use crate::auth::{Authentication, Caller, Login};

/// The buffer size of the in-process pipe.
const PIPE_BYTES: usize = 64 << 10;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// A scrape waits at most this long for its failed login to be recorded.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// The COUNT of each SCAN call.
const SCAN_COUNT: &str = "100";
const SLOWLOG_COUNT: &str = "100";

/// A request to open a session for an HTTP caller. It holds the server's end of the pipe.
pub struct SessionRequest {
    stream: DuplexStream,
    caller: Caller,
    /// The session only repeats a failed login, which is recorded even at `maxclients`.
    has_failed: bool,
}

/// Runs a session for each request. Must run on the thread that serves clients.
pub async fn serve_sessions(mut requests: UnboundedReceiver<SessionRequest>, node: Rc<Node>) {
    while let Some(SessionRequest { mut stream, caller, has_failed }) = requests.recv().await {
        let refused = if has_failed { None } else { refusal(&node, caller.is_local()) };
        let node = node.clone();
        tokio::task::spawn_local(async move {
            match refused {
                Some(why) => drop(stream.write_all(why.as_bytes()).await),
                None => {
                    let session = Session::new(
                        Box::new(stream),
                        node,
                        caller.from.to_string(),
                        "dashboard".to_owned(),
                        caller.secured,
                    );
                    session.without_redirects().run().await;
                }
            }
        });
    }
}

/// A query parameter, as text.
pub(super) fn parameter(uri: &Uri, name: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&raw_parameter(uri, name)?).into_owned())
}

/// A query parameter as bytes, because keys may be binary.
fn raw_parameter(uri: &Uri, name: &str) -> Option<Vec<u8>> {
    let pairs = uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.into_iter().find(|(found, _)| *found == name)?;
    Some(percent_decode_str(value).collect())
}

/// Handles `/dashboard/{what}`. Returns `None` if there is no such endpoint.
pub(super) async fn respond(
    dashboard: &Dashboard,
    what: &str,
    request: &Request,
) -> Option<Response<Full<Bytes>>> {
    if !["slow", "keys", "key"].contains(&what) {
        return None;
    }
    let sessions = match dashboard.auth.authenticate(&request.caller, &request.headers) {
        Authentication::Forbidden(why) => {
            return Some(answer(StatusCode::FORBIDDEN, &json!({ "error": why })));
        }
        Authentication::Starting => None,
        // The session checks the password again, and records a failure.
        Authentication::User(_) | Authentication::Missing | Authentication::Failed(_) => {
            dashboard.session_requests.get()
        }
    };
    let found = match sessions {
        None => Err(anyhow::anyhow!("the node is starting")),
        Some(sessions) => {
            let asked = timeout(QUERY_TIMEOUT, query(sessions, what, request)).await;
            asked.unwrap_or_else(|_| Err(anyhow::anyhow!("no answer within {} s", QUERY_TIMEOUT.as_secs())))
        }
    };
    Some(match found {
        Ok(found) => answer(StatusCode::OK, &found),
        Err(error) => {
            let text = format!("{error:#}");
            let begins = |codes: &[&str]| codes.iter().any(|code| text.starts_with(code));
            let code = if begins(&["NOAUTH", "WRONGPASS"]) {
                StatusCode::UNAUTHORIZED
            } else if begins(&["NOPERM", "DENIED"]) {
                StatusCode::FORBIDDEN
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            };
            let mut response = answer(code, &json!({ "error": text }));
            if code == StatusCode::UNAUTHORIZED {
                let asks = HeaderValue::from_static("Basic realm=\"Quorate\", charset=\"UTF-8\"");
                response.headers_mut().insert(WWW_AUTHENTICATE, asks);
            }
            response
        }
    })
}

/// Repeats a failed login in a session, so that ACL LOG and the statistics record it like any other.
pub(super) async fn record_failed_login(
    sessions: &UnboundedSender<SessionRequest>,
    caller: Caller,
    login: &Login,
) {
    if let Ok(mut client) = InProcessClient::open(sessions, caller, true) {
        let _refused = timeout(RECORD_TIMEOUT, client.log_in(login)).await;
    }
}

async fn query(
    sessions: &UnboundedSender<SessionRequest>,
    what: &str,
    request: &Request,
) -> anyhow::Result<Json> {
    let (mut client, uri) = (InProcessClient::open(sessions, request.caller.clone(), false)?, &request.uri);
    if let Some(login) = Login::of(&request.headers) {
        client.log_in(&login).await?;
    }
    let text =
        |name: &str, default: &str| parameter(uri, name).filter(|v| !v.is_empty()).unwrap_or(default.into());
    if what == "slow" {
        return Ok(
            json!({ "slow": to_json(&client.call(&[b"SLOWLOG", b"GET", SLOWLOG_COUNT.as_bytes()]).await?) }),
        );
    }
    let db = text("db", "0");
    if db != "0" {
        client.call(&[b"SELECT", db.as_bytes()]).await?;
    }
    match what {
        "keys" => client.keys(&text("cursor", "0"), &text("match", "*")).await,
        _ => {
            values::describe(
                &mut client,
                &raw_parameter(uri, "name").context("the name parameter is missing")?,
            )
            .await
        }
    }
}

/// The client's end of an in-process session.
pub(super) struct InProcessClient {
    stream: DuplexStream,
    decoder: ValueDecoder,
}

impl InProcessClient {
    fn open(
        sessions: &UnboundedSender<SessionRequest>,
        caller: Caller,
        has_failed: bool,
    ) -> anyhow::Result<Self> {
        let (stream, other_end) = duplex(PIPE_BYTES);
        sessions
            .send(SessionRequest { stream: other_end, caller, has_failed })
            .ok()
            .context("the node is stopping")?;
        Ok(Self { stream, decoder: ValueDecoder::new(ValueLimits::default()) })
    }

    async fn log_in(&mut self, login: &Login) -> anyhow::Result<()> {
        self.call(&[b"AUTH", &login.name, &login.password]).await.map(drop)
    }

    /// Executes a command. An error reply becomes an error.
    pub(super) async fn call(&mut self, command: &[&[u8]]) -> anyhow::Result<Value> {
        let reply = self.pipeline(&[command.to_vec()]).await?.pop().context("no reply")?;
        match reply.as_error() {
            Some(text) => bail!("{text}"),
            None => Ok(reply),
        }
    }

    async fn pipeline(&mut self, commands: &[Vec<&[u8]>]) -> anyhow::Result<Vec<Value>> {
        let mut out = Vec::new();
        commands.iter().for_each(|command| encode_command(&mut out, command));
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let decoder = &mut self.decoder;
        let read = async {
            let mut replies = Vec::with_capacity(commands.len());
            let mut chunk = vec![0; PIPE_BYTES];
            while replies.len() < commands.len() {
                match decoder.next()? {
                    Some(reply) => replies.push(reply),
                    None => match reader.read(&mut chunk).await? {
                        0 => bail!("the node closed the connection"),
                        count => decoder.feed(&chunk[..count]),
                    },
                }
            }
            Ok(replies)
        };
        // The write may fail, because the node does not read from a client that it refuses.
        let (_, replies) = tokio::join!(writer.write_all(&out), read);
        replies
    }

    async fn keys(&mut self, cursor: &str, pattern: &str) -> anyhow::Result<Json> {
        let line: [&[u8]; 6] =
            [b"SCAN", cursor.as_bytes(), b"MATCH", pattern.as_bytes(), b"COUNT", SCAN_COUNT.as_bytes()];
        let reply = self.call(&line).await?;
        let Some([next, Value::Array(found)]) = reply.as_array() else {
            bail!("unexpected reply to SCAN: {reply:?}")
        };
        let names: Vec<&[u8]> = found.iter().filter_map(bytes_of).collect();
        let commands: Vec<Vec<&[u8]>> = names
            .iter()
            .flat_map(|name| [vec![&b"TYPE"[..], name], vec![b"PTTL", name], vec![b"MEMORY", b"USAGE", name]])
            .collect();
        let answers = self.pipeline(&commands).await?;
        let keys: Vec<Json> = names
            .iter()
            .zip(answers.chunks(3))
            .map(|(name, about)| {
                let [kind, ttl, bytes] = [0, 1, 2].map(|at| to_json(&about[at]));
                let id = percent_encode(name, NON_ALPHANUMERIC).to_string();
                json!({ "name": show(name), "id": id, "type": kind, "ttl_ms": ttl, "bytes": bytes })
            })
            .collect();
        Ok(json!({ "cursor": to_json(next), "keys": keys }))
    }
}

pub(super) fn bytes_of(value: &Value) -> Option<&[u8]> {
    match value {
        Value::Bulk(bytes) => Some(bytes),
        _ => None,
    }
}

/// Returns UTF-8 unchanged, and escapes other bytes as `\x00`.
pub(super) fn show(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.escape_ascii().to_string(),
    }
}

pub(super) fn to_json(value: &Value) -> Json {
    match value {
        Value::Bulk(bytes) => show(bytes).into(),
        Value::Simple(text) | Value::Error(text) => text.as_str().into(),
        Value::Int(number) => (*number).into(),
        Value::Double(number) => (*number).into(),
        Value::Array(values) | Value::Set(values) => values.iter().map(to_json).collect(),
        _ => Json::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_read_as_browsers_send_them() {
        let uri: Uri = "/dashboard/key?db=1&name=a%20%26%00%ff".parse().unwrap();
        assert_eq!(raw_parameter(&uri, "name").unwrap(), b"a &\0\xff");
        assert_eq!((parameter(&uri, "db"), parameter(&uri, "none")), (Some("1".into()), None));
        assert_eq!(show(b"a\0\xff"), "a\\x00\\xff");
    }
}
