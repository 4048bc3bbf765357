//! An established TLS connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use quorate_env::{Duplex, Keepalive, Stream, TlsPeer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::{TlsStream, rustls};

use crate::material::CA_FILE;
use crate::x509::common_name;
use crate::{cause, dial_failure};

/// The exporter label for channel binding (RFC 9266).
const BINDING: &[u8] = b"EXPORTER-Channel-Binding";

/// A TLS stream, with the peer's common name and the channel binding.
pub(crate) struct EncryptedStream {
    stream: TlsStream<Stream>,
    secured: TlsPeer,
    /// The address of the peer, if this side has connected to it.
    dialed: Option<Box<str>>,
}

impl EncryptedStream {
    /// Wraps a stream whose handshake is complete.
    pub(crate) fn new(stream: TlsStream<Stream>) -> io::Result<Self> {
        let (_, state) = stream.get_ref();
        let name = state.peer_certificates().and_then(|chain| common_name(chain.first()?));
        let binding = match &stream {
            TlsStream::Client(stream) => stream.get_ref().1.export_keying_material([0; 32], BINDING, None),
            TlsStream::Server(stream) => stream.get_ref().1.export_keying_material([0; 32], BINDING, None),
        };
        let binding = binding.map_err(|error: rustls::Error| io::Error::other(error))?;
        Ok(Self { stream, secured: TlsPeer { name, binding, has_expired: false }, dialed: None })
    }

    /// Marks the stream as outbound to `addr`. If that node rejects this side's certificate, the first read
    /// reports a failed handshake.
    pub(crate) fn dialed(self, addr: &str) -> Self {
        Self { dialed: Some(addr.into()), ..self }
    }

    /// Records that the certificate was accepted only within the grace period. It names no user.
    pub(crate) fn mark_expired(&mut self) {
        self.secured.has_expired = true;
        self.forget_name();
    }

    /// Drops the common name of an unverified certificate.
    pub(crate) fn forget_name(&mut self) {
        self.secured.name = None;
    }
}

impl Duplex for EncryptedStream {
    fn tls_peer(&self) -> Option<&TlsPeer> {
        Some(&self.secured)
    }

    fn reregister(&mut self) -> io::Result<()> {
        match &mut self.stream {
            TlsStream::Client(stream) => stream.get_mut().0.reregister(),
            TlsStream::Server(stream) => stream.get_mut().0.reregister(),
        }
    }

    fn set_keepalive(&mut self, keepalive: Keepalive) -> io::Result<()> {
        self.stream.get_mut().0.set_keepalive(keepalive)
    }
}

impl AsyncRead for EncryptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_read(cx, buf) {
            // Many clients close without sending close_notify. Truncation is still detected, because commands
            // are length-prefixed.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            Poll::Ready(Err(error)) => Poll::Ready(Err(match &self.dialed {
                Some(addr) if cause::is_alert(&error) => dial_failure(addr, &error, CA_FILE),
                _ => error,
            })),
            read => read,
        }
    }
}

impl AsyncWrite for EncryptedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
