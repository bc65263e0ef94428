//! Access control for QUIC frames, on both the shard ports and the control port.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::objects::require_known;
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Resource, TableOperation};
use quorate_protocol::register::Change;
use quorate_protocol::ring::Tables;
use quorate_protocol::types::TableOwner;
use quorate_protocol::wire::{
    AccessRule, Failure, FailureCode, Frame, Kind, UpdateRequest, WireError, decode_usage_reply,
};
use quorate_transport::{FrameSender, Peer};
use tokio::sync::oneshot;

use super::AccessControl;
use crate::shard::driver::send_reply;

/// Rejects an update that would store a value on which every later backup fails. A delete is allowed.
fn reject_unknown_item(frame: &Frame) -> Result<(), Failure> {
    match UpdateRequest::decode(frame.body.clone()) {
        Ok(UpdateRequest { address, change: Change::Put { .. } | Change::Add { .. }, .. }) => {
            require_known(&address).map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))
        }
        // The shard rejects a malformed request.
        _ => Ok(()),
    }
}

impl AccessControl {
    /// Checks a request against the [`AccessRule`] of its kind.
    // Not inlined, so that a profile shows the cost of the check.
    #[inline(never)]
    pub(crate) fn authorize_frame(&self, role: &Role, frame: &Frame) -> Result<(), Failure> {
        if matches!(role, Role::Node(_)) {
            return Ok(());
        }
        if frame.header.has_node_flags() {
            let flags = frame.header.flags;
            return Err(self.deny(format!("{role} may not set the frame flags {flags:#06x}: some are only for nodes")));
        }
        match frame.kind().map(Kind::access_rule) {
            Some(AccessRule::Table(operation)) => {
                let truncated = || Failure::new(FailureCode::BadInput, WireError::Truncated("table").to_string());
                let (resource, level) = operation.required_access(&frame.body).ok_or_else(truncated)?;
                self.authorize(role, resource, level)?;
                let is_object_table = |name| TableOwner::of(name) == TableOwner::ObjectStore;
                match (operation, resource) {
                    (TableOperation::Update, Resource::Table(name)) if is_object_table(name) => {
                        reject_unknown_item(frame)
                    }
                    _ => Ok(()),
                }
            }
            Some(AccessRule::ReadEverything) => self.authorize(role, Resource::Everything, AccessLevel::Read),
            // The transport has already rejected unknown kinds, and kinds that the sender's role does not permit.
            Some(AccessRule::Authenticated | AccessRule::Filtered | AccessRule::Roles(_)) | None => Ok(()),
        }
    }

    /// Returns the body of a `TablesReply` with the tables that `role` may read.
    pub(crate) fn visible_tables(&self, role: &Role, tables: &Tables) -> Bytes {
        tables.filter(|name| self.allows(role, Resource::Table(name.as_bytes()), AccessLevel::Read)).to_record()
    }

    /// Returns a channel that passes a shard's `UsageReply` on to `peer`, with only the tables that `peer` may read.
    pub(crate) fn usage_filter(self: &Arc<Self>, peer: &Peer, sender: &FrameSender) -> oneshot::Sender<Frame> {
        let (access, peer, sender) = (self.clone(), peer.clone(), sender.clone());
        let (reply_tx, reply_rx) = oneshot::channel::<Frame>();
        tokio::spawn(async move {
            let Ok(mut reply) = reply_rx.await else { return };
            if reply.kind() == Some(Kind::UsageReply) {
                let mut usage = decode_usage_reply(&reply.body).expect("a local shard encoded the reply");
                usage.retain(|table| {
                    let resource = table.map_or(Resource::Everything, Resource::table);
                    access.allows(&peer.identity().role, resource, AccessLevel::Read)
                });
                reply.body = usage.to_record().into();
            }
            send_reply(&sender, reply.to_bytes());
        });
        reply_tx
    }
}
