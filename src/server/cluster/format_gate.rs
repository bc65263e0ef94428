//! Applies the format levels to sessions: I22 (new formats reach only prepared nodes).
//!
//! The handshake already refuses an older node, but the level can rise during a handshake or after it. The gate
//! therefore checks and registers each session with a node under one lock, and checks it again when the level rises.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_protocol::access::{Resource, TableOperation};
use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatMismatch, SessionFormats};
use quorate_protocol::types::{Address, Consistency};
use quorate_protocol::version::ItemHeader;
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    Body as _, Failure, FailureCode, Frame, GetRequest, InspectReply, InspectResult, Kind, PROTOCOL_VERSION,
    PutRequest, RangeRequest,
};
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

/// Adapts the R or W of a client of release 0.3, which computes majorities from an N that may have changed since.
///
/// The number is capped at N. A strict request gets at least a majority, and exactly one for the chunks of objects.
pub(crate) fn adapt_level2_quorum(view: &View, frame: &mut Frame) {
    let adapt = |address: &Address, requested: Consistency| {
        let count = requested.required.min(view.replicas());
        let is_majority = count <= view.replicas() / 2 + 1 || address.table().is_model_table();
        let is_raised = count > 0 && !requested.is_sloppy() && is_majority;
        requested.with_required(if is_raised { Consistency::MAJORITY } else { count })
    };
    if view.formats.enabled() < FormatLevel::V3 {
        return;
    }
    let body = frame.body.clone();
    let adapted = match frame.kind() {
        Some(Kind::Get) => GetRequest::decode(body)
            .map(|it| GetRequest { consistency: adapt(&it.address, it.consistency), ..it }.to_body()),
        Some(Kind::Put) => PutRequest::decode(body)
            .map(|it| PutRequest { consistency: adapt(&it.address, it.consistency), ..it }.to_body()),
        Some(Kind::Range) => RangeRequest::decode(body)
            .map(|it| RangeRequest { consistency: adapt(&it.first, it.consistency), ..it }.to_body()),
        _ => return,
    };
    // The shard reports a malformed request.
    if let Ok(body) = adapted {
        frame.body = body;
    }
}

/// Encodes a shard's reply to an `Inspect` request for a client of release 0.3, which cannot decode touch counts.
pub(crate) fn level2_inspect_reply(mut frame: Frame) -> Bytes {
    if frame.kind() == Some(Kind::InspectReply) {
        let mut reply = InspectReply::decode(frame.body).expect("a local shard encoded the reply");
        if let InspectResult::Header(header) = &reply.result {
            reply.result = ItemHeader::without_touch_counts(header)
                .map_or_else(|error| InspectResult::Unreadable(error.to_string()), InspectResult::Header);
        }
        frame.body = reply.to_body();
    }
    frame.to_bytes()
}

fn close(peer: &Peer, mismatch: FormatMismatch) {
    peer.close(CloseCode::HelloMismatch, &mismatch.to_string());
}
