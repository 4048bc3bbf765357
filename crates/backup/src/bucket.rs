//! A backup location in an S3-compatible object store.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use bytes::{Buf, Bytes};
use object_store::aws::{AmazonS3, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::{Error, GetOptions, MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::runtime::Runtime;

use crate::s3::{self, Credentials};

pub(crate) const SCHEME: &str = "s3://";
/// The part size of a multipart upload; one part is buffered in memory. S3 allows 10,000 parts, so very large
/// files use larger ones.
const PART_BYTES: usize = 16 << 20;
const PARTS_MAX: u64 = 9_000;

/// A blocking client for the objects under one prefix of a bucket.
pub(crate) struct Bucket {
    /// Shared by all requests, because a pooled connection belongs to the runtime that opened it.
    runtime: Arc<Runtime>,
    store: AmazonS3,
    /// A client that sends a checksum with each upload. Object Lock requires one, and some other stores
    /// reject it.
    with_checksums: AmazonS3,
    needs_checksums: AtomicBool,
    prefix: Path,
    /// `s3://BUCKET/PREFIX/`
    pub(crate) location: String,
}

/// Splits a location into the bucket and the prefix. Returns `None` if it is not an `s3://` URL.
pub(crate) fn parse(location: &str) -> anyhow::Result<Option<(&str, Path)>> {
    let Some(rest) = location.strip_prefix(SCHEME) else { return Ok(None) };
    let has_credentials = rest.split_once('@').is_some_and(|(before, _)| {
        before.split('/').next().is_some_and(|first| first.contains(':') || first == before)
    });
    ensure!(
        !has_credentials,
        "s3://BUCKET/PREFIX must not contain credentials: they are read from the environment"
    );

    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    ensure!(!bucket.is_empty(), "{location} has no bucket name: expected s3://BUCKET/PREFIX");
    // The name becomes part of a URL, where other characters could select another host. Ceph has names of the
    // form TENANT:BUCKET.
    ensure!(
        bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte)),
        "a bucket name consists of letters, digits, dots, hyphens and underscores"
    );
    let prefix = Path::parse(prefix).with_context(|| format!("{location} has an invalid prefix"))?;
    Ok(Some((bucket, prefix)))
}

impl Bucket {
    /// Returns `None` if the location is not an `s3://` URL.
    pub(crate) fn open(location: &str, credentials: Credentials) -> anyhow::Result<Option<Self>> {
        let Some((bucket, prefix)) = parse(location)? else { return Ok(None) };
        let mut builder =
            s3::builder(bucket, credentials, &s3::env_var).with_context(|| location.to_owned())?;
        let store = builder.clone().build().with_context(|| location.to_owned())?;

        if builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        let with_checksums = builder.with_credentials(store.credentials().clone()).build()?;

        let runtime = Arc::new(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
        let location = match prefix.as_ref() {
            "" => format!("{SCHEME}{bucket}/"),
            prefix => format!("{SCHEME}{bucket}/{prefix}/"),
        };
        Ok(Some(Self {
            runtime,
            store,
            with_checksums,
            needs_checksums: AtomicBool::new(false),
            prefix,
            location,
        }))
    }

    fn path(&self, file: &str) -> Path {
        self.prefix.clone().join(file)
    }

    /// Returns the name and size of each object.
    pub(crate) fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let prefix = Some(&self.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let objects =
            self.runtime.block_on(self.store.list_with_delimiter(prefix)).map_err(to_io_error)?.objects;
        Ok(objects
            .iter()
            .filter_map(|object| Some((object.location.filename()?.to_owned(), object.size)))
            .collect())
    }

    /// Starts an upload. `bytes` is the approximate maximum size of the file, which determines the part size.
    pub(crate) fn create(&self, file: &str, bytes: u64) -> BucketFile<'_> {
        let part = PART_BYTES.max(usize::try_from(bytes / PARTS_MAX).unwrap_or(usize::MAX));
        BucketFile {
            bucket: self,
            path: self.path(file),
            part_size: part,
            buffer: Vec::new(),
            bytes: 0,
            upload: None,
        }
    }

    pub(crate) fn read(&self, file: &str) -> Download {
        let runtime = self.runtime.clone();
        let file = self.path(file);
        Download { runtime, store: self.store.clone(), file, offset: 0, size: None, buffer: Bytes::new() }
    }

    pub(crate) fn remove(&self, file: &str) -> io::Result<()> {
        self.runtime.block_on(self.store.delete(&self.path(file))).map_err(to_io_error)
    }

    /// Starts an upload. If the store demands a checksum, retries with one, and sends checksums from then on.
    fn start_upload<T>(&self, upload: impl AsyncFn(&AmazonS3) -> Result<T, Error>) -> io::Result<T> {
        if !self.needs_checksums.load(Ordering::Relaxed) {
            match self.runtime.block_on(upload(&self.store)) {
                Err(error) if error.to_string().to_ascii_lowercase().contains("content-md5") => {}
                outcome => return outcome.map_err(to_io_error),
            }
            self.needs_checksums.store(true, Ordering::Relaxed);
        }
        self.runtime.block_on(upload(&self.with_checksums)).map_err(to_io_error)
    }
}

/// An upload in progress. The object becomes visible only after [`Self::finish`].
pub(crate) struct BucketFile<'a> {
    bucket: &'a Bucket,
    path: Path,
    /// The size of every part but the last. Cloudflare R2 refuses parts of different sizes.
    part_size: usize,
    buffer: Vec<u8>,
    bytes: u64,
    upload: Option<Box<dyn MultipartUpload>>,
}

impl BucketFile<'_> {
    /// Uploads the buffer as the next part. The first part starts the multipart upload.
    fn send_part(&mut self) -> io::Result<()> {
        let payload = PutPayload::from(std::mem::take(&mut self.buffer));
        if let Some(upload) = &mut self.upload {
            return self.bucket.runtime.block_on(upload.put_part(payload)).map_err(to_io_error);
        }

        self.upload = Some(self.bucket.start_upload(async |store| {
            let mut upload = store.put_multipart(&self.path).await?;
            if let Err(error) = upload.put_part(payload.clone()).await {
                let _ = upload.abort().await;
                return Err(error);
            }
            Ok(upload)
        })?);
        Ok(())
    }

    /// Completes the upload and returns the size of the object.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        if self.upload.is_some() && !self.buffer.is_empty() {
            self.send_part()?;
        }

        // A file that has not filled one part is sent in a single request.
        let whole = PutPayload::from(std::mem::take(&mut self.buffer));
        match &mut self.upload {
            Some(upload) => self.bucket.runtime.block_on(upload.complete()).map_err(to_io_error)?,
            None => self.bucket.start_upload(async |store| store.put(&self.path, whole.clone()).await)?,
        };

        // Otherwise `drop` would abort the upload.
        self.upload = None;
        Ok(self.bytes)
    }
}

impl Write for BucketFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(self.part_size - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        self.bytes += count as u64;
        if self.buffer.len() == self.part_size {
            self.send_part()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for BucketFile<'_> {
    fn drop(&mut self) {
        if let Some(upload) = &mut self.upload {
            // If the abort fails, the bucket's lifecycle rule for incomplete uploads removes the parts.
            let _ = self.bucket.runtime.block_on(upload.abort());
        }
    }
}

/// A download in progress, fetched with one range request per part.
pub(crate) struct Download {
    runtime: Arc<Runtime>,
    store: AmazonS3,
    file: Path,
    offset: u64,
    /// The size of the object, known after the first response.
    size: Option<u64>,
    buffer: Bytes,
}

impl Download {
    fn fetch(&mut self) -> object_store::Result<()> {
        let options = GetOptions::new().with_range(Some(self.offset..self.offset + PART_BYTES as u64));
        self.buffer = self.runtime.block_on(async {
            let part = self.store.get_opts(&self.file, options).await?;
            self.size = Some(part.meta.size);
            part.bytes().await
        })?;
        self.offset += self.buffer.len() as u64;
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.buffer.is_empty() && self.size.is_none_or(|bytes| self.offset < bytes) {
            match self.fetch() {
                // A range request for an empty object fails.
                Err(error) if self.offset == 0 && error.to_string().contains("416 Range Not Satisfiable") => {
                    self.size = Some(0)
                }
                fetched => fetched.map_err(to_io_error)?,
            }
        }
        let count = out.len().min(self.buffer.len());
        self.buffer.copy_to_slice(&mut out[..count]);
        Ok(count)
    }
}

fn to_io_error(error: Error) -> io::Error {
    let kind = match error {
        Error::NotFound { .. } => io::ErrorKind::NotFound,
        Error::PermissionDenied { .. } => io::ErrorKind::PermissionDenied,
        _ => io::ErrorKind::Other,
    };

    let mut text = summarize_error(&error.to_string());
    // The library's message omits the root cause, such as an untrusted certificate.
    let cause = std::iter::successors(std::error::Error::source(&error), |cause| cause.source()).last();
    if let Some(cause) =
        cause.map(|cause| summarize_error(&cause.to_string())).filter(|cause| !text.contains(cause))
    {
        text = format!("{text}: {cause}");
    }
    io::Error::new(kind, text)
}

/// Reduces the error of a store to one line. Some stores return an HTML page; most return XML with a
/// `Message` element.
fn summarize_error(error: &str) -> String {
    let inside = |tag: &str| {
        let (_, rest) = error.split_once(&format!("<{tag}>"))?;
        Some(rest.split_once('<')?.0.trim().to_owned())
    };
    let text = error.split('<').next().unwrap_or_default();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = text.trim_end_matches([' ', ':']);
    match inside("Message").or_else(|| inside("Code")) {
        Some(message) => format!("{text}: {message}"),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_page_is_reduced_to_one_line() {
        let page = "in 7ms  - status code: 500: <!DOCTYPE HTML>\n<html>\n</html>\n: again <html>";
        assert_eq!(summarize_error(page), "in 7ms - status code: 500");
        let said = "status 403: <?xml version=\"1.0\"?>\n\
                    <Error><Code>X</Code><Message>No such key.</Message></Error>";
        assert_eq!(summarize_error(said), "status 403: No such key.");
        assert_eq!(summarize_error("timed out"), "timed out");
    }

    #[test]
    fn a_location_needs_a_bucket() {
        assert!(Bucket::open("/backups", Credentials::Environment).unwrap().is_none());
        assert!(
            Bucket::open("s3://", Credentials::Environment).err().unwrap().to_string().contains("no bucket")
        );
    }
}
