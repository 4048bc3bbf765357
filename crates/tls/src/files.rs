//! Reads certificate and key files: DER, or PEM in UTF-8 or UTF-16 with any line endings.
#![allow(clippy::disallowed_methods, reason = "the operator's files are not data of the node")]

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The maximum size of a certificate or key file.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The first byte of a DER sequence.
const DER: u8 = 0x30;

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let describe = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
    let length = std::fs::metadata(path).map_err(describe)?.len();
    if length > FILE_BYTES_MAX {
        return Err(format!(
            "{} has {length} bytes: a certificate or key has at most 16 MiB",
            path.display()
        ));
    }
    std::fs::read(path).map_err(describe).map(decode_text)
}

/// Converts UTF-16 to UTF-8 and strips a byte order mark. Windows editors save text in both ways.
fn decode_text(file: Vec<u8>) -> Vec<u8> {
    let wide = |of: fn([u8; 2]) -> u16| -> Vec<u8> {
        let letters: Vec<u16> = file[2..].as_chunks::<2>().0.iter().map(|pair| of(*pair)).collect();
        String::from_utf16_lossy(&letters).into_bytes()
    };
    match file.as_slice() {
        [0xff, 0xfe, ..] => wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] => wide(u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] => text.to_vec(),
        _ => file,
    }
}

/// Starts each PEM section on its own line. If `cat` appends a file to one without a final newline, or a file
/// with a byte order mark, the parser would skip a section.
fn separate_sections(pem: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(pem).replace("-----BEGIN ", "\n-----BEGIN ").replace('\u{feff}', "").into_bytes()
}

/// The certificates in a file.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = read(path)?;
    if bytes.first() == Some(&DER) {
        return Ok(vec![bytes.into()]);
    }
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&separate_sections(&bytes)).collect();
    let found = found.map_err(|error| format!("{}: {error}", path.display()))?;
    match found.is_empty() {
        true => Err(format!("{} holds no certificate", path.display())),
        false => Ok(found),
    }
}

/// The private key in a file.
pub(crate) fn key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let bytes = read(path)?;
    if bytes.first() == Some(&DER) {
        return PrivateKeyDer::try_from(bytes).map_err(|why| format!("{}: {why}", path.display()));
    }
    let has = |text: &[u8]| contains_bytes(&bytes, text);
    if has(b"ENCRYPTED") {
        return Err(format!(
            "the key in {} has a password: `openssl pkey -in KEY -out NEW` writes it without one",
            path.display()
        ));
    }
    PrivateKeyDer::from_pem_slice(&separate_sections(&bytes))
        .map_err(|_| format!("{} holds no key", path.display()))
}

fn contains_bytes(bytes: &[u8], text: &[u8]) -> bool {
    bytes.windows(text.len()).any(|window| window == text)
}

/// The files in a directory, sorted by name.
pub(crate) fn list_files(path: &Path) -> Result<Vec<PathBuf>, String> {
    let describe = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
    let entries: Result<Vec<_>, _> = std::fs::read_dir(path).map_err(describe)?.collect();
    let mut files: Vec<PathBuf> = entries.map_err(describe)?.into_iter().map(|entry| entry.path()).collect();
    files.retain(|file| file.is_file());
    files.sort();
    Ok(files)
}

/// Detects a change of a file: its inode, its size and its ctime (seconds and nanoseconds). Unlike the mtime,
/// the ctime also shows that an unreadable file has got another owner or mode.
pub(crate) type FileStamp = (u64, u64, i64, i64);

/// The current stamp of a file, or `None` if it does not exist.
pub(crate) fn file_stamp(path: &Path) -> Option<FileStamp> {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec()))
}
