//! A cluster bus connection between two replicas, exposed as a pair of channels.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::frame::{MessageReader, MessageWriter};

/// The capacities of the outgoing and the incoming channel, in messages.
const UNWRITTEN_MAX: usize = 4096;
const UNTAKEN_MAX: usize = 16;

/// One end of the pair of channels.
pub(crate) struct Pipe {
    pub(crate) tx: mpsc::Sender<Bytes>,
    pub(crate) rx: mpsc::Receiver<Bytes>,
}

impl Pipe {
    /// Returns the replica's end, and the end to [drive](Self::drive).
    pub(crate) fn pair() -> (Self, Self) {
        let (out, back) = (mpsc::channel(UNWRITTEN_MAX), mpsc::channel(UNTAKEN_MAX));
        (Self { tx: out.0, rx: back.1 }, Self { tx: back.0, rx: out.1 })
    }

    /// Moves messages between the channels and the connection until either side closes.
    pub(crate) async fn drive<R, W>(
        self,
        mut reader: MessageReader<R>,
        mut writer: MessageWriter<W>,
    ) -> io::Result<()>
    where
        R: AsyncRead + Unpin + Send,
        W: AsyncWrite + Unpin + Send,
    {
        let Self { tx, mut rx } = self;
        let reading = async {
            while let Some(message) = reader.next().await?
                && tx.send(message).await.is_ok()
            {}
            Ok(())
        };
        let writing = async {
            while let Some(first) = rx.recv().await {
                std::iter::successors(Some(first), |_| rx.try_recv().ok())
                    .for_each(|message| writer.push_shared(vec![message]));
                writer.flush().await?;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            ended = writing => ended,
            ended = reading => ended,
        }
    }
}
