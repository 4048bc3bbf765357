//! The cluster secrets that rotations have replaced (R194).
//!
//! A node that has missed a rotation, or was restored from before it, must still learn of a later timeline or
//! of another history. So a node calls it with the retired secrets.
//!
//! Such a secret may have leaked. A node therefore accepts no connection with it, and acts on a response only
//! if it has called the address of a current member. That response can stop the node, but changes no log.

use std::io;
use std::path::Path;

use quorate_bus::secret::{Secret, replace_file};
use quorate_env::Env;
use quorate_keyspace::level::OLDEST;

use super::frame::{MessageReader, MessageWriter};
use super::handshake::{self, PeerInfo};
use super::{Class, Connection, Denied, Dialer, JOIN_BYTES_MAX};

/// The file in the data directory. Each line has one secret in hexadecimal, the newest first.
const FILE: &str = "cluster-secret.retired";
const FILE_BYTES_MAX: usize = 16 << 10;
/// The current secret, and four earlier ones.
const SECRETS_MAX: usize = 5;

/// Skips damaged lines. A failed read is an error, or [`record`] would overwrite the secrets. Blocks.
fn read(env: &Env, dir: &Path) -> io::Result<Vec<Secret>> {
    let file = match env.disk.read(&dir.join(FILE), 0, FILE_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };

    let lines = file.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| Secret::parse(&hex::decode(line).ok()?).ok()).take(SECRETS_MAX).collect())
}

/// Durably records the current secret, for the time after its replacement. Blocks.
pub(super) fn record(env: &Env, dir: &Path, secret: &Secret) -> io::Result<()> {
    let known = read(env, dir)?;
    if known.first() == Some(secret) {
        return Ok(());
    }
    let earlier = known.iter().filter(|known| *known != secret);
    let secrets = [secret].into_iter().chain(earlier).take(SECRETS_MAX);
    let text: String = secrets.map(|secret| hex::encode(secret.to_file()) + "\n").collect();
    replace_file(env, &dir.join(FILE), text.into())
}

impl Dialer {
    /// Opens a connection for one request, with the first retired secret that the node at `addr` knows.
    ///
    /// Unlike [`Self::dial`], it records nothing about the peer, and believes none of its refusals.
    pub(crate) async fn dial_with_retired_secret(&self, addr: &str) -> io::Result<Connection> {
        let in_use = self.keyring.secrets();
        let mut retired = read(&self.env, self.identity.dir())?;
        retired.retain(|secret| !in_use.contains(secret));

        for secret in retired {
            let hello = self.hello(0, Class::Join);
            let mut stream = self.env.net.connect_node(addr, hello.class.liveness()).await?;
            let secrets = [secret.bound_to(&stream)];
            let answer = handshake::call(&mut stream, &secrets, &hello, || self.identity.credentials()).await;
            let PeerInfo { credentials, extension } = match answer {
                Err(error) if Denied::is_wrong_secret(&error) => continue,
                answer => answer?.map_err(|refusal| Denied::unproven(refusal.why))?,
            };

            let (reader, writer) = tokio::io::split(stream);
            return Ok(Connection {
                reader: MessageReader::new(reader, JOIN_BYTES_MAX),
                writer: MessageWriter::new(writer),
                run: credentials.run(),
                max_level: extension.map_or(OLDEST, |extension| extension.newest),
                last_index: credentials.last,
            });
        }
        Err(Denied::unproven("it knows none of the retired secrets".to_owned()))
    }
}
