//! Applies the format levels to sessions: I22 (new formats reach only prepared nodes).
//!
//! The handshake already refuses an older node, but the level can rise during a handshake or after it. The gate
//! therefore checks and registers each session with a node under one lock, and checks it again when the level rises.
//!
//! An older client stays connected, but cannot request item records, which it would take for corrupt ones.

use parking_lot::Mutex;
use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatMismatch, SessionFormats};
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, PinAction, SnapshotRequest, decode_control};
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
        self.0.lock().formats.prepared()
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
        let mut state = self.0.lock();
        state.formats.check_new_session(session).inspect_err(|mismatch| close(peer, *mismatch))?;
        // Closed sessions go only when the list is full, so that thousands of handshakes do not each scan it.
        if state.sessions.len() == state.sessions.capacity() {
            state.sessions.retain(|(peer, _)| peer.upgrade().is_some());
        }
        state.sessions.push((peer.downgrade(), session));
        Ok(())
    }

    /// Refuses a request that leads to item records, if its sender supports only the formats up to `supported`.
    ///
    /// A record cannot be converted, because a backup would then have the deleted attributes of records.
    pub(crate) fn check_request(&self, supported: FormatLevel, frame: &Frame) -> Result<(), Failure> {
        if !matches!(frame.kind(), Some(Kind::Snapshot | Kind::Inspect)) {
            return Ok(());
        }
        // Another member may be enabled already.
        let level = self.prepared_level();
        if supported >= level {
            return Ok(());
        }
        let code = match frame.kind().filter(|kind| *kind == Kind::Snapshot) {
            None => FailureCode::Unsupported,
            Some(_) => match decode_control(&frame.body, "snapshot") {
                // After any other code, `backup create` of 0.5.0 copies live data instead.
                Ok(SnapshotRequest::Take(_)) => FailureCode::NotAllowed,
                // After a denial, a backup that is already running leaves out the DynamoDB tables.
                Ok(SnapshotRequest::Pin { action: PinAction::Read(_), .. }) => FailureCode::Unsupported,
                _ => return Ok(()),
            },
        };
        let message = format!(
            "the cluster stores items at format level {level}, which this version cannot decode; upgrade this command"
        );
        Err(Failure::new(code, message))
    }

    /// Adopts levels that have been persisted, and closes the sessions that they rule out.
    pub(crate) fn set_formats(&self, formats: ClusterFormats) {
        let mut state = self.0.lock();
        let before = std::mem::replace(&mut state.formats, formats);
        for (peer, session) in &state.sessions {
            if let Err(mismatch) = formats.check_open_session(before, *session)
                && let Some(peer) = peer.upgrade()
            {
                close(&peer, mismatch);
            }
        }
    }
}

fn close(peer: &Peer, mismatch: FormatMismatch) {
    peer.close(CloseCode::HelloMismatch, &mismatch.to_string());
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_protocol::ring::LayoutId;
    use quorate_protocol::types::{NodeId, PartitionId};
    use quorate_protocol::wire::{Header, PinAddress, PinToken, SnapshotClass, encode_control};

    use super::*;

    #[test]
    fn older_client_gets_no_item_records_once_the_level_has_risen() {
        let pin = PinAddress { node: NodeId::new(1), partition: PartitionId::new(0), token: PinToken(1) };
        let use_pin = |action| encode_control(&SnapshotRequest::Pin { pin, action });
        for (kind, body, code) in [
            (
                Kind::Snapshot,
                encode_control(&SnapshotRequest::Take(SnapshotClass::Admin)),
                Some(FailureCode::NotAllowed),
            ),
            (Kind::Snapshot, use_pin(PinAction::Read(Vec::new())), Some(FailureCode::Unsupported)),
            (Kind::Snapshot, use_pin(PinAction::Drop), None),
            (Kind::Inspect, Bytes::new(), Some(FailureCode::Unsupported)),
            (Kind::Get, Bytes::new(), None),
        ] {
            let gate = FormatGate::default();
            let frame = Frame::new(Header::new(kind, 1, 0, LayoutId::default()), body);
            let refusal = |supported| gate.check_request(supported, &frame).err().map(|failure| failure.code);
            assert_eq!(refusal(FormatLevel::OLDEST), None);
            gate.set_formats(ClusterFormats::at(FormatLevel::LATEST));
            assert_eq!([FormatLevel::OLDEST, FormatLevel::LATEST].map(refusal), [code, None], "{kind:?}");
        }
    }
}
