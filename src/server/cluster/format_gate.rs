//! Applies the format levels to sessions: I22 (new formats reach only prepared nodes).
//!
//! The handshake already refuses an older node, but the level can rise during a handshake or after it. The gate
//! therefore checks and registers each session with a node under one lock, and checks it again when the level rises.

use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_protocol::access::{Resource, TableOperation};
use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatMismatch, SessionFormats};
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, PROTOCOL_VERSION};
use quorate_transport::{CloseCode, ConnectionPurpose, Peer, WeakPeer};

/// The format levels in effect for sessions, and this node's incoming and outgoing sessions with other nodes.
#[derive(Debug, Default)]
pub(crate) struct FormatGate(Mutex<GateState>);

#[derive(Debug, Default)]
struct GateState {
    formats: ClusterFormats,
    sessions: Vec<(WeakPeer, SessionFormats)>,
}

impl FormatGate {
    pub(crate) fn prepared_level(&self) -> FormatLevel {
        self.lock().formats.prepared()
    }

    /// Admits a session that has completed its handshake, or closes it with the reason. Clients are always admitted.
    pub(crate) fn admit(&self, peer: &Peer, purpose: ConnectionPurpose) -> Result<(), FormatMismatch> {
        if peer.node().is_none() {
            return Ok(());
        }
        let session = SessionFormats {
            supported: peer.hello().supported_level(),
            prepared: FormatLevel::of_protocol(peer.hello().version_min),
            is_data: purpose != ConnectionPurpose::Control,
        };
        let mut state = self.lock();
        state.formats.check_new_session(session).inspect_err(|mismatch| close(peer, *mismatch))?;
        if state.formats.prepared() < FormatLevel::LATEST {
            state.sessions.retain(|(peer, _)| peer.upgrade().is_some());
            state.sessions.push((peer.downgrade(), session));
        }
        Ok(())
    }

    /// Adopts levels that have been persisted, and closes the sessions that they rule out.
    pub(crate) fn set_formats(&self, formats: ClusterFormats) {
        let mut state = self.lock();
        let before = std::mem::replace(&mut state.formats, formats);
        for (peer, session) in &state.sessions {
            if let Err(mismatch) = formats.check_open_session(before, *session)
                && let Some(peer) = peer.upgrade()
            {
                close(&peer, mismatch);
            }
        }
    }

    /// Refuses a scan of all tables to a client below the prepared level. Such a client may skip internal tables
    /// that it does not know, so its backups would be incomplete without any error.
    pub(crate) fn check_request(&self, peer: &Peer, frame: &Frame) -> Result<(), Failure> {
        if peer.version() == PROTOCOL_VERSION || frame.kind() != Some(Kind::Scan) {
            return Ok(());
        }
        let level = self.prepared_level();
        let scans_all = matches!(TableOperation::Scan.required_access(&frame.body), Some((Resource::Everything, _)));
        if scans_all && peer.hello().supported_level() < level {
            let message = format!(
                "this client is too old to scan all tables at format level {level}; upgrade it to quorate {} or later",
                level.release()
            );
            return Err(Failure::new(FailureCode::Unsupported, message));
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn close(peer: &Peer, mismatch: FormatMismatch) {
    peer.close(CloseCode::HelloMismatch, &mismatch.to_string());
}
