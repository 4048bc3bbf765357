//! Limits the unauthenticated connections on the cluster bus, and counts those that are rejected.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_bus::secret::Secret;
use quorate_env::{Instant, timeout};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use super::handshake::{self, AuthenticatedCaller, HandshakeError, Nonce};
use crate::identity::credentials::HelloExtension;

/// The maximum number of unauthenticated connections.
pub(crate) const UNAUTHENTICATED_MAX: usize = 256;
/// Timeout for a caller to prove that it knows the secret. A real node times out earlier itself.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between log lines with the same reason.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Why an unauthenticated connection was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The caller does not know the cluster secret.
    Secret,
    /// The caller uses another protocol version.
    Version,
    /// The caller uses another protocol.
    Malformed,
    /// The handshake timed out.
    Slow,
    /// The limit was reached, and this was the oldest connection from the address with the most connections.
    Crowded,
}

impl Reason {
    const ALL: [Self; 5] = [Self::Secret, Self::Version, Self::Malformed, Self::Slow, Self::Crowded];

    fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Version => "version",
            Self::Malformed => "malformed",
            Self::Slow => "slow",
            Self::Crowded => "crowded",
        }
    }
}

/// Tracks the unauthenticated connections of a node.
#[derive(Default)]
pub(crate) struct ConnectionLimiter {
    waiting: Mutex<Unauthenticated>,
    refused: [AtomicU64; Reason::ALL.len()],
    /// When each reason was last logged, and its count at that time.
    reported: Mutex<[Option<(Instant, u64)>; Reason::ALL.len()]>,
}

#[derive(Default)]
struct Unauthenticated {
    next: u64,
    /// In arrival order.
    callers: VecDeque<Caller>,
    /// The number of connections per address.
    from: BTreeMap<IpAddr, usize>,
}

struct Caller {
    id: u64,
    ip: IpAddr,
    _evict: oneshot::Sender<()>,
}

impl Unauthenticated {
    fn remove(&mut self, at: usize) {
        let caller = self.callers.remove(at).expect("the position is within the queue");
        let count = self.from.get_mut(&caller.ip).expect("the connection was counted on arrival");
        *count -= 1;
        if *count == 0 {
            self.from.remove(&caller.ip);
        }
    }

    /// Evicts the oldest connection of the address with the most connections, so that one flooding host
    /// cannot lock out the others.
    fn evict_one(&mut self) {
        let most = self.from.iter().max_by_key(|(_, count)| **count).map(|(ip, _)| *ip);
        if let Some(at) = self.callers.iter().position(|caller| Some(caller.ip) == most) {
            self.remove(at);
        }
    }
}

impl ConnectionLimiter {
    /// Registers a connection. It keeps its slot until it authenticates or is evicted.
    pub(crate) fn register(self: &Arc<Self>, from: SocketAddr) -> ConnectionSlot {
        let ip = from.ip();
        let mut waiting = self.waiting.lock().expect("not poisoned");
        if waiting.callers.len() >= UNAUTHENTICATED_MAX {
            waiting.evict_one();
        }
        let (evict, evicted) = oneshot::channel();
        let id = waiting.next;
        waiting.next += 1;
        waiting.callers.push_back(Caller { id, ip, _evict: evict });
        *waiting.from.entry(ip).or_default() += 1;
        ConnectionSlot { limiter: self.clone(), id, from, evicted }
    }

    /// Counts a rejected connection and logs it, with a rate limit.
    fn refuse(&self, reason: Reason, from: SocketAddr, why: &str) {
        let at = reason as usize;
        let count = self.refused[at].fetch_add(1, Ordering::Relaxed) + 1;
        let mut reported = self.reported.lock().expect("not poisoned");
        let more = match reported[at] {
            Some((when, _)) if when.elapsed() < REPORT_INTERVAL => return,
            Some((_, before)) => count - before - 1,
            None => 0,
        };
        reported[at] = Some((Instant::now(), count));
        let name = reason.name();
        match reason {
            // A node that loses power during the handshake causes this too.
            Reason::Slow => {
                tracing::info!(%from, more, reason = name, "rejected a connection to the cluster bus: {why}")
            }
            _ => {
                tracing::warn!(%from, more, reason = name, "rejected a connection to the cluster bus: {why}")
            }
        }
    }

    /// The number of rejected connections, by reason.
    pub(crate) fn refused(&self) -> Vec<(&'static str, u64)> {
        let count = |reason: Reason| self.refused[reason as usize].load(Ordering::Relaxed);
        Reason::ALL.iter().map(|reason| (reason.name(), count(*reason))).collect()
    }
}

/// The slot of an unauthenticated connection.
pub(crate) struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    from: SocketAddr,
    evicted: oneshot::Receiver<()>,
}

impl ConnectionSlot {
    /// Runs the handshake up to the caller's proof. Returns `None` if the caller was rejected, and an error
    /// if the connection broke.
    pub(crate) async fn authenticate<S>(
        mut self,
        stream: &mut S,
        secrets: &[Secret],
        nonce: Nonce,
        extension: HelloExtension,
    ) -> io::Result<Option<AuthenticatedCaller>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let heard = tokio::select! {
            biased;
            () = self.evicted() => {
                self.limiter.refuse(Reason::Crowded, self.from, "too many unauthenticated connections are \
                     open");
                return Ok(None);
            }
            heard = timeout(HANDSHAKE_TIMEOUT, handshake::accept(stream, secrets, nonce, extension)) => heard,
        };
        let (reason, why) = match heard {
            Ok(Ok(heard)) => return Ok(Some(heard)),
            Ok(Err(HandshakeError::Io(error))) => return Err(error),
            Ok(Err(HandshakeError::Secret)) => {
                (Reason::Secret, "it does not know the secret of the cluster".to_owned())
            }
            Ok(Err(HandshakeError::Version(version))) => {
                (Reason::Version, format!("it uses version {version} of the cluster bus protocol"))
            }
            Ok(Err(HandshakeError::Malformed(why))) => (Reason::Malformed, why),
            Err(_) => (Reason::Slow, "the handshake timed out".to_owned()),
        };
        self.limiter.refuse(reason, self.from, &why);
        Ok(None)
    }

    /// Waits until this connection is evicted.
    async fn evicted(&mut self) {
        // The sender is never used, only dropped.
        let _dropped = (&mut self.evicted).await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut waiting = self.limiter.waiting.lock().expect("not poisoned");
        if let Some(at) = waiting.callers.iter().position(|caller| caller.id == self.id) {
            waiting.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn is_out(place: &mut ConnectionSlot) -> bool {
        place.evicted().now_or_never().is_some()
    }

    #[test]
    fn a_flooding_host_evicts_only_its_own_connections() {
        let limiter = Arc::<ConnectionLimiter>::default();
        let [member, other, flood] =
            ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.9:1"].map(|ip| ip.parse().expect("an address"));
        let mut early = limiter.register(member);
        let mut places: Vec<ConnectionSlot> =
            (0..UNAUTHENTICATED_MAX + 100).map(|_| limiter.register(flood)).collect();
        let mut late = limiter.register(other);
        assert!(!is_out(&mut early) && !is_out(&mut late));
        let out: Vec<bool> = places.iter_mut().map(is_out).collect();
        // The oldest connections were evicted.
        assert_eq!(out.iter().filter(|out| **out).count(), 102);
        assert!(out[..102].iter().all(|out| *out));
        assert_eq!(limiter.waiting.lock().expect("not poisoned").callers.len(), UNAUTHENTICATED_MAX);
        drop((places, early, late));
        let waiting = limiter.waiting.lock().expect("not poisoned");
        assert!(waiting.callers.is_empty() && waiting.from.is_empty());
    }

    #[test]
    fn rejections_are_counted() {
        let limiter = ConnectionLimiter::default();
        let from = "10.0.0.9:1".parse().expect("an address");
        for reason in [Reason::Secret, Reason::Crowded, Reason::Secret] {
            limiter.refuse(reason, from, "a test");
        }
        let expected = [("secret", 2), ("version", 0), ("malformed", 0), ("slow", 0), ("crowded", 1)];
        assert_eq!(limiter.refused(), expected);
    }

    /// Runs the handshake with a caller that sends only these bytes.
    fn outcome(bytes: &[u8], closes: bool) -> (Arc<ConnectionLimiter>, io::Result<bool>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        runtime.block_on(async {
            let limiter = Arc::<ConnectionLimiter>::default();
            let (mut near, mut far) = tokio::io::duplex(1 << 16);
            tokio::io::AsyncWriteExt::write_all(&mut near, bytes).await.expect("the buffer has capacity");
            let _open = (!closes).then_some(near);
            let place = limiter.register("10.0.0.9:1".parse().expect("an address"));
            let secret = Secret::parse(b"the secret of tests").expect("long enough");
            let heard = place
                .authenticate(&mut far, &[secret], [1; 32], HelloExtension { newest: 5, flags: 0 })
                .await;
            assert!(limiter.waiting.lock().expect("not poisoned").callers.is_empty());
            (limiter, heard.map(|heard| heard.is_some()))
        })
    }

    #[test]
    fn silent_and_malformed_callers_are_rejected() {
        let count = |limiter: &ConnectionLimiter| -> Vec<_> {
            limiter.refused().into_iter().filter(|(_, n)| *n > 0).collect()
        };
        let (limiter, heard) = outcome(b"", false);
        assert_eq!((count(&limiter), heard.expect("no error")), (vec![("slow", 1)], false));
        let (limiter, heard) = outcome(b"\x09", false);
        assert_eq!((count(&limiter), heard.expect("no error")), (vec![("slow", 1)], false));
        let (limiter, heard) = outcome(b"GET / HTTP/1.1\r\n\r\n", false);
        assert_eq!((count(&limiter), heard.expect("no error")), (vec![("malformed", 1)], false));
        // A port check that sends nothing is not counted.
        let (limiter, heard) = outcome(b"", true);
        assert!(heard.is_err() && count(&limiter).is_empty());
    }
}
