//! A `Network` whose listeners honor `bind` and `unixsocketgroup`.

use std::fs::{self, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::task::Poll;

use anyhow::Context;
use nix::unistd::Group;
use quorate_env::{BoxFuture, ConnectOptions, ListenOptions, Listener, Network, Stream, real};

use super::{Bind, cannot_listen};

/// Opens listeners on the addresses of `bind`. It sits below the TLS layer.
pub(crate) struct BoundNetwork {
    inner: Arc<dyn Network>,
    bind: Bind,
    /// The cluster bus has one listener that accepts on several addresses. Clients have one listener per
    /// address.
    bus: SocketAddr,
    /// The GID of the Unix socket.
    group: Option<u32>,
}

impl BoundNetwork {
    /// `group` is the value of `unixsocketgroup`.
    pub(crate) fn new(
        inner: Arc<dyn Network>,
        bind: Bind,
        bus: SocketAddr,
        group: &str,
    ) -> anyhow::Result<Self> {
        let id = || anyhow::Ok(Group::from_name(group)?.context("there is no such group")?.gid.as_raw());
        let id =
            (!group.is_empty()).then(id).transpose().with_context(|| format!("unixsocketgroup {group}"))?;
        Ok(Self { inner, bind, bus, group: id })
    }
}

impl Network for BoundNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.listen_with(addr, ListenOptions::default())
    }

    fn listen_with(
        &self,
        addr: SocketAddr,
        options: ListenOptions,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            if addr != self.bus {
                let listener = self.bind.socket(addr).and_then(|socket| real::listen_on(socket, options));
                return listener.map_err(|error| cannot_listen(addr, "clients", &error));
            }
            let listen = |addr| real::listen_on(self.bind.bus_socket(addr)?, options.clone());
            let listeners = self.bind.on_each("the cluster bus", addr.port(), listen)?;
            Ok(Box::new(Merged { addr, listeners }) as Box<dyn Listener>)
        })
    }

    fn listen_unix(
        &self,
        path: &Path,
        mode: u32,
        backlog: u32,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let Some(group) = self.group else { return self.inner.listen_unix(path, mode, backlog) };
        let path = path.to_path_buf();
        Box::pin(async move {
            // The socket starts as 0600, so the process's own group never gets the permissions that are meant
            // for `unixsocketgroup`.
            let listener = self.inner.listen_unix(&path, if mode == 0 { 0 } else { 0o600 }, backlog).await?;
            chown(&path, None, Some(group)).map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!("unixsocketgroup: cannot change the group of {}: {error}", path.display()),
                )
            })?;
            if mode != 0 {
                fs::set_permissions(&path, Permissions::from_mode(mode))?;
            }
            Ok(listener)
        })
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.inner.connect(addr)
    }

    fn connect_with<'a>(
        &'a self,
        addr: &'a str,
        options: ConnectOptions,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        self.inner.connect_with(addr, options)
    }
}

/// Accepts from several listeners.
struct Merged {
    addr: SocketAddr,
    listeners: Vec<Box<dyn Listener>>,
}

impl Listener for Merged {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        // Rotating keeps a busy address from starving the others.
        self.listeners.rotate_left(1);
        let mut accepts: Vec<_> = self.listeners.iter_mut().map(|listener| listener.accept()).collect();
        Box::pin(std::future::poll_fn(move |context| {
            let mut polled = accepts.iter_mut().map(|accept| accept.as_mut().poll(context));
            polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
        }))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}
