//! Network faults through a TCP proxy that carries every connection between two nodes.
//!
//! A cut link holds data back without losing it, as TCP would by retransmitting until the partition heals.
//! New connections over it stall. A slow link delays its data. A latency also delays it, but does not limit
//! the throughput.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "the proxy connects real processes")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use std::{io, thread};

use anyhow::Context;
use quorate_env::{Instant, clock, sleep, timeout};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

use crate::NODE_ID_STEP;
use crate::regions::ACTIVE_NAMES;

/// The size of the forwarding buffer, in bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// The most chunks in flight on a link with latency.
const CHUNKS_MAX: usize = 1024;
/// The timeout for a caller's handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_BYTES: usize = 64 << 10;

/// A directed link: the IDs of the sending and the receiving node. A caller that is not a node has the ID 0.
pub type Link = (u64, u64);

/// Forwards the announced address of a node to its real address.
#[derive(Debug, Clone)]
pub struct PortForward {
    /// The node ID.
    pub node: u64,
    /// The address that others connect to.
    pub listen: String,
    /// The address that the node listens on.
    pub upstream: String,
}

/// How the proxy identifies the caller of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerId {
    /// By the handshake of Quorate's cluster bus.
    Handshake,
    /// By its source address: node i connects from 127.0.1.i.
    Address,
    /// By the name in the first request of an active-active region: `region1` is caller 1, and so is the
    /// first of [`ACTIVE_NAMES`].
    RegionName,
}

/// The active network faults.
#[derive(Debug, Clone, Default)]
struct NetworkFaults {
    cut: BTreeSet<Link>,
    slow: BTreeMap<Link, Duration>,
    latency: BTreeMap<Link, Duration>,
    /// How many times the connections of each link were broken.
    broken: BTreeMap<Link, u64>,
}

/// A handle to the proxy, which runs until the process exits.
#[derive(Debug)]
pub struct Network {
    faults: watch::Sender<NetworkFaults>,
}

impl Network {
    /// Binds the listeners, and starts the proxy on its own thread.
    pub fn start(port_forwards: Vec<PortForward>, callers: CallerId) -> anyhow::Result<Self> {
        let (faults, seen) = watch::channel(NetworkFaults::default());
        let listeners = port_forwards
            .into_iter()
            .map(|port_forward| {
                let listener = std::net::TcpListener::bind(&port_forward.listen)
                    .with_context(|| format!("the proxy cannot listen on {}", port_forward.listen))?;
                listener.set_nonblocking(true)?;
                Ok((port_forward, listener))
            })
            .collect::<anyhow::Result<Vec<_>>>()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = async move {
            for (port_forward, listener) in listeners {
                let Ok(listener) = TcpListener::from_std(listener) else { return };
                tokio::spawn(accept(port_forward, listener, callers, seen.clone()));
            }
            std::future::pending::<()>().await;
        };
        thread::Builder::new().name("network".into()).spawn(move || runtime.block_on(serve))?;
        Ok(Self { faults })
    }

    /// Blocks all traffic on these links.
    pub fn cut(&self, links: &[Link]) {
        self.faults.send_modify(|faults| faults.cut.extend(links));
    }

    /// Restores links that were cut or slowed. With `breaks`, their existing connections are broken.
    pub fn heal(&self, links: &[Link], breaks: bool) {
        self.faults.send_modify(|faults| {
            for link in links {
                faults.cut.remove(link);
                faults.slow.remove(link);
                if breaks {
                    *faults.broken.entry(*link).or_default() += 1;
                }
            }
        });
    }

    /// Sets the one-way latency of new connections on these links.
    pub fn set_latency(&self, links: &[Link], latency: Duration) {
        self.faults.send_modify(|faults| faults.latency.extend(links.iter().map(|link| (*link, latency))));
    }

    /// Delays the traffic on these links.
    pub fn slow(&self, links: &[Link], delay: Duration) {
        self.faults.send_modify(|faults| faults.slow.extend(links.iter().map(|link| (*link, delay))));
    }
}

async fn accept(
    port_forward: PortForward,
    listener: TcpListener,
    callers: CallerId,
    faults: watch::Receiver<NetworkFaults>,
) {
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let (port_forward, faults) = (port_forward.clone(), faults.clone());
                tokio::spawn(async move {
                    // An error here acts like a network failure: both ends see a broken connection.
                    let _ = forward(port_forward, stream, from.ip(), callers, faults).await;
                });
            }
            // Probably out of file descriptors. Some will be freed soon.
            Err(_) => sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn forward(
    port_forward: PortForward,
    mut stream: TcpStream,
    address: IpAddr,
    callers: CallerId,
    mut faults: watch::Receiver<NetworkFaults>,
) -> io::Result<()> {
    let mut handshake = Vec::new();
    let caller = match callers {
        CallerId::Address => by_address(address),
        CallerId::Handshake | CallerId::RegionName => {
            match timeout(HANDSHAKE_TIMEOUT, read_handshake(&mut stream, &mut handshake, callers)).await {
                Ok(caller) => caller?,
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
    };
    let (there, back) = ((caller, port_forward.node), (port_forward.node, caller));
    for link in [there, back] {
        wait_until_open(&mut faults, link).await?;
    }
    let mut upstream = TcpStream::connect(&port_forward.upstream).await?;
    stream.set_nodelay(true)?;
    upstream.set_nodelay(true)?;
    upstream.write_all(&handshake).await?;
    let (near_read, near_write) = stream.into_split();
    let (far_read, far_write) = upstream.into_split();
    // If one direction fails, its socket halves are dropped. The other one ends when the processes notice.
    for (from, to, link) in [(near_read, far_write, there), (far_read, near_write, back)] {
        match faults.borrow().latency.get(&link) {
            Some(latency) => tokio::spawn(pump(delayed(from, *latency), to, link, faults.clone())),
            None => tokio::spawn(pump(from, to, link, faults.clone())),
        };
    }
    Ok(())
}

/// A stream that yields each byte of `from` after `latency`.
fn delayed(mut from: OwnedReadHalf, latency: Duration) -> impl AsyncRead + Unpin {
    let ((sender, mut in_flight), (mut writer, reader)) =
        (mpsc::channel(CHUNKS_MAX), tokio::io::duplex(CHUNK_BYTES));
    tokio::spawn(async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = from.read(&mut chunk).await
            && sender.send((Instant::now() + latency, chunk[..count].to_vec())).await.is_ok()
        {}
    });
    tokio::spawn(async move {
        while let Some((due, chunk)) = in_flight.recv().await {
            if Instant::now() < due {
                clock::sleep_until(due).await;
            }
            writer.write_all(&chunk).await?;
        }
        io::Result::Ok(())
    });
    reader
}

/// Node i connects from 127.0.1.i. Any other address is a client.
fn by_address(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(v4) if v4.octets()[..3] == [127, 0, 1] => v4.octets()[3].into(),
        _ => 0,
    }
}

/// Maps a current or former member ID to the ID of its machine. A replaced node rejoins under a new member
/// ID.
pub fn machine_id(number: u64) -> u64 {
    number % NODE_ID_STEP
}

async fn read_handshake(
    stream: &mut TcpStream,
    handshake: &mut Vec<u8>,
    callers: CallerId,
) -> io::Result<u64> {
    while handshake.len() < HANDSHAKE_BYTES {
        if stream.read_buf(handshake).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if callers == CallerId::RegionName {
            let digit =
                handshake.split(|byte| *byte == b'\n').find_map(|line| match line.strip_prefix(b"region") {
                    Some(rest) => char::from(*rest.first()?).to_digit(10),
                    None => (1..)
                        .zip(ACTIVE_NAMES)
                        .find(|(_, name)| line.trim_ascii() == name.as_bytes())
                        .map(|(number, _)| number),
                });
            if let Some(region) = digit {
                return Ok(region.into());
            }
        } else if let Some((from, _)) = quorate_bus::greeting::caller(handshake)? {
            return Ok(machine_id(from));
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Waits until the link is open, and returns its delay.
async fn wait_until_open(faults: &mut watch::Receiver<NetworkFaults>, link: Link) -> io::Result<Duration> {
    match faults.wait_for(|faults| !faults.cut.contains(&link)).await {
        Ok(faults) => Ok(faults.slow.get(&link).copied().unwrap_or_default()),
        Err(_) => Err(io::ErrorKind::BrokenPipe.into()),
    }
}

async fn pump(
    mut from: impl AsyncRead + Unpin,
    mut to: OwnedWriteHalf,
    link: Link,
    mut faults: watch::Receiver<NetworkFaults>,
) -> io::Result<()> {
    let breaks = |faults: &watch::Receiver<NetworkFaults>| faults.borrow().broken.get(&link).copied();
    let whole = breaks(&faults);
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let count = from.read(&mut chunk).await?;
        let delay = wait_until_open(&mut faults, link).await?;
        if count == 0 || breaks(&faults) != whole {
            return to.shutdown().await;
        }
        if !delay.is_zero() {
            sleep(delay).await;
            // The link may have been cut meanwhile.
            wait_until_open(&mut faults, link).await?;
        }
        to.write_all(&chunk[..count]).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Starts an echo server behind the proxy as node 1, and connects to it as caller 0.
    fn echo() -> (Network, TcpStream) {
        let upstream = TcpListener::bind("127.0.0.1:0").unwrap();
        let listen = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let port_forward = PortForward {
            node: 1,
            listen: listen.clone(),
            upstream: upstream.local_addr().unwrap().to_string(),
        };
        thread::Builder::new()
            .spawn(move || {
                let (mut stream, _) = upstream.accept().unwrap();
                let mut byte = [0];
                while stream.read_exact(&mut byte).is_ok() {
                    stream.write_all(&byte).unwrap();
                }
            })
            .unwrap();
        let network = Network::start(vec![port_forward], CallerId::Address).unwrap();
        let stream = TcpStream::connect(listen).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        (network, stream)
    }

    fn answer(stream: &mut TcpStream) -> io::Result<u8> {
        let mut byte = [0];
        stream.read_exact(&mut byte).map(|()| byte[0])
    }

    #[test]
    fn a_cut_link_holds_everything_back_until_it_is_healed() {
        for link in [(0, 1), (1, 0)] {
            let (network, mut stream) = echo();
            stream.write_all(b"a").unwrap();
            assert_eq!(answer(&mut stream).unwrap(), b'a');
            network.cut(&[link]);
            stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
            stream.write_all(b"b").unwrap();
            assert_eq!(answer(&mut stream).unwrap_err().kind(), io::ErrorKind::WouldBlock, "{link:?}");
            network.heal(&[link], false);
            stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            assert_eq!(answer(&mut stream).unwrap(), b'b', "{link:?}");
        }
    }

    #[test]
    fn what_breaks_is_noticed_with_the_next_bytes() {
        let (network, mut stream) = echo();
        stream.write_all(b"a").unwrap();
        assert_eq!(answer(&mut stream).unwrap(), b'a');
        network.cut(&[(0, 1)]);
        network.heal(&[(0, 1)], true);
        stream.write_all(b"b").unwrap();
        assert!(answer(&mut stream).is_err(), "the byte was lost with the connection");
    }

    #[test]
    fn callers_are_known_by_their_address() {
        assert_eq!(by_address("127.0.1.3".parse().unwrap()), 3);
        assert_eq!(by_address("127.0.0.1".parse().unwrap()), 0);
        assert_eq!(by_address("::1".parse().unwrap()), 0);
    }
}
