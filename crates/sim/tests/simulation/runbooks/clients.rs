//! The operator's commands, and one client for each host. Clients also write to deposed nodes.
//!
//! A write is a transaction that creates a key, appends its ID to a journal, reads the journal and takes a
//! lock. Its reply therefore shows all writes before it.

use std::time::Duration;

use quorate_resp::Value;
use quorate_sim::SimClient;

use super::history::{TimelineId, Write, WriteId};
use super::hosts::name;
use super::{MS, Operator, SECOND};

/// The key of a write is this prefix and its ID. With two logs, the hash tag puts all keys into log 1.
pub(super) const KEY_PREFIX: &str = "{a}write:";
/// An ID is written as this many hexadecimal digits.
const ID_DIGITS: usize = 4;
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(25);

/// Parses the ID at the start of `text`.
pub(super) fn parse_id(text: &[u8]) -> Option<WriteId> {
    WriteId::from_str_radix(str::from_utf8(text.get(..ID_DIGITS)?).ok()?, 16).ok()
}

#[derive(Clone, Copy)]
enum Request {
    Write(WriteId),
    /// `QUORATE REGION WAIT` after this write.
    Confirm(WriteId),
    Session,
}

#[derive(Default)]
pub(super) struct Client {
    connection: Option<SimClient>,
    request: Option<Request>,
    /// The timeline of the node when the request was sent.
    timeline: TimelineId,
    /// When the request was sent, or when the next one is due.
    time: Duration,
    /// It sends no further request.
    is_paused: bool,
}

fn send(connection: &mut SimClient, lines: &str) {
    let lines =
        Vec::from_iter(lines.split("; ").map(|line| Vec::from_iter(line.split(' ').map(str::as_bytes))));
    connection.send_all(&Vec::from_iter(lines.iter().map(Vec::as_slice)));
}

impl Operator {
    pub(super) fn drive_client(&mut self, n: usize) {
        let (now, client) = (self.now(), &mut self.hosts[n].client);
        let (Some(request), Some(connection)) = (client.request, &mut client.connection) else {
            if now >= client.time && !client.is_paused && self.is_serving(n) {
                let request =
                    if self.one_in(12) { Request::Session } else { Request::Write(self.history.next_id()) };
                self.send_request(n, request);
            }
            return;
        };
        let reply = std::iter::from_fn(|| connection.reply()).last().filter(|_| connection.in_flight() == 0);
        if reply.is_none() && connection.ended().is_none() && now < client.time + WRITE_TIMEOUT {
            return;
        }
        let sent = std::mem::replace(&mut client.time, now + MS * self.rng.u32(100..900));
        client.request = None;
        match (request, reply) {
            (_, None) => client.connection = None,
            (Request::Write(id), Some(Value::Array(replies))) => self.record_write(n, id, sent, &replies),
            (Request::Confirm(id), Some(reply)) if reply.as_int() == Some(1) => self.history.confirm(id),
            (Request::Session, Some(reply)) if reply.as_error().is_none() => {
                self.history.record_session(format!("{reply:?}"))
            }
            _ => {}
        }
    }

    #[cfg(test)]
    pub(super) fn pause_clients(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|n| self.hosts[*n].client.is_paused = true);
    }

    #[cfg(test)]
    pub(super) fn resume_clients(&mut self, hosts: &[usize]) {
        hosts.iter().for_each(|n| self.hosts[*n].client.is_paused = false);
    }

    fn send_request(&mut self, n: usize, request: Request) {
        let lines = match request {
            Request::Write(id) => format!(
                "MULTI; SET {KEY_PREFIX}{id:0ID_DIGITS$x} 1; APPEND a {id:0ID_DIGITS$x}; GET a; DEL \
                 {{a}}lock; LOCK {{a}}lock 600000; EXEC"
            ),
            Request::Confirm(_) => "QUORATE REGION WAIT 1 300".to_owned(),
            Request::Session => "ONCE".to_owned(),
        };
        let host = &mut self.hosts[n];
        send(
            host.client.connection.get_or_insert_with(|| host.sim.connect(&mut self.world, self.office)),
            &lines,
        );
        host.client.timeline = host.timeline;
        (host.client.request, host.client.time) = (Some(request), self.world.now());
    }

    fn record_write(&mut self, n: usize, id: WriteId, sent: Duration, replies: &[Value]) {
        let (Some(journal), Some(token)) = (replies[2].as_bytes(), replies[4].as_int()) else {
            panic!("{} replies {replies:?}", name(n));
        };
        let journal: Vec<WriteId> =
            journal.chunks(ID_DIGITS).map(|text| parse_id(text).expect("the journal has IDs")).collect();
        self.hosts[n].pending_in_copy.retain(|id| !journal.contains(id));
        if let Some(view) = self.view(n) {
            self.hosts[n].voters = view.voters.len();
            self.hosts[n].known.extend(view.members.into_values().map(|member| member.bus));
        }
        let reachable = Vec::from_iter((0..self.hosts.len()).filter(|peer| self.can_reach(n, *peer)));
        let timeline = self.hosts[n].timeline;
        let overlaps_fork = timeline != self.hosts[n].client.timeline;
        self.history.record(
            Write { id, host: n, timeline, overlaps_fork, sent, acknowledged: self.now(), journal, token },
            &reachable,
        );
        if self.one_in(3) {
            self.send_request(n, Request::Confirm(id));
        }
    }

    /// Sends a command of the operator, and does not wait for the reply.
    pub(super) fn send_command(&mut self, n: usize, line: &str) -> SimClient {
        self.note(format!("{}> {line}", name(n)));
        let mut connection = self.hosts[n].sim.connect(&mut self.world, self.office);
        send(&mut connection, line);
        connection
    }

    /// Runs a command of the operator. Returns its reply, unless that is an error or does not arrive.
    pub(super) fn call(&mut self, n: usize, line: &str) -> Option<Value> {
        self.run_until(3 * SECOND, |this| this.hosts[n].sim.with_cluster(&this.world, |_| ()).is_some());
        self.run_for(50 * MS);
        let (mut connection, mut reply) = (self.send_command(n, line), None);
        self.run_until(COMMAND_TIMEOUT, |this| {
            reply = connection.reply();
            reply.is_some() || connection.ended().is_some() || !this.is_running(n)
        });
        self.is_interrupted = reply.is_none() && self.is_running(n);
        let text =
            reply.as_ref().map_or("no reply", |reply| reply.as_error().or(reply.as_str()).unwrap_or("done"));
        self.note(format!("{}: {text}", name(n)));
        reply.filter(|reply| reply.as_error().is_none())
    }
}
