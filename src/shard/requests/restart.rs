//! Requests that begin again, because others own their partition now, or because an owner knows only now that they do.
//!
//! An answer counts under exactly the name of its question. So a request whose partition has another name asks anew,
//! under a name of its own by which no answer to its first questions finds it. What it has written stays as it is: the
//! same record, with the same dot, goes to all present owners, and into this node's own copy if it is not there yet.
//!
//! ```text
//!   not written yet            begins from the start
//!   written                    goes on with its record
//!   its client was told        is over: an exchange brings it to whoever lacks it
//!   this node owns it no more  goes to an owner; a write is known there by its id (rule 3)
//! ```

use quorate_protocol::coordinator::WriteQuorum;
use quorate_protocol::replica::decode_verified;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{Body, GetRequest, Kind};

use super::RequestCoordinator;
use super::forward::forward_candidates;
use super::operation::{
    ClientRequest, CoordinatorRole, ForwardedRequest, OperationStage, ReadPurpose, local_slot_and_key,
};
use super::stats::Verb;
use crate::env::InjectedBug;
use crate::local::ShardContext;

/// Requests, to be begun again.
pub(crate) struct RequestRestarter<'a>(pub(crate) &'a mut RequestCoordinator);

impl RequestRestarter<'_> {
    /// Asks the present owners of a partition, under its present name, whatever is under way there.
    pub(crate) fn restart_partition(&mut self, cx: &mut ShardContext<'_>, partition: PartitionId) {
        for id in self.0.replicator.in_flight.ids_in_partition(partition) {
            self.restart_operation(cx, id);
        }
        for id in self.0.replicator.in_flight.forward_ids_in_partition(partition) {
            self.restart_forward(cx, id);
        }
    }

    fn restart_operation(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, reads, .. } = &mut *self.0;
        let Some(id) = replicator.in_flight.reassign_id(id) else { return };
        let Some(operation) = replicator.operation(id) else { return };
        if operation.stage != OperationStage::Pending {
            return replicator.retire(cx, id);
        }
        let (partition, is_owner) = (operation.partition, cx.env.owns(operation.partition));
        if !is_owner && operation.role == CoordinatorRole::Owner || cx.env.should_forward(partition) {
            return self.forward_operation(cx, id);
        }
        if let Err(failure) = cx.env.check_owner_limit(partition) {
            return replicator.reject(cx, id, &failure);
        }
        let hash = KeyHash::of(&operation.address, cx.env.view.layout.parameters().hash_seed);
        operation.role = if is_owner { CoordinatorRole::Owner } else { CoordinatorRole::Fallback };
        operation.owners = *cx.env.owners(partition);
        (operation.local_slot, operation.key) =
            local_slot_and_key(cx.env, &operation.address, hash, partition, operation.role);
        (operation.read, operation.write) = (None, None);
        operation.fallbacks.clear();
        match &mut operation.request {
            ClientRequest::Get { r, .. } => {
                let r = *r;
                let next = reads.start_read(replicator, cx, id, r, ReadPurpose::ClientRead);
                self.0.advance(cx, next);
            }
            ClientRequest::Put(put) if put.minted.is_some() => {
                let quorums = cx.env.quorums(&operation.owners, put.w, InjectedBug::CountOldCrewOnly);
                operation.write = Some(WriteQuorum::joint(quorums, operation.strictness));
                self.resend_write(cx, id);
            }
            ClientRequest::Put(put) => {
                (put.remote_item, put.context) = (None, put.client_context.clone());
                put.prior_writes.clear();
                put.pre_read_vectors.clear();
                self.0.prepare_put(cx, id);
            }
        }
    }

    /// Sends a write that has its dot to the present owners, and keeps it here as well.
    fn resend_write(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, reads, .. } = &mut *self.0;
        let Some(operation) = replicator.operation(id) else { return };
        let Ok(item) = decode_verified(&operation.address, &operation.record) else { return replicator.fail(cx, id) };
        replicator.replicate(cx, id, &item, &[]);
        reads.start_write_back(replicator, cx, id);
        replicator.poll_write(cx, id);
    }

    /// Lets an owner coordinate what this node cannot any more.
    fn forward_operation(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, forwarder, .. } = &mut *self.0;
        let Some(operation) = replicator.operation(id) else { return };
        match &operation.request {
            ClientRequest::Put(_) => {
                forwarder.forward_write(replicator, cx, id, "its partition has other owners now");
            }
            ClientRequest::Get { .. } => self.forward_get(cx, id),
        }
    }

    /// Lets an owner answer a read whose partition is another's now.
    fn forward_get(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, forwarder, .. } = &mut *self.0;
        let Some(operation) = replicator.in_flight.remove(id) else { return };
        let ClientRequest::Get { r, wants_expiries, .. } = operation.request else { return };
        let request = GetRequest { address: operation.address, r, strictness: operation.strictness };
        let body = request.to_body();
        let (source, correlation, partition) = (operation.source, operation.correlation, operation.partition);
        let candidates = forward_candidates(cx, partition);
        let mut forward =
            ForwardedRequest::new(source, correlation, Kind::Get, body, partition, candidates, operation.deadline);
        (forward.strictness, forward.wants_expiries) = (request.strictness, wants_expiries);
        if let Err(failure) = forwarder.start(replicator, cx, forward) {
            replicator.send_failure(cx, Verb::Get, source, correlation, &failure);
        }
    }

    /// Others own the partition of a relayed request: they are asked, unless one that was asked before still may answer
    /// for it.
    fn restart_forward(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let RequestCoordinator { replicator, forwarder, .. } = &mut *self.0;
        if !replicator.in_flight.forward_mut(id).is_some_and(|forward| forward.stale_owners) {
            return;
        }
        let Some(id) = replicator.in_flight.reassign_forward_id(id) else { return };
        if let Some(forward) = replicator.in_flight.forward_mut(id) {
            (forward.stale_owners, forward.candidates) = (false, forward_candidates(cx, forward.partition));
        }
        forwarder.try_next_owner(replicator, cx, id);
    }
}
