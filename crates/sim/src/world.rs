//! The simulated world: it advances time, and starts, pauses and crashes nodes.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;

use quorate_env::{Env, clock};

use crate::clock::MachineClock;
use crate::disk::{DiskFaults, DiskState, SimDisk};
use crate::network::NetworkFaults;
use crate::node::{self, Node, NodeId, Process, SimRandom, Stop, Task, timed_out};
use crate::options::Options;
use crate::state::{Effects, SharedState};
use crate::stream::{ClientStream, SimNetwork};
use crate::timeline::{generator, nanos};

/// The range of a machine's uptime when the world is created, or after a power loss.
const UPTIME_NS: std::ops::Range<u64> = 10_000_000_000..100_000_000_000;

/// Simulated machines on a network, on one thread and under one clock. See the [crate's
/// documentation](crate).
///
/// Time advances only in the `run` methods. Each step first delivers all due events. It then runs the nodes
/// that received an event or may have a due timer, in the order in which they were added. A node runs until
/// it is idle; computation takes no simulated time.
///
/// A panic inside a node makes the world panic, with the seed in the message.
pub struct World {
    seed: u64,
    options: Options,
    core: Arc<SharedState>,
    nodes: Vec<Node>,
    rng: Rng,
}

impl World {
    /// Creates an empty world. All randomness derives from `seed`.
    pub fn new(seed: u64, options: Options) -> Self {
        let core = Arc::new(SharedState::new(seed, &options));
        Self { seed, options, core, nodes: Vec::new(), rng: generator(seed, "world", 0) }
    }

    /// The seed of this world.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// A seeded random number generator for the test that drives the world.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// The simulated time since the world was created.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.now_ns())
    }

    /// A digest of all network deliveries and disk operations so far, with their times and contents. Equal
    /// digests mean equal histories.
    pub fn trace_digest(&self) -> u64 {
        self.core.lock().timeline.digest()
    }

    /// Adds a machine with an empty disk. Others reach it by its address or its name; both are unique.
    pub fn add_node(&mut self, name: &str, ip: IpAddr) -> NodeId {
        let id = NodeId::new(self.nodes.len());
        let mut rng = generator(self.seed, "machine", id.index() as u64);
        let wall_ms = self.options.wall_start_ms;
        let node = Node {
            name: name.to_owned(),
            clock: MachineClock::new(rng.u64(UPTIME_NS), wall_ms),
            process: None,
            random: Arc::new(SimRandom::new(rng)),
            generation: 0,
            stopped: None,
            reached: false,
        };
        self.nodes.push(node);
        let state = &mut *self.core.lock();
        state.network.add_host(name, ip);
        state.disks.push(DiskState::new(self.seed, id, self.options.disk.clone()));
        id
    }

    /// Adds a machine for clients, with an address of its own (10.255.x.x), and starts it: see
    /// [`spawn`](Self::spawn), [`block_on`](Self::block_on), [`connect`](Self::connect).
    pub fn add_client(&mut self, name: &str) -> NodeId {
        let [.., high, low] = u32::try_from(self.nodes.len()).expect("few nodes").to_be_bytes();
        let id = self.add_node(name, Ipv4Addr::new(10, 255, high, low).into());
        self.start(id, |_| std::future::pending::<()>());
        id
    }

    /// Powers a machine on if necessary and starts a process that runs `main`. No other process may be
    /// running there. When `main` returns, the process exits with all its tasks, connections and locks.
    pub fn start<F: Future + 'static>(&mut self, id: NodeId, main: impl FnOnce(Env) -> F) -> Task<F::Output> {
        assert!(!self.is_running(id), "{} runs already", self.name(id));
        let now = self.now_ns();
        let node = &mut self.nodes[id.index()];
        node.generation += 1;
        {
            let state = &mut *self.core.lock();
            state.network.start(&mut state.timeline, id, node.generation);
            state.disks[id.index()].start(node.generation);
            state.timeline.record("start", [id.index() as u64, node.generation, 0], &[]);
        }
        let runtime_seed =
            generator(self.seed, "runtime", id.index() as u64 + (node.generation << 32)).u64(..);
        node.process = Some(Process::new(runtime_seed, node.clock.at(now)));
        node.reached = true;
        let env = self.env(id);
        let node = &self.nodes[id.index()];
        let future = node.within(now, || main(env));
        self.process(id).spawn_main(future)
    }

    /// The environment of a node's current process, valid until it exits.
    pub fn env(&self, id: NodeId) -> Env {
        let (core, node, generation) = (self.core.clone(), id, self.node(id).generation);
        Env {
            disk: Arc::new(SimDisk { core: core.clone(), node, generation }),
            net: Arc::new(SimNetwork { core, node, generation }),
            random: self.node(id).random.clone(),
            memory: quorate_env::Budget::default(),
        }
    }

    /// Spawns a task in a node's process.
    pub fn spawn<F: Future + 'static>(&mut self, id: NodeId, future: F) -> Task<F::Output> {
        self.nodes[id.index()].reached = true;
        self.process(id).spawn(future)
    }

    /// Spawns a task in a node's process and runs the world until it finishes. Fails with `TimedOut` if that
    /// takes longer than `max` or the process dies; the task keeps running if it can.
    pub fn block_on<F: Future + 'static>(
        &mut self,
        id: NodeId,
        future: F,
        max: Duration,
    ) -> io::Result<F::Output> {
        let task = self.spawn(id, future);
        self.run_until(|_| task.is_finished(), max);
        task.take().ok_or_else(|| timed_out(&format!("a task of {}", self.name(id)), max))
    }

    /// Starts connecting from a node (usually a client) to `host:port`. The caller drives the stream.
    pub fn connect(&mut self, from: NodeId, addr: &str) -> io::Result<ClientStream> {
        ClientStream::connect(&self.core, from, addr)
    }

    /// Inspects the state of a node's process under that node's clocks, without running its tasks.
    pub(crate) fn within<T>(&self, id: NodeId, look: impl FnOnce() -> T) -> T {
        self.node(id).within(self.now_ns(), look)
    }

    /// Whether a node has a process, paused or not.
    pub fn is_running(&self, id: NodeId) -> bool {
        self.node(id).process.is_some()
    }

    /// The name that a node was given.
    pub fn name(&self, id: NodeId) -> &str {
        &self.node(id).name
    }

    /// All nodes, including clients.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        (0..self.nodes.len()).map(NodeId::new)
    }

    /// SIGKILL: the process dies, its writes survive, synced or not, and the kernel closes its connections.
    /// Does nothing if no process is running.
    pub fn crash(&mut self, id: NodeId) {
        if self.is_running(id) {
            self.end_process(id, "crash", true);
        }
    }

    /// Cuts the machine's power: unsynced data may be lost, torn or kept. Peers are not notified. The machine
    /// responds again once a process is [started](Self::start) on it.
    pub fn power_loss(&mut self, id: NodeId) {
        self.end_process(id, "power loss", false);
        let now = self.now_ns();
        self.core.lock().disks[id.index()].lose_power();
        let uptime = self.rng.u64(UPTIME_NS);
        self.nodes[id.index()].clock.boot(now, uptime);
    }

    /// SIGSTOP: the process stops running and its disk I/O does not complete. Its clocks advance, and its
    /// machine still receives data.
    pub fn pause(&mut self, id: NodeId) {
        self.stop(id, Stop::Paused);
    }

    /// Suspends the machine: like [`pause`](Self::pause), but its timers stop too. The monotonic clock
    /// (CLOCK_BOOTTIME) and the wall clock advance.
    pub fn suspend(&mut self, id: NodeId) {
        let shown = self.node(id).clock.at(self.now_ns());
        self.stop(id, Stop::Suspended(shown));
    }

    /// Resumes a node after [`pause`](Self::pause) or [`suspend`](Self::suspend).
    pub fn resume(&mut self, id: NodeId) {
        let now = self.now_ns();
        let node = &mut self.nodes[id.index()];
        let Some(stop) = node.stopped.take() else { return };
        node.reached = true;
        if let (Stop::Suspended(shown), Some(process)) = (stop, &mut node.process) {
            process.skip(node.clock.at(now) - shown);
        }
        let state = &mut *self.core.lock();
        state.disks[id.index()].resume(&mut state.timeline);
    }

    /// Makes a machine's clocks run `ppm` parts per million fast (slow if negative; must be above -1 000
    /// 000). Timers and the wall clock drift alike.
    pub fn set_drift(&mut self, id: NodeId, ppm: i64) {
        let now = self.now_ns();
        self.nodes[id.index()].clock.set_drift(now, ppm);
    }

    /// Steps a machine's wall clock by `ms` milliseconds, in either direction.
    pub fn step_wall(&mut self, id: NodeId, ms: i64) {
        self.nodes[id.index()].clock.step_wall(ms);
    }

    /// The values of [`quorate_env::Instant::now`] (in nanoseconds) and [`quorate_env::wall_ms`] on a node.
    pub fn clocks(&self, id: NodeId) -> clock::Simulated {
        self.node(id).clock.reading(self.now_ns())
    }

    /// A handle for injecting and healing network faults.
    pub fn network(&self) -> NetworkFaults {
        NetworkFaults { core: self.core.clone() }
    }

    /// A handle for inspecting a node's disk and injecting faults.
    pub fn disk(&self, id: NodeId) -> DiskFaults {
        DiskFaults { core: self.core.clone(), node: id }
    }

    /// Runs the world for `duration`.
    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(|_| false, duration);
    }

    /// Runs until `condition` is true, for at most `max`, and returns whether it is. The condition is polled
    /// after each step.
    pub fn run_until(&mut self, mut condition: impl FnMut(&Self) -> bool, max: Duration) -> bool {
        let end = self.now_ns() + nanos(max);
        loop {
            self.step();
            if condition(self) {
                return true;
            }
            let next = self.next_time();
            if next > end {
                self.core.lock().timeline.advance_to(end);
                return false;
            }
            self.core.lock().timeline.advance_to(next);
        }
    }

    /// Delivers the due events and runs the nodes that have work.
    fn step(&mut self) {
        let now = self.now_ns();
        loop {
            let happened = self.core.lock().run_next_event();
            let Some(effects) = happened else { break };
            self.apply_effects(now, effects);
        }
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            let due = node.reached || node.next_timer().is_some_and(|time| time <= now);
            if due && node.stopped.is_none() {
                let _of_this_node = node::enter(NodeId::new(index));
                let result = node.run_until_idle(now, self.options.polls_per_turn_max);
                self.expect_healthy(index, result);
            }
            if self.nodes[index].has_ended() {
                self.end_process(NodeId::new(index), "exit", true);
            }
        }
    }

    fn apply_effects(&mut self, now: u64, effects: Effects) {
        for id in effects.reached {
            self.nodes[id.index()].reached = true;
        }
        for waker in effects.wakers {
            waker.wake();
        }
        for (id, completion, result) in effects.completions {
            self.node(id).within(now, || completion(result));
        }
    }

    fn next_time(&self) -> u64 {
        let timeline = &self.core.lock().timeline;
        let timers = self.nodes.iter().filter_map(Node::next_timer);
        let next = timers.chain(timeline.next_time()).min().unwrap_or(u64::MAX / 2);
        // A timer of a clock that has just been set faster may be overdue.
        timeline.tick_at(next.max(timeline.now() + 1))
    }

    fn end_process(&mut self, id: NodeId, how: &str, powered: bool) {
        let now = self.now_ns();
        let dropped = {
            let state = &mut *self.core.lock();
            state.timeline.record(how, [id.index() as u64, 0, 0], &[]);
            state.network.kill(&mut state.timeline, id, powered);
            state.disks[id.index()].kill()
        };
        let node = &mut self.nodes[id.index()];
        node.within(now, || drop(dropped));
        node.kill(now);
    }

    fn stop(&mut self, id: NodeId, stop: Stop) {
        let node = &mut self.nodes[id.index()];
        assert!(node.process.is_some() && node.stopped.is_none(), "{} is not running", node.name);
        node.stopped = Some(stop);
        self.core.lock().disks[id.index()].pause();
    }

    fn expect_healthy(&self, index: usize, result: Result<(), String>) {
        if let Err(message) = result {
            let (name, now, seed) = (&self.nodes[index].name, self.now(), self.seed);
            panic!("{name} at {now:?} in the world of seed {seed:#x}: {message}");
        }
    }

    fn now_ns(&self) -> u64 {
        self.core.lock().timeline.now()
    }

    fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.index()]
    }

    fn process(&self, id: NodeId) -> &Process {
        let process = self.node(id).process.as_ref();
        process.unwrap_or_else(|| panic!("no process runs on {}", self.name(id)))
    }
}

impl Drop for World {
    #[allow(clippy::print_stderr, reason = "a failing test prints the seed that replays it")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the world of seed {:#x} ended at {:?}", self.seed, self.now());
        }
        for id in self.nodes() {
            self.crash(id);
        }
    }
}
