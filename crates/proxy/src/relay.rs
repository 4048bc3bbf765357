//! The way of a client's commands. One run of them is under way at a time, so they take effect in their order, at whatever nodes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_env::{Instant, Stream, clock, timeout};
use quorate_planted::{Bug, is_planted};

use crate::Proxy;
use crate::client::{Client, RUN_BYTES_MAX, Run};
use crate::habits::{Habits, Kind};
use crate::link::{Link, Peer, in_time};
use crate::nodes::Position;

/// For so long a client waits for a home; and for one that is silent, while other nodes are ready.
const PATIENCE: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(100);
/// So often a command is sent whose node is lost.
const TRIES: usize = 3;
/// A client whose connection ends has so long to read the rest.
const FAREWELL: Duration = Duration::from_secs(60);

const UNKNOWN: &str = "UNKNOWN the command may have been applied: the proxy has lost its node before the reply. Read before you write it again";
const NOT_APPLIED: &str =
    "CLUSTERDOWN NOQUORUM the command was not applied: the proxy has no node for it. It is safe to retry";

/// What a node that stops answers to a command that waits: nothing of it has happened.
const GIVEN_UP: &[u8] = b"-UNBLOCKED force unblock";

/// The client's connection ends.
struct End;

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self
    }
}

/// The session at the home, which is counted there.
struct Home {
    proxy: Arc<Proxy>,
    link: Link,
    /// When it was last told that the client, which reads elsewhere, is not idle (`timeout`).
    told: Instant,
}

impl Drop for Home {
    fn drop(&mut self) {
        self.proxy.nodes.with(self.link.node, |node| node.clients = node.clients.saturating_sub(1));
    }
}

/// See the module.
pub(crate) struct Relay {
    proxy: Arc<Proxy>,
    client: Client,
    peer: Peer,
    habits: Habits,
    /// Its reads are linearizable: it is never told READONLY.
    home: Option<Home>,
    /// Whether there was another one before.
    has_moved: bool,
    /// READONLY sessions, by node.
    readers: BTreeMap<u64, Link>,
    /// How far a node must be to answer it (session-reads). `None`: it may have seen all that is committed.
    seen: Option<Position>,
}

impl Relay {
    pub(crate) fn new(proxy: Arc<Proxy>, stream: Stream, peer: Peer) -> Self {
        let (client, (habits, home, has_moved, readers)) = (Client::new(&proxy, stream), Default::default());
        Self { proxy, client, peer, habits, home, has_moved, readers, seen: Some(Position::default()) }
    }

    /// Until the connection ends.
    pub(crate) async fn run(mut self) {
        let _either_way = self.serve().await;
        (self.home, self.readers) = Default::default();
        if let Some(fault) = self.client.fault.take() {
            self.client.error(&fault);
        }
        let _gone = timeout(FAREWELL, self.client.wire.end()).await;
    }

    async fn serve(&mut self) -> Result<(), End> {
        if !self.find_home().await? {
            self.client.error(NOT_APPLIED);
            return Err(End);
        }
        loop {
            let mut run = self.next_run().await?;
            let kind = run.open[0].0;
            // A bound connection is read without the limits for clients that have not logged in.
            let binds = kind == Kind::Binds && self.is_logged_in().await?;
            match kind {
                Kind::Http => return Err(End),
                Kind::Binds if binds => return self.bind(run).await,
                Kind::Habit | Kind::ReadOnly(_) | Kind::Redirect if self.habits.in_multi => {
                    return self.bind(run).await;
                }
                Kind::Redirect => {
                    self.client.error("ERR this is a proxy: it follows the nodes for its clients")
                }
                Kind::ReadOnly(true) if self.habits.is_logged_in => self.begin_readonly().await?,
                kind => {
                    self.spread(&mut run).await?;
                    match (kind, self.send_home(&mut run).await?) {
                        (Kind::ReadOnly(false), true) => self.habits.is_readonly = false,
                        (Kind::Strange | Kind::Binds | Kind::ReadOnly(true), true) => {
                            return self.bind(run).await;
                        }
                        (Kind::Habit, true) => self.learn(&run).await?,
                        _ => {}
                    }
                }
            }
        }
    }

    /// Whether the home accepts the client's commands without AUTH. The password may have been removed since the client connected.
    async fn is_logged_in(&mut self) -> Result<bool, End> {
        if !self.habits.is_logged_in && self.find_home().await? {
            let link = &mut self.home.as_mut().ok_or(End)?.link;
            self.habits.is_logged_in = !in_time(link.call(&["QUORATE", "POSITION"])).await?.starts_with(b"-");
        }
        Ok(self.habits.is_logged_in)
    }

    /// Answers READONLY. The home's own session must stay linearizable, so a second session there applies the user's permissions
    /// and `rename-command`. If that session cannot be opened, the sessions of the readers apply them later.
    async fn begin_readonly(&mut self) -> Result<(), End> {
        self.find_home().await?;
        let home = self.home.as_ref().map(|home| home.link.node);
        let asked = async {
            let mut link = Self::open(&self.proxy, home?, self.peer, &self.habits).await.ok()?;
            in_time(link.call(&["READONLY"])).await.ok()
        };
        let refusal =
            asked.await.filter(|reply| reply.starts_with(b"-NOPERM") || reply.starts_with(b"-ERR unknown"));
        self.habits.is_readonly |= refusal.is_none();
        self.client.wire.out.extend_from_slice(refusal.as_deref().unwrap_or(b"+OK\r\n"));
        Ok(())
    }

    async fn learn(&mut self, run: &Run) -> Result<(), End> {
        self.habits.learn(&run.line.iter().map(Vec::as_slice).collect::<Vec<_>>());
        self.readers.clear();
        // RESET: only a node knows whether it has to log in.
        if !self.habits.is_logged_in {
            self.home = None;
            self.find_home().await?;
        }
        Ok(())
    }

    async fn next_run(&mut self) -> Result<Run, End> {
        loop {
            match self.client.take_run(self.habits.is_logged_in) {
                Some(run) => return Ok(run),
                None if self.client.has_ended() => return Err(End),
                None => {}
            }
            let is_closed = async {
                let link = &mut self.home.as_mut()?.link;
                while link.turn().await.is_ok() {}
                Some(())
            };
            tokio::select! {
                biased;
                Some(()) = is_closed => self.lose_home().await?,
                turned = self.client.turn(true) => turned?,
            }
        }
    }

    /// A session at a node, like the client's own.
    async fn open(proxy: &Proxy, id: u64, peer: Peer, habits: &Habits) -> io::Result<Link> {
        let addr = proxy.nodes.with(id, |node| node.addr.clone()).ok_or(io::ErrorKind::NotFound)?;
        let mut link = Link::open(proxy, &addr, peer).await?.of_node(id)?;
        for line in habits.lines() {
            link.ask(line).await?;
        }
        Ok(link)
    }

    /// Whether it has one. It leaves one that is not ready, if it can.
    async fn find_home(&mut self) -> Result<bool, End> {
        let proxy = &self.proxy;
        if self.home.as_ref().is_some_and(|home| {
            self.habits.in_transaction() || !proxy.nodes.is_out(home.link.node, Duration::ZERO)
        }) {
            return Ok(true);
        }
        let end = Instant::now() + PATIENCE;
        while Instant::now() < end {
            for id in proxy.nodes.homes(&proxy.options.zone) {
                // Counted at once: clients come in crowds.
                proxy.nodes.with(id, |node| node.clients += 1);
                let opened = async {
                    let mut link = Self::open(proxy, id, self.peer, &self.habits).await?;
                    if self.has_moved {
                        // WAIT and PUBLISH there regard what was written elsewhere.
                        in_time(link.call(&["QUORATE", "POSITION", "NOW"])).await?;
                    }
                    io::Result::Ok(link)
                };
                match opened.await {
                    Ok(link) => {
                        self.habits.is_logged_in |= link.is_logged_in;
                        (self.home, self.has_moved) =
                            (Some(Home { proxy: proxy.clone(), link, told: Instant::now() }), true);
                        return Ok(true);
                    }
                    Err(error) => {
                        proxy.nodes.with(id, |node| node.clients = node.clients.saturating_sub(1));
                        if is_for_client(&error) {
                            self.client.error(&error.to_string());
                            return Err(End);
                        }
                    }
                }
            }
            clock::sleep(LOOK).await;
        }
        Ok(self.home.is_some())
    }

    /// The client stays, unless it is in a transaction, or the node lives on and has meant to end it (CLIENT KILL, `timeout`).
    async fn lose_home(&mut self) -> Result<(), End> {
        let Some(home) = self.home.take() else { return Ok(()) };
        let (id, start) = (home.link.node, home.link.start);
        let was_meant = !self.proxy.nodes.is_out(id, PATIENCE)
            && Self::open(&self.proxy, id, Peer::PROXY, &Habits::default())
                .await
                .is_ok_and(|link| link.start == start);
        if was_meant || self.habits.in_transaction() { Err(End) } else { Ok(()) }
    }

    /// Has the home answer what is open. Whether the last reply was no error.
    async fn send_home(&mut self, run: &mut Run) -> Result<bool, End> {
        let mut is_taken = false;
        'tries: for _ in 0..TRIES {
            if run.open.is_empty() || !self.find_home().await? {
                break;
            }
            if run.kinds().any(|kind| !matches!(kind, Kind::Idle | Kind::Habit))
                && !is_planted(Bug::ProxyForgetsWrites)
            {
                self.seen = None;
            }
            let link = &mut self.home.as_mut().expect("just found").link;
            link.wire.out.extend_from_slice(run.rest());
            while let Some((kind, _)) = run.open.front().copied()
                && let Some(reply) =
                    next_reply(&self.proxy, &mut self.client, link, PATIENCE, kind == Kind::Wait).await?
            {
                if kind == Kind::Wait && reply.starts_with(GIVEN_UP) && !self.habits.in_transaction() {
                    self.home = None;
                    // Until the proxy has heard that the node is not ready.
                    clock::sleep(2 * LOOK).await;
                    continue 'tries;
                }
                is_taken = !reply.starts_with(b"-");
                self.habits.follow(kind, is_taken);
                self.client.wire.out.extend_from_slice(&reply);
                run.open.pop_front();
            }
            if run.open.is_empty() {
                return Ok(is_taken);
            }
            // The node has to hear of that, behind all else that has come.
            if run.open[0].0 == Kind::Wait && self.client.wire.has_ended {
                return self.bind(Run::default()).await.and(Err(End));
            }
            self.lose_home().await?;
            if !run.kinds().all(Kind::is_harmless) && !is_planted(Bug::ProxyRepeatsWrites) {
                return self.fail(run, UNKNOWN);
            }
        }
        self.fail(run, NOT_APPLIED)
    }

    /// Answers what is open with errors.
    fn fail(&mut self, run: &Run, of_writes: &str) -> Result<bool, End> {
        for kind in run.kinds() {
            // What was sent behind it would run outside of its transaction, or in another database.
            if matches!(kind, Kind::Multi | Kind::Watch | Kind::Habit) {
                return Err(End);
            }
            self.client.error(if kind.is_harmless() { NOT_APPLIED } else { of_writes });
        }
        Ok(false)
    }

    /// Has a run answered by the nodes that are fit for it, if it is one of READONLY reads. What none has answered stays open.
    async fn spread(&mut self, run: &mut Run) -> Result<(), End> {
        if !self.habits.is_readonly
            || self.habits.in_transaction()
            || !run.kinds().all(|kind| matches!(kind, Kind::Read(_)))
        {
            return Ok(());
        }
        if let Some(home) = self.home.as_mut().filter(|home| home.told.elapsed() > LOOK) {
            home.told = Instant::now();
            // An empty line has no reply.
            home.link.wire.out.extend_from_slice(b"\r\n");
        }
        let (proxy, mut failed) = (self.proxy.clone(), Vec::new());
        while let Some((Kind::Read(slot), _)) = run.open.front().copied()
            && let Some(id) = proxy.nodes.reader(&proxy.options, slot, &failed)
        {
            let count = run.open.len();
            proxy.nodes.with(id, |node| node.outstanding += count);
            let outcome = self.read_at(id, run).await;
            proxy.nodes.with(id, |node| {
                node.outstanding = node.outstanding.saturating_sub(count);
                node.reads += (count - run.open.len()) as u64;
            });
            self.readers.extend(outcome?.map(|link| (id, link)));
            failed.push(id);
        }
        Ok(())
    }

    /// The session at that node comes back if all went well.
    async fn read_at(&mut self, id: u64, run: &mut Run) -> Result<Option<Link>, End> {
        let opened = async {
            if let Some(link) = self.readers.remove(&id) {
                return Ok(link);
            }
            let mut link = Self::open(&self.proxy, id, self.peer, &self.habits).await?;
            // A user without the right to it reads as anybody does.
            in_time(link.call(&["READONLY"])).await.map(|_| link)
        };
        // With a password that holds no more, it has only its home.
        let Ok(mut link) = opened.await.inspect_err(|error| self.habits.is_readonly &= !is_for_client(error))
        else {
            return Ok(None);
        };
        let floor = match &self.seen {
            Some(seen) if link.position.reaches(seen) || is_planted(Bug::ProxyForgetsReads) => None,
            Some(seen) => Some(seen.text()),
            None => Some("NOW".to_owned()),
        };
        floor.iter().for_each(|floor| link.send(&["QUORATE", "POSITION", floor]));
        link.wire.out.extend_from_slice(run.rest());
        link.send(&["QUORATE", "POSITION"]);
        let (proxy, client) = (&*self.proxy, &mut self.client);
        if floor.is_some()
            && next_reply(proxy, client, &mut link, Duration::ZERO, false)
                .await?
                .is_none_or(|reply| reply.starts_with(b"-"))
        {
            return Ok(None);
        }
        while let Some(reply) = next_reply(proxy, client, &mut link, Duration::ZERO, false).await? {
            if run.open.pop_front().is_none() {
                self.seen = Position::parse(&reply);
                link.position = self.seen.clone().unwrap_or_default();
                return Ok(Some(link));
            }
            self.seen = None;
            client.wire.out.extend_from_slice(&reply);
        }
        Ok(None)
    }

    /// From now on all goes to the home and back as it comes, and the connection ends with that one.
    async fn bind(&mut self, run: Run) -> Result<(), End> {
        if !run.open.is_empty() {
            self.find_home().await?;
        }
        self.readers.clear();
        let (client, link, mut is_ended) =
            (&mut self.client, &mut self.home.as_mut().ok_or(End)?.link, false);
        link.wire.out.extend_from_slice(run.rest());
        loop {
            client.wire.out.unsplit(link.input.split());
            while link.wire.out.len() < RUN_BYTES_MAX
                && let Some(run) = client.take_run(true)
            {
                link.wire.out.extend_from_slice(run.rest());
            }
            if client.has_ended() && link.wire.is_written() && !std::mem::replace(&mut is_ended, true) {
                link.wire.end().await?;
            }
            // What a client does not read waits at the node, which has limits for that.
            let (id, has_room, is_idle) = (
                link.node,
                client.wire.out.len() < RUN_BYTES_MAX || !link.wire.is_written(),
                link.wire.is_written(),
            );
            tokio::select! {
                biased;
                turned = client.turn(is_idle) => turned?,
                turned = link.turn(), if has_room => turned?,
                () = until_lost(&self.proxy, id, PATIENCE) => return Err(End),
            }
        }
    }
}

/// Whether all nodes would refuse the client so.
fn is_for_client(error: &io::Error) -> bool {
    ["DENIED", "WRONGPASS", "NOAUTH", "NOPERM"].iter().any(|word| error.to_string().starts_with(word))
}

async fn until_lost(proxy: &Proxy, id: u64, silence: Duration) {
    loop {
        clock::sleep(LOOK.max(silence / 5)).await;
        if proxy.nodes.is_out(id, silence) {
            return;
        }
    }
}

/// The next reply of a node; `None`: the node is lost, or the client has ended while its command `waits`.
async fn next_reply(
    proxy: &Proxy,
    client: &mut Client,
    link: &mut Link,
    silence: Duration,
    waits: bool,
) -> Result<Option<Bytes>, End> {
    let mut is_lost = std::pin::pin!(until_lost(proxy, link.node, silence));
    loop {
        if let Some(reply) = link.take_reply()? {
            return Ok(Some(reply));
        }
        if waits && client.wire.has_ended {
            return Ok(None);
        }
        tokio::select! {
            biased;
            turned = link.turn() => if turned.is_err() { return Ok(None) },
            turned = client.turn(false) => turned?,
            () = &mut is_lost => return Ok(None),
        }
    }
}
