//! Unix sockets, for clients on the same host.
#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the real env implements sockets and their files"
)]

use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixSocket, UnixStream};

use crate::net::{BoxFuture, Duplex, Listener, Stream};

/// The placeholder address of a Unix socket.
const PLACEHOLDER_ADDR: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

struct LocalListener {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

/// See [`Network::listen_unix`](crate::Network::listen_unix).
pub(super) async fn listen(path: &Path, mode: u32, backlog: u32) -> io::Result<Box<dyn Listener>> {
    remove_stale_socket(path).await?;
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    if mode != 0 {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    let inode = fs::symlink_metadata(path)?.ino();
    Ok(Box::new(LocalListener { listener: socket.listen(backlog)?, path: path.to_path_buf(), inode }))
}

/// Removes a socket file left behind by a process that has exited.
async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let taken = |why: &str| Err(io::Error::new(io::ErrorKind::AddrInUse, why));
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(found) if !found.file_type().is_socket() => taken("the path exists and is not a socket"),
        Ok(_) => match UnixStream::connect(path).await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(error),
            _ => taken("another process is listening on it"),
        },
    }
}

impl Duplex for UnixStream {
    fn reregister(&mut self) -> io::Result<()> {
        let handle = self.as_fd().try_clone_to_owned()?;
        *self = UnixStream::from_std(handle.into())?;
        Ok(())
    }
}

impl Listener for LocalListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Stream, SocketAddr)>> {
        Box::pin(async move {
            let (stream, _) = self.listener.accept().await?;
            Ok((Box::new(stream) as Stream, PLACEHOLDER_ADDR))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(PLACEHOLDER_ADDR)
    }
}

impl Drop for LocalListener {
    fn drop(&mut self) {
        // Another process may have replaced the socket file by now.
        if fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        // Dropping a std listener leaves a stale socket file.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let mut living = listen(&path, 0o600, 5).await.unwrap();
        assert_eq!(fs::symlink_metadata(&path).unwrap().mode() & 0o777, 0o600);
        let error = listen(&path, 0, 5).await.err().unwrap();
        assert!(error.to_string().contains("another process"), "{error}");
        let mut client = UnixStream::connect(&path).await.unwrap();
        client.write_all(b"x").await.unwrap();
        // The check for a live socket also made a connection.
        living.accept().await.unwrap();
        assert_eq!(living.accept().await.unwrap().0.read_u8().await.unwrap(), b'x');
        drop(living);
        assert!(!path.exists());
        fs::write(&path, b"precious").unwrap();
        assert!(listen(&path, 0, 5).await.err().unwrap().to_string().contains("not a socket"));
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }
}
