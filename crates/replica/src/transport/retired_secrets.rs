//! The cluster secrets that rotations have replaced (R194).
//!
//! Nodes that a recovery has given up miss a rotation, and must still be fenced. So a node announces its
//! timeline to them with the retired secrets. It accepts no connection with such a secret, and acts on no
//! response.

use std::io;
use std::path::Path;

use quorate_bus::secret::{Secret, replace_file};
use quorate_env::Env;

use super::frame::MessageReader;
use super::identify::send;
use super::messages::Request;
use super::{Class, Dialer, JOIN_BYTES_MAX, handshake};
use crate::codec::encode;

/// The file in the data directory. Each line has one secret in hexadecimal, the newest first.
const FILE: &str = "cluster-secret.retired";
const FILE_BYTES_MAX: usize = 16 << 10;
const SECRETS_MAX: usize = 4;

/// Skips damaged lines. A failed read is an error, or [`record`] would overwrite the secrets. Blocks.
fn read(env: &Env, dir: &Path) -> io::Result<Vec<Secret>> {
    let file = match env.disk.read(&dir.join(FILE), 0, FILE_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read?,
    };

    let lines = file.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| Secret::parse(&hex::decode(line).ok()?).ok()).take(SECRETS_MAX).collect())
}

/// Durably records a secret that is about to be replaced. Blocks.
pub(super) fn record(env: &Env, dir: &Path, secret: &Secret) -> io::Result<()> {
    let known = read(env, dir)?;
    if known.first() == Some(secret) {
        return Ok(());
    }
    let secrets = [secret].into_iter().chain(&known).take(SECRETS_MAX);
    let text: String = secrets.map(|secret| hex::encode(secret.to_file()) + "\n").collect();
    replace_file(env, &dir.join(FILE), text.into())
}

impl Dialer {
    /// Sends a request with the first retired secret that the node at `addr` knows, if there is one, and
    /// discards the response.
    pub(crate) async fn notify_with_retired_secret(&self, addr: &str, request: &Request) -> io::Result<()> {
        let in_use = self.keyring.secrets();
        let retired = read(&self.env, self.identity.dir())?;
        for secret in retired.iter().filter(|secret| !in_use.contains(secret)) {
            let hello = self.hello(0, Class::Join);
            let mut stream = self.env.net.connect_node(addr, hello.class.liveness()).await?;
            let (secrets, credentials) = ([secret.bound_to(&stream)], || self.identity.credentials());
            if let Ok(Ok(_)) = handshake::call(&mut stream, &secrets, &hello, credentials).await {
                // The only request on this connection has ID 1.
                send(&mut stream, &[&1u64.to_le_bytes(), &encode(request)[..]].concat()).await?;
                return MessageReader::new(stream, JOIN_BYTES_MAX).next().await.map(drop);
            }
        }
        Ok(())
    }
}
