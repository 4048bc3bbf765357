//! Write-behind: the leader takes the jobs from each origin's queue and sends the writes to the origin.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::config::{Origin, WritePolicy};
use quorate_env::clock;
use quorate_keyspace::CommandError;
use quorate_replica::{Transaction, WatchToken, Watched};
use quorate_resp::{Value, ValueDecoder};
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use super::{Change, DB, LARGE_BYTES, OriginRequest, OriginTransport, Origins, capture, queue_of};
use crate::node::Node;
use crate::node::call::Call;

/// The maximum number of concurrent requests to one origin.
const REQUESTS_MAX: usize = 16;
/// The visibility timeout of a job, which outlasts an HTTP request. If this node fails, the next leader
/// claims the job afterwards.
const CLAIM_MS: &str = "10000";
/// The visibility timeout of a job with a large value.
const LARGE_CLAIM_MS: &str = "60000";
/// How long the node blocks for jobs before it checks whether it still leads.
const BLOCK_MS: &str = "10000";
const PAUSE: Duration = Duration::from_millis(100);
/// If no client waits for the writes, jobs accumulate for this long. A claim costs one log entry for any
/// number of jobs.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// A failed request keeps its permit for this long, which limits the load on a failing origin. Any stricter
/// limit would let the retries of failing keys delay the writes of all others.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
/// The highest `TRIES` that QSET accepts. From cluster version 9 on, it lifts the limit of an origin's queue.
const TRIES_MAX: &str = "1000000";
/// A failed write is retried after 1, 2, 4, ... seconds, up to this limit.
const BACKOFF_MS_MAX: u64 = 30_000;
/// How long startup waits for the origins to be registered in the log.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the workers that send writes to the origins. Returns when change data capture is enabled for their
/// prefixes, or after a timeout.
pub(crate) async fn send_writes(node: &Rc<Node>) {
    let Some(origins) = &node.origins else { return };
    for origin in &origins.all {
        if origin.writes != WritePolicy::CacheOnly {
            spawn_local(run_worker(node.clone(), origins.clone(), origin.clone()));
        }
    }
    let lacks_capture =
        |origin: &Origin| origin.writes != WritePolicy::CacheOnly && !capture::is_captured(node, origin);
    if origins.all.iter().any(lacks_capture) {
        node.shards.wait_for_all_logs("the origins with write=").await;
    }

    let announced = spawn_local(capture::configure(node.clone(), origins.clone()));
    let _ = quorate_env::timeout(CAPTURE_TIMEOUT, announced).await;
}

/// A write that must be sent to an origin.
struct Job {
    token: u64,
    key: Vec<u8>,
    /// The encoded [`Change`].
    text: Vec<u8>,
    tries: u64,
}

impl Job {
    /// Parses an element of QPOP's reply.
    fn parse(value: Value) -> Option<Self> {
        let Value::Array(parts) = value else { return None };
        let [Value::Int(token), Value::Bulk(key), Value::Bulk(text), Value::Int(tries), _] =
            <[Value; 5]>::try_from(parts).ok()?
        else {
            return None;
        };
        Some(Self { token: token as u64, key, text, tries: tries as u64 })
    }

    /// The name of the key at the origin, and the request that the job stands for.
    ///
    /// # Errors
    /// Why the job can never be sent.
    fn request(
        &self,
        origin: &Origin,
        transport: &dyn OriginTransport,
    ) -> Result<(&[u8], OriginRequest), String> {
        let name = self.key.strip_prefix(origin.prefix.as_bytes());
        let name = name.ok_or("the job is not named after a key with this prefix")?;
        if name.is_empty() {
            // Its URL would be that of the whole collection.
            return Err("a key that is nothing but the prefix has no address".to_owned());
        }
        transport.check_name(origin, name)?;
        let http_request =
            match Change::parse(&self.text).ok_or("the job is neither a write nor a deletion")? {
                Change::Put(value) => OriginRequest::Put(value.to_vec(), self.token),
                Change::Delete => OriginRequest::Delete(self.token),
            };
        Ok((name, http_request))
    }
}

/// Background task: processes the queue of one origin while this node leads.
async fn run_worker(node: Rc<Node>, origins: Rc<Origins>, origin: Origin) {
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    let mut has_raised_tries = false;
    loop {
        if !node.leads() || !node.is_ready() {
            has_raised_tries = false;
            clock::sleep(PAUSE).await;
            continue;
        }
        // The claims of the previous leader expire, and none of them may be a last attempt.
        if !has_raised_tries {
            let raised = raise_tries(&node, &queue_of(&origin)).await;
            has_raised_tries = raised.err().is_none_or(|error| error.text().starts_with("OOM"));
        }

        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let count = 1 + permits.available_permits();
        drop(permit);
        let jobs = match pop(&node, &queue_of(&origin), count).await {
            Ok(jobs) => jobs,
            Err(error) => {
                tracing::debug!("cannot claim jobs from the queue of {}*: {}", origin.prefix, error.text());
                clock::sleep(PAUSE).await;
                continue;
            }
        };
        let gathers = origin.writes == WritePolicy::Behind && !jobs.is_empty() && jobs.len() < count;
        for job in jobs {
            let Ok(permit) = permits.clone().acquire_owned().await else { return };
            let (node, origins, origin) = (node.clone(), origins.clone(), origin.clone());
            spawn_local(async move {
                if !send(&node, &origins, &origin, job).await {
                    clock::sleep(FAILURE_PAUSE).await;
                }
                drop(permit);
            });
        }
        if gathers {
            clock::sleep(BATCH_DELAY).await;
        }
    }
}

/// Lifts the limit on attempts, which a queue has if a client has created or configured it.
async fn raise_tries(node: &Node, queue: &[u8]) -> Result<(), CommandError> {
    let shard = node.shards.with_key(queue);
    if Call::read(shard, DB, &[b"TYPE", queue]).answer().await?.bytes == b"+queue\r\n" {
        Call::write(shard, DB, &[b"QSET", queue, b"TRIES", TRIES_MAX.as_bytes()]).answer().await?;
    }
    Ok(())
}

async fn pop(node: &Node, queue: &[u8], count: usize) -> Result<Vec<Job>, CommandError> {
    let count = count.to_string();
    let line: [&[u8]; 7] =
        [b"QPOP", queue, CLAIM_MS.as_bytes(), b"COUNT", count.as_bytes(), b"BLOCK", BLOCK_MS.as_bytes()];
    let answer = Call::write(node.shards.with_key(line[1]), DB, &line).answer().await?;
    let mut decoder = ValueDecoder::default();
    decoder.feed(&answer.bytes);
    Ok(match decoder.next() {
        Ok(Some(Value::Array(jobs))) => jobs.into_iter().filter_map(Job::parse).collect(),
        _ => Vec::new(),
    })
}

/// Sends one write, and records the outcome in the queue. Returns false if the origin failed and the write
/// will be retried.
async fn send(node: &Rc<Node>, origins: &Origins, origin: &Origin, job: Job) -> bool {
    let (queue, token) = (queue_of(origin), job.token.to_string());
    let request = job.request(origin, &*origins.transport);
    if matches!(&request, Ok((_, OriginRequest::Put(value, _))) if value.len() > LARGE_BYTES) {
        // If another node has claimed the job by now, finishing it detects that.
        let line: [&[u8]; 4] = [b"EXTEND", &queue, token.as_bytes(), LARGE_CLAIM_MS.as_bytes()];
        let _ = Call::write(node.shards.with_key(line[1]), DB, &line).answer().await;
    }
    let (is_invalid, is_deletion) = (request.is_err(), matches!(request, Ok((_, OriginRequest::Delete(_)))));
    let response = match request {
        Ok((name, http_request)) => origins.transport.send(origin, name, http_request).await,
        Err(why) => Err(why),
    };
    let (why, is_final) = match response {
        Ok(answer) if matches!(answer.status, 200..300) => (String::new(), true),
        // The resource does not exist, which is the goal of a deletion.
        Ok(answer) if is_deletion && matches!(answer.status, 404 | 410) => (String::new(), true),
        Ok(answer) => {
            let passes = matches!(answer.status, 408 | 425 | 429);
            (
                format!("the origin of {}* answers {}", origin.prefix, answer.status),
                matches!(answer.status, 400..500) && !passes,
            )
        }
        Err(why) => (format!("the origin of {}*: {why}", origin.prefix), is_invalid),
    };
    let write = |line: &[&[u8]]| Call::write(node.shards.with_key(line[1]), DB, line).answer();
    let done = if why.is_empty() {
        write(&[b"QACK", &queue, token.as_bytes()]).await.map(drop)
    } else if is_final {
        // The line comes first, because the node may stop before it learns the outcome.
        tracing::warn!(
            "{why}: the write to {} is now a dead-letter job and will not be retried",
            job.key.escape_ascii()
        );
        dead_letter(node, origin, &job, &why).await
    } else {
        tracing::debug!("{why}: the write will be retried");
        let backoff_ms = (1000 << job.tries.saturating_sub(1).min(5)).min(BACKOFF_MS_MAX).to_string();
        let rest: [&[u8]; 7] = [
            b"RELEASE",
            &queue,
            token.as_bytes(),
            b"DELAY",
            backoff_ms.as_bytes(),
            b"REASON",
            why.as_bytes(),
        ];
        // A client may have lowered the limit on attempts at any time.
        let mut transaction = Transaction::default();
        transaction.command(DB, &[b"QSET", &queue, b"TRIES", TRIES_MAX.as_bytes()]);
        transaction.command(DB, &rest);
        match Call::transaction(node.shards.with_key(&queue), transaction).answer().await {
            // QSET is refused while memory is short.
            Err(error) if error.text().contains("OOM") => write(&rest).await.map(drop),
            answer => answer.map(drop),
        }
    };
    if let Err(error) = done {
        // Another node has claimed the job, or will.
        tracing::debug!("a write to {}* will be sent twice: {}", origin.prefix, error.text());
    }
    is_final
}

/// Dead-letters a write that the origin will never accept. With write-through it also evicts the key, if it
/// still has the written value. An eviction is not sent to the origin.
async fn dead_letter(node: &Rc<Node>, origin: &Origin, job: &Job, why: &str) -> Result<(), CommandError> {
    let (queue, token) = (queue_of(origin), job.token.to_string());
    loop {
        let mut transaction = Transaction::default();
        // The node evicts with its own permissions, so the job must not name a key outside the prefix.
        let evicts = origin.writes == WritePolicy::Through && job.key.starts_with(origin.prefix.as_bytes());
        let to_evict = match Change::parse(&job.text) {
            Some(Change::Put(value)) if evicts => {
                let tokens =
                    node.shards.with_key(&job.key).watch_tokens(DB, vec![job.key.clone()], 0).await?;
                let (version, existed) = tokens[0];
                let now = Call::read(node.shards.with_key(&job.key), DB, &[b"GET", &job.key]).answer().await;
                let head = format!("${}\r\n", value.len());
                let is_same =
                    now.is_ok_and(|answer| answer.bytes == [head.as_bytes(), value, b"\r\n"].concat());
                is_same.then(|| Watched::from([((DB, job.key.clone()), WatchToken { version, existed })]))
            }
            _ => None,
        };
        if let Some(watched) = to_evict {
            transaction.watch(watched, job.key.len());
            transaction.command(DB, &[b"\0evict", &job.key]);
        }
        let line: [&[u8]; 6] = [b"RELEASE", &queue, token.as_bytes(), b"FATAL", b"REASON", why.as_bytes()];
        transaction.command(DB, &line);
        let answer = Call::transaction(node.shards.with_key(&queue), transaction).answer().await?;
        // A null reply means that the key was written meanwhile.
        if answer.bytes != b"*-1\r\n" {
            return Ok(());
        }
    }
}
