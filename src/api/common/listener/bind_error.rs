//! Errors that prevent the HTTP listeners from starting.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// An error binding the HTTP listeners, which the operator must fix. No socket or file is left behind.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum BindError {
    /// Another process is using the TCP port.
    #[error(
        "cannot start the HTTP listener: the TCP port {address} ({field}) is in use; stop the other process (`ss \
         -ltnp` shows it) or choose another port in {field}"
    )]
    PortInUse { address: SocketAddr, field: &'static str },
    /// Binding the TCP address failed for a reason other than the port being in use.
    #[error(
        "cannot start the HTTP listener: cannot listen on {address} ({field}): {source}; set {field} to an address \
         of this machine and a port of at least 1024"
    )]
    Listen { address: SocketAddr, field: &'static str, source: io::Error },
    /// Another process is listening on the Unix socket.
    #[error(
        "cannot start the HTTP listener: socket {0} is in use; stop the other process or change {field}",
        path.display()
    )]
    SocketInUse { path: PathBuf, field: &'static str },
    /// The socket path is occupied by a file that is not a socket.
    #[error(
        "cannot start the HTTP listener: {0} already exists and is not a socket; move it or change {field}",
        path.display()
    )]
    NotASocket { path: PathBuf, field: &'static str },
    /// The path is too long for a Unix socket.
    #[error(
        "cannot start the HTTP listener: the socket path {} has {bytes} bytes; the limit is {limit}; choose a \
         shorter {field}",
        path.display()
    )]
    SocketPathTooLong { path: PathBuf, bytes: usize, limit: usize, field: &'static str },
    /// Creating the Unix socket failed with an I/O error.
    #[error(
        "cannot start the HTTP listener: failed to create the socket {}: {source}; its directory must exist and be \
         writable by this user",
        path.display()
    )]
    Socket { path: PathBuf, source: io::Error },
}
