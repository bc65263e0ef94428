//! The requests from the front ends to the cluster, and the faults that hit a single one of them.
//!
//! The faults of the cluster delay or stop everything on a node. The protocols of the DynamoDB API are more sensitive
//! to one task that stalls between two steps while all others run on.

use std::collections::BTreeMap;

use quorate_model::item_store::Attempt;
use quorate_model::registers::WriteError;
use quorate_protocol::register::{Change, Condition, ProposalId, Revision};
use quorate_protocol::types::{DYNAMODB_CATALOG_TABLE, Hlc};
use quorate_protocol::version::{Version, WriteOrigin};
use quorate_protocol::wire::{FailureCode, GetReply, RangeReply, UpdateRequest};

use super::options::DynamoDbOptions;
use crate::cluster::SimCluster;
use crate::event::MS;
use crate::rng::SimRng;
use crate::workload::item_store::{ItemResponse, RequestFailed, SimItemStore};
use crate::workload::registers::attempts::{self, RegisterRequest, Sender};

/// A request for which a task waits.
struct StoreRequest {
    store: SimItemStore,
    id: u64,
    node: u16,
    request: RegisterRequest,
    /// The reply to the first of the two reads of a torn range.
    earlier_page: Option<RangeReply>,
}

/// The store requests of all front ends.
pub(super) struct StoreRequests {
    rng: SimRng,
    /// The probabilities of the faults.
    pub(super) options: DynamoDbOptions,
    /// The requests that the cluster has yet to answer, by number.
    in_flight: BTreeMap<u64, StoreRequest>,
    /// The requests that wait to be sent, or for the delivery of their response, by the end of that wait.
    delayed: BTreeMap<u64, Vec<(StoreRequest, Option<ItemResponse>)>>,
}

impl StoreRequests {
    pub(super) fn new(seed: u64, options: DynamoDbOptions) -> Self {
        Self {
            rng: SimRng::new(seed, "DynamoDB store requests"),
            options,
            in_flight: BTreeMap::new(),
            delayed: BTreeMap::new(),
        }
    }

    /// Takes the request `id` of a store on `node`. The next [`Self::advance`] sends it, unless it stalls or fails.
    pub(super) fn submit(&mut self, now: u64, store: &SimItemStore, id: u64, node: u16, request: RegisterRequest) {
        let failure = self.rng.chance(self.options.failures).then(|| {
            let is_refused = matches!(request, RegisterRequest::Update(_, Attempt::First)) && self.rng.chance(500_000);
            let cause = RequestFailed(FailureCode::QuorumNotMet);
            if is_refused { ItemResponse::Update(Err(WriteError::NotApplied(cause))) } else { timeout(&request) }
        });
        // A late index needs its table and its definition on time.
        let is_spared = |update: &UpdateRequest| {
            self.options.changes.late_index_ms.is_some() && update.address.table().as_str() == DYNAMODB_CATALOG_TABLE
        };
        let may_stall = matches!(&request, RegisterRequest::Update(update, _) if !is_spared(update));
        let time = match may_stall && self.rng.chance(self.options.write_stalls) {
            true => now + self.rng.between(0, self.options.stall_ms_max * MS),
            false => now + self.stall(),
        };
        let response = failure.or_else(|| self.unchosen_guess(&request));
        let request = StoreRequest { store: store.clone(), id, node, request, earlier_page: None };
        self.delayed.entry(time).or_default().push((request, response));
    }

    /// Sometimes answers a guess with the proposal of a stalled write of its item.
    fn unchosen_guess(&mut self, request: &RegisterRequest) -> Option<ItemResponse> {
        let RegisterRequest::Guess(address) = request else { return None };
        if !self.rng.chance(self.options.unchosen_guesses) {
            return None;
        }
        let proposal = self.delayed.values().flatten().find_map(|(stalled, response)| match &stalled.request {
            RegisterRequest::Update(update, _) if response.is_none() && update.address == *address => {
                proposal_of(update)
            }
            _ => None,
        })?;
        Some(ItemResponse::Guess(Some(proposal)))
    }

    /// Takes the cluster's response. The next [`Self::advance`] delivers it, unless it stalls.
    pub(super) fn handle_response(&mut self, now: u64, number: u64, mut response: ItemResponse) {
        let mut request = self.in_flight.remove(&number).expect("the request is in flight");
        if let ItemResponse::Range(page) = &mut response {
            if let Some(earlier) = request.earlier_page.take() {
                // A range may have looked for any of the new items before that item was written.
                let is_new = |key| earlier.end && earlier.items.iter().all(|(old, _)| *old != key);
                page.items.retain(|(key, _)| !is_new(key.clone()) || self.rng.chance(500_000));
            } else if self.rng.chance(self.options.torn_ranges) {
                request.earlier_page = Some(page.clone());
                let time = now + self.rng.between(0, 100 * MS);
                return self.delayed.entry(time).or_default().push((request, None));
            }
        }
        if self.rng.chance(self.options.failures) {
            response = timeout(&request.request);
        }
        let time = now + self.stall();
        self.delayed.entry(time).or_default().push((request, Some(response)));
    }

    /// Sends the requests and delivers the responses that are due. Returns whether there was a response.
    pub(super) fn advance(&mut self, sim: &mut SimCluster) -> bool {
        let mut has_delivered = false;
        while let Some(due) = self.delayed.first_entry().filter(|due| *due.key() <= sim.now) {
            for (request, response) in due.remove() {
                if let Some(response) = response {
                    request.store.complete(request.id, response);
                    has_delivered = true;
                } else {
                    let number = sim.register_requests.started;
                    attempts::send(sim, Sender::DynamoDb(number), request.request.clone(), request.node);
                    self.in_flight.insert(number, request);
                }
            }
        }
        has_delivered
    }

    /// Returns the earliest time at which a stall ends.
    pub(super) fn next_timer(&self) -> Option<u64> {
        self.delayed.keys().next().copied()
    }

    /// Drops the stalled requests, because their front ends have stopped.
    pub(super) fn clear(&mut self) {
        self.delayed.clear();
    }

    /// Returns the length of a stall, which is usually zero and otherwise often short.
    fn stall(&mut self) -> u64 {
        match self.rng.chance(self.options.stalls) {
            true => self.rng.between(0, self.options.stall_ms_max * MS) >> self.rng.pick(&[0, 2, 4, 6]),
            false => 0,
        }
    }
}

/// Returns the item that a conditional put proposes on a coordinator whose clock is behind the item's revision.
fn proposal_of(update: &UpdateRequest) -> Option<GetReply> {
    let (Condition::Revision(basis), Change::Put { value, .. }) = (update.condition, &update.change) else {
        return None;
    };
    let revision = basis.as_u64() + 1;
    let origin = WriteOrigin::new(update.write_id, update.checksum);
    let version = Version::new(ProposalId::NONE.dot(), Hlc::from_bits(revision), origin, value.clone());
    Some(GetReply { token: Revision::new(revision).to_token(), versions: vec![version], horizon: Hlc::ZERO })
}

/// Returns the response to a request that has timed out, whether or not it has taken effect.
fn timeout(request: &RegisterRequest) -> ItemResponse {
    let cause = RequestFailed(FailureCode::TimedOut);
    let RegisterRequest::Update(update, _) = request else { return ItemResponse::Failed(cause) };
    ItemResponse::Update(Err(WriteError::OutcomeUnknown { write_id: update.write_id, cause, no_effect: false }))
}
