//! One machine that runs a Quorate node. Unlike [`SimCluster`](crate::SimCluster), it assumes nothing about
//! the cluster, so the caller can add, remove and move nodes, and run the offline commands on their data
//! directories.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};

use quorate_cluster::config::Config;
use quorate_cluster::{BootstrapMode, Cluster, StartArgs};
use quorate_replica::Secret;
use quorate_session::{Node, Process};
use tokio::sync::Notify;

use crate::client::SimClient;
use crate::cluster::{BUS_PORT, PORT, run, start_args};
use crate::node::{NodeId, Task};
use crate::world::World;

/// The options of `quorate server`.
#[derive(Clone, Default)]
pub struct CommandLine {
    /// `--join`, as bus addresses.
    pub join: Vec<String>,
    /// The contents of `--cluster-secret-file`.
    pub secret: Option<Secret>,
    /// What a node with an empty data directory may do.
    pub bootstrap_mode: BootstrapMode,
    /// The parameters, as `(name, value)`.
    pub config: Vec<(&'static str, &'static str)>,
}

/// A machine, and the node on it, if one runs. The data directory is `data`.
pub struct SimHost {
    machine: NodeId,
    ip: IpAddr,
    node: Rc<RefCell<Weak<Node>>>,
    cluster: Rc<RefCell<Weak<Cluster>>>,
    stop: Rc<Notify>,
    main: Option<Task<io::Result<()>>>,
}

impl SimHost {
    /// Adds a machine with an empty disk.
    pub fn new(world: &mut World, name: &str, ip: IpAddr) -> Self {
        let (node, cluster, stop) = Default::default();
        Self { machine: world.add_node(name, ip), ip, node, cluster, stop, main: None }
    }

    /// The machine, for [`World`], its network and its disks.
    pub fn machine(&self) -> NodeId {
        self.machine
    }

    /// The address of the cluster bus.
    pub fn bus(&self) -> SocketAddr {
        SocketAddr::new(self.ip, BUS_PORT)
    }

    /// Kills the node, and gives the machine another address.
    pub fn move_to(&mut self, world: &mut World, ip: IpAddr) {
        world.crash(self.machine);
        world.network().set_ip(self.machine, ip);
        self.ip = ip;
    }

    /// Starts the node.
    ///
    /// # Panics
    /// If a process runs on the machine, or a parameter is invalid.
    pub fn start(&mut self, world: &mut World, line: CommandLine) {
        let config = Config::default();
        for (name, value) in line.config {
            config.set_at_start(name, value).unwrap_or_else(|error| panic!("{name} = {value}: {error}"));
        }
        config.check().unwrap_or_else(|error| panic!("{error}"));
        let args = StartArgs {
            secret: line.secret,
            bootstrap_mode: line.bootstrap_mode,
            ..start_args(self.bus(), None, line.join, &config)
        };
        (self.node, self.cluster, self.stop) = Default::default();
        let (node, place, stop) = (self.node.clone(), self.cluster.clone(), self.stop.clone());
        let on_started = move |cluster: &Rc<Cluster>| *place.borrow_mut() = Rc::downgrade(cluster);
        self.main =
            Some(world.start(self.machine, |env| {
                run(env, args, config, Process::default(), node, stop, on_started)
            }));
    }

    /// Sends SIGTERM.
    pub fn stop(&self) {
        self.stop.notify_one();
    }

    /// The result of a node that has exited by itself. Returned only once.
    pub fn exit(&self) -> Option<io::Result<()>> {
        self.main.as_ref()?.take()
    }

    /// Starts connecting to the node from another machine.
    pub fn connect(&self, world: &mut World, from: NodeId) -> SimClient {
        SimClient::new(world.connect(from, &format!("{}:{PORT}", self.ip)).expect("the address is valid"))
    }

    /// Inspects the node's Raft side. `None` until Raft has started.
    pub fn with_cluster<T>(&self, world: &World, look: impl FnOnce(&Cluster) -> T) -> Option<T> {
        let cluster = self.cluster.borrow().upgrade().filter(|_| world.is_running(self.machine))?;
        Some(world.within(self.machine, move || look(&cluster)))
    }

    /// Inspects the node. `None` while it is not serving.
    pub fn with_node<T>(&self, world: &World, look: impl FnOnce(&Rc<Node>) -> T) -> Option<T> {
        let node = self.node.borrow().upgrade().filter(|_| world.is_running(self.machine))?;
        Some(world.within(self.machine, move || look(&node)))
    }
}
