//! Listeners without TLS, on TCP or a Unix socket. The server's configuration decides which addresses are safe.
//!
//! A Unix socket has mode 0600 and is removed when its listener is dropped.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream as ProbeStream;
use std::path::{Path, PathBuf};

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;

use crate::accept::Listener;
use crate::socket::{BindError, bind_tcp};

/// A listener for HTTP/2 without TLS.
#[derive(Debug)]
pub struct PlainListener(SocketKind);

#[derive(Debug)]
enum SocketKind {
    Tcp(TcpListener),
    Unix { listener: UnixListener, path: PathBuf },
}

impl PlainListener {
    /// Listens on a TCP address. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub fn tcp(address: SocketAddr) -> Result<Self, BindError> {
        let listener = TcpListener::from_std(bind_tcp(address)?)
            .map_err(|source| BindError::new("TCP", address, source))?;
        Ok(Self(SocketKind::Tcp(listener)))
    }

    /// Listens on a Unix socket that only this user can access, replacing a stale socket file. Must be called
    /// within a tokio runtime.
    ///
    /// # Errors
    /// If another server listens there, the path is not a socket, or the socket cannot be created.
    pub fn unix(path: &Path) -> Result<Self, BindError> {
        let bind_error = |source| BindError::Unix { path: path.to_owned(), source };
        let bind = || {
            match fs::symlink_metadata(path) {
                Ok(metadata) if metadata.file_type().is_socket() => {
                    if ProbeStream::connect(path).is_ok() {
                        return Err(io::Error::new(
                            io::ErrorKind::AddrInUse,
                            "another server listens there; stop it, or choose another path",
                        ));
                    }
                    fs::remove_file(path)?;
                }
                Ok(_) => {
                    return Err(io::Error::new(
                        io::ErrorKind::AlreadyExists,
                        "the path exists and is not a socket; choose another one",
                    ));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            let listener = UnixListener::bind(path)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
            Ok(listener)
        };
        let listener = bind().map_err(bind_error)?;
        Ok(Self(SocketKind::Unix { listener, path: path.to_owned() }))
    }

    /// The address of a TCP listener; `None` for a unix socket.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        match &self.0 {
            SocketKind::Tcp(listener) => listener.local_addr().ok(),
            SocketKind::Unix { .. } => None,
        }
    }
}

impl Listener for PlainListener {
    type Stream = Either<TcpStream, UnixStream>;

    async fn next_connection(&self) -> io::Result<(Self::Stream, Option<SocketAddr>)> {
        match &self.0 {
            SocketKind::Tcp(listener) => {
                let (stream, address) = listener.next_connection().await?;
                Ok((Either::Left(stream), address))
            }
            SocketKind::Unix { listener, .. } => {
                let (stream, _) = listener.accept().await?;
                Ok((Either::Right(stream), None))
            }
        }
    }
}

impl Drop for PlainListener {
    fn drop(&mut self) {
        if let SocketKind::Unix { path, .. } = &self.0 {
            // If this fails, the next server replaces the stale file.
            let _ = fs::remove_file(path);
        }
    }
}
