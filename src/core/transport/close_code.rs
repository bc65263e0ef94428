//! Connection close codes, and descriptions of connection errors for operators.
//!
//! A QUIC close frame carries a code for programs and a reason that the other side can display. TLS itself sends only
//! an alert number. Certificate errors from `quorate-pki` come with their own message; other alerts are described here.

use quinn::{ConnectionError, VarInt};
use quorate_pki::tls;

use crate::settings::IDLE_TIMEOUT;

/// Maximum length of a connection close reason in bytes, so that it fits into a 1,200-byte packet.
pub const REASON_BYTES_MAX: usize = 900;

/// The application error code with which a QUIC connection is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum CloseCode {
    /// The process is stopping or no longer needs the connection.
    Done = 0,
    /// The peer is not authorized, for example because it is not a member, was removed or duplicates another node's ID.
    Unauthorized = 1,
    /// The handshake revealed incompatible protocol versions, cluster IDs or node IDs.
    HelloMismatch = 2,
    /// The peer sent a malformed or unexpected frame.
    Malformed = 3,
    /// The peer did not send or read data in time.
    TimedOut = 4,
}

impl CloseCode {
    /// Returns the code as a QUIC variable-length integer.
    #[must_use]
    pub const fn as_var_int(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }
}

/// Closes a connection with a code and a reason, which is truncated to [`REASON_BYTES_MAX`] and shown by the peer.
pub fn close(connection: &quinn::Connection, code: CloseCode, reason: &str) {
    let end = reason.floor_char_boundary(REASON_BYTES_MAX);
    connection.close(code.as_var_int(), &reason.as_bytes()[..end]);
}

/// Describes a connection error for an operator, with a remedy where there is one.
#[must_use]
pub fn describe_close(error: &ConnectionError) -> String {
    match error {
        ConnectionError::ApplicationClosed(close) if close.reason.is_empty() => {
            format!("the peer closed the session (code {})", close.error_code)
        }
        ConnectionError::ApplicationClosed(close) => {
            format!("the peer closed the session: {}", String::from_utf8_lossy(&close.reason))
        }
        ConnectionError::ConnectionClosed(close) => match tls_alert(u64::from(close.error_code)) {
            Some(alert) if !has_pki_message(&close.reason) => {
                format!("rejected by the peer: {}", describe_alert(alert))
            }
            // QUIC omits the application's reason during the handshake (RFC 9000, 10.2.3).
            _ if close.error_code == quinn::TransportErrorCode::APPLICATION_ERROR => {
                "the peer closed the connection during the handshake; it may be stopping or not yet a member".to_owned()
            }
            _ if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED => {
                "connection refused: the peer is starting, is stopping or has too many connections".to_owned()
            }
            _ => tls::describe_close(error),
        },
        ConnectionError::TransportError(transport_error) => match tls_alert(u64::from(transport_error.code)) {
            Some(alert) if !has_pki_message(transport_error.reason.as_bytes()) => {
                format!("rejected the peer: {} ({})", describe_alert(alert), transport_error.reason)
            }
            _ => tls::describe_close(error),
        },
        ConnectionError::Reset => "connection reset: the peer has restarted".to_owned(),
        ConnectionError::TimedOut => {
            format!("connection timed out: no packets from the peer for {} s", IDLE_TIMEOUT.as_secs())
        }
        ConnectionError::LocallyClosed => "the connection was closed locally".to_owned(),
        ConnectionError::VersionMismatch => "the peer does not support QUIC version 1".to_owned(),
        ConnectionError::CidsExhausted => "the local QUIC endpoint has run out of connection IDs".to_owned(),
    }
}

/// Extracts the TLS alert from a QUIC error code (RFC 9001, 4.8).
fn tls_alert(code: u64) -> Option<u8> {
    code.checked_sub(0x100).and_then(|alert| u8::try_from(alert).ok())
}

/// Returns whether a close reason contains a certificate error message from `quorate-pki`.
fn has_pki_message(reason: &[u8]) -> bool {
    String::from_utf8_lossy(reason).contains("other error: ")
}

/// Describes a TLS alert (RFC 8446, 6.2; RFC 7301 for alert 120).
fn describe_alert(alert: u8) -> String {
    let text = match alert {
        40 => "no common TLS settings, or the certificate was not accepted",
        42 | 43 => "the certificate is corrupt or of an unsupported type",
        44 => "the certificate was revoked",
        45 => "the certificate has expired or is not valid yet; issue a new one, and check both clocks",
        46 => "the certificate is not acceptable",
        48 => "the certificate is not signed by a trusted CA; both ends need the same ca.crt",
        49 => "the certificate is valid, but access is denied",
        51 => "invalid handshake signature; the key does not match the certificate",
        70 => "TLS 1.3 is required",
        80 => "internal TLS error",
        116 => "no certificate was presented; mutual TLS is required",
        120 => "incompatible application protocol or major version; check the address and the port",
        other => return format!("TLS alert {other}"),
    };
    text.to_owned()
}
