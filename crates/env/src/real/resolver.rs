//! Name lookups that outlive their callers. A connection attempt ends after a few seconds, and a lookup takes
//! 5 s if the first name server is down. Without a cache, no node could then reach another.
#![allow(clippy::disallowed_methods, reason = "the real env implements name lookups")]

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;

use crate::Instant;

/// If a lookup takes longer than this, the caller gets the result of the last one that has succeeded.
const STALE_AFTER: Duration = Duration::from_millis(250);
/// The cache is cleared when it has this many names.
const NAMES_MAX: usize = 1024;

type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// The resolver of this process.
pub(super) static SYSTEM: Resolver = Resolver::new(|addr| Ok(addr.to_socket_addrs()?.collect()));

/// What is known of one name.
#[derive(Default)]
struct Name {
    is_pending: bool,
    /// The result of the last lookup that has succeeded.
    addrs: Vec<SocketAddr>,
    /// When that lookup has ended.
    found_at: Option<Instant>,
    /// The error of the last lookup, if it has failed.
    error: Option<Arc<io::Error>>,
}

/// Runs at most one lookup of a name at a time.
pub(super) struct Resolver {
    lookup: Lookup,
    names: Mutex<BTreeMap<String, watch::Sender<Name>>>,
}

impl Resolver {
    const fn new(lookup: Lookup) -> Self {
        Self { lookup, names: Mutex::new(BTreeMap::new()) }
    }

    /// The addresses of `HOST:PORT`. If the lookup is slow, an earlier result younger than `age_max` will do.
    pub(super) async fn resolve(&self, addr: &str, age_max: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = addr.parse() {
            return Ok(vec![literal]);
        }

        let mut name = self.start_lookup(addr)?;
        let has_stale = name.borrow().found_at.is_some_and(|at| at.elapsed() < age_max);
        tokio::select! {
            biased;
            _ = name.wait_for(|name| !name.is_pending) => {}
            () = tokio::time::sleep(STALE_AFTER), if has_stale => {}
        }

        let name = name.borrow();
        match name.error.as_ref().filter(|_| !name.is_pending || !has_stale) {
            Some(error) => Err(io::Error::new(error.kind(), error.clone())),
            None => Ok(name.addrs.clone()),
        }
    }

    /// Starts a lookup, unless one is pending.
    fn start_lookup(&self, addr: &str) -> io::Result<watch::Receiver<Name>> {
        let mut names = self.names.lock().expect("not poisoned");
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let name = names.entry(addr.to_owned()).or_default();
        if name.borrow().is_pending {
            return Ok(name.subscribe());
        }

        name.send_modify(|name| name.is_pending = true);
        let (lookup, addr, result) = (self.lookup, addr.to_owned(), name.clone());
        let run = move || {
            let found = lookup(&addr);
            result.send_modify(|name| {
                name.is_pending = false;
                if found.is_ok() {
                    name.found_at = Some(Instant::now());
                }
                name.error = found.map(|addrs| name.addrs = addrs).err().map(Arc::new);
            });
        };
        let started = std::thread::Builder::new().name("name-lookup".to_owned()).spawn(run);
        started.inspect_err(|_| name.send_modify(|name| name.is_pending = false))?;
        Ok(name.subscribe())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    /// Each lookup waits for a port. 0 makes it fail.
    static PORTS: Mutex<Option<Receiver<u16>>> = Mutex::new(None);

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_serves_later_callers() {
        let (answers, ports) = channel();
        *PORTS.lock().unwrap() = Some(ports);
        let resolver = Resolver::new(|_| match PORTS.lock().unwrap().as_ref().unwrap().recv() {
            Ok(port @ 1..) => Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))]),
            _ => Err(io::ErrorKind::NotFound.into()),
        });
        let port = async || resolver.resolve("db:1", Duration::MAX).await.map(|addrs| addrs[0].port());
        let answer = async |port| {
            let mut name = resolver.names.lock().unwrap()["db:1"].subscribe();
            answers.send(port).unwrap();
            name.wait_for(|name| !name.is_pending).await.map(drop).unwrap();
        };

        assert!(tokio::time::timeout(Duration::from_secs(4), port()).await.is_err(), "nothing is known yet");
        answer(1).await;
        assert_eq!(port().await.unwrap(), 1);
        answer(2).await;
        assert_eq!(port().await.unwrap(), 2);
        answer(0).await;
        assert_eq!(port().await.unwrap(), 2, "a slow failure keeps the address");

        let recent = resolver.resolve("db:1", Duration::ZERO);
        assert!(
            tokio::time::timeout(Duration::from_secs(4), recent).await.is_err(),
            "the address is too old"
        );
    }
}
