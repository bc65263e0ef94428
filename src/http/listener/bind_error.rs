//! Errors that prevent the HTTP listeners from starting.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::token::TokenError;

/// An error binding the HTTP listeners, which the operator must fix. No socket or file is left behind.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum BindError {
    /// Another process is using the TCP port.
    #[error(
        "cannot open the HTTP door: the TCP port {address} ({field}) is in use; `ss -ltnp` names the program, maybe \
         another node: stop it, or choose another port in {field}"
    )]
    PortInUse { address: SocketAddr, field: &'static str },
    /// Binding the TCP address failed for a reason other than the port being in use.
    #[error(
        "cannot open the HTTP door: cannot listen on {address} ({field}): {source}; choose an address of this machine \
         in {field}, and a port from 1024"
    )]
    Listen { address: SocketAddr, field: &'static str, source: io::Error },
    /// The listen address is not a loopback address, but data is not served over TLS.
    #[error(
        "cannot open the HTTP door: {0} ([http] listen) is not loopback, and this door asks nobody who they are; use \
         127.0.0.1, or mode = \"tls\" under [http.data]"
    )]
    NotLoopback(SocketAddr),
    /// The bearer token file cannot be used.
    #[error("cannot open the HTTP door: {0}")]
    Token(#[from] TokenError),
    /// Another process is listening on the Unix socket.
    #[error(
        "cannot open the HTTP door: somebody listens at the socket {0}, maybe another node; stop it, or choose another \
         path in [http.data] socket",
        path.display()
    )]
    SocketInUse { path: PathBuf },
    /// The socket path is occupied by a file that is not a socket.
    #[error(
        "cannot open the HTTP door: {0} is there and is no socket, so it is left alone; move it away, or choose \
         another path in [http.data] socket",
        path.display()
    )]
    NotASocket { path: PathBuf },
    /// The path is too long for a Unix socket.
    #[error(
        "cannot open the HTTP door: the socket path {} has {bytes} bytes; the limit is {limit}; choose a shorter one \
         in [http.data] socket",
        path.display()
    )]
    SocketPathTooLong { path: PathBuf, bytes: usize, limit: usize },
    /// Creating the Unix socket failed with an I/O error.
    #[error(
        "cannot open the HTTP door: cannot make the socket {}: {source}; its directory must be there and be this \
         user's to write",
        path.display()
    )]
    Socket { path: PathBuf, source: io::Error },
}
