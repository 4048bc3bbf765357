//! Sources hear of writes: the leader's node works the queues off that writes leave their jobs in.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::config::{Origin, Writes};
use quorate_env::clock;
use quorate_keyspace::CommandError;
use quorate_replica::{Token, Transaction, Watched};
use quorate_resp::{Value, ValueDecoder};
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use super::{Change, Courier, DB, Errand, LARGE_BYTES, Origins, queue_of};
use crate::call::Call;
use crate::node::Node;

/// Writes on their way to one source.
const AT_ONCE: usize = 16;
/// A job is its node's for longer than an answer may take. If the node dies, the next leader's has it then.
const CLAIM_MS: &str = "10000";
/// One with a large value is its node's for so long.
const LARGE_CLAIM_MS: &str = "60000";
/// For so long a node waits for jobs before it looks whether it still leads.
const BLOCK_MS: &str = "10000";
const PAUSE: Duration = Duration::from_millis(100);
/// When nobody waits for them, writes gather for so long: taking a job costs an entry of the log, whatever their number.
const GATHER: Duration = Duration::from_millis(5);
/// After as many failures in a row as there are places, the source is tried with one write at a time, so often.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// What fails waits for a second, then two, four, up to this.
const REST_MS_MAX: u64 = 30_000;
/// A node serves before its origins are known to the log if that takes longer.
const ANNOUNCE_TIME: Duration = Duration::from_secs(5);

/// Has writes noted from now on, and sent for as long as the node serves. Returns when the first is so.
pub(crate) async fn send_writes(node: &Rc<Node>) {
    let Some(origins) = &node.origins else { return };
    for origin in &origins.all {
        if origin.writes != Writes::Kept {
            spawn_local(work(node.clone(), origins.clone(), origin.clone()));
        }
    }
    let announced = spawn_local(announce(node.clone(), origins.clone()));
    let _ = quorate_env::timeout(ANNOUNCE_TIME, announced).await;
}

/// The last node that starts says what holds.
async fn announce(node: Rc<Node>, origins: Rc<Origins>) {
    for origin in &origins.all {
        let prefix = if origin.writes == Writes::Kept { "" } else { &*origin.prefix };
        let line: [&[u8]; 3] = [b"\0capture", &queue_of(origin), prefix.as_bytes()];
        let mut said = String::new();
        while let Err(error) = Call::write(node.shards.with_key(line[1]), DB, &line).answer().await {
            if said != error.text() {
                error.text().clone_into(&mut said);
                tracing::warn!("writes to {}* are not noted yet: {said}", origin.prefix);
            }
            clock::sleep(LONG_PAUSE).await;
        }
    }
}

/// What a source has to hear of.
struct Job {
    token: u64,
    key: Vec<u8>,
    /// See [`Change`].
    text: Vec<u8>,
    tries: u64,
}

impl Job {
    /// From an element of QPOP's answer.
    fn take(value: Value) -> Option<Self> {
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
    fn request(&self, origin: &Origin, courier: &dyn Courier) -> Result<(&[u8], Errand), String> {
        let name = self.key.strip_prefix(origin.prefix.as_bytes());
        let name = name.ok_or("the job is not named after a key with this prefix")?;
        if name.is_empty() {
            // Its address would be that of all.
            return Err("a key that is nothing but the prefix has no address".to_owned());
        }
        courier.check_name(origin, name)?;
        let errand = match Change::parse(&self.text).ok_or("the job is neither a write nor a deletion")? {
            Change::Put(value) => Errand::Put(value.to_vec(), self.token),
            Change::Delete => Errand::Delete(self.token),
        };
        Ok((name, errand))
    }
}

/// Works one queue off.
async fn work(node: Rc<Node>, origins: Rc<Origins>, origin: Origin) {
    let (places, failures) = (Arc::new(Semaphore::new(AT_ONCE)), Rc::new(Cell::new(0)));
    loop {
        if !node.leads() || !node.is_ready() {
            clock::sleep(PAUSE).await;
            continue;
        }
        let is_down = failures.get() >= AT_ONCE;
        if is_down {
            clock::sleep(LONG_PAUSE).await;
        }
        let Ok(place) = places.clone().acquire_owned().await else { return };
        let count = if is_down { 1 } else { 1 + places.available_permits() };
        drop(place);
        let jobs = match pop(&node, &queue_of(&origin), count).await {
            Ok(jobs) => jobs,
            Err(error) => {
                tracing::debug!("the queue of {}* does not answer: {}", origin.prefix, error.text());
                clock::sleep(PAUSE).await;
                continue;
            }
        };
        let gathers = origin.writes == Writes::Behind && !jobs.is_empty() && jobs.len() < count;
        for job in jobs {
            let Ok(place) = places.clone().acquire_owned().await else { return };
            let (node, origins, origin, failures) =
                (node.clone(), origins.clone(), origin.clone(), failures.clone());
            spawn_local(async move {
                let works = send(&node, &origins, &origin, job).await;
                failures.set(if works { 0 } else { failures.get() + 1 });
                drop(place);
            });
        }
        if gathers {
            clock::sleep(GATHER).await;
        }
    }
}

async fn pop(node: &Node, queue: &[u8], count: usize) -> Result<Vec<Job>, CommandError> {
    let count = count.to_string();
    let line: [&[u8]; 7] =
        [b"QPOP", queue, CLAIM_MS.as_bytes(), b"COUNT", count.as_bytes(), b"BLOCK", BLOCK_MS.as_bytes()];
    let answer = Call::write(node.shards.with_key(line[1]), DB, &line).answer().await?;
    let mut decoder = ValueDecoder::default();
    decoder.feed(&answer.bytes);
    Ok(match decoder.next() {
        Ok(Some(Value::Array(jobs))) => jobs.into_iter().filter_map(Job::take).collect(),
        _ => Vec::new(),
    })
}

/// Sends one write, and says what has become of it. False: the source does not answer as it should.
async fn send(node: &Rc<Node>, origins: &Origins, origin: &Origin, job: Job) -> bool {
    let (queue, token) = (queue_of(origin), job.token.to_string());
    let request = job.request(origin, &*origins.courier);
    if matches!(&request, Ok((_, Errand::Put(value, _))) if value.len() > LARGE_BYTES) {
        // If the job is another node's by now, that is found when this one is done.
        let line: [&[u8]; 4] = [b"EXTEND", &queue, token.as_bytes(), LARGE_CLAIM_MS.as_bytes()];
        let _ = Call::write(node.shards.with_key(line[1]), DB, &line).answer().await;
    }
    let (is_invalid, is_deletion) = (request.is_err(), matches!(request, Ok((_, Errand::Delete(_)))));
    let said = match request {
        Ok((name, errand)) => origins.courier.go(origin, name, errand).await,
        Err(why) => Err(why),
    };
    let (why, is_final) = match said {
        Ok(answer) if matches!(answer.status, 200..300) => (String::new(), true),
        // It is not there: that was wanted.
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
        let given_up = give_up(node, origin, &job, &why).await;
        given_up.map(|()| tracing::warn!("{why}: the write to {} is given up", job.key.escape_ascii()))
    } else {
        tracing::debug!("{why}: the write is sent again");
        let rest_ms = (1000 << job.tries.saturating_sub(1).min(5)).min(REST_MS_MAX).to_string();
        let rest: [&[u8]; 7] =
            [b"RELEASE", &queue, token.as_bytes(), b"DELAY", rest_ms.as_bytes(), b"REASON", why.as_bytes()];
        write(&rest).await.map(drop)
    };
    if let Err(error) = done {
        // Another node has it by now, or will.
        tracing::debug!("a write to {}* is sent twice: {}", origin.prefix, error.text());
    }
    is_final
}

/// The source will never take it. With write-through the key goes, if it still is what was written: as an evicted one, of which the
/// source hears nothing.
async fn give_up(node: &Rc<Node>, origin: &Origin, job: &Job, why: &str) -> Result<(), CommandError> {
    let (queue, token) = (queue_of(origin), job.token.to_string());
    loop {
        let mut transaction = Transaction::default();
        // The node evicts with its own permissions, so the job must not name a key outside the prefix.
        let evicts = origin.writes == Writes::Through && job.key.starts_with(origin.prefix.as_bytes());
        let goes = match Change::parse(&job.text) {
            Some(Change::Put(value)) if evicts => {
                let (version, existed) = node
                    .shards
                    .with_key(&job.key)
                    .with_keyspace(|k| k.watch_token(DB, &job.key, k.time_ms()));
                let now = Call::read(node.shards.with_key(&job.key), DB, &[b"GET", &job.key]).answer().await;
                let head = format!("${}\r\n", value.len());
                let is_same =
                    now.is_ok_and(|answer| answer.bytes == [head.as_bytes(), value, b"\r\n"].concat());
                is_same.then(|| Watched::from([((DB, job.key.clone()), Token { version, existed })]))
            }
            _ => None,
        };
        if let Some(watched) = goes {
            transaction.watch(watched, job.key.len());
            transaction.command(DB, &[b"\0evict", &job.key]);
        }
        let line: [&[u8]; 6] = [b"RELEASE", &queue, token.as_bytes(), b"FATAL", b"REASON", why.as_bytes()];
        transaction.command(DB, &line);
        let answer = Call::transaction(node.shards.with_key(&queue), transaction).answer().await?;
        // Null: it was written since.
        if answer.bytes != b"*-1\r\n" {
            return Ok(());
        }
    }
}
