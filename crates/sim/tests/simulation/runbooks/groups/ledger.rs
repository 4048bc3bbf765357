//! The workload and its checkers. Each write increments its own field of a shared or a homed hash, so the
//! field must end as 1.
//!
//! Only a disaster that destroys data excuses a missing write, and only one that the destroyed region had
//! executed and no other had confirmed. The lost-writes files are replayed, so a takeover alone excuses
//! nothing but the writes that the replay lists as withheld.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_keyspace::lost_writes::Words;
use quorate_resp::Value;
use quorate_sim::SimClient;
use quorate_sim::checkers::{Promise, Violation};

use super::{MS, NAMES, Operator, SECOND};

const CLIENT_TIMEOUT: Duration = Duration::from_secs(4);
const KEYS: [&str; 2] = ["writes", "home:writes"];
/// A lock is never released, and clients try this many names.
const LOCKS: u64 = 30;

#[derive(Clone, Copy, Debug)]
enum Request {
    Session,
    Write(usize),
    Lock(u64),
    /// `QUORATE REGION WAIT` after one of those.
    ConfirmWrite(usize),
    ConfirmLock(u64),
}

#[derive(Default)]
pub(super) struct Client {
    connection: Option<SimClient>,
    request: Option<Request>,
    /// When the request was sent, or when the next one is due.
    time: Duration,
    /// The ONCE session, and its last number.
    session: Option<(i64, u64)>,
}

#[derive(Debug)]
struct Write {
    is_homed: bool,
    /// The regions that may have executed it.
    regions: Vec<usize>,
    once: Option<(i64, u64)>,
    acknowledged: Option<Duration>,
    is_refused: bool,
    is_confirmed: bool,
    may_be_lost: bool,
    /// A rolled-back region cannot tell whether the others have it.
    may_repeat: bool,
}

#[derive(Default)]
pub(super) struct Ledger {
    writes: Vec<Write>,
    /// ONCE requests with an unknown outcome. Any client of any region retries them.
    retries: Vec<usize>,
    /// The writes that a replay has left to the operator.
    withheld: BTreeSet<usize>,
    confirmed_locks: BTreeMap<u64, usize>,
    /// All regions had all writes that were acknowledged before this time.
    healed: Duration,
    pub(super) violations: Vec<Violation>,
}

impl Ledger {
    pub(super) fn acknowledged(&self) -> usize {
        self.writes.iter().filter(|write| write.acknowledged.is_some()).count()
    }

    pub(super) fn confirm_all(&mut self, before: Duration) {
        self.healed = before;
        self.writes
            .iter_mut()
            .for_each(|write| write.is_confirmed |= write.acknowledged.is_some_and(|at| at < before));
    }

    /// Records the increments in the commands of a withheld write. They may be the arguments of a script.
    pub(super) fn withhold(&mut self, commands: &[Words]) {
        for words in commands.iter().flat_map(|line| line.windows(3)) {
            if words[0].eq_ignore_ascii_case(b"HINCRBY") {
                self.withheld.insert(String::from_utf8_lossy(&words[2]).parse().expect("a field is an ID"));
            }
        }
    }

    /// Called when a region loses data.
    pub(super) fn destroy(&mut self, region: usize) {
        let at_risk =
            self.writes.iter_mut().filter(|write| !write.is_confirmed && write.regions.contains(&region));
        at_risk.for_each(|write| write.may_be_lost = true);
    }

    /// Called when the disks of a region are copied for a rollback.
    pub(super) fn copy(&mut self, region: usize) {
        // The region learns of a confirmation with the next changeset.
        let is_recent = |write: &Write| write.acknowledged.is_none_or(|at| at + 3 * SECOND > self.healed);
        let recent = Vec::from_iter((0..self.writes.len()).filter(|id| is_recent(&self.writes[*id])));
        recent
            .into_iter()
            .for_each(|id| self.writes[id].may_repeat |= self.writes[id].regions.contains(&region));
    }
}

impl Operator {
    pub(super) fn drive_clients(&mut self) {
        for r in 0..self.regions.len() {
            (0..self.regions[r].hosts.len()).for_each(|n| self.drive_client(r, n));
        }
    }

    fn drive_client(&mut self, r: usize, n: usize) {
        let (now, has_clients) = (self.world.now(), self.regions[r].has_clients);
        let client = &mut self.regions[r].hosts[n].client;
        let (Some(request), Some(connection)) = (client.request, &mut client.connection) else {
            if now >= client.time && has_clients {
                let request = self.next_request(r, n);
                self.send_request(r, n, request);
            }
            return;
        };
        let reply = connection.reply();
        if reply.is_none() {
            if connection.ended().is_none() && now < client.time + CLIENT_TIMEOUT {
                return;
            }
            client.connection = None;
        }
        (client.request, client.time) = (None, now + MS * self.rng.u32(20..150));
        if let Some(confirm) = self.record(r, n, request, reply.as_ref()) {
            self.send_request(r, n, confirm);
        }
    }

    fn next_request(&mut self, r: usize, n: usize) -> Request {
        let session = &mut self.regions[r].hosts[n].client.session;
        match (self.rng.u8(..10), session) {
            (0, _) => Request::Lock(self.rng.u64(..LOCKS) + LOCKS * (self.world.now().as_secs() / 10)),
            (1..4, _) if !self.ledger.retries.is_empty() => Request::Write(self.ledger.retries.remove(0)),
            (1..5, None) => Request::Session,
            (choice, session) => {
                let once = session.as_mut().filter(|_| choice < 5).map(|(token, number)| {
                    *number += 1;
                    (*token, *number)
                });
                let (regions, acknowledged, is_refused, is_confirmed, may_be_lost, may_repeat) =
                    Default::default();
                let is_homed = self.rng.bool();
                self.ledger.writes.push(Write {
                    is_homed,
                    regions,
                    once,
                    acknowledged,
                    is_refused,
                    is_confirmed,
                    may_be_lost,
                    may_repeat,
                });
                Request::Write(self.ledger.writes.len() - 1)
            }
        }
    }

    fn send_request(&mut self, r: usize, n: usize, request: Request) {
        let line = match request {
            Request::Session => "ONCE".to_owned(),
            Request::Lock(name) => format!("LOCK home:lock:{name} 9000000"),
            Request::ConfirmWrite(_) | Request::ConfirmLock(_) => "QUORATE REGION WAIT 1 1500".to_owned(),
            Request::Write(id) => {
                let write = &mut self.ledger.writes[id];
                // A shared write runs in the region of its session.
                match write.once {
                    Some(_) if !write.is_homed => write.regions.extend(0..self.regions.len()),
                    _ => write.regions.extend([if write.is_homed { self.home } else { r }]),
                }
                let once =
                    write.once.map(|(token, number)| format!("ONCE {token} {number} ")).unwrap_or_default();
                format!("{once}HINCRBY {} {id} 1", KEYS[usize::from(write.is_homed)])
            }
        };
        let host = &mut self.regions[r].hosts[n];
        let connection =
            host.client.connection.get_or_insert_with(|| host.sim.connect(&mut self.world, self.office));
        connection.send(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
        (host.client.request, host.client.time) = (Some(request), self.world.now());
    }

    /// Records a reply, and returns the request that confirms it, if the client wants that.
    fn record(&mut self, r: usize, n: usize, request: Request, reply: Option<&Value>) -> Option<Request> {
        let (number, error) =
            (reply.and_then(Value::as_int), reply.and_then(Value::as_error).unwrap_or_default());
        let session = &mut self.regions[r].hosts[n].client.session;
        match (request, number) {
            (Request::Session, _) => *session = number.map(|token| (token, 0)),
            (Request::Lock(name), Some(_)) => return Some(Request::ConfirmLock(name)),
            (Request::ConfirmLock(name), Some(1..)) => {
                if let Some(other) = self.ledger.confirmed_locks.insert(name, r) {
                    self.report(
                        Promise::Linearizable,
                        format!("lock {name} is confirmed in {} and in {}", NAMES[other], NAMES[r]),
                    );
                }
            }
            (Request::ConfirmWrite(id), Some(1..)) => {
                let write = &mut self.ledger.writes[id];
                (write.is_confirmed, write.may_be_lost) = (true, false);
            }
            (Request::Write(id), Some(_)) => {
                self.ledger.writes[id].acknowledged = Some(self.world.now());
                return (self.rng.u8(..4) == 0).then_some(Request::ConfirmWrite(id));
            }
            (Request::Write(id), None) => {
                let write = &mut self.ledger.writes[id];
                write.is_refused = write.once.is_none() && error.contains("not applied");
                if error.starts_with("FORGOTTEN") {
                    session.take_if(|(token, _)| write.once.is_some_and(|(used, _)| used == *token));
                } else if write.once.is_some() && !error.starts_with("ERR") {
                    self.ledger.retries.push(id);
                }
            }
            _ => {}
        }
        None
    }

    fn counts(&mut self, r: usize) -> BTreeMap<usize, u64> {
        let lines = [vec![b"READONLY".to_vec()]]
            .into_iter()
            .chain(KEYS.map(|key| vec![b"HGETALL".to_vec(), key.into()]));
        let replies = self.pipeline(r, 0, &Vec::from_iter(lines));
        let number =
            |value: &Value| value.as_str().and_then(|text| text.parse::<u64>().ok()).expect("a number");
        let pairs = replies.iter().filter_map(Value::as_array).flat_map(|fields| fields.chunks(2));
        pairs.map(|pair| (number(&pair[0]) as usize, number(&pair[1]))).collect()
    }

    pub(super) fn check_writes(&mut self) {
        let counts = self.counts(0);
        if let Some(r) = (1..self.regions.len()).find(|r| self.counts(*r) != counts) {
            self.report(Promise::Converged, format!("east and {} differ", NAMES[r]));
        }
        let fault = |(id, write): (usize, &Write)| {
            let what = match counts.get(&id) {
                None if self.ledger.withheld.contains(&id) => return None,
                None if write.acknowledged.is_some() && !write.may_be_lost => "has vanished",
                Some(_) if write.is_refused => "was refused, and is applied",
                Some(2..) if !write.may_repeat => "is applied twice",
                _ => return None,
            };
            Some(format!("write {id} {what}: {write:?}"))
        };
        if let Some(what) = self.ledger.writes.iter().enumerate().find_map(fault) {
            self.report(Promise::Accounted, what);
        }
    }
}
