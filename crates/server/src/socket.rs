//! Sockets of either kind: TCP, or Unix for a proxy on the same machine.

use std::fs::Permissions;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use tokio_util::either::Either;

/// The placeholder address for both ends of a Unix socket, which have no IP address.
const UNIX_ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0));

/// A bound listener that is not registered with any runtime.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl Listener {
    /// Listens on a Unix socket. Replaces a socket file that nobody listens on, but no other file. The
    /// folder's permissions decide who may connect, since a proxy usually runs as another user.
    pub(super) fn bind_unix(path: &Path) -> io::Result<Self> {
        let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
        if is_socket && UnixStream::connect(path).is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
        {
            std::fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        std::fs::set_permissions(path, Permissions::from_mode(0o666))?;
        Ok(Self::Unix(listener))
    }

    fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => listener.accept().map(|(stream, peer)| (Stream::Tcp(stream), peer)),
            Self::Unix(listener) => listener.accept().map(|(stream, _)| (Stream::Unix(stream), UNIX_ADDRESS)),
        }
    }

    /// Registers the listener with the current runtime.
    pub(super) fn register(self) -> io::Result<RegisteredListener> {
        match self {
            Self::Tcp(listener) => {
                listener.set_nonblocking(true)?;
                tokio::net::TcpListener::from_std(listener).map(RegisteredListener::Tcp)
            }
            Self::Unix(listener) => {
                listener.set_nonblocking(true)?;
                tokio::net::UnixListener::from_std(listener).map(RegisteredListener::Unix)
            }
        }
    }
}

/// A listener that is registered with a tokio runtime.
#[derive(Debug)]
pub(super) enum RegisteredListener {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

impl RegisteredListener {
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Unix(_) => Ok(UNIX_ADDRESS),
        }
    }

    /// Closes the listener, and returns up to `most` connections of its backlog, which closing would
    /// otherwise reset.
    pub fn close(self, most: usize) -> io::Result<Vec<(Stream, SocketAddr)>> {
        // The runtime may not have seen these connections yet, so accept them directly from the kernel.
        let listener = match self {
            Self::Tcp(listener) => Listener::Tcp(listener.into_std()?),
            Self::Unix(listener) => Listener::Unix(listener.into_std()?),
        };
        let waiting = std::iter::from_fn(|| listener.accept().ok()).take(most);
        Ok(waiting.filter(|(stream, _)| stream.configure().is_ok()).collect())
    }

    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Ok((Stream::Tcp(stream.into_std()?), peer))
            }
            Self::Unix(listener) => Ok((Stream::Unix(listener.accept().await?.0.into_std()?), UNIX_ADDRESS)),
        }
    }
}

/// A connection that is not registered with any runtime, so that a worker's runtime can take it.
#[derive(Debug)]
pub(super) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Stream {
    /// Gives the stream the socket options of one that [`RegisteredListener::accept`] returns.
    fn configure(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_nonblocking(true).and(stream.set_nodelay(true)),
            Self::Unix(stream) => stream.set_nonblocking(true),
        }
    }

    pub fn register(self) -> io::Result<Either<tokio::net::TcpStream, tokio::net::UnixStream>> {
        match self {
            Self::Tcp(stream) => tokio::net::TcpStream::from_std(stream).map(Either::Left),
            Self::Unix(stream) => tokio::net::UnixStream::from_std(stream).map(Either::Right),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_abandoned_socket_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let (socket, file) = (folder.path().join("socket"), folder.path().join("file"));
        let first = Listener::bind_unix(&socket).unwrap();
        assert_eq!(Listener::bind_unix(&socket).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        Listener::bind_unix(&socket).unwrap();
        std::fs::write(&file, "data").unwrap();
        Listener::bind_unix(&file).unwrap_err();
        assert_eq!(std::fs::read(&file).unwrap(), b"data");
    }
}
