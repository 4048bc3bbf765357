//! The simulated network: TCP as its endpoints see it, and partitions.
//!
//! A connection has two endpoints. Segments (data, end of stream, reset, window update) travel in order from
//! one to the other. A segment that meets a blocked link or a powered-off machine waits until the path is
//! open again, as with TCP retransmission.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::{Buf, Bytes};
use fastrand::Rng;

use crate::node::NodeId;
use crate::options::{Link, Options};
use crate::state::{Effects, SharedState};
use crate::timeline::{Event, Timeline, chance, generator, nanos, pick};

/// The first retransmission timeout. It doubles with each further loss.
const RETRANSMIT_NS: u64 = 200_000_000;

/// A segment arrives after at most this many losses; longer delays would test nothing new.
const RETRANSMITS_MAX: u32 = 6;

/// Stalled segments are sent within this time after their path opens again.
const RESUME_NS_MAX: u64 = 400_000_000;

/// The length of a listener's accept queue.
const BACKLOG: usize = 1024;

/// One in this many data segments is split into two that arrive separately, as TCP may do at any byte.
const SPLIT_ONE_IN: u32 = 16;

/// The first local port of outgoing connections.
const EPHEMERAL_PORT: u16 = 32_768;

pub(crate) struct NetworkState {
    rng: Rng,
    hosts: Vec<Host>,
    listeners: BTreeMap<(NodeId, u16), ListenerState>,
    connections: BTreeMap<u64, Connection>,
    next_connection: u64,
    default_link: Link,
    links: BTreeMap<(NodeId, NodeId), Link>,
    blocked: BTreeSet<(NodeId, NodeId)>,
    /// The pairs of client and server whose connections are blocked.
    blocked_calls: BTreeSet<(NodeId, NodeId)>,
    /// The largest data segment that passes from one node to another.
    segment_bytes_max: BTreeMap<(NodeId, NodeId), usize>,
    capacity: usize,
    connect_timeout: u64,
    /// The number of writes to sockets, by node.
    writes: BTreeMap<NodeId, u64>,
}

/// A machine on the network.
struct Host {
    name: String,
    ip: IpAddr,
    /// The machine has power: its kernel responds, at least by refusing connections.
    on: bool,
    /// The process generation that may use the network; `None` while no process runs.
    generation: Option<u64>,
    next_port: u16,
}

#[derive(Default)]
struct ListenerState {
    /// Connections that wait to be accepted.
    backlog: VecDeque<u64>,
    waker: Option<Waker>,
}

/// Endpoint 0 is the client, endpoint 1 the server.
struct Connection {
    ends: [Endpoint; 2],
    established: bool,
}

struct Endpoint {
    node: NodeId,
    addr: SocketAddr,
    owner: Owner,
    /// Bytes that have arrived and were not read.
    incoming: VecDeque<Bytes>,
    /// The peer has shut down its sending side.
    ended: bool,
    /// The connection is broken.
    error: Option<io::ErrorKind>,
    /// Bytes read since the last window update.
    unreported: usize,
    /// Bytes sent that the peer has not reported as read.
    unread: usize,
    shut_down: bool,
    /// Segments in flight from this endpoint, in order.
    outgoing: VecDeque<InFlight>,
    /// The outgoing segments wait at a blocked link.
    stalled: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// The owner of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// No owner yet: the connection request is in flight.
    Unassigned,
    /// A stream of a node, or the backlog of a listener.
    Stream,
    /// The endpoint is closed or its process has exited. Incoming data gets a reset.
    Closed,
}

struct InFlight {
    sent: u64,
    arrives: u64,
    segment: Segment,
}

enum Segment {
    Connect,
    Accept,
    Data(Bytes),
    /// A window update: this many bytes were read.
    Window(usize),
    /// End of stream (FIN).
    End,
    Reset(io::ErrorKind),
}

impl NetworkState {
    pub(crate) fn new(seed: u64, options: &Options) -> Self {
        assert!(options.stream_capacity > 0, "stream_capacity must be positive");
        Self {
            rng: generator(seed, "network", 0),
            hosts: Vec::new(),
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            default_link: options.link.clone(),
            links: BTreeMap::new(),
            blocked: BTreeSet::new(),
            blocked_calls: BTreeSet::new(),
            segment_bytes_max: BTreeMap::new(),
            writes: BTreeMap::new(),
            capacity: options.stream_capacity,
            connect_timeout: nanos(options.connect_timeout),
        }
    }

    pub(crate) fn add_host(&mut self, name: &str, ip: IpAddr) {
        assert!(
            self.hosts.iter().all(|host| host.ip != ip && host.name != name),
            "{name} or {ip} exists already"
        );
        let host = Host { name: name.to_owned(), ip, on: true, generation: None, next_port: EPHEMERAL_PORT };
        self.hosts.push(host);
    }

    /// Registers a new process, and powers its machine on.
    pub(crate) fn start(&mut self, timeline: &mut Timeline, node: NodeId, generation: u64) {
        let host = self.host_mut(node);
        host.generation = Some(generation);
        if !std::mem::replace(&mut host.on, true) {
            self.resume(timeline);
        }
    }

    /// Ends a process. The kernel closes its connections: with a reset if data is unread, otherwise randomly
    /// with a reset or gracefully. After a power loss nothing is closed, and the peers keep waiting.
    pub(crate) fn kill(&mut self, timeline: &mut Timeline, node: NodeId, powered: bool) {
        let host = self.host_mut(node);
        host.generation = None;
        host.on = powered;
        self.listeners.retain(|(listening, _), _| *listening != node);
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        for id in ids {
            for side in 0..2 {
                let Some(end) = self.end_mut(id, side) else { continue };
                if end.node != node || end.owner != Owner::Stream {
                    continue;
                }
                end.owner = Owner::Closed;
                (end.reader, end.writer) = (None, None);
                if !powered {
                    end.outgoing.clear();
                } else if end.error.is_none() {
                    let orderly = end.incoming.is_empty() && self.rng.bool();
                    self.send_close(timeline, id, side, orderly);
                }
            }
            self.remove_if_closed(id);
        }
    }

    pub(crate) fn check_generation(&self, node: NodeId, generation: u64) -> io::Result<()> {
        if self.host(node).generation == Some(generation) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::NotConnected, "this simulated process has exited"))
    }

    pub(crate) fn listen(&mut self, node: NodeId, addr: SocketAddr) -> io::Result<SocketAddr> {
        let ip = self.host(node).ip;
        if addr.ip() != ip && !addr.ip().is_unspecified() && !addr.ip().is_loopback() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let port = match addr.port() {
            0 => self.free_port(node),
            port => port,
        };
        if self.listeners.contains_key(&(node, port)) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        self.listeners.insert((node, port), ListenerState::default());
        Ok(SocketAddr::new(if addr.ip().is_unspecified() { ip } else { addr.ip() }, port))
    }

    pub(crate) fn stop_listening(
        &mut self,
        timeline: &mut Timeline,
        node: NodeId,
        port: u16,
    ) -> Option<Waker> {
        let listener = self.listeners.remove(&(node, port))?;
        for id in listener.backlog {
            self.close(timeline, id, 1);
        }
        listener.waker
    }

    /// Returns a listener's next connection, or registers the waker.
    pub(crate) fn accept(
        &mut self,
        node: NodeId,
        port: u16,
        waker: &Waker,
    ) -> io::Result<Option<(u64, SocketAddr)>> {
        let listener = self.listeners.get_mut(&(node, port)).ok_or(io::ErrorKind::NotConnected)?;
        match listener.backlog.pop_front() {
            Some(id) => Ok(Some((id, self.connections[&id].ends[0].addr))),
            None => {
                listener.waker = Some(waker.clone());
                Ok(None)
            }
        }
    }

    /// Starts connecting to `host:port`.
    pub(crate) fn connect(&mut self, timeline: &mut Timeline, node: NodeId, addr: &str) -> io::Result<u64> {
        let (target, addr) = self.resolve(node, addr)?;
        let from = SocketAddr::new(self.host(node).ip, self.free_port(node));
        let id = self.next_connection;
        self.next_connection += 1;
        let ends = [Endpoint::new(node, from, Owner::Stream), Endpoint::new(target, addr, Owner::Unassigned)];
        self.connections.insert(id, Connection { ends, established: false });
        self.send(timeline, id, 0, Segment::Connect);
        timeline.schedule(timeline.now() + self.connect_timeout, Event::ConnectTimeout { connection: id });
        Ok(id)
    }

    /// Whether the connection is established. Registers the waker if it is not.
    pub(crate) fn connected(&mut self, id: u64, waker: &Waker) -> io::Result<bool> {
        let connection = self.connections.get_mut(&id).ok_or(io::ErrorKind::ConnectionAborted)?;
        let end = &mut connection.ends[0];
        if !connection.established {
            if let Some(error) = end.error {
                return Err(error.into());
            }
            end.reader = Some(waker.clone());
        }
        Ok(connection.established)
    }

    pub(crate) fn connect_timeout(&mut self, timeline: &mut Timeline, id: u64, effects: &mut Effects) {
        if self.connections.get(&id).is_some_and(|connection| !connection.established) {
            // The request is not sent again.
            self.end_mut(id, 0).expect("looked up above").outgoing.clear();
            self.arrive(timeline, id, 0, Segment::Reset(io::ErrorKind::TimedOut), effects);
            self.remove_if_closed(id);
        }
    }

    /// Moves received bytes into `buf` and returns their number, 0 at end of stream. Returns `None` and
    /// registers the waker if none have arrived.
    pub(crate) fn read(
        &mut self,
        timeline: &mut Timeline,
        id: u64,
        side: usize,
        buf: &mut tokio::io::ReadBuf<'_>,
        waker: &Waker,
    ) -> io::Result<Option<usize>> {
        let report_at = self.capacity.div_ceil(4);
        let end = self.end_mut(id, side).ok_or(io::ErrorKind::ConnectionReset)?;
        let mut read = 0;
        while let Some(bytes) = end.incoming.front_mut()
            && buf.remaining() > 0
        {
            let now = bytes.len().min(buf.remaining());
            buf.put_slice(&bytes[..now]);
            bytes.advance(now);
            read += now;
            if bytes.is_empty() {
                end.incoming.pop_front();
            }
        }
        if read == 0 && buf.remaining() > 0 {
            return match (end.error, end.ended) {
                (Some(error), _) => Err(error.into()),
                (None, true) => Ok(Some(0)),
                (None, false) => {
                    end.reader = Some(waker.clone());
                    Ok(None)
                }
            };
        }
        end.unreported += read;
        if end.unreported >= report_at {
            let window = std::mem::take(&mut end.unreported);
            self.send(timeline, id, side, Segment::Window(window));
        }
        Ok(Some(read))
    }

    /// Sends as much of `bufs` as the window allows and returns the number of bytes. Returns `None` and
    /// registers the waker if the window is full.
    pub(crate) fn write(
        &mut self,
        timeline: &mut Timeline,
        id: u64,
        side: usize,
        bufs: &[io::IoSlice<'_>],
        waker: &Waker,
    ) -> io::Result<Option<usize>> {
        let capacity = self.capacity;
        let end = self.end_mut(id, side).ok_or(io::ErrorKind::BrokenPipe)?;
        if end.error.is_some() || end.shut_down {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let mut window = capacity - end.unread;
        let mut bytes = Vec::with_capacity(window.min(bufs.iter().map(|buf| buf.len()).sum()));
        for buf in bufs {
            let now = buf.len().min(window);
            bytes.extend_from_slice(&buf[..now]);
            window -= now;
        }
        if bytes.is_empty() && bufs.iter().any(|buf| !buf.is_empty()) {
            end.writer = Some(waker.clone());
            return Ok(None);
        }
        let written = bytes.len();
        end.unread += written;
        self.send_data(timeline, id, side, bytes.into());
        Ok(Some(written))
    }

    /// Shuts down the sending side.
    pub(crate) fn shut_down(&mut self, timeline: &mut Timeline, id: u64, side: usize) {
        let Some(end) = self.end_mut(id, side) else { return };
        if end.error.is_none() && !std::mem::replace(&mut end.shut_down, true) {
            self.send(timeline, id, side, Segment::End);
        }
    }

    /// Closes an endpoint whose stream was dropped.
    pub(crate) fn close(&mut self, timeline: &mut Timeline, id: u64, side: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let (established, end) = (connection.established, &mut connection.ends[side]);
        if end.owner != Owner::Stream {
            return;
        }
        end.owner = Owner::Closed;
        (end.reader, end.writer) = (None, None);
        if end.error.is_none() {
            let orderly = end.incoming.is_empty() && (established || side == 1);
            self.send_close(timeline, id, side, orderly);
        }
        self.remove_if_closed(id);
    }

    /// Delivers the due segments of one endpoint to its peer.
    pub(crate) fn deliver(&mut self, timeline: &mut Timeline, id: u64, from: usize, effects: &mut Effects) {
        let Some(connection) = self.connections.get(&id) else { return };
        let way = (connection.ends[from].node, connection.ends[1 - from].node);
        let call = (connection.ends[0].node, connection.ends[1].node);
        let is_blocked = self.blocked.contains(&way) || self.blocked_calls.contains(&call);
        let free = !is_blocked && self.host(way.0).on && self.host(way.1).on;
        let bytes_max = self.segment_bytes_max.get(&way).copied().unwrap_or(usize::MAX);
        let Some(end) = self.end_mut(id, from) else { return };
        end.stalled = !free && !end.outgoing.is_empty();
        while free
            && let Some(end) = self.end_mut(id, from)
            && end.outgoing.front().is_some_and(|first| first.arrives <= timeline.now())
            && let Some(first) = end.outgoing.pop_front()
        {
            if matches!(&first.segment, Segment::Data(bytes) if bytes.len() > bytes_max) {
                end.outgoing.push_front(first);
                end.stalled = true;
                break;
            }
            self.arrive(timeline, id, 1 - from, first.segment, effects);
        }
        self.remove_if_closed(id);
    }

    fn arrive(
        &mut self,
        timeline: &mut Timeline,
        id: u64,
        side: usize,
        segment: Segment,
        effects: &mut Effects,
    ) {
        let Some(end) = self.connections.get_mut(&id).map(|connection| &mut connection.ends[side]) else {
            return;
        };
        let (kind, number, bytes) = segment.digest();
        timeline.record(kind, [id, side as u64, number], bytes);
        effects.reached.push(end.node);
        match segment {
            Segment::Connect => self.arrive_connect(timeline, id, effects),
            Segment::Reset(error) => {
                end.error.get_or_insert(error);
                effects.wakers.extend(end.reader.take());
                effects.wakers.extend(end.writer.take());
            }
            _ if end.owner != Owner::Stream => {
                if matches!(segment, Segment::Data(_) | Segment::Accept) {
                    end.error.get_or_insert(io::ErrorKind::ConnectionReset);
                    self.send(timeline, id, side, Segment::Reset(io::ErrorKind::ConnectionReset));
                }
            }
            Segment::Accept => {
                effects.wakers.extend(end.reader.take());
                self.connections.entry(id).and_modify(|connection| connection.established = true);
            }
            Segment::Data(bytes) => {
                end.incoming.push_back(bytes);
                effects.wakers.extend(end.reader.take());
            }
            Segment::Window(window) => {
                end.unread -= window;
                effects.wakers.extend(end.writer.take());
            }
            Segment::End => {
                end.ended = true;
                effects.wakers.extend(end.reader.take());
            }
        }
    }

    fn arrive_connect(&mut self, timeline: &mut Timeline, id: u64, effects: &mut Effects) {
        let Some(end) = self.end_mut(id, 1) else { return };
        let place = (end.node, end.addr.port());
        match self.listeners.get_mut(&place) {
            Some(listener) if listener.backlog.len() < BACKLOG => {
                listener.backlog.push_back(id);
                effects.wakers.extend(listener.waker.take());
                self.connections.entry(id).and_modify(|connection| connection.ends[1].owner = Owner::Stream);
                self.send(timeline, id, 1, Segment::Accept);
            }
            _ => self.send(timeline, id, 1, Segment::Reset(io::ErrorKind::ConnectionRefused)),
        }
    }

    fn send_close(&mut self, timeline: &mut Timeline, id: u64, side: usize, orderly: bool) {
        if orderly {
            self.shut_down(timeline, id, side);
        } else {
            self.send(timeline, id, side, Segment::Reset(io::ErrorKind::ConnectionReset));
        }
    }

    fn send_data(&mut self, timeline: &mut Timeline, id: u64, side: usize, mut bytes: Bytes) {
        if bytes.is_empty() {
            return;
        }
        let Some(end) = self.connections.get(&id).map(|connection| &connection.ends[side]) else { return };
        *self.writes.entry(end.node).or_default() += 1;
        let reset_share = self.link(end.node, self.connections[&id].ends[1 - side].node).reset;
        let cut = bytes.len() > 1 && self.rng.u32(..SPLIT_ONE_IN) == 0;
        if cut {
            let head = bytes.split_to(self.rng.usize(1..bytes.len()));
            self.send(timeline, id, side, Segment::Data(head));
        }
        self.send_segment(timeline, id, side, Segment::Data(bytes), cut);
        if chance(&mut self.rng, reset_share) {
            for side in 0..2 {
                self.send(timeline, id, side, Segment::Reset(io::ErrorKind::ConnectionReset));
            }
        }
    }

    /// Sends a segment. It arrives after earlier segments, and together with those sent at the same instant.
    fn send(&mut self, timeline: &mut Timeline, id: u64, side: usize, segment: Segment) {
        self.send_segment(timeline, id, side, segment, false);
    }

    fn send_segment(&mut self, timeline: &mut Timeline, id: u64, side: usize, segment: Segment, apart: bool) {
        let Some(connection) = self.connections.get(&id) else { return };
        let now = timeline.now();
        let link = self.link(connection.ends[side].node, connection.ends[1 - side].node).clone();
        let last = connection.ends[side].outgoing.back().map(|last| (last.sent, last.arrives));
        let mut arrives = match last {
            Some((sent, arrives)) if sent == now && !apart => arrives,
            _ => {
                let lost = if matches!(segment, Segment::Data(_)) { link.loss } else { 0.0 };
                let arrives = now + pick(&mut self.rng, &link.latency) + self.retransmissions(lost);
                last.map_or(arrives, |(_, before)| arrives.max(before))
            }
        };
        if let (Some(bandwidth), Segment::Data(bytes)) = (link.bandwidth, &segment) {
            let seconds = bytes.len() as f64 / bandwidth as f64;
            arrives += nanos(Duration::from_secs_f64(seconds));
        }
        let Some(end) = self.end_mut(id, side) else { return };
        end.outgoing.push_back(InFlight { sent: now, arrives, segment });
        if last.is_none_or(|(_, before)| before != arrives) {
            timeline.schedule(arrives, Event::Segments { connection: id, from: side });
        }
    }

    fn retransmissions(&mut self, loss: f64) -> u64 {
        let lost = (0..RETRANSMITS_MAX).take_while(|_| chance(&mut self.rng, loss)).count();
        RETRANSMIT_NS * ((1 << lost) - 1)
    }

    /// Retries all stalled segments after a path has opened.
    fn resume(&mut self, timeline: &mut Timeline) {
        for (id, connection) in &self.connections {
            for (from, end) in connection.ends.iter().enumerate() {
                if end.stalled {
                    let time = timeline.now() + self.rng.u64(..=RESUME_NS_MAX);
                    timeline.schedule(time, Event::Segments { connection: *id, from });
                }
            }
        }
    }

    fn break_connections(&mut self, timeline: &mut Timeline, a: NodeId, b: NodeId) {
        let between = |connection: &Connection| {
            let nodes = [connection.ends[0].node, connection.ends[1].node];
            nodes == [a, b] || nodes == [b, a]
        };
        let ids: Vec<u64> = self.connections.iter().filter(|(_, c)| between(c)).map(|(id, _)| *id).collect();
        for id in ids {
            for side in 0..2 {
                self.send(timeline, id, side, Segment::Reset(io::ErrorKind::ConnectionReset));
            }
        }
    }

    /// Removes a closed connection once it has no segments in flight.
    fn remove_if_closed(&mut self, id: u64) {
        let over = self.connections.get(&id).is_some_and(|connection| {
            connection.ends.iter().all(|end| end.owner != Owner::Stream && end.outgoing.is_empty())
        });
        if over {
            self.connections.remove(&id);
        }
    }

    fn resolve(&self, node: NodeId, addr: &str) -> io::Result<(NodeId, SocketAddr)> {
        let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("no such address: {addr}"));
        let (name, port) = addr.rsplit_once(':').ok_or_else(unknown)?;
        let port: u16 = port.parse().map_err(|_| unknown())?;
        let ip = name.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        if name == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
            return Ok((node, SocketAddr::new(self.host(node).ip, port)));
        }
        let found = self.hosts.iter().position(|host| Some(host.ip) == ip || host.name == name);
        match (found, ip) {
            (Some(index), _) => Ok((NodeId::new(index), SocketAddr::new(self.hosts[index].ip, port))),
            (None, Some(_)) => Err(io::ErrorKind::HostUnreachable.into()),
            (None, None) => Err(unknown()),
        }
    }

    fn free_port(&mut self, node: NodeId) -> u16 {
        loop {
            let host = self.host_mut(node);
            let port = host.next_port;
            host.next_port = port.checked_add(1).unwrap_or(EPHEMERAL_PORT);
            if !self.listeners.contains_key(&(node, port)) {
                return port;
            }
        }
    }

    fn link(&self, from: NodeId, to: NodeId) -> &Link {
        self.links.get(&(from, to)).unwrap_or(&self.default_link)
    }

    fn host(&self, node: NodeId) -> &Host {
        &self.hosts[node.index()]
    }

    fn host_mut(&mut self, node: NodeId) -> &mut Host {
        &mut self.hosts[node.index()]
    }

    fn end_mut(&mut self, id: u64, side: usize) -> Option<&mut Endpoint> {
        self.connections.get_mut(&id).map(|connection| &mut connection.ends[side])
    }

    pub(crate) fn addr(&self, id: u64, side: usize) -> Option<SocketAddr> {
        self.connections.get(&id).map(|connection| connection.ends[side].addr)
    }
}

impl Endpoint {
    fn new(node: NodeId, addr: SocketAddr, owner: Owner) -> Self {
        Self {
            node,
            addr,
            owner,
            incoming: VecDeque::new(),
            ended: false,
            error: None,
            unreported: 0,
            unread: 0,
            shut_down: false,
            outgoing: VecDeque::new(),
            stalled: false,
            reader: None,
            writer: None,
        }
    }
}

impl Segment {
    fn digest(&self) -> (&'static str, u64, &[u8]) {
        match self {
            Self::Connect => ("connect", 0, &[]),
            Self::Accept => ("accept", 0, &[]),
            Self::Data(bytes) => ("data", bytes.len() as u64, bytes),
            Self::Window(window) => ("window", *window as u64, &[]),
            Self::End => ("end", 0, &[]),
            Self::Reset(error) => ("reset", *error as u64, &[]),
        }
    }
}

/// Injects and heals network faults. Changes take effect at once, also for segments in flight.
#[derive(Clone)]
pub struct NetworkFaults {
    pub(crate) core: Arc<SharedState>,
}

impl NetworkFaults {
    fn with<T>(&self, act: impl FnOnce(&mut NetworkState, &mut Timeline) -> T) -> T {
        let state = &mut *self.core.lock();
        act(&mut state.network, &mut state.timeline)
    }

    /// The number of messages that a node has sent: its writes to sockets.
    #[must_use]
    pub fn messages_of(&self, node: NodeId) -> u64 {
        self.with(|network, _| network.writes.get(&node).copied().unwrap_or(0))
    }

    /// Blocks all traffic from `from` to `to`, including acknowledgements. The other direction is not
    /// affected.
    pub fn block(&self, from: NodeId, to: NodeId) {
        self.with(|network, _| network.blocked.insert((from, to)));
    }

    /// Blocks the connections that `client` has opened or opens to `server`, as a firewall on the server's
    /// port does. Those that `server` opens are not affected.
    pub fn block_calls(&self, client: NodeId, server: NodeId) {
        self.with(|network, _| network.blocked_calls.insert((client, server)));
    }

    /// Stalls each stream from `from` to `to` at its first segment of more than `bytes_max`, as a path does
    /// that drops large packets.
    pub fn block_large_segments(&self, from: NodeId, to: NodeId, bytes_max: usize) {
        self.with(|network, _| network.segment_bytes_max.insert((from, to), bytes_max));
    }

    /// Undoes [`block`](Self::block).
    pub fn unblock(&self, from: NodeId, to: NodeId) {
        self.with(|network, timeline| {
            network.blocked.remove(&(from, to));
            network.resume(timeline);
        });
    }

    /// Cuts every node of `a` off from every node of `b`, both ways.
    pub fn partition(&self, a: &[NodeId], b: &[NodeId]) {
        for a in a {
            for b in b {
                self.block(*a, *b);
                self.block(*b, *a);
            }
        }
    }

    /// Cuts a node off from all other existing nodes.
    pub fn isolate(&self, node: NodeId) {
        let others = self.with(|network, _| (0..network.hosts.len()).map(NodeId::new).collect::<Vec<_>>());
        let others: Vec<NodeId> = others.into_iter().filter(|other| *other != node).collect();
        self.partition(&[node], &others);
    }

    /// Removes all blocks and partitions. Stalled segments are retransmitted within 0.4 s.
    pub fn heal(&self) {
        self.with(|network, timeline| {
            network.blocked.clear();
            network.blocked_calls.clear();
            network.segment_bytes_max.clear();
            network.resume(timeline);
        });
    }

    /// Sets the properties of one direction; `None` restores the default.
    pub fn set_link(&self, from: NodeId, to: NodeId, link: Option<Link>) {
        self.with(|network, _| match link {
            Some(link) => network.links.insert((from, to), link),
            None => network.links.remove(&(from, to)),
        });
    }

    /// Sets the properties of all links that have no setting of their own.
    pub fn set_default_link(&self, link: Link) {
        self.with(|network, _| network.default_link = link);
    }

    /// Gives a machine without a process another, unused address.
    pub(crate) fn set_ip(&self, node: NodeId, ip: IpAddr) {
        self.core.lock().network.host_mut(node).ip = ip;
    }

    /// Resets all connections between two nodes, as a restarting firewall does.
    pub fn break_connections(&self, a: NodeId, b: NodeId) {
        self.with(|network, timeline| network.break_connections(timeline, a, b));
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::World;

    /// However a connection ends, its state must be freed, or long runs leak memory.
    #[test]
    fn closed_connections_are_freed() {
        const MS: Duration = Duration::from_millis(1);
        let mut world = World::new(1, Options::default());
        let nodes = ["a", "b"].map(|name| {
            let ip = [10, 0, 0, name.as_bytes()[0]];
            world.add_node(name, ip.into())
        });
        for round in 0..40 {
            for (node, other) in [(nodes[0], "b:1"), (nodes[1], "a:1")] {
                if world.is_running(node) {
                    continue;
                }
                world.start(node, move |env| async move {
                    let mut listener = env.net.listen("0.0.0.0:1".parse().unwrap()).await.expect("free");
                    for wait in 0..20 {
                        let outgoing = async {
                            let mut stream = env.net.connect(other).await?;
                            stream.write_all(b"hello").await?;
                            stream.read_u8().await
                        };
                        let _whatever = quorate_env::timeout(wait * MS, outgoing).await;
                        let accepting = quorate_env::timeout(wait * MS, listener.accept());
                        if let Ok(Ok((mut stream, _))) = accepting.await {
                            let _whatever = quorate_env::timeout(MS, stream.write_u8(7)).await;
                        }
                    }
                });
            }
            match round % 5 {
                0 => world.crash(nodes[0]),
                1 => world.power_loss(nodes[1]),
                2 => world.network().block(nodes[0], nodes[1]),
                3 => world.network().break_connections(nodes[0], nodes[1]),
                _ => world.network().heal(),
            }
            world.run_for(17 * MS);
        }
        assert!(world.network().with(|network, _| network.next_connection) > 100);
        world.network().heal();
        nodes.iter().for_each(|node| world.crash(*node));
        for node in nodes {
            world.start(node, |_| std::future::pending::<()>());
        }
        world.run_for(30_000 * MS);
        assert_eq!(world.network().with(|network, _| network.connections.len()), 0);
    }
}
