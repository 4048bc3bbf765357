//! The search workload: clients write documents and search them through all nodes, while the index is dropped
//! and created again and its database is swapped. [`check_searches`] compares each search with the writes. An
//! *audit* reads a page of results and all keys in one transaction or script, and is compared exactly.
//! `requests` has the command lines.

mod requests;

use std::time::Duration;

use fastrand::Rng;
use quorate_checkers::{Documents, Filter, GroupWrite, SearchRead, check_searches};
use quorate_resp::Value;
use quorate_sim::{SimClient, SimCluster};

use super::{MS, SECOND};
use requests::{CREATE, DB, GROUPS, KEYS, OTHER_DB, PAGE_ROWS, document, results, transaction};

const CLIENTS: usize = 4;
/// How long a client waits for a reply before it tries another node.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);
/// A healthy cluster answers the final searches within this time.
const FINAL_MAX: Duration = Duration::from_secs(20);
/// Parts of the errors with which a search may fail, in lower case.
const FAILURES: [&str; 7] =
    ["loading", "clusterdown", "overloaded", "tryagain", "unknown the", "previous errors", "all shards"];

/// The read at the end of a request.
#[derive(Clone, Copy)]
enum Read {
    Search(Filter),
    /// With the offset of its page.
    Audit(Filter, usize),
}

/// A pipeline: a transaction that writes, a read, both, or commands whose replies do not matter.
#[derive(Default)]
struct Request {
    lines: Vec<String>,
    writes: Vec<GroupWrite>,
    read: Option<Read>,
    replies: Vec<Value>,
}

struct Client {
    node: usize,
    connection: SimClient,
    request: Option<Request>,
    /// When the request was sent, or when the next one is due.
    since: Duration,
}

/// See the module.
pub(crate) struct Searches {
    rng: Rng,
    pause_ms: u32,
    drift: Option<Duration>,
    clients: Vec<Client>,
    version: u64,
    lacks_index: bool,
    writes: Vec<GroupWrite>,
    reads: Vec<SearchRead>,
    /// The numbers of searches that were sent, and of those that have succeeded.
    pub(crate) counts: [u64; 2],
}

fn send(connection: &mut SimClient, lines: &[String]) {
    let lines = Vec::from_iter(lines.iter().map(|line| Vec::from_iter(line.split(' ').map(str::as_bytes))));
    connection.send_all(&Vec::from_iter(lines.iter().map(Vec::as_slice)));
}

/// Creates the index in both databases.
fn create() -> Vec<String> {
    [OTHER_DB, DB].into_iter().flat_map(|db| [format!("SELECT {db}"), CREATE.to_owned()]).collect()
}

impl Searches {
    /// A client pauses for up to `pause_ms` between requests. `drift` bounds the error of expiry times, if
    /// anything does.
    pub(crate) fn new(seed: u64, pause_ms: u32, drift: Option<Duration>) -> Self {
        let empty = |keys| GroupWrite { keys, end: Some(Duration::ZERO), ..GroupWrite::default() };
        Self {
            rng: Rng::with_seed(seed),
            pause_ms,
            drift,
            clients: Vec::new(),
            version: 0,
            lacks_index: true,
            writes: GROUPS.map(empty).to_vec(),
            reads: Vec::new(),
            counts: [0; 2],
        }
    }

    /// Takes replies, and with `more` sends requests.
    pub(crate) fn step(&mut self, cluster: &mut SimCluster, more: bool) -> Result<(), String> {
        let now = cluster.now();
        if more && self.clients.len() < CLIENTS && self.rng.u8(..10) == 0 {
            let node = self.rng.choice(Vec::from_iter(cluster.data_nodes())).expect("a node has data");
            // After a successful read the node is ready, so it will not refuse only the start of a
            // transaction.
            let (mut connection, lines) =
                (cluster.connect(node), vec![format!("SELECT {DB}"), "EXISTS d:0".to_owned()]);
            send(&mut connection, &lines);
            let request = Some(Request { lines, ..Request::default() });
            self.clients.push(Client { node, connection, request, since: now });
        }
        for mut client in std::mem::take(&mut self.clients) {
            if client.request.is_none() && more && now >= client.since {
                let request = self.draw(now);
                send(&mut client.connection, &request.lines);
                self.counts[0] += u64::from(request.read.is_some());
                (client.request, client.since) = (Some(request), now);
            }
            if self.receive(&mut client, now)? {
                self.clients.push(client);
            }
        }
        Ok(())
    }

    fn draw(&mut self, now: Duration) -> Request {
        self.version += 1;
        let (rng, mut request) = (&mut self.rng, Request::default());
        let ((filter, query), kind) = (requests::query(rng), rng.u8(..100));
        match kind {
            _ if std::mem::take(&mut self.lacks_index) => request.lines = create(),
            0 => request.lines = vec!["FT.DROPINDEX docs".to_owned(), CREATE.to_owned()],
            1 => {
                let mut lines = vec![format!("SELECT {OTHER_DB}")];
                for keys in GROUPS {
                    let (write, more) = requests::write(rng, keys, self.version, now);
                    request.writes.push(write);
                    lines.extend(more);
                }
                lines.extend([format!("SWAPDB {DB} {OTHER_DB}"), format!("SELECT {DB}")]);
                request.lines = transaction(lines);
            }
            2..45 => {
                let keys = GROUPS[rng.usize(..GROUPS.len())].clone();
                let (write, lines) = requests::write(rng, keys, self.version, now);
                (request.writes, request.lines) = (vec![write], transaction(lines));
                if rng.u8(..4) == 0 {
                    request.lines.push(requests::search(rng, &query));
                    request.read = Some(Read::Search(filter));
                }
            }
            45..88 => {
                (request.lines, request.read) =
                    (vec![requests::search(rng, &query)], Some(Read::Search(filter)))
            }
            _ => {
                let offset = rng.usize(..PAGE_ROWS);
                request.lines = requests::audit(requests::page(&query, offset), rng.bool());
                request.read = Some(Read::Audit(filter, offset));
            }
        }
        request
    }

    /// Records the request of a client if it has ended. Returns whether the client keeps its connection.
    fn receive(&mut self, client: &mut Client, now: Duration) -> Result<bool, String> {
        let Some(mut request) = client.request.take() else { return Ok(client.connection.ended().is_none()) };
        request.replies.extend(std::iter::from_fn(|| client.connection.reply()));
        if request.replies.len() < request.lines.len() {
            let waits = client.connection.ended().is_none() && now < client.since + REPLY_TIMEOUT;
            match waits {
                true => client.request = Some(request),
                false => self.writes.extend(request.writes),
            }
            return Ok(waits);
        }
        self.record(&request, client.node, client.since, now).map_err(|why| {
            format!(
                "{why}: at {now:?} node {} answers {:?} with {:?}",
                client.node, request.lines, request.replies
            )
        })?;
        client.since = now + self.rng.u32(..=self.pause_ms) * MS;
        Ok(request.replies.iter().all(|reply| reply.as_error().is_none()) && self.rng.u8(..20) > 0)
    }

    fn record(
        &mut self,
        request: &Request,
        node: usize,
        begin: Duration,
        end: Duration,
    ) -> Result<(), String> {
        let (last, mut follows) = (request.replies.len() - 1, None);
        match &request.replies[last.saturating_sub(request.read.iter().len())] {
            _ if request.writes.is_empty() => {}
            Value::Array(replies) if replies.iter().all(|reply| reply.as_error().is_none()) => {
                follows = Some(self.writes.len());
                self.writes.extend(
                    request.writes.iter().map(|write| GroupWrite { end: Some(end), ..write.clone() }),
                );
            }
            Value::Error(error) if error.starts_with("UNKNOWN") => {
                self.writes.extend_from_slice(&request.writes)
            }
            Value::Error(_) => {}
            _ => return Err("a write has an unexpected reply".to_owned()),
        }
        let (Some(read), reply) = (request.read, &request.replies[last]) else { return Ok(()) };
        if let Some(error) = error_of(reply).map(str::to_lowercase) {
            let lacks_index = error.contains("no such index");
            self.lacks_index |= lacks_index;
            let is_expected = lacks_index || FAILURES.iter().any(|part| error.contains(part));
            return if is_expected { Ok(()) } else { Err("a search has an unexpected error".to_owned()) };
        }
        let (filter, found) = match read {
            Read::Search(filter) => {
                (filter, all_results(reply).ok_or("the results are malformed, repeated or miscounted")?)
            }
            Read::Audit(filter, offset) => (Filter::All, check_audit(reply, filter, offset)?),
        };
        self.reads.push(SearchRead { node, begin, end, follows, filter, found });
        self.counts[1] += 1;
        Ok(())
    }

    /// Disconnects the clients, and checks the searches so far.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        self.writes.extend(
            self.clients.drain(..).filter_map(|client| client.request).flat_map(|request| request.writes),
        );
        check_searches(&self.writes, &self.reads, self.drift)
    }

    /// Checks the searches so far, and accepts that earlier writes may be lost (R8).
    pub(crate) fn allow_loss(&mut self) -> Result<(), String> {
        self.check()?;
        self.reads.clear();
        self.writes.iter_mut().for_each(|write| write.end = None);
        Ok(())
    }

    /// The final check, on a healthy cluster. Each node that hosts all logs must answer, and its pages must
    /// be those of all keys.
    pub(crate) fn verify(&mut self, cluster: &mut SimCluster) -> Result<(), String> {
        self.check()?;
        let deadline = cluster.now() + FINAL_MAX;
        for (node, offset) in
            cluster.data_nodes().flat_map(|node| (0..KEYS).step_by(PAGE_ROWS).map(move |at| (node, at)))
        {
            let succeeded = self.counts[1];
            let hosts_all =
                |c: &SimCluster| (0..c.shards(node).len()).all(|log| !c.is_non_hosting(node, log));
            while self.counts[1] == succeeded && hosts_all(cluster) {
                let (mut connection, begin) = (cluster.connect(node), cluster.now());
                let mut lines = if std::mem::take(&mut self.lacks_index) {
                    create()
                } else {
                    vec![format!("SELECT {DB}")]
                };
                lines.extend(requests::audit(requests::page("*", offset), false));
                send(&mut connection, &lines);
                let mut request =
                    Request { lines, read: Some(Read::Audit(Filter::All, offset)), ..Request::default() };
                while connection.in_flight() > 0 && cluster.now() < begin + 6 * SECOND {
                    cluster.run_for(MS);
                    request.replies.extend(std::iter::from_fn(|| connection.reply()));
                }
                let describe =
                    |why: &str| format!("{why}: in the end node {node} answers {:?}", request.replies);
                if connection.in_flight() == 0 {
                    self.counts[0] += 1;
                    self.record(&request, node, begin, cluster.now()).map_err(|why| describe(&why))?;
                }
                if cluster.now() > deadline {
                    return Err(describe("searches do not recover"));
                }
            }
        }
        self.check()
    }
}

/// The error of a search, which is the first part of an audit.
fn error_of(reply: &Value) -> Option<&str> {
    reply.as_error().or_else(|| reply.as_array()?.first()?.as_error())
}

fn all_results(reply: &Value) -> Option<Documents> {
    let (total, rows) = results(reply)?;
    let found = Documents::from_iter(rows.iter().copied());
    (found.len() == rows.len() && found.len() == total).then_some(found)
}

/// Compares the page of an audit with its keys, and returns those. Ties are in the order of their keys, so
/// all nodes have the same pages.
fn check_audit(reply: &Value, filter: Filter, offset: usize) -> Result<Documents, String> {
    let (page, keys) = reply.as_array().and_then(<[Value]>::split_first).ok_or("an audit is malformed")?;
    let all = Documents::from_iter(
        keys.iter().enumerate().filter_map(|(key, fields)| Some((key, document(fields)?))),
    );
    let mut rows = Vec::from_iter(filter.select(&all).map(|(key, document)| (*key, *document)));
    rows.sort_by_key(|(key, document)| (document.size, *key));
    let expected = (rows.len(), Vec::from_iter(rows.into_iter().skip(offset).take(PAGE_ROWS)));
    match results(page).as_ref() == Some(&expected) {
        true => Ok(all),
        false => Err(format!("a search differs from the keys of its transaction, which give {expected:?}")),
    }
}
