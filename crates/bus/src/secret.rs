//! The cluster secret. A peer must prove that it knows the secret before it may use the cluster bus. The
//! secret never leaves the node and never appears in a report.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use quorate_env::{Env, Random, Stream};
use sha2::Sha256;

/// The name of the file in the data directory.
const FILE: &str = "cluster-secret";
/// The file with the next secret during a rotation.
const NEXT_FILE: &str = "cluster-secret.next";
/// The valid length of a secret, in bytes.
const LENGTH: RangeInclusive<usize> = 16..=1024;
/// The size limit of the file, including white space.
const FILE_BYTES_MAX: usize = 4096;
/// Domain separator for binding a secret to a TLS connection.
const BINDING_CONTEXT: &[u8] = b"quorate bus over TLS";
/// The number of random bytes in a generated secret.
const RANDOM_BYTES: usize = 32;

/// The secret that all members of a cluster share.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Arc<[u8]>);

/// Redacts the secret.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

impl Secret {
    /// Parses the contents of a secret file, ignoring surrounding white space.
    ///
    /// # Errors
    /// If the secret is too short or too long. The message is meant to follow the file name.
    pub fn parse(file: &[u8]) -> Result<Self, String> {
        let secret = file.trim_ascii();
        let (least, most) = (LENGTH.start(), LENGTH.end());
        match LENGTH.contains(&secret.len()) {
            true => Ok(Self(secret.into())),
            false => Err(format!(
                "a cluster secret has {least} to {most} bytes, but this one has {}",
                secret.len()
            )),
        }
    }

    /// Generates a random secret in hexadecimal.
    #[must_use]
    pub fn generate(random: &dyn Random) -> Self {
        let bytes = (0..RANDOM_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes());
        let text = hex::encode(bytes.collect::<Vec<u8>>());
        Self(text.as_bytes().into())
    }

    /// The file contents that [`Secret::parse`] reads.
    #[must_use]
    pub fn to_file(&self) -> Bytes {
        [&self.0, &b"\n"[..]].concat().into()
    }

    /// The path of the secret in a data directory.
    #[must_use]
    pub fn path(dir: &Path) -> PathBuf {
        dir.join(FILE)
    }

    /// Reads the secret in a data directory, if there is one. Blocks.
    ///
    /// # Errors
    /// On an I/O error, or if the file does not contain a valid secret.
    pub fn stored_in(env: &Env, dir: &Path) -> io::Result<Option<Self>> {
        let path = Self::path(dir);
        let Some(bytes) = read(env, &path)? else { return Ok(None) };
        Self::parse(&bytes).map(Some).map_err(|why| {
            let text = format!("{} is damaged: {why}. {}", path.display(), Self::repair_advice(dir));
            io::Error::new(io::ErrorKind::InvalidData, text)
        })
    }

    /// Where the operator puts the next secret.
    pub fn next_path(dir: &Path) -> PathBuf {
        dir.join(NEXT_FILE)
    }

    /// The next secret, if a rotation is in progress. Blocks.
    pub fn next_in(env: &Env, dir: &Path) -> io::Result<Option<Self>> {
        let path = Self::next_path(dir);
        let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", path.display()));
        read(env, &path)?.map(|bytes| Self::parse(&bytes).map_err(invalid)).transpose()
    }

    /// Advice for the operator of a member whose secret is missing or wrong.
    #[must_use]
    pub fn repair_advice(dir: &Path) -> String {
        let path = Self::path(dir);
        format!(
            "Copy {FILE} from the data directory of another member, remove {}, and start this node with \
             --cluster-secret-file COPY",
            path.display()
        )
    }

    /// Durably writes the secret to a data directory. Like every file that `env` creates, only the owner can
    /// read it. Blocks.
    pub fn store(&self, env: &Env, dir: &Path) -> io::Result<()> {
        replace_file(env, &Self::path(dir), self.to_file())
    }

    /// A checksum that detects a damaged file.
    pub fn checksum(&self) -> u32 {
        crc32c::crc32c(&self.0)
    }

    /// Derives the secret for one connection. With TLS it is bound to the session, so a man in the middle
    /// cannot relay a proof.
    pub fn bound_to(&self, stream: &Stream) -> Self {
        let Some(secured) = stream.tls_peer() else { return self.clone() };
        let mut hash = self.hmac();
        hash.update(BINDING_CONTEXT);
        hash.update(&secured.binding);
        Self(hash.finalize().into_bytes().as_slice().into())
    }

    /// A proof that the sender of these words knows the secret.
    #[must_use]
    pub fn prove(&self, words: &[&[u8]]) -> Vec<u8> {
        self.hmac_of(words).finalize().into_bytes().to_vec()
    }

    /// Checks the result of [`Self::prove`], in constant time.
    #[must_use]
    pub fn verifies(&self, words: &[&[u8]], proof: &[u8]) -> bool {
        self.hmac_of(words).verify_slice(proof).is_ok()
    }

    fn hmac_of(&self, words: &[&[u8]]) -> Hmac<Sha256> {
        words.iter().fold(self.hmac(), |hash, word| {
            hash.chain_update((word.len() as u64).to_le_bytes()).chain_update(word)
        })
    }

    /// Starts an HMAC with the secret as its key.
    pub fn hmac(&self) -> Hmac<Sha256> {
        Hmac::new_from_slice(&self.0).expect("HMAC accepts keys of any length")
    }
}

/// Durably and atomically writes a secret file. Blocks.
pub fn replace_file(env: &Env, path: &Path, contents: Bytes) -> io::Result<()> {
    quorate_env::replace::replace_file(&*env.disk, path, &path.with_added_extension("new"), &contents)
}

/// Reads a secret file, if it exists.
pub fn read(env: &Env, path: &Path) -> io::Result<Option<Bytes>> {
    // Read one extra byte, so that an oversized file is not mistaken for a shorter one.
    env.disk.len(path)?.map(|len| env.disk.read(path, 0, (len as usize).min(FILE_BYTES_MAX + 1))).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counter(std::sync::atomic::AtomicU64);

    impl Random for Counter {
        fn next_u64(&self) -> u64 {
            self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
        }
    }

    #[test]
    fn a_file_holds_a_secret_of_some_length() {
        for bytes in [&b"0123456789abcdef"[..], b" \t0123456789 bcdef\r\n\n", &[b'x'; 1024], &[0xff; 16]] {
            let secret = Secret::parse(bytes).expect("long enough");
            assert_eq!(Secret::parse(&secret.to_file()), Ok(secret));
        }
        for bytes in [&b""[..], b"0123456789abcde", b"   0123456789abcde   ", &[b'x'; 1025]] {
            assert!(Secret::parse(bytes).is_err(), "{} bytes", bytes.len());
        }
    }

    #[test]
    fn a_new_secret_is_of_all_random_bytes_and_never_shown() {
        let secret = Secret::generate(&Counter(0x100.into()));
        let text = String::from_utf8(secret.to_file().to_vec()).expect("text");
        assert_eq!(text, "0001000000000000010100000000000002010000000000000301000000000000\n");
        assert!(!format!("{secret:?}").contains("00"));
        assert_ne!(secret, Secret::generate(&Counter(0x101.into())));
    }
}
