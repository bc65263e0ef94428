//! The `sd_notify(3)` protocol: datagrams of `NAME=value` lines, sent to the socket in `NOTIFY_SOCKET`.
//!
//! The `sd-notify` crate is not used, because version 0.5 does not support abstract socket names and blocks if the
//! receiver does not read. Without `NOTIFY_SOCKET`, nothing is sent.

use std::ffi::{OsStr, OsString};
use std::fmt::{Display, Write as _};
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use quorate_report::escape::escape_output;
use rustix::time::{ClockId, clock_gettime};

/// Maximum length of a `STATUS` message in characters, since `systemctl status` shows it on one line.
const STATUS_CHARACTERS_MAX: usize = 240;

/// An error in setting up systemd notifications. The node runs without them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotifyError {
    /// `NOTIFY_SOCKET` is neither an absolute path nor an abstract socket name.
    #[error(
        "invalid NOTIFY_SOCKET={}: expected an absolute path or an abstract socket name that starts with @",
        .0.display()
    )]
    Address(OsString),
    /// The sending socket cannot be created, or the destination address is invalid.
    #[error("cannot use NOTIFY_SOCKET={}: {source}", address.display())]
    Socket { address: OsString, source: io::Error },
}

/// A non-blocking sender of `sd_notify` messages to systemd.
#[derive(Debug)]
pub(crate) struct Notifier {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl Notifier {
    /// Creates a notifier from the value of `NOTIFY_SOCKET`: an absolute path, or `@` followed by an abstract name.
    pub(crate) fn new(address: &OsStr) -> Result<Self, NotifyError> {
        let failed = |source| NotifyError::Socket { address: address.to_owned(), source };
        let target = match address.as_bytes() {
            [b'/', ..] => SocketAddr::from_pathname(Path::new(address)),
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
            _ => return Err(NotifyError::Address(address.to_owned())),
        };
        let socket = UnixDatagram::unbound().map_err(failed)?;
        // A stalled receiver must not block the node. Messages that do not fit are dropped, and periodic ones recur.
        socket.set_nonblocking(true).map_err(failed)?;
        Ok(Self { socket, address: target.map_err(failed)? })
    }

    /// Sends a notification to systemd without blocking. Failures are only logged.
    pub(crate) fn send(&self, notification: &Notification) {
        if let Err(error) = self.socket.send_to_addr(notification.0.as_bytes(), &self.address) {
            tracing::warn!(%error, notification = %notification.0.replace('\n', " "), "failed to notify systemd");
        }
    }
}

/// The contents of one `sd_notify` datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Notification(String);

impl Notification {
    /// Returns the notification that startup or a reload is complete.
    pub(crate) fn ready() -> Self {
        Self("READY=1".to_owned())
    }

    /// Returns the notification that a reload has begun. systemd 253 and later compare its timestamp with the time of
    /// their signal.
    pub(crate) fn reloading() -> Self {
        let now = clock_gettime(ClockId::Monotonic);
        Self(format!("RELOADING=1\nMONOTONIC_USEC={}", now.tv_sec * 1_000_000 + now.tv_nsec / 1_000))
    }

    /// Returns the notification that the node is shutting down.
    pub(crate) fn stopping() -> Self {
        Self("STOPPING=1".to_owned())
    }

    /// Returns the keep-alive ping for the systemd watchdog.
    pub(crate) fn watchdog() -> Self {
        Self("WATCHDOG=1".to_owned())
    }

    /// Returns a notification that only sets the message in `systemctl status`.
    pub(crate) fn status(message: &dyn Display) -> Self {
        Self(String::new()).with_status(message)
    }

    /// Adds a message for `systemctl status`, flattened to one line and truncated.
    pub(crate) fn with_status(self, message: &dyn Display) -> Self {
        let text = escape_output(message.to_string().as_bytes()).replace('\n', " ");
        let line: String = text.chars().take(STATUS_CHARACTERS_MAX).collect();
        self.with("STATUS", &line)
    }

    /// Adds a request to extend systemd's start or stop timeout to `time` from now.
    pub(crate) fn with_extended_timeout(self, time: Duration) -> Self {
        self.with("EXTEND_TIMEOUT_USEC", &time.as_micros())
    }

    fn with(mut self, name: &str, value: &dyn Display) -> Self {
        if !self.0.is_empty() {
            self.0.push('\n');
        }
        write!(self.0, "{name}={value}").expect("writing to a String cannot fail");
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_flattened_to_one_truncated_line() {
        let notification =
            Notification::ready().with_status(&"two\nlines").with_extended_timeout(Duration::from_secs(2));
        assert_eq!(notification.0, "READY=1\nSTATUS=two lines\nEXTEND_TIMEOUT_USEC=2000000");
        let long = Notification::status(&"x".repeat(1000)).0;
        assert_eq!(long.len(), "STATUS=".len() + STATUS_CHARACTERS_MAX);
        assert!(Notification::reloading().0.starts_with("RELOADING=1\nMONOTONIC_USEC="));
    }

    #[test]
    fn only_path_and_abstract_socket_addresses_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let name = format!("quorate-notify-{}", std::process::id());
        let sockets = [
            (UnixDatagram::bind(&path).unwrap(), path.clone().into_os_string()),
            (
                UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap(),
                OsString::from(format!("@{name}")),
            ),
        ];
        for (socket, address) in sockets {
            Notifier::new(&address).unwrap().send(&Notification::watchdog());
            let mut buffer = [0; 64];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"WATCHDOG=1", "{}", address.display());
        }
        assert!(matches!(Notifier::new(OsStr::new("vsock:2:1")), Err(NotifyError::Address(_))));
    }
}
