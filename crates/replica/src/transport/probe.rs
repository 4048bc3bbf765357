//! Finds out whether a node runs at an address that has closed a TLS handshake.
//!
//! A node without TLS closes it, and may be serving. A proxy in front of a dead node closes it too. Only the
//! node answers a plaintext message. The probe is an empty one, so it discloses nothing.

use std::io::{self, ErrorKind};
use std::time::Duration;

use quorate_env::{ConnectOptions, Stream, timeout};
use tokio::io::AsyncReadExt;

use super::identify::send;
use super::{Class, Dialer};

impl Dialer {
    /// Whether a node without TLS may run at `addr`. Takes at most `limit`.
    pub(crate) async fn may_be_plaintext_node(&self, addr: &str, limit: Duration) -> bool {
        let options = ConnectOptions::to_verified_peer(Class::Join.liveness());
        may_be_node(self.env.net.connect_with(addr, options), limit).await
    }
}

/// Only a connection that is refused, or closed without an answer, shows that no node runs. A timeout shows
/// nothing, because the address has just accepted a connection.
async fn may_be_node(connect: impl Future<Output = io::Result<Stream>>, limit: Duration) -> bool {
    let probe = async {
        let mut stream = connect.await?;
        send(&mut stream, &[]).await?;
        stream.read_u8().await
    };
    let Ok(Err(error)) = timeout(limit, probe).await else { return true };

    !matches!(
        error.kind(),
        ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
            | ErrorKind::UnexpectedEof
    )
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;
    use crate::transport::handshake_refusal;

    const LIMIT: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn only_a_closed_connection_shows_that_no_node_runs() {
        // The peer sends this, and closes the connection.
        let probe = async |answer: &[u8]| {
            let (near, mut far) = duplex(1024);
            far.write_all(answer).await.unwrap();
            far.shutdown().await.unwrap();
            may_be_node(async { Ok(Box::new(near) as Stream) }, LIMIT).await
        };
        assert!(probe(&handshake_refusal("no greeting")).await);
        assert!(!probe(b"").await);

        let fails = async |kind: ErrorKind| may_be_node(async { Err(kind.into()) }, LIMIT).await;
        assert!(!fails(ErrorKind::ConnectionRefused).await);
        assert!(fails(ErrorKind::OutOfMemory).await);
        assert!(may_be_node(std::future::pending(), Duration::ZERO).await, "the round trip is long");
    }
}
