//! Applies the format levels to sessions: I22 (new formats reach only prepared nodes).
//!
//! The handshake already refuses an older node, but the level can rise during a handshake or after it. The gate
//! therefore checks and registers each session with a node under one lock, and checks it again when the level rises.

use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatMismatch, SessionFormats};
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
        // Closed sessions go only when the list is full, so that thousands of handshakes do not each scan it.
        if state.sessions.len() == state.sessions.capacity() {
            state.sessions.retain(|(peer, _)| peer.upgrade().is_some());
        }
        state.sessions.push((peer.downgrade(), session));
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

    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn close(peer: &Peer, mismatch: FormatMismatch) {
    peer.close(CloseCode::HelloMismatch, &mismatch.to_string());
}
