//! An in-process client session. It logs in with the browser's credentials, and its commands pass the same
//! checks as those of any other client.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_env::timeout;
use quorate_resp::encode_command;
use quorate_session::{Node, Session, refusal};
use tokio::io::{AsyncWriteExt, BufReader, DuplexStream, ReadHalf, WriteHalf, duplex};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::preview::{Preview, Reader};
use crate::auth::{Caller, Login};
use crate::pacing::take_turn;

/// The buffer size of the in-process pipe.
const PIPE_BYTES: usize = 64 << 10;
/// A scrape waits at most this long for its failed login to be recorded.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to open a session for an HTTP caller. It holds the server's end of the pipe.
pub struct SessionRequest {
    stream: DuplexStream,
    caller: Caller,
    /// The session only repeats a failed login, which is recorded even at `maxclients`.
    has_failed: bool,
}

/// Runs a session for each request. Must run on the thread that serves clients.
pub async fn serve_sessions(mut requests: UnboundedReceiver<SessionRequest>, node: Rc<Node>) {
    while let Some(SessionRequest { mut stream, caller, has_failed }) = requests.recv().await {
        let refused = if has_failed { None } else { refusal(&node, caller.is_local()) };
        let node = node.clone();
        tokio::task::spawn_local(async move {
            match refused {
                Some(why) => drop(stream.write_all(why.as_bytes()).await),
                None => {
                    let session = Session::new(
                        Box::new(stream),
                        node,
                        caller.from.to_string(),
                        "dashboard".to_owned(),
                        caller.secured,
                    );
                    session.for_console().run().await;
                }
            }
        });
    }
}

/// Repeats a failed login in a session, so that ACL LOG and the statistics record it like any other.
pub(super) async fn record_failed_login(
    sessions: &UnboundedSender<SessionRequest>,
    caller: Caller,
    login: &Login,
) {
    if let Ok(mut client) = InProcessClient::open(sessions, caller, true) {
        let _refused = timeout(RECORD_TIMEOUT, client.log_in(login)).await;
    }
}

/// The client's end of an in-process session.
pub(super) struct InProcessClient {
    reader: Reader<BufReader<ReadHalf<DuplexStream>>>,
    writer: WriteHalf<DuplexStream>,
}

impl InProcessClient {
    pub(super) fn open(
        sessions: &UnboundedSender<SessionRequest>,
        caller: Caller,
        has_failed: bool,
    ) -> anyhow::Result<Self> {
        let (stream, other_end) = duplex(PIPE_BYTES);
        sessions
            .send(SessionRequest { stream: other_end, caller, has_failed })
            .ok()
            .context("the node is stopping")?;
        let (reader, writer) = tokio::io::split(stream);
        Ok(Self { reader: Reader::new(BufReader::with_capacity(PIPE_BYTES, reader)), writer })
    }

    pub(super) async fn log_in(&mut self, login: &Login) -> anyhow::Result<()> {
        self.call(&[b"AUTH", &login.name, &login.password]).await.map(drop)
    }

    /// Executes a command. An error reply becomes an error.
    pub(super) async fn call(&mut self, command: &[&[u8]]) -> anyhow::Result<Preview> {
        let reply = self.pipeline(&[command.to_vec()]).await?.pop().context("no reply")?;
        match reply.as_error() {
            Some(text) => bail!("{text}"),
            None => Ok(reply),
        }
    }

    pub(super) async fn pipeline(&mut self, commands: &[Vec<&[u8]>]) -> anyhow::Result<Vec<Preview>> {
        let mut out = Vec::new();
        commands.iter().for_each(|command| encode_command(&mut out, command));
        let read = async {
            let mut replies = Vec::with_capacity(commands.len());
            while replies.len() < commands.len() {
                replies.push(self.reader.reply().await?);
            }
            Ok(replies)
        };
        // The write may fail, because the node does not read from a client that it refuses.
        let (_, replies) = tokio::join!(self.writer.write_all(&out), read);
        take_turn().await;
        replies
    }

    /// The size of all replies so far, in bytes.
    pub(super) fn received(&self) -> usize {
        self.reader.received
    }
}
