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

use quorate_protocol::coordinator::Put;
use quorate_protocol::replica::open_copy;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::PartitionId;
use quorate_protocol::wire::{Body, GetRequest, Kind};

use super::Requests;
use super::forward::candidates;
use super::operation::{Purpose, Relay, Request, Role, Stage, seat};
use super::stats::Verb;
use crate::env::Broken;
use crate::local::Copies;

/// Requests, to be begun again.
pub(crate) struct Renewal<'a>(pub(crate) &'a mut Requests);

impl Renewal<'_> {
    /// Asks the present owners of a partition, under its present name, whatever is under way there.
    pub(crate) fn begin_again(&mut self, copies: &mut Copies<'_>, partition: PartitionId) {
        for id in self.0.ledger.operations.of(partition) {
            self.renew(copies, id);
        }
        for id in self.0.ledger.operations.relays_of(partition) {
            self.renew_relay(copies, id);
        }
    }

    fn renew(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Requests { ledger, reads, .. } = &mut *self.0;
        let Some(id) = ledger.operations.rename(id) else { return };
        let Some(operation) = ledger.operation(id) else { return };
        if operation.stage != Stage::Open {
            return ledger.give_up(copies, id);
        }
        let (partition, owns) = (operation.partition, copies.ground.owns(operation.partition));
        if !owns && operation.role == Role::Owner || copies.ground.yields(partition) {
            return self.pass_on(copies, id);
        }
        if let Err(failure) = copies.ground.refuse_crowd(partition) {
            return ledger.refuse(copies, id, &failure);
        }
        let hash = KeyHash::of(&operation.address, copies.ground.view.layout.parameters().hash_seed);
        operation.role = if owns { Role::Owner } else { Role::StandIn };
        operation.owners = *copies.ground.owners(partition);
        (operation.me, operation.key) = seat(copies.ground, &operation.address, hash, partition, operation.role);
        (operation.reading, operation.writing) = (None, None);
        operation.stand_ins.clear();
        match &mut operation.request {
            Request::Get { r, .. } => {
                let r = *r;
                let next = reads.read_replicas(ledger, copies, id, r, Purpose::Answer);
                self.0.go_on(copies, next);
            }
            Request::Put(work) if work.minted.is_some() => {
                let quorums = copies.ground.quorums(&operation.owners, work.w, Broken::CountOldCrewOnly);
                operation.writing = Some(Put::joint(quorums, operation.strictness));
                self.write_again(copies, id);
            }
            Request::Put(work) => {
                (work.gathered, work.context) = (None, work.sent.clone());
                work.uses.clear();
                work.consulted.clear();
                self.0.take_up_put(copies, id);
            }
        }
    }

    /// Sends a write that has its dot to the present owners, and keeps it here as well.
    fn write_again(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Requests { ledger, reads, .. } = &mut *self.0;
        let Some(operation) = ledger.operation(id) else { return };
        let Ok(item) = open_copy(&operation.address, &operation.record) else { return ledger.fail(copies, id) };
        ledger.replicate(copies, id, &item, &[]);
        reads.store_merged(ledger, copies, id);
        ledger.write_further(copies, id);
    }

    /// Lets an owner coordinate what this node cannot any more.
    fn pass_on(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Requests { ledger, relaying, .. } = &mut *self.0;
        let Some(operation) = ledger.operation(id) else { return };
        match &operation.request {
            Request::Put(_) => {
                relaying.coordinate_elsewhere(ledger, copies, id, "its partition has other owners now");
            }
            Request::Get { .. } => self.get_elsewhere(copies, id),
        }
    }

    /// Lets an owner answer a read whose partition is another's now.
    fn get_elsewhere(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Requests { ledger, relaying, .. } = &mut *self.0;
        let Some(operation) = ledger.operations.remove(id) else { return };
        let Request::Get { r, expiries, .. } = operation.request else { return };
        let request = GetRequest { address: operation.address, r, strictness: operation.strictness };
        let body = request.to_body();
        let (source, correlation, partition) = (operation.source, operation.correlation, operation.partition);
        let candidates = candidates(copies, partition);
        let mut relay = Relay::new(source, correlation, Kind::Get, body, partition, candidates, operation.deadline);
        (relay.strictness, relay.expiries) = (request.strictness, expiries);
        if let Err(failure) = relaying.start_relay(ledger, copies, relay) {
            ledger.disappoint(copies, Verb::Get, source, correlation, &failure);
        }
    }

    /// Others own the partition of a relayed request: they are asked, unless one that was asked before still may answer
    /// for it.
    fn renew_relay(&mut self, copies: &mut Copies<'_>, id: u64) {
        let Requests { ledger, relaying, .. } = &mut *self.0;
        if !ledger.operations.relay_mut(id).is_some_and(|relay| relay.outdated) {
            return;
        }
        let Some(id) = ledger.operations.rename_relay(id) else { return };
        if let Some(relay) = ledger.operations.relay_mut(id) {
            (relay.outdated, relay.candidates) = (false, candidates(copies, relay.partition));
        }
        relaying.relay_next(ledger, copies, id);
    }
}
