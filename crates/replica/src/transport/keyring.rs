//! The cluster secrets that a running node proves and accepts: one, or two during a rotation.
//!
//! The operator rotates the secret with two files in the data directory. While `cluster-secret.next` exists,
//! the node uses both secrets. Renaming that file to `cluster-secret` retires the old one, and closes the
//! connections that were authenticated with it.

use std::io;
use std::sync::{Arc, Mutex};

use quorate_bus::secret::Secret;
use quorate_env::{Env, Stream};
use tokio::sync::Notify;

use super::retired_secrets;
use super::shutdown::until;
use crate::identity::Identity;

/// The secrets that a node currently uses. All shards share one keyring.
#[derive(Clone)]
pub(crate) struct Keyring(Arc<Shared>);

struct Shared {
    /// The current secret, then the next one.
    secrets: Mutex<Vec<Secret>>,
    changed: Notify,
}

impl Keyring {
    pub(crate) fn new(secret: Secret) -> Self {
        Self(Arc::new(Shared { secrets: Mutex::new(vec![secret]), changed: Notify::new() }))
    }

    /// The keyring of a member that starts, possibly in the middle of a rotation. Blocks.
    pub(crate) fn open(env: &Env, identity: &Identity, secret: Secret) -> Self {
        let keyring = Self::new(secret);
        if matches!(Secret::next_in(env, identity.dir()), Ok(Some(_))) {
            // The periodic reload reports errors.
            let _reported_later = keyring.reload(env, identity);
        }
        keyring
    }

    /// The current secret, then the next one.
    pub(crate) fn secrets(&self) -> Vec<Secret> {
        self.0.secrets.lock().expect("not poisoned").clone()
    }

    /// The secrets, bound to one connection.
    pub(crate) fn bound_to(&self, stream: &Stream) -> Vec<Secret> {
        self.secrets().iter().map(|secret| secret.bound_to(stream)).collect()
    }

    /// During a rotation, a short text that is the same on the nodes with the same two secrets. It depends on
    /// both, so that it does not help to guess one of them.
    pub(crate) fn rotation_fingerprint(&self) -> Option<String> {
        let [current, next] = &self.secrets()[..] else { return None };
        Some(hex::encode(&current.prove(&[b"rotation fingerprint", &next.to_file()])[..3]))
    }

    /// Waits until `secret` is no longer accepted.
    pub(crate) async fn retired(&self, secret: &Secret) {
        until(&self.0.changed, || !self.0.secrets.lock().expect("not poisoned").contains(secret)).await;
    }

    /// Reads both files again. After an error the keyring is unchanged. Blocks.
    pub(crate) fn reload(&self, env: &Env, identity: &Identity) -> io::Result<()> {
        let (dir, held) = (identity.dir(), self.secrets());
        // In this order a rename between the two reads cannot hide the next secret.
        let next = Secret::next_in(env, dir)?;
        let (path, next_path) = (Secret::path(dir), Secret::next_path(dir));
        let current = match Secret::stored_in(env, dir)? {
            Some(stored) if held.contains(&stored) || next.as_ref() == Some(&stored) => stored,
            Some(_) => {
                return Err(io::Error::other(format!(
                    "{} has changed, but this node has not read that secret from {} before: restore the \
                     file, or copy it to {1}",
                    path.display(),
                    next_path.display()
                )));
            }
            None => return Err(io::Error::other(format!("{} is missing", path.display()))),
        };
        let next = next.filter(|next| *next != current);
        let is_promoted = current != held[0];
        // The operator may replace the secret while this node is down, so it is recorded in advance. Outside
        // of a rotation, a failure can wait for the next reload.
        // During a rotation the old one is recorded already, and the operator may have deleted it since.
        let in_advance = if is_promoted && held.len() > 1 { &current } else { &held[0] };
        let recorded = retired_secrets::record(env, dir, in_advance);
        if is_promoted || next.is_some() {
            recorded?;
        }
        if is_promoted {
            // The operator's copy may not be on disk yet.
            current.store(env, dir)?;
        }
        identity.record_secrets(&current, next.as_ref())?;
        match (is_promoted, &next) {
            (true, _) => tracing::info!("the cluster secret was replaced"),
            (false, Some(next)) if held.get(1) != Some(next) => {
                tracing::info!("this node also accepts the cluster secret in {}", next_path.display());
            }
            (false, None) if held.len() > 1 => {
                tracing::info!("the rotation of the cluster secret was cancelled")
            }
            (false, _) => {}
        }
        let secrets: Vec<Secret> = [current].into_iter().chain(next).collect();
        if secrets != held {
            *self.0.secrets.lock().expect("not poisoned") = secrets;
            self.0.changed.notify_waiters();
        }
        Ok(())
    }
}
