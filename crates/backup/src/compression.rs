//! Compression (zstd) and optional encryption (age) of backup files.
//!
//! Both are standard formats with their own tools, so a backup can be unpacked without Quorate.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::rc::Rc;
use std::str::FromStr;

use age::stream::StreamWriter;
use age::{Decryptor, Encryptor, IdentityFile, Recipient};
use anyhow::{Context, bail, ensure};
use quorate_keyspace::command::admission::has_age_secret_key;
use quorate_replica::backup::log_archive::Packing;
use sha2::{Digest, Sha256};

/// The zstd level. Level 1 keeps up with a disk and leaves the CPU to clients.
const ZSTD_LEVEL: i32 = 1;
const DAMAGED: &str = "it is damaged: take another copy of it";

/// Checks a value of `backup-encrypt-to`.
///
/// # Errors
/// If it has anything but public keys. The error does not quote the value.
pub fn check_recipients(keys: &str) -> anyhow::Result<()> {
    Recipients::parse_list(keys).map(drop)
}

/// The age public keys that backups are encrypted for, and their fingerprint. Without keys, backups are not
/// encrypted.
#[derive(Default)]
pub(crate) struct Recipients {
    keys: Vec<Box<dyn Recipient + Send + Sync>>,
    fingerprint: Option<String>,
}

impl Recipients {
    /// Parses the value of `backup-encrypt-to`.
    pub(crate) fn parse_list(keys: &str) -> anyhow::Result<Self> {
        Self::parse(keys.split([' ', ',']).filter(|key| !key.is_empty()))
    }

    /// Parses public keys of the form `age1…`. An error quotes no key, because it may be a secret one.
    pub(crate) fn parse<'a>(keys: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Self> {
        let mut recipients: Vec<Box<dyn Recipient + Send + Sync>> = Vec::new();
        let mut digest = Sha256::new();
        // The fingerprint must not depend on the order of the keys, because a change starts a new base
        // backup.
        let keys = BTreeSet::from_iter(keys);
        ensure!(
            !keys.iter().any(|key| has_age_secret_key(key.as_bytes())),
            "that is a secret key, which only a restore needs: give the public key, which starts with age1"
        );
        for key in keys {
            digest.update(key);
            #[allow(deprecated, reason = "X25519 is the key type in common use")]
            if let Ok(reader) = age::x25519::Recipient::from_str(key) {
                recipients.push(Box::new(reader));
            } else if let Ok(reader) = age::pq::Recipient::from_str(key) {
                recipients.push(Box::new(reader));
            } else {
                bail!(
                    "a key is not an age public key (age1…), or is incomplete: generate a key pair with \
                     `age-keygen -o KEY`"
                );
            }
        }

        let fingerprint = hex::encode(&digest.finalize()[..8]);
        let fingerprint = (!recipients.is_empty()).then_some(fingerprint);
        Ok(Self { keys: recipients, fingerprint })
    }

    /// Identifies the set of keys. `None` if it is empty.
    pub(crate) fn fingerprint(&self) -> Option<&str> {
        self.fingerprint.as_deref()
    }

    /// The format of the files that [`Self::pack`] writes.
    pub(crate) fn packing(&self) -> Packing {
        Packing { zstd: true, age: !self.keys.is_empty() }
    }

    /// Wraps `out` in a writer that compresses and, if there are keys, encrypts.
    pub(crate) fn pack<W: Write>(&self, out: W) -> io::Result<Packer<W>> {
        let recipients = self.keys.iter().map(|reader| &**reader as &dyn Recipient);
        let sealed = match self.keys.is_empty() {
            true => Output::Plain(out),
            false => Output::Age(
                Encryptor::with_recipients(recipients).map_err(io::Error::other)?.wrap_output(out)?,
            ),
        };
        Ok(Packer(zstd::Encoder::new(sealed, ZSTD_LEVEL)?))
    }
}

/// A compressing and optionally encrypting writer. Its output is readable only after [`Self::finish`].
pub(crate) struct Packer<W: Write>(zstd::Encoder<'static, Output<W>>);

impl<W: Write> Packer<W> {
    pub(crate) fn finish(self) -> io::Result<W> {
        match self.0.finish()? {
            Output::Plain(out) => Ok(out),
            Output::Age(out) => out.finish(),
        }
    }
}

impl<W: Write> Write for Packer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

enum Output<W: Write> {
    Plain(W),
    Age(StreamWriter<W>),
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(bytes),
            Self::Age(out) => out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(out) => out.flush(),
            Self::Age(out) => out.flush(),
        }
    }
}

/// Returns a reader that decrypts `packed`. `keys` are the paths of age identity files.
fn decrypt(packed: impl Read + 'static, keys: &[PathBuf]) -> anyhow::Result<Box<dyn Read>> {
    ensure!(!keys.is_empty(), "it is encrypted: give the file with its secret key (--identity)");
    let mut identities = Vec::new();
    for path in keys {
        let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let without_byte_order_mark = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
        let found = IdentityFile::from_buffer(without_byte_order_mark)
            .and_then(|keys| keys.into_identities().map_err(io::Error::other))
            .with_context(|| format!("{} contains no age secret keys", path.display()))?;
        identities.extend(found);
    }

    let identities = identities.iter().map(|key| &**key as &dyn age::Identity);
    let files: Vec<_> = keys.iter().map(|path| path.display().to_string()).collect();
    let opened = Decryptor::new(packed).context(DAMAGED)?.decrypt(identities);
    Ok(Box::new(opened.with_context(|| format!("no key in {} decrypts it", files.join(" or ")))?))
}

/// A reader that keeps its error, which the decoders do not distinguish from damage.
struct Download<R> {
    reader: R,
    failure: Rc<Cell<Option<io::Error>>>,
}

impl<R: Read> Read for Download<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader.read(buffer).map_err(|error| {
            let kind = error.kind();
            if kind != io::ErrorKind::Interrupted {
                self.failure.set(Some(error));
            }
            kind.into()
        })
    }
}

/// Decrypts and decompresses `packed` into `out`. `keys` are the paths of age identity files.
pub(crate) fn unpack(
    packed: impl Read + 'static,
    packing: Packing,
    keys: &[PathBuf],
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let failure = Rc::new(Cell::new(None));
    let download = Download { reader: packed, failure: Rc::clone(&failure) };
    decode(download, packing, keys, out).map_err(|error| match failure.take() {
        Some(failure) => anyhow::Error::from(failure).context("it cannot be read"),
        None => error,
    })
}

fn decode(
    packed: impl Read + 'static,
    packing: Packing,
    keys: &[PathBuf],
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let open = if packing.age { decrypt(packed, keys)? } else { Box::new(packed) };
    let mut open: Box<dyn Read> = if packing.zstd { Box::new(zstd::Decoder::new(open)?) } else { open };
    match io::copy(&mut open, out) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            Err(error).context("not enough space in TMPDIR to unpack it")
        }
        copied => copied.map(drop).context(DAMAGED),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use age::secrecy::ExposeSecret;

    use super::*;

    fn packed(recipients: &Recipients, bytes: &[u8]) -> Vec<u8> {
        let mut packer = recipients.pack(Vec::new()).unwrap();
        packer.write_all(bytes).unwrap();
        packer.finish().unwrap()
    }

    #[test]
    #[allow(
        clippy::disallowed_methods,
        deprecated,
        reason = "the test writes identity files with X25519 keys, the type in common use"
    )]
    fn decryption_needs_the_secret_key() {
        let (key, other) = (age::x25519::Identity::generate(), age::x25519::Identity::generate());
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, key: &age::x25519::Identity| {
            let path = dir.path().join(name);
            // With a byte order mark and CRLF, as a Windows editor saves it.
            std::fs::write(&path, format!("\u{feff}# mine\r\n{}\r\n", key.to_string().expose_secret()))
                .unwrap();
            path
        };
        let (keys, others) = ([write("others", &other), write("keys", &key)], [write("others", &other)]);
        let recipients = Recipients::parse([key.to_public().to_string().as_str()]).unwrap();
        let secret = packed(&recipients, b"a snapshot");
        let read = |keys: &[PathBuf], bytes: &[u8]| {
            let mut out = tempfile::NamedTempFile::new().unwrap();
            unpack(Cursor::new(bytes.to_vec()), recipients.packing(), keys, out.as_file_mut())
                .map(|()| std::fs::read(out.path()).unwrap())
        };
        assert_eq!(read(&keys, &secret).unwrap(), b"a snapshot");
        assert!(read(&others, &secret).unwrap_err().to_string().contains("no key in"));
        assert!(read(&[], &secret).unwrap_err().to_string().contains("--identity"));
        assert!(read(&keys, &secret[..secret.len() - 1]).is_err(), "cut");
        let message = Recipients::parse([key.to_string().expose_secret()]).err().unwrap().to_string();
        assert!(
            message.contains("secret key") && !message.contains(key.to_string().expose_secret()),
            "{message}"
        );
        let public = key.to_public().to_string();
        assert!(check_recipients(&format!("{public}, {public}")).is_ok() && check_recipients("").is_ok());
        let truncated = &public[..public.len() - 1];
        assert!(!check_recipients(truncated).unwrap_err().to_string().contains(truncated));
    }

    #[test]
    fn a_failed_download_is_not_reported_as_damage() {
        struct Unavailable;
        impl Read for Unavailable {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::Error::other("503"))
            }
        }
        let error = unpack(Unavailable, Recipients::default().packing(), &[], &mut Vec::new()).unwrap_err();
        assert_eq!(format!("{error:#}"), "it cannot be read: 503");
    }

    #[test]
    fn what_is_only_compressed_needs_no_key() {
        let recipients = Recipients::default();
        assert_eq!(recipients.packing(), Packing { zstd: true, age: false });
        let mut out = tempfile::tempfile().unwrap();
        let small = packed(&recipients, &[7; 100_000]);
        assert!(small.len() < 1000);
        unpack(Cursor::new(small), recipients.packing(), &[], &mut out).unwrap();
        assert_eq!(out.metadata().unwrap().len(), 100_000);
    }
}
