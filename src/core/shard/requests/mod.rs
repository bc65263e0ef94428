//! Coordination of client requests: gets, puts (including deletes) and range reads.
//!
//! Any node accepts any request. A node that owns the requested partition runs the quorum protocol itself, and any
//! other node forwards the request to an owner. The design follows Dynamo (SOSP 2007, sections 4.5 and 4.6), with
//! dotted version vectors to track causality. The replica side of the protocol is in `crate::replica`.
//!
//! [`RequestCoordinator`] is the entry point. It is a state machine that does no I/O: each `handle_*` method takes one
//! input (a request, a reply, a finished disk read or a timer tick) and queues messages and storage mutations. The
//! shard processes inputs in *turns*. It commits all mutations of a turn as one batch and only then sends the turn's
//! messages.
//!
//! # Terms
//!
//! - **Item**: everything stored under one address. It consists of a version vector and one or more versions, each a
//!   value or a tombstone. Concurrent versions are called *siblings*. An encoded item is a *record*.
//! - **Owner**: one of the N nodes that replicate the item's partition. A read needs replies from R of them and a write
//!   needs acknowledgments from W.
//! - **Coordinator**: the node that executes a request, normally an owner. The request's state is an `Operation`.
//! - **Slot**: an owner's index in the partition's list of owners. Quorums are counted by slot, so an owner and the
//!   fallback that substitutes for it count only once.
//! - **Fallback**: a node that does not own the partition but accepts a write for an unreachable owner. A *sloppy*
//!   request counts fallbacks toward its quorum, and a *strict* request counts only owners.
//! - **Witness**: a second node that must find a majority of the owners unusable before a fallback counts.
//! - **Hint**: the copy of an item that a fallback keeps until it can deliver it to the owner.
//! - **Dot**: the unique identifier of a version. It consists of an *actor*, a random ID that the coordinator uses for
//!   the partition, and that actor's counter. The coordinator *mints* a dot for each new write.
//! - **Context**: the set of dots that a client has seen for an item. The client receives it as an opaque token with
//!   each successful get or put and sends it with its next put, which replaces the versions that the context *covers*.
//!   An item *knows* a dot if it holds that version or has replaced it.
//! - **Write ID**: an identifier that the client chooses for a write and sends with every attempt. Any attempt after
//!   the first is a *repeat*, and leaves a *receipt* with the ID in the item.
//! - **Pre-read**: a quorum read that the coordinator runs before some puts, to learn which versions to replace and
//!   whether the write ID has been used already. An attempt whose pre-read reached a quorum of owners is *checked*.
//! - **Offer**: a pre-read and the replication of a put in one round.
//!
//! # Steps of a put
//!
//! 1. **Route.** `handle_put` finds the partition of the request. If this node is not an owner, the
//!    `Forwarder` tries the owners one after another and passes the reply back. If no owner answers a sloppy request,
//!    this node coordinates it after all (`coordinate_as_fallback`).
//! 2. **Admit.** `start_put` checks disk space, value size, checksum and context token, and registers an `Operation`.
//! 3. **Pre-read, if needed.** `prepare_put` reads from R owners if the put replaces "the current value" instead of a
//!    context, if the table is last-writer-wins, or if the put is a repeat or replaces one. Other puts
//!    skip this step.
//! 4. **Read the local copy.** `advance` reads the coordinator's own copy of the item and passes it to
//!    `coordinate_write`.
//! 5. **Detect retries.** If the write ID belongs to an earlier attempt of this request, `try_handle_retry` keeps that
//!    attempt's dot and continues at step 8. If the ID belongs to a different request, the put is rejected.
//! 6. **Catch up, if needed.** If the context covers versions that the coordinator has not received, `coordinate_write`
//!    tries to fetch them from the other owners and returns to step 4. If the pre-read may be out of date, it returns
//!    to step 3.
//! 7. **Apply.** `apply_write` mints a dot and adds the new version. `WriteOrder` decides its timestamp and the
//!    versions that it replaces. Other versions remain as siblings, unless the table is last-writer-wins.
//! 8. **Replicate.** The coordinator stores the resulting item, and `Replicator::replicate` sends it to all other
//!    owners, which merge it into their copies. If an owner is down or slow, a fallback receives a hint for it.
//! 9. **Reply.** `Replicator::poll_write` waits until W copies are committed, counting the coordinator's own. The
//!    client then receives the dot, a new context and the list of nodes that have a copy. If the quorum is not met, the
//!    client receives an error, but the write is not rolled back and may still become visible.
//! 10. **Follow up.** The operation waits for the remaining owners until its deadline and then sends hints for them.
//!     `Replicator::retire` keeps a key hint for every owner that has neither the write nor a hint on a fallback.
//!
//! A delete is a put that writes a tombstone. In a healthy cluster, most puts that would need step 3 skip it, and
//! replicate as an offer, which the other owners check before they store it (see `offer`).
//!
//! # Steps of a get
//!
//! 1. **Route.** `handle_get` routes like `handle_put`.
//! 2. **Read.** `start_get` registers an `Operation`, and `ReadCoordinator::start_read` reads the local copy and R - 1
//!    others. If an owner fails or is slow, the coordinator queries one more. A sloppy get queries fallbacks once it
//!    runs out of owners.
//! 3. **Merge.** `ReadCoordinator::poll_read` waits for R usable replies, which `ReadQuorum` merges. For a large item,
//!    peers send only the item header (its metadata), and the coordinator then fetches any values that it lacks.
//! 4. **Repair and reply.** `ReadCoordinator::complete_read` returns the live versions and a context. If the replies
//!    differed, it first stores the merged item on W owners (*write-back*).
//!
//! # Invariants
//!
//! `src/docs/internals/invariants.md` has the full statements. This module is chiefly responsible for the following:
//!
//! - I2 (fallbacks coordinate last): a node coordinates for a partition that it does not own only if no owner answers.
//! - I3 (retries are idempotent): once a write is acknowledged, no late attempt undoes a later write.
//! - I4 (unknown is not absent): an error or an unverified copy never counts toward R.
//! - I5 (checksums are end to end): the client's checksum is verified before the write and stored with the version.
//! - I7 (acknowledgments are accurate): a copy counts toward W only once it is committed and, with `sync` durability,
//!   fsynced.
//! - I8 (deletes are permanent): a write is stamped above the cut, and hints keep the purge epoch of their data.
//! - I9 (strict reads are monotonic): a get completes its write-back before it replies.
//! - I47 (one node cannot make a quorum sloppy): a request does without a majority of the owners only with a witness.
//! - I54 (offers are checked): no node stores an offered put before a second owner has confirmed its basis.
//! - H2 (quorums are joint): while a partition moves, a request needs a quorum in the current replica set and in every
//!   pending one.
//!
//! Every request is answered exactly once, no later than its deadline.
//!
//! # Limitations
//!
//! - A write ID is remembered for a limited time, after which a retry is a new write (see `idempotency`).
//! - While a majority of the owners is unusable, a sloppy get is not monotonic. Until the hints of that time are
//!   delivered, any get can miss an acknowledged sloppy put.
//! - Last-writer-wins tables depend on the nodes' wall clocks (see `lww`).
//!
//! # Submodules
//!
//! | Module        | Contents                                                                       |
//! |---------------|--------------------------------------------------------------------------------|
//! | `operation`   | The state of one coordinated or forwarded request                              |
//! | `in_flight`   | The table of requests in flight, their IDs and admission control               |
//! | `timers`      | Deadlines, hedge timers and replica timeouts                                   |
//! | `forward`     | Forwarding a request to an owner                                               |
//! | `restart`     | Restarting requests after a partition's owners change                          |
//! | `validate`    | Checks on a put's table, its context and the size of the resulting item        |
//! | `overwrite`   | The pre-read of a put                                                          |
//! | `offer`       | The pre-read and the replication of a put in one round                         |
//! | `idempotency` | Recognizing retries by their write ID                                          |
//! | `write_order` | The timestamp of an attempt and the versions that it replaces                  |
//! | `lww`         | Clock skew in last-writer-wins tables                                          |
//! | `write`       | Creating the new version and applying it to the local copy                     |
//! | `replicate`   | Sending an item to its owners, counting acknowledgments and ending the request |
//! | `fallback`    | Choosing fallbacks and sending them hints and reads                            |
//! | `witness`     | The check before a sloppy request does without a majority of the owners        |
//! | `reply`       | Replies and quorum errors for the client                                       |
//! | `read`        | Quorum reads and write-backs                                                   |
//! | `touch`       | Changing only the expiry of an item                                            |
//! | `fanout`      | Choosing the replicas to read from, and hedging                                |
//! | `range`       | Range reads, which have their own state machine (`RangeCoordinator`)           |
//!
//! Calls go from this file into the submodules, which report back through values: `read` returns `NextStep::Write` when
//! a put can continue, and `forward` leaves a request in `Forwarder::undelivered` when no owner answers. Only `restart`
//! and `offer` call back into `RequestCoordinator`.

mod fallback;
mod fanout;
mod forward;
mod idempotency;
mod in_flight;
mod lww;
mod offer;
mod operation;
mod overwrite;
mod range;
mod read;
mod replicate;
mod reply;
mod restart;
mod timers;
mod touch;
mod validate;
mod witness;
mod write;
mod write_order;

pub(super) use forward::forward_after;
#[cfg(test)]
pub(crate) use in_flight::{InFlightRequests, OPERATIONS_MAX};
pub(super) use lww::clock_skew_error;
pub(super) use range::RangeCoordinator;
pub(super) use restart::RequestRestarter;
pub(super) use write::{checksum_mismatch, validate_times, validate_value_size};

use quorate_protocol::formats::GatedFix;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::timeline::Span;
use quorate_protocol::types::{ConflictPolicy, Consistency, PartitionId, QuorumSize, TableClass};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    Failure, FailureCode, Frame, GetRequest, Header, Kind, MergeReplies, PutRequest, RemoteSpan, Request, RequestBody,
    Step, decode_control,
};

use self::forward::{Forwarder, forward_of_frame, on_forward_deadline};
use self::idempotency::try_handle_retry;
use self::in_flight::is_forward_id;
use self::lww::needs_clock;
use self::offer::{OfferState, may_offer, unconfirmed_guess};
use self::operation::{
    ClientRequest, CoordinatorRole, ForwardedRequest, LocalReadPurpose, Operation, PreRead, PutStage, PutState,
    ReadPurpose,
};
use self::overwrite::{is_pre_read_stale, needs_pre_read, set_pre_read_deadline, validate_blind_update};
use self::read::{NextStep, ReadCoordinator};
use self::replicate::Replicator;
use self::timers::TimerKind;
use self::write::{apply_write, covers_context, keeps_unread_value, merge_remote_item, origin_of, validate_put};
use crate::env::{Destination, InjectedBug, Source};
use crate::local::{LocalCopy, LocalRead, ShardContext, latch_full_failure};

/// The state machine that coordinates or forwards the gets and puts of one shard.
#[derive(Debug)]
pub(crate) struct RequestCoordinator {
    /// Holds all requests in flight and runs their replication phase.
    pub(crate) replicator: Replicator,
    reads: ReadCoordinator,
    forwarder: Forwarder,
}

impl RequestCoordinator {
    /// Creates the coordinator of a shard whose requests in flight may hold `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let reads = ReadCoordinator::default();
        let forwarder = Forwarder::default();
        Self { replicator: Replicator::new(bytes_max), reads, forwarder }
    }

    /// Handles a `Get` frame by coordinating it, forwarding it to an owner or passing it to the responsible shard.
    ///
    /// An error means that the request was not started. The caller sends the error to the client.
    pub(crate) fn handle_get(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        mut frame: Frame<GetRequest>,
    ) -> Result<(), Failure> {
        let consistency = cx.env().admit_consistency(frame.body.address.table(), frame.body.consistency)?;
        frame.body.consistency = consistency;
        match cx.env_mut().route(source, &frame.body.address, &frame)? {
            // H7 (joining owners defer).
            Destination::Local(partition, hash) if !cx.env().should_forward(partition) => {
                self.start_get(cx, source, frame.header, frame.body, (partition, CoordinatorRole::Owner), hash)
            }
            Destination::Local(partition, _) | Destination::Remote(partition) => {
                self.forward(cx, source, frame.map(RequestBody::Get), partition, consistency)
            }
            Destination::Handled => Ok(()),
        }
    }

    /// Handles a `Put` frame by coordinating it, forwarding it to an owner or passing it to the responsible shard.
    ///
    /// An error means that the request was not started. The caller sends the error to the client.
    pub(crate) fn handle_put(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        mut frame: Frame<PutRequest>,
    ) -> Result<(), Failure> {
        let ordinary = frame.body.address.table().require_ordinary("sets, records, rows or siblings");
        ordinary.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        let consistency = cx.env().admit_put(&frame.body)?;
        frame.body.consistency = consistency;
        if !cx.env().view.formats.enables(GatedFix::UpdateFingerprint) {
            frame.body.changes_hash = None;
        }
        match cx.env_mut().route(source, &frame.body.address, &frame)? {
            // H7 (joining owners defer).
            Destination::Local(partition, hash) if !cx.env().should_forward(partition) => {
                let placement = (partition, CoordinatorRole::Owner);
                let started = self.start_put(cx, source, frame.header, frame.body.clone(), placement, hash);
                started.or_else(|failure| forward_after(cx, source, frame.map(RequestBody::Put), partition, failure))
            }
            Destination::Local(partition, _) | Destination::Remote(partition) => {
                self.forward(cx, source, frame.map(RequestBody::Put), partition, consistency)
            }
            Destination::Handled => Ok(()),
        }
    }

    /// Registers a get that this node coordinates and starts its quorum read.
    fn start_get(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: Header,
        request: GetRequest,
        placement: (PartitionId, CoordinatorRole),
        hash: KeyHash,
    ) -> Result<(), Failure> {
        // Zero selects the default. A get needs W only for a write-back.
        let get = ClientRequest::Get {
            requested: request.consistency,
            write_back: cx.env().write_quorum(request.address.table(), Consistency::strict(0))?,
        };
        let consistency = cx.env().read_quorum(request.address.table(), request.consistency)?;
        let operation = Operation::new(cx.env(), source, header, request.address, placement, hash, consistency, get);
        let id = self.replicator.register(cx, operation)?;
        cx.env_mut().counters.gets += 1;
        let next = self.reads.start_read(&mut self.replicator, cx, id, consistency, ReadPurpose::ClientRead);
        self.advance(cx, next);
        Ok(())
    }

    /// Validates and registers a put that this node coordinates, and starts it.
    fn start_put(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        header: Header,
        request: PutRequest,
        placement: (PartitionId, CoordinatorRole),
        hash: KeyHash,
    ) -> Result<(), Failure> {
        // Deletes are accepted on a nearly full disk, because they are the way to free space.
        let class = TableClass::of(request.address.table().as_bytes());
        if !request.mode.is_delete() && !class.is_exempt_from_reserve(request.value.len()) {
            cx.check_space_for_new("new values")?;
            cx.check_space_for_file(request.address.table().as_bytes(), request.value.len())?;
        }
        // Zero selects the default. A put needs R only for a pre-read.
        let read_quorum = cx.env().read_quorum(request.address.table(), request.consistency.with_required(0))?;
        let consistency = cx.env().write_quorum(request.address.table(), request.consistency)?;
        let context = validate_put(cx, &request)?;
        let address = request.address.clone();
        let put = PutState {
            skips_values: request.mode.is_delete() && cx.uses_files(address.table().as_bytes()),
            origin: origin_of(cx, &request, &context),
            request,
            context,
            read_quorum,
            pre_read_epoch: cx.env().purge.epoch,
            is_repeat: header.is_repeat(),
            stage: PutStage::Unread,
            offer: OfferState::Planned,
        };
        let put = ClientRequest::Put(Box::new(put));
        let operation = Operation::new(cx.env(), source, header, address, placement, hash, consistency, put);
        let id = self.replicator.register(cx, operation)?;
        cx.env_mut().counters.puts += 1;
        self.prepare_put(cx, id);
        Ok(())
    }

    /// Starts the quorum read with which some puts must first find the versions to replace. Any other put, and one
    /// that is offered instead, proceeds directly to reading the local copy.
    ///
    /// The put is forwarded to another owner instead if this node's clock is too skewed to timestamp it.
    fn prepare_put(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        if may_offer(&self.replicator.in_flight, cx, id) {
            return self.advance(cx, NextStep::Write(id));
        }
        let Some(operation) = self.replicator.operation(id) else { return };
        let put = operation.request.put_mut();
        if put.offer == OfferState::Planned {
            put.offer = OfferState::None;
        }
        if put.context.is_guess {
            return self.replicator.reject(cx, id, &unconfirmed_guess());
        }
        let policy = cx.env().view.policy(operation.address.table());
        put.pre_read_epoch = cx.env().purge.epoch;
        let mut pre_read = put.read_quorum;
        if cx.env().has_bug(InjectedBug::OverwriteWithoutQuorum) {
            pre_read.required = QuorumSize::Count(1);
        }
        if let Some(reason) = clock_skew_error(cx)
            && needs_clock(cx, &put.request)
        {
            self.forwarder.forward_operation(&mut self.replicator, cx, id, &reason);
        } else if needs_pre_read(cx, put, policy) {
            let next = self.reads.start_read(&mut self.replicator, cx, id, pre_read, ReadPurpose::PreRead);
            set_pre_read_deadline(&mut self.replicator, cx, id);
            self.advance(cx, next);
        } else {
            self.advance(cx, NextStep::Write(id));
        }
    }

    /// Runs the next step of a client request. For a put that is ready to write, reads the local copy of the item and
    /// passes it to `coordinate_write`. A get that this node cannot answer is forwarded, and a request that is still
    /// waiting is left alone.
    ///
    /// If the read has to wait for the disk, the put resumes in `handle_local_read`.
    fn advance(&mut self, cx: &mut ShardContext<'_>, next: NextStep) {
        let id = match next {
            NextStep::Wait => return,
            NextStep::Write(id) => id,
            NextStep::ForwardGet(id) => {
                let reason = clock_skew_error(cx).unwrap_or_default();
                return self.forwarder.forward_operation(&mut self.replicator, cx, id, &reason);
            }
        };
        if self.replicator.in_flight.try_wait_for_offer(id) {
            return;
        }
        self.forwarder.avoid_slow_disk(&mut self.replicator, cx, id);
        let Some(operation) = self.replicator.operation(id) else { return };
        // The put may have read older hints, and its own hint then belongs to their purge epoch.
        if operation.role == CoordinatorRole::Fallback {
            operation.relocate_local_copy(cx.env());
        }
        // A put that is not a retry and replaces every stored value needs only the item's metadata, which may be
        // cached.
        let put = operation.request.put();
        let is_logged = cx.logged_writes(operation.item_ref(), put.request.write_id).next().is_some();
        let header_suffices = |local_item: &Siblings| !is_logged && operation.can_write_from_header(local_item);
        if let Some(item_header) = cx.read_cached_header(operation.item_ref(), header_suffices) {
            return self.coordinate_write(cx, id, Ok(Some(item_header)));
        }
        match self.reads.read_local(cx, operation, LocalReadPurpose::Write(id)) {
            LocalRead::Ready(local) => self.coordinate_write(cx, id, local),
            LocalRead::Pending => {}
            LocalRead::QueueFull => self.replicator.reject(cx, id, &latch_full_failure()),
        }
    }

    /// Continues a put once the local copy of its item has been read.
    ///
    /// The write is applied unless it is a retry, needs data from other owners first, or has to be forwarded. A put
    /// that reads from other owners returns here afterward, with a fresh read of the local copy.
    fn coordinate_write(&mut self, cx: &mut ShardContext<'_>, id: u64, local: LocalCopy) {
        let replicator = &mut self.replicator;
        let existing = match local {
            Ok(stored) => stored,
            // I4 (unknown is not absent): a node that cannot read its copy must not treat the item as empty.
            Err(error) => {
                return self.forwarder.forward_operation(replicator, cx, id, &error.to_string());
            }
        };
        let Some(operation) = replicator.operation(id) else { return };
        // The deadline may have passed while the disk read was pending.
        if operation.deadline <= cx.now().instant {
            return replicator.fail(cx, id);
        }
        operation.end_wait(cx, (Step::DiskRead, None));
        operation.end_wait(cx, (Step::DiskWrite, None));
        if operation.request.put().offer == OfferState::Planned {
            return self.offer(cx, id, existing.as_ref());
        }
        let mut item = merge_remote_item(cx, operation, existing.as_ref());
        if keeps_unread_value(cx, operation, &item) {
            let put = operation.request.put_mut();
            put.skips_values = false;
            put.stage = PutStage::Unread;
            let id = replicator.in_flight.reassign_id(id).expect("the operation was looked up above");
            return self.prepare_put(cx, id);
        }
        if try_handle_retry(replicator, cx, id, existing.as_ref(), &mut item) {
            return;
        }
        let Some(operation) = replicator.operation(id) else { return };
        let policy = cx.env().view.policy(operation.address.table());
        let lacks_context = !covers_context(cx, operation, &item, &operation.request.put().context);
        let put = operation.request.put_mut();
        // The client has seen versions that this node has not received. Try once to fetch them from all other owners
        // (`u8::MAX` is capped at their number). A last-writer-wins put replaces them by its timestamp.
        let has_fetched = put.stage.reads().is_some_and(|reads| reads.fetched_context);
        if lacks_context && policy == ConflictPolicy::Siblings && !has_fetched {
            cx.env_mut().counters.fetches += 1;
            let all_owners = put.read_quorum.with_required(QuorumSize::Count(u8::MAX));
            // Use a new operation ID so that a late reply to the pre-read cannot be mistaken for a reply to the fetch.
            let id = replicator.in_flight.reassign_id(id).expect("the operation was looked up above");
            let next = self.reads.start_read(replicator, cx, id, all_owners, ReadPurpose::FetchContext);
            return self.advance(cx, next);
        }
        if is_pre_read_stale(cx, put, policy) {
            return self.repeat_pre_read(cx, id, item);
        }
        // `prepare_put` checked this too, but the clock may have jumped while the reads were pending.
        if let Some(reason) = clock_skew_error(cx)
            && needs_clock(cx, &put.request)
        {
            return self.forwarder.forward_operation(replicator, cx, id, &reason);
        }
        if let Err(failure) = validate_blind_update(cx, put) {
            return replicator.reject(cx, id, &failure);
        }
        let can_replace_all = put.request.mode.reads_first() && put.stage.checked_pre_read().is_some();
        match apply_write(replicator, cx, id, existing.as_ref(), &mut item) {
            Ok(()) => replicator.poll_write(cx, id),
            // Concurrent writes have filled the item. Start over, as if the overwrite had arrived after them.
            Err(failure) if failure.code == FailureCode::TooManySiblings && can_replace_all => {
                self.repeat_pre_read(cx, id, item);
            }
            Err(failure) => replicator.reject(cx, id, &failure),
        }
    }

    /// Runs the pre-read of a put again. If that finds no other attempt, the put follows every version in `item`.
    fn repeat_pre_read(&mut self, cx: &mut ShardContext<'_>, id: u64, item: Siblings) {
        // Use a new operation ID so that a late reply to the first read cannot be mistaken for a reply to the second.
        let Some(id) = self.replicator.in_flight.reassign_id(id) else { return };
        let Some(operation) = self.replicator.operation(id) else { return };
        if let PutStage::Read(reads) = &mut operation.request.put_mut().stage {
            reads.pre_read = Some(PreRead::repeat(reads.pre_read.as_ref(), &item));
            reads.item = item;
        }
        self.prepare_put(cx, id);
    }

    /// Forwards a client's request to an owner of its partition.
    pub(crate) fn forward(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Request,
        partition: PartitionId,
        consistency: Consistency,
    ) -> Result<(), Failure> {
        self.forwarder.forward(&mut self.replicator, cx, source, frame, partition, consistency)
    }

    /// Queues a request that this node has failed to coordinate, to be forwarded to the other owners.
    pub(crate) fn queue_failed(
        &mut self,
        cx: &ShardContext<'_>,
        source: Source,
        frame: Request,
        partition: PartitionId,
        failure: Failure,
    ) {
        self.replicator.failed.push((forward_of_frame(cx, source, frame, partition), failure));
    }

    /// Coordinates the forwarded requests that no owner answered, resumes the puts that have waited for an offer, and
    /// forwards the requests that this node has failed.
    ///
    /// All of them are only queued, so this must be called after any input that may have advanced a request.
    pub(crate) fn coordinate_undelivered(&mut self, cx: &mut ShardContext<'_>) {
        while let Some(forward) = self.forwarder.undelivered.pop() {
            self.coordinate_as_fallback(cx, &forward);
        }
        for id in std::mem::take(&mut self.replicator.in_flight.puts.released) {
            self.advance(cx, NextStep::Write(id));
        }
        self.forwarder.forward_failed(&mut self.replicator, cx);
    }

    /// Coordinates a sloppy request that no owner answered, as permitted by I2 (fallbacks coordinate last).
    fn coordinate_as_fallback(&mut self, cx: &mut ShardContext<'_>, forward: &ForwardedRequest) {
        let header = forward.header(forward.correlation, cx.now(), cx.env());
        let source = forward.source;
        let partition = forward.partition;
        // `header` carries the remaining time budget, so the budget must be measured from now.
        let source = Source { arrived: cx.now().instant, ..source };
        // This node may have become an owner since it forwarded the request.
        let placement =
            (partition, if cx.env().owns(partition) { CoordinatorRole::Owner } else { CoordinatorRole::Fallback });
        let hash = cx.env().key_hash(forward.body.address().expect("a sloppy request is decoded"));
        let result = match forward.body.clone() {
            RequestBody::Get(request) => self.start_get(cx, source, header, request, placement, hash),
            RequestBody::Put(request) => self.start_put(cx, source, header, request, placement, hash),
            _ => unreachable!("only gets and puts are sloppy"),
        };
        match result {
            Ok(()) => cx.env_mut().counters.fallback_coordinations += 1,
            Err(failure) => Replicator::send_failure(cx, forward.verb(), source, forward.correlation, &failure),
        }
    }

    /// Handles a peer's reply to a coordinated or forwarded request.
    pub(crate) fn handle_reply(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: Frame) {
        let replicator = &mut self.replicator;
        let is_late_read = matches!(frame.kind(), Some(Kind::ReadReply | Kind::PreReadReply))
            && !is_forward_id(frame.header.correlation)
            && replicator.operation(frame.header.correlation).is_some_and(|operation| operation.write.is_some());
        if !is_late_read {
            replicator.end_wait(cx, frame.header.correlation, peer);
        }
        if is_forward_id(frame.header.correlation) {
            return self.forwarder.handle_reply(replicator, cx, peer, frame);
        }
        let next = match frame.kind() {
            Some(Kind::ReadReply) => self.reads.handle_read_reply(replicator, cx, peer, frame),
            Some(Kind::PreReadReply) => {
                if self.on_offer_declined(cx, frame.header.correlation, peer, Some(&frame)) {
                    return;
                }
                self.reads.handle_pre_read_reply(&mut self.replicator, cx, peer, &frame)
            }
            Some(Kind::MergeReply) => return self.handle_merge_replies(cx, peer, frame),
            Some(Kind::HintReply) => return replicator.handle_hint_reply(cx, peer, &frame),
            Some(Kind::WitnessReply) => {
                let id = frame.header.correlation;
                let Some(operation) = replicator.operation(id) else { return };
                witness::record_reply(cx.env(), operation, peer, frame);
                return self.poll_quorum(cx, id);
            }
            Some(Kind::Error) => {
                let id = frame.header.correlation;
                if let Some(operation) = replicator.in_flight.get_mut(id)
                    && let Ok(Failure { code, message, .. }) = decode_control(&frame.body, "error")
                {
                    if witness::is_refusal(code) {
                        witness::record_refusal(operation, peer);
                    }
                    if code == FailureCode::DiskFull {
                        operation.disk_full = Some(message.into());
                    }
                }
                return self.on_peer_error(cx, peer, id);
            }
            // After a `ReplicaConfigReply`, the request restarts once the two nodes agree on the replica configuration.
            // A reply of an unexpected kind counts as no reply, and the deadline still ends the operation.
            _ => return,
        };
        self.advance(cx, next);
    }

    /// Handles an owner's `MergeReply` frame, which can acknowledge several operations at once.
    fn handle_merge_replies(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: Frame) {
        let Ok(MergeReplies { reply, other_correlations: other_ids }) = MergeReplies::decode(frame.body) else {
            return;
        };
        for id in std::iter::once(frame.header.correlation).chain(other_ids) {
            self.on_offer_acked(cx, id, peer);
            self.replicator.handle_merge_reply(cx, peer, id, reply);
        }
    }

    /// Handles a peer that has failed a request of the operation `id`.
    fn on_peer_error(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, id: u64) {
        if !self.on_offer_declined(cx, id, peer, None) {
            let next = self.reads.handle_peer_error(&mut self.replicator, cx, peer, id);
            self.advance(cx, next);
        }
    }

    /// Checks the quorum of an operation again, because it may have been waiting for a witness or a probe.
    fn poll_quorum(&mut self, cx: &mut ShardContext<'_>, id: u64) {
        let Some(operation) = self.replicator.operation(id) else { return };
        if operation.write.is_some() {
            return self.replicator.poll_write(cx, id);
        }
        let next = self.reads.poll_read(&mut self.replicator, cx, id);
        self.advance(cx, next);
    }

    /// Adds the steps that `peer` reports for a forwarded request to its timeline.
    pub(crate) fn handle_timings(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, frame: &Frame) {
        let Some(forward) = self.replicator.in_flight.forward_mut(frame.header.correlation) else { return };
        let Ok(spans) = decode_control::<Vec<RemoteSpan>>(&frame.body, "timings") else { return };
        let now = cx.now().instant;
        let env = cx.env_mut();
        let Some(timeline) = env.timelines.get(forward.source) else { return };
        let arrived = forward.source.arrived;
        let to_span = |remote: RemoteSpan| {
            let node = remote.node.map_or(Some(peer), |node| env.view.peer_of(node))?;
            let start = arrived.after(now.since(arrived).saturating_sub(remote.before_reply));
            let end = remote.duration.map_or(now, |duration| start.after(duration.min(now.since(start))));
            Some(Span { is_unfinished: remote.duration.is_none(), ..Span::new((remote.step, Some(node)), start, end) })
        };
        timeline.add_children((Step::Coordinator, Some(peer)), spans.into_iter().filter_map(to_span));
    }

    /// Handles a request to `peer` that could not be sent or will not be answered.
    ///
    /// A coordinated request records the peer's result as unknown. A forwarded request moves on to the next owner.
    pub(crate) fn handle_peer_failure(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, id: u64) {
        self.replicator.end_wait(cx, id, peer);
        if is_forward_id(id) {
            return self.forwarder.on_owner_lost(&mut self.replicator, cx, peer, id);
        }
        self.on_peer_error(cx, peer, id);
    }

    /// Handles the loss of the connection to `peer`.
    ///
    /// All outstanding requests to the peer fail. Its acknowledgments of writes whose clients are still waiting are
    /// revoked, because the peer may come back without its data.
    pub(crate) fn handle_peer_down(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex) {
        for id in self.replicator.in_flight.ids() {
            self.replicator.revoke_acks(cx, id, peer);
            self.handle_peer_failure(cx, peer, id);
            self.coordinate_undelivered(cx);
        }
        for id in self.replicator.in_flight.forward_ids_to_peer(peer) {
            self.handle_peer_failure(cx, peer, id);
            self.coordinate_undelivered(cx);
        }
    }

    /// Fires all timers that are due. Timers of finished requests are skipped.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        while let Some((id, timer)) = self.replicator.in_flight.pop_due(cx.now().instant) {
            let replicator = &mut self.replicator;
            let has_offer = replicator.in_flight.offer_of(id).is_sent();
            match (timer, is_forward_id(id)) {
                (TimerKind::Hedge, false) if has_offer => self.check_offer_peer(cx, id),
                (TimerKind::ReplicaTimeout, false) if has_offer => self.on_offer_timeout(cx, id),
                (TimerKind::Deadline, false) => replicator.on_deadline(cx, id),
                (TimerKind::Deadline, true) => on_forward_deadline(replicator, cx, id),
                (TimerKind::Hedge, true) => self.forwarder.hedge(replicator, cx, id),
                (TimerKind::Hedge, false) => {
                    self.forwarder.avoid_slow_disk(replicator, cx, id);
                    let next = self.reads.hedge(replicator, cx, id);
                    self.advance(cx, next);
                }
                (TimerKind::ReplicaTimeout, false) => replicator.on_replica_timeout(cx, id),
                (TimerKind::ReplicaTimeout, true) => self.forwarder.on_owner_timeout(replicator, cx, id),
                (TimerKind::Witness, _) => self.poll_quorum(cx, id),
            }
            self.coordinate_undelivered(cx);
        }
    }

    /// Resumes the operation that was waiting for the pending read `read_id` of a local copy.
    pub(crate) fn handle_local_read(&mut self, cx: &mut ShardContext<'_>, read_id: u64, local: LocalCopy) {
        let next = match self.reads.local_reads.remove(read_id) {
            Some(LocalReadPurpose::QuorumRead(id)) => self.reads.on_local_read(&mut self.replicator, cx, id, local),
            Some(LocalReadPurpose::Write(id)) => return self.coordinate_write(cx, id, local),
            Some(LocalReadPurpose::Merge(id)) => return self.replicator.merge_into_local_copy(cx, id, local),
            None => return,
        };
        self.advance(cx, next);
    }

    /// Handles the completed disk read of one hint.
    ///
    /// A fallback coordinator has no copy of its own, so it reads all hints that it holds for the item instead.
    pub(crate) fn handle_hint_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        read_id: u64,
        key: &ItemKey,
        local: LocalCopy,
    ) {
        let next = self.reads.handle_hint_read(&mut self.replicator, cx, read_id, key, local);
        self.advance(cx, next);
    }

    /// Resumes a read that was waiting for the local copy to be fsynced before using it.
    pub(crate) fn handle_durable(&mut self, cx: &mut ShardContext<'_>, wait_id: u64) {
        let next = self.reads.handle_durable(&mut self.replicator, cx, wait_id);
        self.advance(cx, next);
    }
}
