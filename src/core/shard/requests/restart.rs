//! Restarts in-flight requests after a partition's replica configuration changes.
//!
//! All replies in a quorum must be given under the same configuration: H1 (configurations must match). The requests of
//! a partition are therefore restarted when this node adopts a new configuration, and when a peer that had an outdated
//! one catches up. A restarted operation gets a new ID, so late replies to its earlier messages are ignored.
//!
//! The next step depends on the state of the operation:
//!
//! - A get, or a put that has no dot yet, starts again from the beginning.
//! - So does a put whose offer no peer has accepted yet, as a repeat. Its record is unchecked, and must not be merged.
//! - Any other put that has its dot keeps it. The same record is sent to all owners of the new configuration, and is
//!   merged into the local copy if it is not there yet.
//! - A put that was already acknowledged to the client ends. A key hint delivers it to any owner that lacks it.
//! - If this node no longer owns the partition, or must defer to the current owners under H7 (joining owners defer),
//!   the request is forwarded. The owner recognizes a put by its write ID: I3 (retries are idempotent).

use quorate_protocol::replica::decode_verified;
use quorate_protocol::types::PartitionId;

use super::RequestCoordinator;
use super::forward::forward_candidates;
use super::offer::abandon_offer;
use super::operation::{ClientRequest, CoordinatorRole, OperationStage, PutStage, ReadPurpose};
use crate::local::ShardContext;

/// A wrapper around the request coordinator that restarts in-flight gets and puts when their partition's owners change.
pub(crate) struct RequestRestarter<'a>(pub(crate) &'a mut RequestCoordinator);

impl RequestRestarter<'_> {
    /// Restarts the in-flight gets, puts and forwarded requests of `partition`, so that they use its latest set of
    /// owners.
    pub(crate) fn restart_partition(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        for id in self.0.replicator.in_flight.ids_in_partition(partition) {
            self.restart_operation(cx, id);
        }
        for id in self.0.replicator.in_flight.forward_ids_in_partition(partition) {
            self.restart_forward(cx, id);
        }
    }

    /// Restarts an in-flight get or put after its partition's owners changed, under a new ID so that late replies are
    /// ignored.
    ///
    /// The request ends instead if its client already has a reply, and is forwarded if another node must now coordinate
    /// it.
    fn restart_operation(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, reads, forwarder } = &mut *self.0;
        abandon_offer(&mut replicator.in_flight, cx, id);
        let Some(id) = replicator.in_flight.reassign_id(id) else { return };
        let Some(operation) = replicator.operation(id) else { return };
        if operation.stage != OperationStage::Pending {
            return replicator.retire(cx, id);
        }
        let partition = operation.partition;
        let is_owner = cx.env().owns(operation.partition);
        if !is_owner && operation.role == CoordinatorRole::Owner || cx.env().should_forward(partition) {
            return forwarder.forward_operation(replicator, cx, id, "the partition has moved to other nodes");
        }
        if let Err(failure) = cx.env().check_owner_limit(partition) {
            // A write that has been sent may still take effect, and only `fail` says so.
            return if operation.write.is_some() {
                replicator.fail(cx, id);
            } else {
                replicator.reject(cx, id, &failure);
            };
        }
        operation.role = if is_owner { CoordinatorRole::Owner } else { CoordinatorRole::Fallback };
        operation.owners = *cx.env().owners(partition);
        operation.relocate_local_copy(cx.env());
        (operation.read, operation.write) = (None, None);
        operation.fallbacks.clear();
        match &mut operation.request {
            ClientRequest::Get { .. } => {
                let consistency = operation.consistency;
                let next = reads.start_read(replicator, cx, id, consistency, ReadPurpose::ClientRead);
                self.0.advance(cx, next);
            }
            ClientRequest::Put(put) if put.stage.is_minted() => {
                operation.start_write_quorum(cx.env());
                self.resend_write(cx, id);
            }
            ClientRequest::Put(put) => {
                put.stage = PutStage::Unread;
                self.0.prepare_put(cx, id);
            }
        }
    }

    /// Replicates a put that already has its dot (version ID) to the partition's current owners, and merges it into the
    /// local copy.
    fn resend_write(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, reads, .. } = &mut *self.0;
        let Some(operation) = replicator.operation(id) else { return };
        let Ok(item) = decode_verified(&operation.address, &operation.record) else { return replicator.fail(cx, id) };
        replicator.replicate(cx, id, &item, &[]);
        reads.start_local_merge(replicator, cx, id);
        replicator.poll_write(cx, id);
    }

    /// Forwards a client request again, to the partition's current owners, if a peer rejected it because the two nodes
    /// disagreed on who the owners are.
    ///
    /// Any other forwarded request is not resent, because an owner that already received it may still reply.
    fn restart_forward(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, forwarder, .. } = &mut *self.0;
        if !replicator.in_flight.forward_mut(id).is_some_and(|forward| forward.stale_owners) {
            return;
        }
        let Some(id) = replicator.in_flight.reassign_forward_id(id) else { return };
        if let Some(forward) = replicator.in_flight.forward_mut(id) {
            forward.stale_owners = false;
            forward.candidates = forward_candidates(cx, forward.partition, &forward.body);
            forward.unanswered.clear();
        }
        forwarder.try_next_owner(replicator, cx, id);
    }
}
