//! A session's view of its connection, whichever event loop has the socket.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::link::{Link, Waiting};
use super::plan::Advice;
use super::pool::{Loop, Moves, Pool};
use crate::net::{Duplex, Stream, TlsPeer};

/// A connection checks whether it should move once per this many reads.
const ASKS_EVERY: u32 = 8;

/// A stream whose socket can move between event loops.
pub(super) struct Roaming {
    place: Place,
    pool: Arc<Pool>,
    secured: Option<TlsPeer>,
    reads: u32,
}

enum Place {
    /// On the main loop. `came` holds input read on an I/O loop, which is consumed first.
    Here {
        stream: Stream,
        came: Waiting,
    },
    Away {
        link: Arc<Link>,
        to: Arc<Loop>,
    },
    /// In transition.
    Nowhere,
}

impl Roaming {
    pub(super) fn new(stream: Stream, pool: Arc<Pool>) -> Self {
        pool.here.fetch_add(1, Ordering::Relaxed);
        let secured = stream.tls_peer().cloned();
        Self { place: Place::Here { stream, came: Waiting::default() }, pool, secured, reads: 0 }
    }

    /// Moves the socket to another loop if the pool advises it.
    fn consider(&mut self, cx: &Context<'_>) {
        self.reads = self.reads.wrapping_add(1);
        let at = match &self.place {
            Place::Away { to, .. } => Some(to.number),
            _ => None,
        };
        let advice = match self.pool.moves {
            Moves::ByLoad if self.reads.is_multiple_of(ASKS_EVERY) => self.pool.advise(at),
            // Pseudo-random, so that a socket stays for one read or for several.
            Moves::AllTheTime if self.reads.wrapping_mul(0x9E37_79B9) >> 30 == 0 => {
                if at.is_none() {
                    Advice::Leave(0)
                } else {
                    Advice::Return(None)
                }
            }
            Moves::Away if at.is_none() => Advice::Leave(0),
            _ => Advice::Stay,
        };
        match (advice, &self.place) {
            (Advice::Leave(number), _) => self.leave(number, cx),
            (Advice::Return(_), Place::Away { link, to }) => link.call_home(&to.there),
            _ => {}
        }
    }

    fn leave(&mut self, number: usize, cx: &Context<'_>) {
        let Some(to) = self.pool.other(number) else { return };
        match std::mem::replace(&mut self.place, Place::Nowhere) {
            Place::Here { stream, came } => {
                self.pool.here.fetch_sub(1, Ordering::Relaxed);
                let link = Arc::new(Link::new(came, cx.waker()));
                to.carry(stream, link.clone());
                self.place = Place::Away { link, to };
            }
            elsewhere => self.place = elsewhere,
        }
    }

    /// The socket's current location. Takes the socket back if it has been returned.
    fn place(&mut self) -> &mut Place {
        if let Place::Away { link, .. } = &self.place
            && let Some((mut stream, came)) = link.take_home()
        {
            // If this fails, the I/O loop keeps delivering the socket's readiness events.
            let _ = stream.reregister();
            self.pool.here.fetch_add(1, Ordering::Relaxed);
            self.place = Place::Here { stream, came };
        }
        &mut self.place
    }
}

impl Drop for Roaming {
    fn drop(&mut self) {
        match &self.place {
            Place::Here { .. } => {
                self.pool.here.fetch_sub(1, Ordering::Relaxed);
            }
            Place::Away { link, to } => link.close(&to.there),
            Place::Nowhere => {}
        }
    }
}

impl Duplex for Roaming {
    fn tls_peer(&self) -> Option<&TlsPeer> {
        self.secured.as_ref()
    }
}

fn gone<T>() -> Poll<io::Result<T>> {
    Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
}

impl AsyncRead for Roaming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.consider(cx);
        match self.place() {
            Place::Here { came, .. } if !came.is_empty() => {
                came.read(buf);
                Poll::Ready(Ok(()))
            }
            Place::Here { stream, .. } => Pin::new(stream).poll_read(cx, buf),
            Place::Away { link, to } => link.poll_read(cx, buf, &to.there),
            Place::Nowhere => gone(),
        }
    }
}

impl AsyncWrite for Roaming {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.place() {
            Place::Here { stream, .. } => Pin::new(stream).poll_write(cx, buf),
            Place::Away { link, to } => link.poll_write(cx, buf, &to.there),
            Place::Nowhere => gone(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.place() {
            Place::Here { stream, .. } => Pin::new(stream).poll_flush(cx),
            Place::Away { link, .. } => link.poll_flush(cx),
            Place::Nowhere => gone(),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.place() {
            Place::Here { stream, .. } => Pin::new(stream).poll_shutdown(cx),
            Place::Away { link, to } => link.poll_shutdown(cx, &to.there),
            Place::Nowhere => gone(),
        }
    }
}
