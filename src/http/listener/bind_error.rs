//! Why the door cannot be opened.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::token::TokenError;

/// Why the door cannot be opened. Nothing is left behind; whose fault: the operator's.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum BindError {
    /// Somebody has the port.
    #[error(
        "cannot open the HTTP door: the TCP port {address} ({field}) is in use; `ss -ltnp` names the program, maybe \
         another node: stop it, or choose another port in {field}"
    )]
    PortInUse { address: SocketAddr, field: &'static str },
    /// Another reason of the system's.
    #[error(
        "cannot open the HTTP door: cannot listen on {address} ({field}): {source}; choose an address of this machine \
         in {field}, and a port from 1024"
    )]
    Listen { address: SocketAddr, field: &'static str, source: io::Error },
    /// An address that others can reach, without TLS.
    #[error(
        "cannot open the HTTP door: {0} ([http] listen) is not loopback, and this door asks nobody who they are; use \
         127.0.0.1, or mode = \"tls\" under [http.data]"
    )]
    NotLoopback(SocketAddr),
    /// The token file.
    #[error("cannot open the HTTP door: {0}")]
    Token(#[from] TokenError),
    /// A process listens at the socket.
    #[error(
        "cannot open the HTTP door: somebody listens at the socket {0}, maybe another node; stop it, or choose another \
         path in [http.data] socket",
        path.display()
    )]
    SocketInUse { path: PathBuf },
    /// A file that is no socket.
    #[error(
        "cannot open the HTTP door: {0} is there and is no socket, so it is left alone; move it away, or choose \
         another path in [http.data] socket",
        path.display()
    )]
    NotASocket { path: PathBuf },
    /// A path that the system cannot take.
    #[error(
        "cannot open the HTTP door: the socket path {} has {bytes} bytes; the limit is {limit}; choose a shorter one \
         in [http.data] socket",
        path.display()
    )]
    SocketPathTooLong { path: PathBuf, bytes: usize, limit: usize },
    /// Another reason of the system's.
    #[error(
        "cannot open the HTTP door: cannot make the socket {}: {source}; its directory must be there and be this \
         user's to write",
        path.display()
    )]
    Socket { path: PathBuf, source: io::Error },
}
