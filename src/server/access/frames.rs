//! Access control for QUIC frames, on both the shard ports and the control port.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::objects::require_known;
use quorate_pki::Role;
use quorate_protocol::access::{AccessLevel, Resource, TableOperation};
use quorate_protocol::register::Change;
use quorate_protocol::replica::{ITEM_KEY_BYTES_MAX, ItemKey};
use quorate_protocol::ring::Tables;
use quorate_protocol::types::TableOwner;
use quorate_protocol::wire::{
    AccessRule, Failure, FailureCode, Frame, Kind, PIN_READ_KEYS_MAX, PinAction, ScanReply, ScanRequest, SnapshotClass,
    SnapshotRequest, UpdateRequest, WireError, decode_control, decode_usage_reply,
};
use quorate_transport::{FrameSender, Peer, failure_frame};
use tokio::sync::oneshot;

use super::AccessControl;
use crate::reply::map_reply;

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

fn is_dynamodb_key(key: &[u8]) -> bool {
    TableOwner::of(ItemKey::table_of(key)) == TableOwner::DynamoDb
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
                let is_model_table =
                    |name| matches!(TableOwner::of(name), TableOwner::ObjectStore | TableOwner::DynamoDb);
                match (operation, resource) {
                    (TableOperation::Update, Resource::Table(name)) if is_model_table(name) => {
                        reject_unknown_item(frame)
                    }
                    // Otherwise, the denials of `scan_guard` would reveal keys to a binary search.
                    (TableOperation::Scan, Resource::Everything)
                        if ScanRequest::decode(frame.body.clone()).is_ok_and(|scan| is_dynamodb_key(&scan.after)) =>
                    {
                        self.authorize(role, Resource::ALL_DYNAMODB, AccessLevel::Read)
                    }
                    _ => Ok(()),
                }
            }
            _ if frame.kind() == Some(Kind::Snapshot) => self.authorize_snapshot(role, &frame.body),
            Some(AccessRule::ReadEverything) => self.authorize(role, Resource::Everything, AccessLevel::Read),
            // The transport has already rejected unknown kinds, and kinds that the sender's role does not permit.
            Some(AccessRule::Authenticated | AccessRule::Filtered | AccessRule::Roles(_)) | None => Ok(()),
        }
    }

    /// Checks that `role` may make a full backup, and may read the tables that the request names.
    fn authorize_snapshot(&self, role: &Role, body: &[u8]) -> Result<(), Failure> {
        self.authorize(role, Resource::Everything, AccessLevel::Read)?;
        // Decoded, a list of empty keys takes 32 times its size.
        if body.len() > (PIN_READ_KEYS_MAX + 1) * (ITEM_KEY_BYTES_MAX + 4) {
            let message = format!("the read of a snapshot is too large; use at most {PIN_READ_KEYS_MAX} keys");
            return Err(Failure::new(FailureCode::TooLarge, message));
        }
        let authorize = |table: &[u8]| self.authorize(role, Resource::Table(table), AccessLevel::Read);
        match decode_control(body, "snapshot") {
            Ok(SnapshotRequest::Take(SnapshotClass::Admin)) if !matches!(role, Role::Admin(_)) => {
                Err(self.deny(format!("{role} may not take a snapshot as an administrator")))
            }
            // The denials of `scan_guard` would reveal keys to a binary search.
            Ok(SnapshotRequest::Pin { action: PinAction::Scan { table, after, .. }, .. }) if table.is_empty() => {
                match is_dynamodb_key(&after) {
                    true => self.authorize(role, Resource::ALL_DYNAMODB, AccessLevel::Read),
                    false => Ok(()),
                }
            }
            Ok(SnapshotRequest::Pin { action: PinAction::Scan { table, .. }, .. }) => authorize(&table),
            Ok(SnapshotRequest::Pin { action: PinAction::Read(keys), .. }) => {
                keys.iter().try_for_each(|key| authorize(ItemKey::table_of(key)))
            }
            // The shard rejects a malformed request.
            _ => Ok(()),
        }
    }

    /// Returns the body of a `TablesReply` with the tables that `peer` may read.
    pub(crate) fn visible_tables(&self, peer: &Peer, tables: &Tables) -> Bytes {
        let role = &peer.identity().role;
        if !matches!(role, Role::Client(_)) {
            return tables.to_record();
        }
        let visible = tables.filter(|name| self.allows(role, Resource::Table(name.as_bytes()), AccessLevel::Read));
        visible.to_record()
    }

    /// Returns whether `frame` is a scan that may reach items of the DynamoDB API, which `role` may not read.
    pub(crate) fn needs_scan_guard(&self, role: &Role, frame: &Frame) -> bool {
        let scans_all = || matches!(TableOperation::Scan.required_access(&frame.body), Some((Resource::Everything, _)));
        (frame.kind() == Some(Kind::Snapshot) || scans_all())
            && !self.allows(role, Resource::ALL_DYNAMODB, AccessLevel::Read)
    }

    /// Returns a channel that passes a shard's `ScanReply` on to `peer`, or a denial if it lists an item of the
    /// DynamoDB API. Leaving the item out would make a backup incomplete without any error. Denying every scan would
    /// stop the backups of clusters that do not use that API.
    pub(crate) fn scan_guard(self: &Arc<Self>, peer: &Peer, sender: &FrameSender) -> oneshot::Sender<Frame> {
        let access = self.clone();
        let role = peer.identity().role.clone();
        map_reply(sender, move |reply| {
            let is_harmless = |page: ScanReply| !page.items.iter().any(|item| is_dynamodb_key(&item.key));
            if reply.kind() == Some(Kind::ScanReply)
                && !ScanReply::decode(reply.body.clone()).is_ok_and(is_harmless)
                && let Err(failure) = access.authorize(&role, Resource::ALL_DYNAMODB, AccessLevel::Read)
            {
                return failure_frame(reply.header.correlation, &failure);
            }
            reply.to_bytes()
        })
    }

    /// Returns a channel that passes a shard's `UsageReply` on to `peer`, with only the tables that `peer` may read.
    pub(crate) fn usage_filter(self: &Arc<Self>, peer: &Peer, sender: &FrameSender) -> oneshot::Sender<Frame> {
        let access = self.clone();
        let role = peer.identity().role.clone();
        map_reply(sender, move |mut reply| {
            if reply.kind() == Some(Kind::UsageReply) {
                let mut usage = decode_usage_reply(&reply.body).expect("a local shard encoded the reply");
                usage.retain(|table| {
                    access.allows(&role, table.map_or(Resource::Everything, Resource::table), AccessLevel::Read)
                });
                reply.body = usage.to_record().into();
            }
            reply.to_bytes()
        })
    }
}
