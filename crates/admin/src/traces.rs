//! Exports OpenTelemetry traces of writes to `otlp-endpoint`, as OTLP over HTTP with JSON.
//!
//! The trace ID of a batch is a hash of the batch's identity. Each node therefore exports its own spans, and
//! the collector joins them. If a client has passed its own trace context, its write also appears in that
//! trace, with a link to the batch's trace.

use std::rc::Rc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use quorate_env::{Instant, wall_ms};
use quorate_replica::{BatchTrace, Tracer};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::mpsc::{self, Receiver};

/// The capacity of the export queue. Further traces are dropped.
const QUEUE_CAPACITY: usize = 10_000;
/// The maximum number of traces per export request.
const EXPORT_BATCH_MAX: usize = 1000;
/// The delay between export requests.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The OTLP span kinds `INTERNAL` and `SERVER`.
const INTERNAL: u8 = 1;
const SERVER: u8 = 2;

/// Starts a thread that exports traces to `endpoint`. One batch in `every` is sampled. `node` is the node's
/// announced address.
pub fn start(endpoint: &str, every: u64, node: String) -> anyhow::Result<Tracer> {
    let url = format!("{}/v1/traces", endpoint.trim().trim_end_matches('/'));
    let url = reqwest::Url::parse(&url).with_context(|| format!("otlp-endpoint {endpoint}"))?;
    anyhow::ensure!(
        ["http", "https"].contains(&url.scheme()),
        "otlp-endpoint {endpoint} is not an HTTP or HTTPS URL"
    );
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    thread::Builder::new()
        .name("traces".to_owned())
        .spawn(move || runtime.block_on(export(receiver, url, node)))?;
    // If the collector cannot keep up, traces are dropped.
    Ok(Tracer { every, report: Rc::new(move |passage| drop(sender.try_send(passage))) })
}

async fn export(mut receiver: Receiver<BatchTrace>, url: reqwest::Url, node: String) {
    let client = reqwest::Client::builder().timeout(EXPORT_TIMEOUT);
    let client = match if url.scheme() == "http" { client.tls_certs_only([]) } else { client }.build() {
        Ok(client) => client,
        Err(error) => {
            return tracing::error!(%error, "cannot create the OTLP client: no traces will be exported");
        }
    };
    let mut works = true;
    let mut passages = Vec::new();
    while receiver.recv_many(&mut passages, EXPORT_BATCH_MAX).await > 0 {
        let spans: Vec<Value> = passages.drain(..).flat_map(|passage| spans(&passage, &node)).collect();
        let body = json!({ "resourceSpans": [{
            "resource":
                { "attributes": [text("service.name", "quorate"), text("service.instance.id", &node)] },
            "scopeSpans":
                [{ "scope": { "name": "quorate", "version": env!("CARGO_PKG_VERSION") }, "spans": spans }],
        }] });
        let request =
            client.post(url.clone()).header("content-type", "application/json").body(body.to_string());
        let sent = request.send().await.and_then(reqwest::Response::error_for_status);
        if let Err(error) = &sent
            && works
        {
            tracing::warn!(%error, "cannot export traces to otlp-endpoint");
        }
        works = sent.is_ok();
        quorate_env::sleep(EXPORT_INTERVAL).await;
    }
}

fn text(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

fn number(key: &str, value: u64) -> Value {
    json!({ "key": key, "value": { "intValue": value.to_string() } })
}

/// Derives a trace or span ID for a batch. Every node computes the same value.
fn derive_id(passage: &BatchTrace, part: &str) -> [u8; 32] {
    Sha256::digest(format!("{:?} {} {part}", passage.origin, passage.shard)).into()
}

fn spans(passage: &BatchTrace, node: &str) -> Vec<Value> {
    let offset = u128::from(wall_ms()) * 1_000_000;
    let now = Instant::now();
    let at = |time: Instant| (offset - (now - time).as_nanos()).to_string();
    let trace = hex::encode(&derive_id(passage, "trace")[..16]);
    let root = hex::encode(&derive_id(passage, "write")[..8]);
    let (index, term) = passage.entry;
    let about = [
        number("quorate.entry", index),
        number("quorate.term", term),
        number("quorate.shard", passage.shard.into()),
    ];
    let span = |name: &str, parent: &str, kind: u8, (begin, end): (Instant, Instant)| {
        json!({
            "traceId": trace, "spanId": hex::encode(&derive_id(passage, &format!("{name} {node}"))[..8]),
            "parentSpanId": parent,
            "name": name, "kind": kind, "startTimeUnixNano": at(begin), "endTimeUnixNano": at(end),
            "attributes": about,
        })
    };
    let (begun, done) = passage.applied;
    let mut spans = vec![span("apply", &root, INTERNAL, passage.applied)];
    if let Some((arrived, sent)) = passage.submitted {
        let mut write = span("write", "", SERVER, (arrived, done));
        write["spanId"] = root.clone().into();
        spans.extend([
            write,
            span("gather", &root, INTERNAL, (arrived, sent)),
            span("replicate", &root, INTERNAL, (sent, begun)),
        ]);
        for (at, client) in passage.clients.iter().enumerate() {
            let mut write =
                span(&format!("write {at}"), &hex::encode(client.parent), SERVER, (arrived, done));
            write["traceId"] = hex::encode(client.trace).into();
            write["name"] = "write".into();
            write["links"] = json!([{ "traceId": trace, "spanId": root }]);
            spans.push(write);
        }
    }
    spans
}
