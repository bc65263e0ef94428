//! The event loop that drives one shard state machine on its thread.
//!
//! ```text
//!   inbox --all inputs--> shard --one batch--> commit --outputs--> streams
//!                           ^                                         |
//!                           +-------------- next turn <---------------+
//! ```
//!
//! A turn never waits for a peer. Large requests wait in the shard until their link has room. Any other send to a full
//! or closed stream fails immediately, and the shard treats that peer's result as unknown. The only blocking disk
//! operation is the commit, which writes to the page cache. Fsyncs run on another thread, and cache misses go to the
//! read pool.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_frontend::ShardReply;
use quorate_protocol::control::ShardUpdate;
use quorate_protocol::purge::ShardProgress;
use quorate_protocol::replica::FileOutcome;
use quorate_protocol::types::Instant;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Reply, Step};
use quorate_shard::{Now, Output, Shard, Source, SourceId, VoteState, deadline_of};
use quorate_storage::{CommitError, ReadCompletion, ShardStorage, SharedStats};
use quorate_transport::{MemoryBudget, SendError, StreamClass, failure_frame};
use slab::Slab;
use tokio::time::Sleep;

use super::ack_batch::AckBatch;
use super::context::ShardHandles;
use super::fair_queue::{FairQueue, PoolSlot, QueuedRequest, RequestMemory, expiry_failure};
use super::links::ShardLinks;
use super::reporter::{Reporter, RequestSummary, Steps};
use crate::clock::Clock;
use crate::limits::admission::{Admission, AdmissionPermit};
use crate::reply::{dropped_reply_failure, send_reply, send_reply_within};
use crate::state::inbox::{Inbox, Origin, ReplyTo, ShardInput};
use crate::state::inboxes::ShardInboxes;
use crate::state::shard_report::{PUBLISH_INTERVAL, PeerLinkStats, ShardReport, TurnStats};

/// Maximum number of inputs that a shard handles per event loop iteration. With small requests, this limits the delay
/// of replies to a few milliseconds.
const INPUTS_PER_TURN: usize = 512;

/// Approximate limit of the bytes that a shard writes and sends per event loop iteration, equal to the stream buffers
/// for one peer. Without it, an iteration with maximum-size values could reach 512 MiB.
const TURN_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The interval at which an active shard is given new measurements of its links. A rate sample takes as long.
const LINK_STATS_INTERVAL: Duration = Duration::from_millis(100);

/// The reason that a shard's event loop exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ShardExit {
    /// The shard shut down on request.
    Stopped,
    /// The disk failed, so the node must stop. See I6 (fsync errors are fatal).
    DiskFailed(String),
    /// The shard's thread panicked, which indicates a bug.
    Panicked,
}

/// The event loop that runs one shard: it feeds queued inputs to the shard's state machine, commits its writes and
/// sends its messages.
pub(crate) struct ShardDriver<'db> {
    shard: Shard,
    storage: ShardStorage<'db>,
    number: usize,
    inbox: Arc<Inbox>,
    /// The inboxes of all shards of this node, for forwarding misrouted requests.
    inboxes: ShardInboxes,
    links: ShardLinks,
    clock: Clock,
    sources: Slab<PendingReply>,
    storage_stats: Arc<SharedStats>,
    queue: FairQueue,
    admission: Admission,
    shard_replies: MemoryBudget<usize>,
    acks: AckBatch,
    /// The RocksDB sequence number of the latest commit.
    sequence: u64,
    /// The highest sequence number for which an fsync was requested.
    sync_requested: u64,
    stop_at: Option<Instant>,
    turns: TurnStats,
    reporter: Reporter,
    /// The time of the latest turn.
    turn_at: Instant,
    /// The buffer into which the shard's outputs are drained.
    outputs: Vec<Output>,
    /// The time at which the shard last published a status report.
    published_at: Instant,
    /// Whether the last report listed partitions that are unverified, await their vote check, or have lost a majority.
    /// A change is published at once, because readiness and the plans for removing members depend on it.
    published_conditions: [bool; 3],
    /// Whether the shard has done any work since its last published report.
    report_stale: bool,
    /// The counts of all repairs of corrupt items, and of the lossy ones, that have been logged.
    logged_repairs: u64,
    logged_lossy_repairs: u64,
    /// The purge progress that the shard last published to the other threads.
    purge_progress: Option<ShardProgress>,
    /// The time at which the shard was last given the measurements of its links.
    link_stats_at: Instant,
    failed_sends: Vec<(PeerIndex, u64, SendError)>,
}

/// The reply destination of a request that a shard is processing.
struct PendingReply {
    reply_to: ReplyTo,
    /// Whether the requester accepts one frame that acknowledges several replica writes.
    accepts_batched_acks: bool,
    summary: RequestSummary,
    /// The time after which the requester no longer waits for the reply.
    deadline: Instant,
    /// The request's claim on the fair queue, once it has started.
    slot: Option<PoolSlot>,
}

impl<'db> ShardDriver<'db> {
    pub(crate) fn new(
        shard: Shard,
        storage: ShardStorage<'db>,
        number: usize,
        links: ShardLinks,
        node: &ShardHandles,
    ) -> Self {
        let inbox = node.inboxes.get(number).cloned().expect("a node has an inbox per shard");
        Self {
            storage_stats: node.storage_stats.clone(),
            queue: FairQueue::new(shard.request_bytes_max()),
            admission: node.limits.admission.clone(),
            shard_replies: node.limits.shard_replies.clone(),
            shard,
            storage,
            number,
            inbox,
            inboxes: node.inboxes.clone(),
            links,
            clock: node.local.clock,
            sources: Slab::new(),
            acks: AckBatch::default(),
            sequence: 0,
            sync_requested: 0,
            stop_at: None,
            turns: TurnStats::default(),
            reporter: Reporter::new(node.requests.clone()),
            turn_at: node.local.clock.instant(),
            outputs: Vec::new(),
            published_at: Instant::default(),
            published_conditions: [false; 3],
            report_stale: true,
            logged_repairs: 0,
            logged_lossy_repairs: 0,
            purge_progress: None,
            link_stats_at: Instant::default(),
            failed_sends: Vec::new(),
        }
    }

    /// Runs the shard's event loop until it is stopped or the disk fails.
    pub(crate) async fn run(mut self) -> ShardExit {
        let mut inputs = Vec::new();
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let due = self.wait(timer.as_mut()).await;
            self.inbox.drain_into(&mut inputs);
            let mut now = self.clock.now();
            if let Some(due) = due {
                self.reporter.record_stall(Step::Pause, due.max(self.turn_at), now.instant);
            }
            self.turns.queued.record(inputs.len() as u64);
            self.report_stale |= !inputs.is_empty() || self.shard.next_deadline().is_some_and(|due| due <= now.instant);
            let mut rest = inputs.drain(..);
            loop {
                self.refresh_link_stats(now.instant);
                // Half of the rate remains for the writes that the shards do not limit, such as checkpoints.
                let shares = 2 * self.inboxes.len() as u64;
                self.shard.set_write_limit(self.storage_stats.io.write_limit().map(|limit| limit / shares));
                self.report_stale |= self.poll_queue(now) > 0;
                for input in rest.by_ref().take(INPUTS_PER_TURN) {
                    if let Err(exit) = self.handle_input(now, input) {
                        return exit;
                    }
                    if self.shard.turn_bytes() > TURN_BYTES_MAX {
                        break;
                    }
                }
                if let Err(error) = self.run_turn(now) {
                    self.shard.handle_commit_failed();
                    return ShardExit::DiskFailed(error.to_string());
                }
                self.inbox.status_cache().turns.fetch_add(1, Ordering::Relaxed);
                self.turns.times.record_time(self.clock.instant().since(now.instant));
                if rest.len() == 0 {
                    break;
                }
                // Let the network tasks send and receive between the turns of a long queue.
                tokio::task::yield_now().await;
                now = self.clock.now();
            }
            drop(rest);
            self.publish_report(Now { instant: self.turn_at, ..now });
            self.publish_purge_progress();
            if self.is_finished() {
                return ShardExit::Stopped;
            }
        }
    }

    /// Waits for new input or for the next deadline. Returns the time by which it should have woken up, if any.
    async fn wait(&mut self, mut timer: Pin<&mut Sleep>) -> Option<Instant> {
        if self.queue.is_ready(self.request_memory()) {
            tokio::task::yield_now().await;
            return None;
        }
        let publish_at = self.report_stale.then(|| self.published_at.after(PUBLISH_INTERVAL));
        let due = self.shard.next_deadline().into_iter().chain(self.stop_at).chain(publish_at);
        let due = due.chain(self.queue.next_deadline()).min();
        // Reuse one timer: postponing it is an atomic store, while creating and dropping one locks the runtime twice.
        if let Some(due) = due {
            timer.as_mut().reset(self.clock.to_std(due).into());
        }
        // The next turn checks both inputs and timers, so the cause of the wakeup does not matter.
        tokio::select! {
            biased;
            () = self.inbox.notified() => {}
            () = timer, if due.is_some() => {}
        }
        due
    }

    fn refresh_link_stats(&mut self, now: Instant) {
        if now.since(self.link_stats_at) >= LINK_STATS_INTERVAL {
            self.link_stats_at = now;
            self.links.all_link_stats().for_each(|(peer, stats)| self.shard.set_link_stats(peer, stats));
        }
    }

    /// Reports a link to the shard, together with the new seed that [`Shard::reseed`] requires.
    fn handle_link_state(&mut self, now: Now, peer: PeerIndex, up: bool) {
        self.shard.reseed(crate::entropy::random());
        self.shard.handle_peer(now, peer, up, &mut self.storage);
    }

    /// Publishes a status report if the shard has been active, normally at most once per [`PUBLISH_INTERVAL`]. When the
    /// shard goes idle, `wait` wakes up once more to publish the final state.
    fn publish_report(&mut self, now: Now) {
        let conditions = [
            self.shard.unverified_partitions().next().is_some(),
            self.shard.has_unchecked_copies(),
            self.shard.partitions_in(VoteState::MajorityLost).next().is_some(),
        ];
        let has_changed = std::mem::replace(&mut self.published_conditions, conditions) != conditions;
        if has_changed || self.report_stale && now.instant.since(self.published_at) >= PUBLISH_INTERVAL {
            self.log_repairs();
            self.inbox.status_cache().publish(self.report(now));
            (self.published_at, self.report_stale) = (now.instant, false);
        }
    }

    /// Logs the corrupt items that the shard has repaired since the last call.
    fn log_repairs(&mut self) {
        let counters = self.shard.counters();
        let items = counters.corrupt_items_repaired - self.logged_repairs;
        let lossy = counters.lossy_repairs - self.logged_lossy_repairs;
        self.logged_repairs = counters.corrupt_items_repaired;
        self.logged_lossy_repairs = counters.lossy_repairs;
        if lossy > 0 {
            tracing::error!(items = lossy, "gave up lost items, because an administrator has accepted the loss");
        }
        if items > lossy {
            tracing::warn!(items = items - lossy, "restored corrupt items from other replicas; check the disk");
        }
    }

    fn publish_purge_progress(&mut self) {
        let progress = self.shard.purge_progress();
        if self.purge_progress.replace(progress) != Some(progress) {
            self.inbox.status_cache().publish_purge_progress(progress);
        }
    }

    fn report(&self, now: Now) -> ShardReport {
        let links = self.links.all_link_stats();
        let links =
            links.map(|(peer, stats)| PeerLinkStats { peer, stats, queued_bytes: self.shard.queued_bytes(peer) });
        let (hints, hint_bytes) = self.shard.hint_usage();
        ShardReport {
            at: now.instant,
            counters: self.shard.counters().clone(),
            request_stats: self.shard.request_stats().clone(),
            slow_peers: self.shard.slow_peers(now).collect(),
            links: links.collect(),
            turns: self.turns,
            client_requests: self.reporter.client_requests,
            item_cache: self.storage.item_cache_stats(),
            control: self.shard.control_report(now),
            copies: self.shard.copies(),
            unverified_partitions: self.shard.unverified_partitions().collect(),
            partitions_without_vote: self.shard.partitions_without_vote(),
            has_unchecked_copies: self.shard.has_unchecked_copies(),
            replicas: self.shard.replica_health(),
            lost_items: self.shard.lost_items().cloned().collect(),
            in_sync: self.shard.partitions_in_sync().collect(),
            in_flight: self.shard.in_flight(),
            background_share: f64::from(self.shard.background_permille()) / 1_000.0,
            live_bytes: self.shard.usage().bytes,
            hints,
            hint_bytes,
            key_hints: self.shard.key_hint_count(),
            oldest_hint: self.shard.oldest_hint_age(now),
            oldest_scrub: self.shard.oldest_scrub_age(now),
            pins: self.shard.pin_stats(),
            moves: self.shard.moves(),
            feed: self.shard.feed_stats(now),
        }
    }

    fn is_finished(&self) -> bool {
        let Some(stop_at) = self.stop_at else { return false };
        let idle = self.shard.in_flight() == 0 && self.sources.is_empty();
        idle || self.clock.now().instant >= stop_at
    }

    fn request_memory(&self) -> RequestMemory {
        if self.shard.has_request_memory() { RequestMemory::Available } else { RequestMemory::Full }
    }

    /// Rejects the requests that have waited too long, and starts those that now fit. Returns the number started.
    fn poll_queue(&mut self, now: Now) -> u64 {
        for QueuedRequest { source, frame } in self.queue.take_expired(now.instant) {
            self.admission.record_rejection();
            let bytes = failure_frame(frame.header.correlation, &expiry_failure());
            self.reply(source, bytes.into(), now.instant);
        }
        let mut started = 0;
        while started < INPUTS_PER_TURN && self.shard.turn_bytes() <= TURN_BYTES_MAX {
            let memory = self.request_memory();
            let Some((request, slot)) = self.queue.pop(memory) else { break };
            self.start_request(now, request, Some(slot));
            started += 1;
        }
        started as u64
    }

    fn start_request(&mut self, now: Now, QueuedRequest { source, frame }: QueuedRequest, slot: Option<PoolSlot>) {
        let index = usize::try_from(source.id.as_u64()).expect("a source ID is an index");
        self.sources[index].slot = slot;
        self.shard.handle_request(now, source, frame, &mut self.storage);
    }

    fn handle_input(&mut self, now: Now, input: ShardInput) -> Result<(), ShardExit> {
        match input {
            ShardInput::Request { reply_to, mut frame, arrived, origin } => {
                // A malformed request stays as it is, and the shard rejects it.
                frame.decode().unwrap_or_default();
                let requester = reply_to.requester();
                let accepts_batched_acks = frame.header.accepts_batched_acks();
                let source = Source::new(SourceId::new(self.sources.vacant_key() as u64), arrived);
                let deadline = deadline_of(source, &frame.header);
                let summary = self.reporter.open(&mut self.shard, source, origin, &frame);
                self.sources.insert(PendingReply { reply_to, accepts_batched_acks, summary, deadline, slot: None });
                let request = QueuedRequest { source, frame };
                let memory = self.request_memory();
                if let Some((request, slot)) = self.queue.push(now.instant, requester, request, memory) {
                    self.start_request(now, request, slot);
                }
            }
            ShardInput::Reply { peer, frame } => self.shard.handle_response(now, peer, frame, &mut self.storage),
            ShardInput::Completed(ReadCompletion::Read { id, result }) => {
                self.shard.handle_read(now, id, result, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::File { id, outcome, elapsed }) => {
                if matches!(outcome, FileOutcome::Written(Ok(_))) {
                    self.shard.record_file_write(now, elapsed, &mut self.storage);
                }
                self.shard.handle_file_job(now, id, outcome, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::Scan { id, result }) => {
                self.shard.handle_scan(now, id, result, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::Items { id, result }) => {
                self.shard.handle_items(now, id, result, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::Scrub { id, result }) => {
                self.shard.handle_scrub(now, id, result, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::Range { id, result }) => {
                self.shard.handle_range(now, id, result, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::Hints { id, result }) => {
                self.shard.handle_hints(now, id, result, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::Feed { id, result }) => {
                self.shard.handle_feed_rows(now, id, result, &mut self.storage);
            }
            ShardInput::Completed(ReadCompletion::PartitionCreated(partition)) => {
                self.storage.activate_partition(partition);
                let created = self.shard.handle_created(now, partition, &mut self.storage);
                return created.map_err(|error| ShardExit::DiskFailed(error.to_string()));
            }
            ShardInput::Durable(sequence) => self.shard.handle_durable(now, sequence, &mut self.storage),
            ShardInput::Failed(reason) => return Err(ShardExit::DiskFailed(reason)),
            ShardInput::Link { peer, shard, up } => {
                if let Some(stats) = self.links.link_stats(peer) {
                    self.shard.set_link_stats(peer, stats);
                }
                if let Some(up) = self.links.set_link_state(peer, shard, up) {
                    self.handle_link_state(now, peer, up);
                }
            }
            ShardInput::LinkEvent { peer, event } => self.shard.handle_link_event(now, peer, event),
            ShardInput::Reachable { peer, reachable } => {
                self.shard.handle_reachability(now, peer, reachable, &mut self.storage);
            }
            ShardInput::Ports { peer, ports, mesh, process } => {
                if let Some(up) = self.links.open(peer, &ports, mesh, process) {
                    self.handle_link_state(now, peer, up);
                }
            }
            ShardInput::PeerConnected(peer) => self.links.on_inbound_certificate(&peer),
            ShardInput::DiskLevel(level, space) => self.shard.set_disk_level(level, space),
            ShardInput::ChunkDiskLevel(level, space) => self.shard.set_chunk_dir_level(level, space),
            ShardInput::ClockSamples(samples) => self.shard.set_clock_samples(samples),
            ShardInput::Update(update) => {
                if let ShardUpdate::View(view) = &update {
                    self.links.update_view(view);
                }
                self.shard.handle_update(now, update, &mut self.storage);
            }
            ShardInput::Report(reply_tx) => {
                // The requester may have timed out.
                drop(reply_tx.send(self.report(now)));
            }
            ShardInput::Stop(timeout) => {
                self.shard.start_shutdown();
                self.stop_at = Some(now.instant.after(timeout));
            }
        }
        Ok(())
    }

    /// Runs the shard's timers, then commits its write batches and sends its outgoing messages until no work remains.
    fn run_turn(&mut self, mut now: Now) -> Result<(), CommitError> {
        self.shard.handle_tick(now, &mut self.storage);
        while self.shard.has_turn() {
            let batch = self.shard.take_turn(now);
            if !batch.is_empty() {
                let started = self.clock.instant();
                self.sequence = self.storage.commit(&batch)?;
                // Refresh the time so that request latencies include the commit.
                now.instant = self.clock.instant();
                self.reporter.record_stall(Step::Commit, started, now.instant);
                self.turns.commit_times.record_time(now.instant.since(started));
            }
            let needs_sync = self.shard.handle_committed(now, self.sequence, &mut self.storage);
            if needs_sync && self.sequence > self.sync_requested {
                self.sync_requested = self.sequence;
                self.storage.request_sync(self.sequence);
            }
            self.flush_outputs(now.instant);
            for (peer, correlation, error) in std::mem::take(&mut self.failed_sends) {
                if matches!(error, SendError::TooLarge { .. }) {
                    let frame = failure_frame(correlation, &Failure::new(FailureCode::TooLarge, error.to_string()));
                    self.shard.handle_send_rejected(now, peer, Frame::from_trusted(frame), &mut self.storage);
                } else {
                    self.shard.handle_send_failed(now, peer, correlation, &mut self.storage);
                }
            }
        }
        self.flush_outputs(now.instant);
        self.reporter.flush();
        self.turn_at = now.instant;
        for orphan in self.shard.take_orphan_hints() {
            super::orphan_log::log(self.shard.view(), &orphan);
        }
        if let Some(item) = self.shard.take_oversized_item() {
            let hash = quorate_protocol::ring::KeyHash::of(&item, self.shard.view().layout.parameters().hash_seed);
            tracing::error!(
                table = %item.table().as_bytes().escape_ascii(),
                hash = format!("{:016x}", hash.to_bits()),
                "an item's siblings are too large to merge; its partition cannot move until it is replaced or deleted"
            );
        }
        Ok(())
    }

    fn flush_outputs(&mut self, now: Instant) {
        let mut outputs = std::mem::take(&mut self.outputs);
        outputs.extend(self.shard.drain());
        for output in outputs.drain(..) {
            match output {
                Output::Send { peer, partition, bytes, .. } if peer == self.shard.view().my_index() => {
                    let reply_to = ReplyTo::Shard(self.number);
                    let frame = Frame::from_trusted(bytes).into();
                    let request = ShardInput::Request { reply_to, frame, arrived: now, origin: Origin::Other };
                    self.inboxes[partition.as_index() % self.inboxes.len()].push(request);
                }
                Output::Send { peer, partition, correlation, bytes } => {
                    let class = StreamClass::for_size(bytes.len());
                    if let Err(error) = self.links.send(peer, partition, class, bytes) {
                        self.failed_sends.push((peer, correlation, error));
                    }
                }
                Output::Reply { source, reply } => self.reply(source, reply, now),
                Output::Forward { shard, source, frame } => {
                    let Some(PendingReply { reply_to, summary, .. }) =
                        take_source(&mut self.sources, &mut self.queue, source)
                    else {
                        continue;
                    };
                    if let Some(inbox) = self.inboxes.get(usize::from(shard)) {
                        inbox.push(ShardInput::Request {
                            reply_to,
                            frame: frame.into(),
                            arrived: source.arrived,
                            origin: summary.origin,
                        });
                    }
                }
                Output::Create(partition) => self.storage.create_partition(partition),
                Output::Drop(partition) => self.storage.drop_partition(partition),
            }
        }
        self.outputs = outputs;
        self.acks.drain().for_each(|(sender, bytes)| send_reply(&sender, bytes));
    }

    fn reply(&mut self, source: Source, reply: Reply, now: Instant) {
        let Some(pending) = take_source(&mut self.sources, &mut self.queue, source) else { return };
        let steps = self.reporter.close(&mut self.shard, source, pending.summary, &reply, now);
        match pending.reply_to {
            ReplyTo::Stream(sender, _permit) if pending.accepts_batched_acks => {
                if let Some(bytes) = self.acks.push(&sender, reply.into_bytes()) {
                    send_reply(&sender, bytes);
                }
            }
            ReplyTo::Stream(sender, _permit) => {
                if let Steps::ForForwarder(timings) = steps {
                    // The request does not depend on them.
                    sender.try_send(timings).unwrap_or_default();
                }
                send_reply_within(&sender, reply.into_bytes(), Some(pending.deadline.since(now).max(REPLY_WAIT_MIN)));
            }
            ReplyTo::FrontEnd(reply_tx, permit) => {
                let mut reply = charge_reply(&self.shard_replies, &self.admission, permit, reply);
                if let Steps::ForFrontEnd(timeline) = steps {
                    reply.steps = timeline;
                }
                drop(reply_tx.send(reply));
            }
            ReplyTo::Local(reply_tx, _permit) => drop(reply_tx.send(reply.into_frame())),
            ReplyTo::Shard(number) => {
                let peer = self.shard.view().my_index();
                self.inboxes[number].push(ShardInput::Reply { peer, frame: reply.into_frame() });
            }
        }
    }
}

/// Charges a large reply until its front end receives it, or replaces it with an error. Shards can read much faster
/// than a busy front end takes their replies.
fn charge_reply(
    budget: &MemoryBudget<usize>,
    admission: &Admission,
    permit: AdmissionPermit,
    reply: Reply,
) -> ShardReply {
    let bytes = reply.body_bytes();
    if bytes <= UNCHARGED_REPLY_BYTES {
        return reply.into();
    }
    let Some(charge) = budget.try_charge(&permit.requester().as_usize(), bytes) else {
        admission.record_rejection();
        return Reply::from(failure_frame(reply.header().correlation, &dropped_reply_failure(reply.kind()))).into();
    };
    // The requester's ID is unique only while a permit exists.
    ShardReply { charge: Some(Box::new((charge, permit))), ..reply.into() }
}

/// Removes the reply destination of a request, and releases its slot.
fn take_source(sources: &mut Slab<PendingReply>, queue: &mut FairQueue, source: Source) -> Option<PendingReply> {
    let pending = sources.try_remove(usize::try_from(source.id.as_u64()).ok()?)?;
    if let Some(slot) = &pending.slot {
        queue.release(slot);
    }
    Some(pending)
}

/// The size up to which a reply for a front end is not charged, which keeps small requests cheap.
const UNCHARGED_REPLY_BYTES: usize = 8 * 1024;
/// The time for which a reply may wait for its link even if its request's deadline is nearer, as that of a long
/// poll is.
const REPLY_WAIT_MIN: Duration = Duration::from_millis(100);

/// Maximum time that a stopping shard waits for requests in flight.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quorate_protocol::wire::Kind;

    #[test]
    fn large_replies_that_a_front_end_has_not_received_are_bounded() {
        let budget = MemoryBudget::new(100_000, Arc::default());
        let admission = Admission::new(1000);
        let client = admission.for_http_client(&quorate_frontend::ClientIdentity::Anonymous);
        let header =
            quorate_protocol::wire::Header::new(Kind::GetReply, 1, 0, quorate_protocol::ring::LayoutId::default());
        let replies = [60_000, 60_000, 100].map(|bytes| {
            let frame = Frame::new(header, Bytes::from(vec![0; bytes]));
            charge_reply(&budget, &admission, client.admit(1).unwrap(), frame.to_bytes().into())
        });
        assert_eq!(replies.map(|reply| reply.reply.kind().unwrap()), [Kind::GetReply, Kind::Error, Kind::GetReply]);
        assert_eq!(budget.used(), 0);
    }
}
