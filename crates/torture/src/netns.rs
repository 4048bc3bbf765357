//! Network faults with real packets. Each node runs in its own network namespace, and one bridge connects the
//! nodes and the clients. This needs root, and `ip` and `tc` from iproute2. The kernel must support bridges,
//! veth and HTB, as all distribution kernels do. It does not need netem, which some small kernels lack.
//!
//! A link is *cut* at the sender, with a neighbour entry that maps the receiver to an unused Ethernet
//! address. Packets are dropped silently, and TCP retransmits with backoff or gives up. The reverse direction
//! and the clients are unaffected. A *slow* link is rate-limited by an HTB class with a short queue. Packets
//! that overflow the queue are dropped.
//!
//! All names start with `qt` and the ID of this process. Everything is removed when [`Namespaces`] is dropped
//! or, if the process was killed, by the next run.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "the tool runs system commands")]

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, bail, ensure};
use quorate_local::NodeHost;

use crate::network::Links;
use quorate_local::proxy::Link;

/// The directory of named network namespaces.
const NAMESPACES: &str = "/run/netns";
const PREFIX: &str = "qt";
/// The name of the veth end inside each namespace.
const DEVICE: &str = "eth0";
/// An unused Ethernet address. It is locally administered, and the kernel assigns only random ones.
const BLACKHOLE_MAC: &str = "06:00:00:00:00:00";
/// The host number of the bridge, which is the source address of the clients.
const BRIDGE_HOST: u16 = 254;
/// The number of /24 subnets in 198.18.0.0/15, which is reserved for benchmarks (RFC 2544) and not routed.
const SUBNETS: u32 = 512;
/// The size of a full packet with its Ethernet header, in bits.
const PACKET_BITS: u64 = 1514 * 8;
/// The queue length of a slow link. Further packets are dropped.
const QUEUE_PACKETS: &str = "10";
/// The burst size of a slow link in bytes: one packet.
const BURST: &str = "1600";

/// The namespaces of a run. Dropping this removes them, so their processes must have exited.
#[derive(Debug)]
pub(crate) struct Namespaces {
    /// The name of the bridge, and the prefix of all other names.
    tag: String,
    /// The first three octets of all addresses.
    subnet: String,
    nodes: u16,
    broken: RefCell<FaultyLinks>,
}

#[derive(Debug, Default)]
struct FaultyLinks {
    cut: BTreeSet<Link>,
    slow: BTreeSet<Link>,
}

impl Namespaces {
    /// Creates the namespaces for nodes 1 to `nodes`. An error explains why this machine cannot.
    pub(crate) fn new(nodes: u16) -> anyhow::Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "network namespaces need root");
        let pid = std::process::id();
        remove_stale(pid)?;
        let made = Self {
            tag: format!("{PREFIX}{pid}"),
            subnet: free_subnet(pid)?,
            nodes,
            broken: RefCell::default(),
        };
        made.build()?;
        made.self_test()?;
        Ok(made)
    }

    fn build(&self) -> anyhow::Result<()> {
        let Self { tag, .. } = self;
        ip(&["link", "add", tag, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}/24", self.host(BRIDGE_HOST)), "dev", tag])?;
        ip(&["link", "set", tag, "up"])?;
        for id in 1..=self.nodes {
            let (name, veth) = (self.name(id.into()), self.veth(id));
            ip(&["netns", "add", &name])?;
            ip(&["link", "add", &veth, "type", "veth", "peer", "name", DEVICE, "netns", &name])?;
            ip(&["link", "set", &veth, "master", tag, "up"])?;
            let inside = |args: &[&str]| ip(&[&["-n", &name], args].concat());
            inside(&["addr", "add", &format!("{}/24", self.host(id)), "dev", DEVICE])?;
            inside(&["link", "set", "lo", "up"])?;
            // Disable segmentation offload, because an oversized packet would be dropped as a whole.
            inside(&["link", "set", "dev", DEVICE, "gso_max_segs", "1"])?;
            inside(&["link", "set", DEVICE, "up"])?;
        }
        Ok(())
    }

    /// Tries each fault once, to detect missing kernel support before the run starts.
    fn self_test(&self) -> anyhow::Result<()> {
        if self.nodes > 1 {
            self.cut(&[(1, 2)])?;
            self.slow(&[(1, 2)], Duration::from_millis(10))?;
            self.heal(&[(1, 2)], false)?;
        }
        Ok(())
    }

    /// Returns the address and command prefix of each node, in ID order.
    pub(crate) fn places(&self) -> Vec<NodeHost> {
        let place = |id: u16| NodeHost {
            host: self.host(id),
            wrapper: ["ip", "netns", "exec", &self.name(id.into())].map(str::to_owned).to_vec(),
        };
        (1..=self.nodes).map(place).collect()
    }

    fn name(&self, id: u64) -> String {
        format!("{}n{id}", self.tag)
    }

    /// The name of a node's veth end on the bridge.
    fn veth(&self, id: u16) -> String {
        format!("{}v{id}", self.tag)
    }

    fn host(&self, id: impl Into<u64>) -> String {
        format!("{}.{}", self.subnet, id.into())
    }
}

impl Links for Namespaces {
    fn cut(&self, links: &[Link]) -> anyhow::Result<()> {
        for (from, to) in links {
            let name = self.name(*from);
            let entry = [
                "neigh",
                "replace",
                &self.host(*to),
                "lladdr",
                BLACKHOLE_MAC,
                "dev",
                DEVICE,
                "nud",
                "permanent",
            ];
            ip(&[&["-n", &name], &entry[..]].concat())?;
            self.broken.borrow_mut().cut.insert((*from, *to));
        }
        Ok(())
    }

    /// `breaks` is ignored: TCP decides whether connections survive.
    fn heal(&self, links: &[Link], _breaks: bool) -> anyhow::Result<()> {
        let mut broken = self.broken.borrow_mut();
        for link in links {
            let (name, (from, to)) = (self.name(link.0), link);
            if broken.cut.remove(link) {
                ip(&["-n", &name, "neigh", "del", &self.host(*to), "dev", DEVICE])?;
            }
            if broken.slow.remove(link) {
                if broken.slow.iter().any(|other| other.0 == *from) {
                    tc(&[
                        "-n",
                        &name,
                        "filter",
                        "del",
                        "dev",
                        DEVICE,
                        "parent",
                        "1:",
                        "prio",
                        &to.to_string(),
                    ])?;
                } else {
                    tc(&["-n", &name, "qdisc", "del", "dev", DEVICE, "root"])?;
                }
            }
        }
        Ok(())
    }

    fn slow(&self, links: &[Link], delay: Duration) -> anyhow::Result<()> {
        let rate = format!("{}bit", bits_per_second(delay));
        self.heal(&links.iter().copied().filter(|link| self.is_slow(*link)).collect::<Vec<_>>(), false)?;
        for (from, to) in links {
            let name = self.name(*from);
            let tc = |args: &[&str]| tc(&[&["-n", &name], args].concat());
            let mut broken = self.broken.borrow_mut();
            if !broken.slow.iter().any(|other| other.0 == *from) {
                // Traffic that matches no filter is not limited.
                tc(&["qdisc", "add", "dev", DEVICE, "root", "handle", "1:", "htb"])?;
            }
            broken.slow.insert((*from, *to));
            let class = format!("1:{to}");
            tc(&[
                "class", "replace", "dev", DEVICE, "parent", "1:", "classid", &class, "htb", "rate", &rate,
                "burst", BURST, "cburst", BURST,
            ])?;
            tc(&["qdisc", "replace", "dev", DEVICE, "parent", &class, "pfifo", "limit", QUEUE_PACKETS])?;
            let host = format!("{}/32", self.host(*to));
            tc(&[
                "filter",
                "add",
                "dev",
                DEVICE,
                "parent",
                "1:",
                "protocol",
                "ip",
                "prio",
                &to.to_string(),
                "u32",
                "match",
                "ip",
                "dst",
                &host,
                "flowid",
                &class,
            ])?;
        }
        Ok(())
    }
}

impl Namespaces {
    fn is_slow(&self, link: Link) -> bool {
        self.broken.borrow().slow.contains(&link)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // The next run removes whatever is left.
        let _ = remove(&self.tag);
    }
}

/// The rate at which a full packet takes `delay` to send.
fn bits_per_second(delay: Duration) -> u64 {
    PACKET_BITS * 1_000_000 / u64::try_from(delay.as_micros()).unwrap_or(u64::MAX).max(1)
}

/// Returns the first three octets of a subnet that this machine has no route in.
fn free_subnet(pid: u32) -> anyhow::Result<String> {
    for at in 0..SUBNETS {
        let number = (pid + at) % SUBNETS;
        let subnet = format!("198.{}.{}", 18 + number / 256, number % 256);
        if ip(&["-4", "route", "show", "root", &format!("{subnet}.0/24")])?.trim().is_empty() {
            return Ok(subnet);
        }
    }
    bail!("all subnets of 198.18.0.0/15 are already in use on this machine")
}

/// Removes the namespaces and bridges of dead processes, including an earlier process with the same ID as
/// this one.
fn remove_stale(own: u32) -> anyhow::Result<()> {
    let left: BTreeSet<u32> =
        names()?.iter().filter_map(|name| owner(name)).filter(|pid| *pid == own || !is_alive(*pid)).collect();
    for pid in left {
        remove(&format!("{PREFIX}{pid}"))?;
    }
    Ok(())
}

/// Removes all namespaces and the bridge of a process.
fn remove(tag: &str) -> anyhow::Result<()> {
    for name in names()? {
        match name.strip_prefix(tag) {
            Some("") => drop(ip(&["link", "del", &name])?),
            Some(node) if owner(&name).is_some_and(|pid| tag == format!("{PREFIX}{pid}")) => {
                // Deleting a namespace removes its veth pair only after a delay, so delete the pair first. It
                // may be gone already.
                let _ = ip(&["link", "del", &format!("{tag}{}", node.replace('n', "v"))]);
                ip(&["netns", "del", &name])?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the names of all namespaces and bridges on this machine.
fn names() -> anyhow::Result<Vec<String>> {
    // `ip netns list` reports errors for namespaces that other processes have mounted privately.
    let namespaces = match fs::read_dir(NAMESPACES) {
        Ok(entries) => entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    };
    let bridges = ip(&["-o", "link", "show", "type", "bridge"])?;
    // "7: name: <FLAGS> ..."
    let bridges = bridges.lines().filter_map(|line| line.split(": ").nth(1)).map(str::to_owned);
    Ok(namespaces.context(NAMESPACES)?.into_iter().chain(bridges).collect())
}

/// Returns the process ID in the name of a namespace or bridge, if the name is one of this tool's.
fn owner(name: &str) -> Option<u32> {
    let (pid, node) = match name.strip_prefix(PREFIX)?.split_once('n') {
        Some((pid, node)) => (pid, Some(node)),
        None => (name.strip_prefix(PREFIX)?, None),
    };
    node.is_none_or(|node| node.parse::<u16>().is_ok()).then(|| pid.parse().ok())?
}

/// Whether `pid` may be a running instance of this tool. The ID may have been reused by another program.
fn is_alive(pid: u32) -> bool {
    let name = |pid: &str| fs::read_to_string(format!("/proc/{pid}/comm")).ok();
    let is_tool = |other: String| other.starts_with("quorate") || Some(other) == name("self");
    name(&pid.to_string()).is_some_and(is_tool)
}

fn ip(args: &[&str]) -> anyhow::Result<String> {
    run("ip", args)
}

fn tc(args: &[&str]) -> anyhow::Result<String> {
    run("tc", args)
}

fn run(binary: &str, args: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(binary);
    // Use a separate process group, so that Ctrl-C reaches only the tool, which then has to clean up.
    command.args(args).stdin(Stdio::null()).process_group(0);
    let output = command.output().with_context(|| format!("cannot run `{binary}` (iproute2)"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{binary} {}` failed: {}", args.join(" "), stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{ErrorKind, Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::thread;

    use nix::sched::{CloneFlags, setns};
    use quorate_env::Instant;

    use super::*;

    const PORT: u16 = 4000;
    /// A name with an ID above the largest possible process ID.
    const NO_PROCESS: &str = "qt4194305";

    /// Runs `act` inside a namespace. The sockets that it opens remain usable outside.
    fn inside<T: Send>(name: &str, act: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let acts = scope.spawn(|| {
                setns(File::open(format!("{NAMESPACES}/{name}")).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
                act()
            });
            acts.join().unwrap()
        })
    }

    /// Runs an echo server.
    fn echo(listener: TcpListener) {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut chunk = [0; 4096];
                while let Ok(count) = stream.read(&mut chunk)
                    && count > 0
                    && stream.write_all(&chunk[..count]).is_ok()
                {}
            });
        }
    }

    /// Sends `count` bytes, and returns the time until they are echoed.
    fn exchange(stream: &mut TcpStream, count: usize) -> std::io::Result<Duration> {
        let begin = Instant::now();
        stream.write_all(&vec![7; count])?;
        stream.read_exact(&mut vec![0; count])?;
        Ok(begin.elapsed())
    }

    #[test]
    #[allow(clippy::print_stderr, reason = "reports that the test is skipped")]
    fn real_packets_are_lost_and_late_and_nothing_stays_behind() {
        if let Err(error) = Namespaces::new(1) {
            return eprintln!("LEFT OUT: {error:#}");
        }
        ip(&["netns", "add", &format!("{NO_PROCESS}n1")]).unwrap();
        ip(&["link", "add", NO_PROCESS, "type", "bridge"]).unwrap();
        ip(&["netns", "add", &format!("{PREFIX}{}n1", std::process::id())]).unwrap();
        let network = Namespaces::new(2).unwrap();
        let left = names().unwrap();
        assert!(
            !left.iter().any(|name| name.starts_with(NO_PROCESS)),
            "the next run removes leftovers: {left:?}"
        );
        assert_eq!(left.iter().filter(|name| name.starts_with(&network.tag)).count(), 3);

        let server = (network.host(2_u16), PORT);
        let listener = inside(&network.name(2), || TcpListener::bind(("0.0.0.0", PORT)).unwrap());
        thread::spawn(move || echo(listener));
        let mut stream = inside(&network.name(1), || TcpStream::connect(&server).unwrap());
        exchange(&mut stream, 1).unwrap();
        for link in [(1, 2), (2, 1)] {
            network.cut(&[link]).unwrap();
            stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
            assert_eq!(exchange(&mut stream, 1).unwrap_err().kind(), ErrorKind::WouldBlock, "{link:?}");
            exchange(&mut TcpStream::connect(&server).unwrap(), 1).expect("clients reach the node");
            network.heal(&[link], false).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
            stream.read_exact(&mut [0]).expect("TCP retransmits the byte");
        }
        // 20,000 bytes at 202 kbit/s.
        network.slow(&[(1, 2)], Duration::from_millis(60)).unwrap();
        let took = exchange(&mut stream, 20_000).unwrap();
        assert!(took > Duration::from_millis(600), "{took:?}");
        network.slow(&[(1, 2), (2, 1)], Duration::from_millis(5)).unwrap();
        network.heal(&[(1, 2), (2, 1)], false).unwrap();
        let shaped = tc(&["-n", &network.name(1), "qdisc", "show", "dev", DEVICE]).unwrap();
        assert!(!shaped.contains("htb"), "{shaped}");
        exchange(&mut stream, 20_000).unwrap();

        let tag = network.tag.clone();
        drop(network);
        let left = names().unwrap();
        assert!(!left.iter().any(|name| name.starts_with(&tag)), "{left:?}");
    }

    #[test]
    fn names_identify_their_process() {
        assert_eq!((owner("qt123"), owner("qt123n9")), (Some(123), Some(123)));
        for other in ["qt", "qtn1", "qt12v1", "qt1nx", "q123", "br0", "qt-1"] {
            assert_eq!(owner(other), None, "{other}");
        }
    }

    #[test]
    fn a_slow_link_delays_a_packet_by_the_requested_time() {
        assert_eq!(bits_per_second(Duration::from_millis(5)), 2_422_400);
        assert_eq!(bits_per_second(Duration::from_millis(60)), 201_866);
    }
}
