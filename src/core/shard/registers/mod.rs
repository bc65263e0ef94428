//! Linearizable items: the Paxos rounds for tables whose names end in `.cas`.
//!
//! Any verified owner coordinates the requests that reach it, and several may do so at once. Clients and forwarding
//! nodes prefer the first owner in their site only because a coordinator that keeps an item saves a round trip per
//! write. A read needs no ballot unless its `Peek` fails, so every owner that has the item in memory tries that itself.
//! `src/docs/internals/linearizability.md` has the protocol, and `quorate_protocol::register` the sequential semantics.
//!
//! | Module | Contents |
//! |---|---|
//! | `proposer` | The rounds of one item |
//! | `ballot_reuse` | The limits on skipping `Prepare`, which let reads do without the proposer |
//! | `vote_collector` | The collection of votes for one message |
//! | `acceptor` | This node's votes in the rounds of other owners |
//! | `request` | Validation of a client request, and its reply |
//! | `guess` | The local copy as the basis of a compare-and-set |
//! | `stats` | Counters and histograms |
//!
//! # Invariants
//!
//! - I16 (registers are linearizable): every proposal descends from every chosen one with a lower ID.
//! - I17 (votes are durable): a vote is fsynced before it counts, and a replica that may have lost one abstains.
//! - I18 (conditional writes are exactly-once): all attempts of a write have one outcome, which is reported truthfully.
//! - I24 (reads settle writes): a proposal that a later request does not see is never chosen.

mod acceptor;
mod ballot_reuse;
mod guess;
mod proposer;
mod request;
mod stats;
mod vote_collector;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::latency::PeerRank;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::KeyHash;
use quorate_protocol::types::{Address, Instant, PartitionId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, Frame, Header, Kind, Request, RequestBody, Vote};

pub(crate) use self::acceptor::{Acceptor, confirms_read};
pub(crate) use self::guess::accept_guess;
use self::proposer::{Proposer, ProposerShared, RoundContext};
use self::request::{RegisterRequest, validate_linearizable, validate_update};
use self::stats::RegisterResult;
pub use self::stats::RegisterStats;
use crate::env::{Destination, InjectedBug, RETRY_AFTER, Source};
use crate::local::{ItemRef, LocalCopy, ShardContext, ShardEvent};
use crate::requests::forward_after;

/// Maximum number of requests for linearizable items per shard: eight full batches.
const REQUESTS_MAX: usize = 8_192;
/// Total size of those requests above which further ones are rejected. Proposals need as much memory again.
const REQUEST_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Number of concurrent expiry rounds at which the purger waits. That many share an fsync.
const EXPIRY_ROUNDS_MAX: usize = 256;
/// Time limit of a round that deletes an expired value. The next pass of the purger tries again.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an owner leaves an expired value to each earlier owner. It covers two passes of their purgers.
const EXPIRY_TURN: Duration = Duration::from_secs(60);

/// The state machine that coordinates the requests for the linearizable items of one shard.
#[derive(Debug, Default)]
pub(crate) struct RegisterCoordinator {
    /// The proposers that have work, by the ID of their current step.
    proposers: BTreeMap<u64, Box<Proposer>>,
    step_ids: BTreeMap<ItemKey, u64>,
    /// The wake-up time and step ID of each proposer.
    timers: BTreeSet<(Instant, u64)>,
    expiry_rounds: usize,
    shared: ProposerShared,
}

impl RegisterCoordinator {
    /// Returns the number of client requests in flight.
    pub(crate) const fn len(&self) -> usize {
        self.shared.requests
    }

    /// Returns the total size of the client requests in flight, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.shared.request_bytes
    }

    /// Returns whether the purger may report more expired values.
    pub(crate) const fn accepts_expiries(&self) -> bool {
        self.expiry_rounds < EXPIRY_ROUNDS_MAX
    }

    /// Coordinates or forwards a decoded `Get` or `Update`. An error means that the request was not started.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        frame: Request,
    ) -> Result<(), Failure> {
        let now = cx.now();
        let Some(frame) = cx.env_mut().apply_receiver_deadline(now, source, frame) else { return Ok(()) };
        let address = frame.body.address().expect("the request is decoded").clone();
        let update = if let RequestBody::Update(update) = &frame.body { Some(update) } else { None };
        validate_linearizable(&address)?;
        update.map_or(Ok(()), |update| cx.env().admit_update(update))?;
        let (partition, hash) = match cx.env_mut().route(source, &address, &frame)? {
            Destination::Local(partition, hash) => (partition, Some(hash)),
            Destination::Remote(partition) => (partition, None),
            Destination::Handled => return Ok(()),
        };
        // Votes and forwarded requests for a single item would otherwise measure only one of its owners.
        if cx.env().peers.latency.lacks_comparison() {
            let env = cx.env_mut();
            let owners = *env.owners(partition);
            owners.peers().for_each(|peer| env.ping(peer, partition, now.instant));
        }
        let key = hash.map(|hash| (ItemKey::new(&address, hash), choose_role(cx, partition, hash, &frame.header)));
        let (key, role) = match key {
            Some((key, Role::Proposer)) => (key, Role::Proposer),
            Some((key, Role::Reader)) if update.is_none() && cx.is_cached(ItemRef::new(partition, &key)) => {
                (key, Role::Reader)
            }
            _ => {
                cx.notify(ShardEvent::ForwardToOwner { source, frame, partition });
                return Ok(());
            }
        };
        if let Some(Err(failure)) = update.map(|update| validate_update(cx, update)) {
            return forward_after(cx, source, frame, partition, failure);
        }
        if self.len() >= REQUESTS_MAX || self.bytes() >= REQUEST_BYTES_MAX {
            let message = format!(
                "too many requests for .cas tables in this shard (limit: {REQUESTS_MAX} requests or \
                 {REQUEST_BYTES_MAX} bytes); retry at a lower rate"
            );
            return Err(Failure::overloaded(message, RETRY_AFTER));
        }
        let counters = &mut cx.env_mut().counters;
        *(if update.is_some() { &mut counters.puts } else { &mut counters.gets }) += 1;
        let request = RegisterRequest::new(source, frame, partition, role);
        let proposer = self.take_or_create(partition, key, address);
        self.run(cx, proposer, |proposer, cx| proposer.enqueue(cx, request));
        Ok(())
    }

    /// Starts a round that deletes an expired value. The owners that are up take turns, which avoids contention but
    /// does not depend on the first one.
    pub(crate) fn handle_expired(
        &mut self,
        cx: &mut ShardContext<'_>,
        partition: PartitionId,
        key: ItemKey,
        overdue: Duration,
    ) {
        let wait: Duration = earlier_owners(cx, partition).map(|_| EXPIRY_TURN).sum();
        if cx.env().has_bug(InjectedBug::ExpiryNeedsFirstOwner) && !wait.is_zero() {
            return;
        }
        if overdue < wait {
            return;
        }
        let Some((_, address)) = key.parts() else { return };
        let proposer = self.take_or_create(partition, key, address);
        let deadline = cx.now().instant.after(EXPIRY_TIMEOUT);
        self.run(cx, proposer, |proposer, _| proposer.schedule_expiry(deadline));
    }

    /// Handles an owner's response to a request for its vote. `frame` is `None` if the request could not be sent.
    pub(crate) fn handle_response(
        &mut self,
        cx: &mut ShardContext<'_>,
        (peer, step_id): (PeerIndex, u64),
        frame: Option<Frame>,
    ) {
        // The peer has a different replica configuration. The round restarts once the two nodes agree.
        if frame.as_ref().and_then(Frame::kind) != Some(Kind::ReplicaConfigReply) {
            self.resume(cx, step_id, |proposer, cx| {
                let frame = frame.filter(|frame| frame.kind() == Some(Kind::Vote));
                proposer.handle_vote(cx, peer, frame.and_then(|frame| Vote::decode(frame.body).ok()));
            });
        }
    }

    pub(crate) fn handle_local_read(&mut self, cx: &mut ShardContext<'_>, step_id: u64, copy: LocalCopy) {
        self.resume(cx, step_id, |proposer, cx| proposer.handle_local_read(cx, copy));
    }

    pub(crate) fn handle_durable(&mut self, cx: &mut ShardContext<'_>, step_id: u64) {
        self.resume(cx, step_id, Proposer::handle_durable);
    }

    pub(crate) fn handle_peer_down(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex) {
        for step_id in self.proposers.keys().copied().collect::<Vec<_>>() {
            self.handle_response(cx, (peer, step_id), None);
        }
    }

    /// Restarts the rounds in the selected partitions. No round outlives its replica configuration or its purge epoch.
    pub(crate) fn restart(&mut self, cx: &mut ShardContext<'_>, is_selected: impl Fn(PartitionId) -> bool) {
        let selected = self.proposers.values().filter(|proposer| is_selected(proposer.partition));
        for step_id in selected.map(|proposer| proposer.step_id).collect::<Vec<_>>() {
            self.resume(cx, step_id, |proposer, _| proposer.restart());
        }
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        while let Some(&(_, step_id)) = self.timers.first().filter(|(at, _)| *at <= cx.now().instant) {
            self.resume(cx, step_id, Proposer::handle_timer);
        }
    }

    /// Passes an input to the proposer that is in the step `step_id`, if there still is one.
    fn resume(
        &mut self,
        cx: &mut ShardContext<'_>,
        step_id: u64,
        input: impl FnOnce(&mut Proposer, &mut RoundContext<'_, '_>),
    ) {
        if let Some(proposer) = self.take(step_id) {
            self.run(cx, proposer, input);
        }
    }

    fn take_or_create(&mut self, partition: PartitionId, key: ItemKey, address: Address) -> Box<Proposer> {
        let existing = self.step_ids.get(&key).copied().and_then(|step_id| self.take(step_id));
        existing.unwrap_or_else(|| Box::new(Proposer::new(partition, key, address)))
    }

    /// Removes a proposer and its timer. The caller must pass it to [`Self::run`].
    fn take(&mut self, step_id: u64) -> Option<Box<Proposer>> {
        let proposer = self.proposers.remove(&step_id)?;
        self.timers.remove(&(proposer.wake_at().expect("an idle proposer is not kept"), step_id));
        self.expiry_rounds -= usize::from(proposer.expiry_deadline.is_some());
        Some(proposer)
    }

    /// Passes an input to a proposer, and keeps the proposer if it still has work.
    fn run(
        &mut self,
        shard: &mut ShardContext<'_>,
        mut proposer: Box<Proposer>,
        input: impl FnOnce(&mut Proposer, &mut RoundContext<'_, '_>),
    ) {
        let cx = &mut RoundContext { shard, shared: &mut self.shared };
        let previous_step = proposer.step_id;
        input(&mut proposer, cx);
        proposer.advance(cx);
        let Some(wake_at) = proposer.wake_at() else {
            self.step_ids.remove(&proposer.key);
            return;
        };
        if proposer.step_id != previous_step {
            self.step_ids.insert(proposer.key.clone(), proposer.step_id);
        }
        self.timers.insert((wake_at, proposer.step_id));
        self.expiry_rounds += usize::from(proposer.expiry_deadline.is_some());
        self.proposers.insert(proposer.step_id, proposer);
    }
}

/// The part that an owner takes in a request that reaches it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The owner runs whatever round the request needs.
    Proposer,
    /// The owner confirms its cached copy with a `Peek`, but forwards a request that needs a ballot.
    Reader,
    /// The owner forwards the request.
    Forwarder,
}

/// Returns the role of this owner for a request that it could coordinate.
///
/// It forwards the request if its clock is wrong, because revisions follow the clock. It also leaves the ballots for
/// its own APIs to the first owner, or else every owner in this site would compete for them. A request leaves the site
/// only if other sites compete for its key.
fn choose_role(cx: &ShardContext<'_>, partition: PartitionId, key: KeyHash, header: &Header) -> Role {
    let env = cx.env();
    let now = cx.now();
    if header.forwarded() {
        return Role::Proposer;
    }
    if env.clock_skew_ms(now).is_some() {
        let has_other = env.coordinators(partition).any(|peer| env.peers.is_up(peer));
        return if has_other { Role::Forwarder } else { Role::Proposer };
    }
    let mut earlier =
        earlier_owners(cx, partition).filter(|peer| env.peers.proposer_rank(*peer, now.instant) == PeerRank::Normal);
    if env.contention.is_contended(key, now.instant) && earlier.next().is_some() {
        Role::Forwarder
    } else if header.is_unrouted() && earlier.any(|peer| env.peers.is_nearby(peer)) {
        Role::Reader
    } else {
        Role::Proposer
    }
}

/// Records that a round for the item at `address` was outbid, if the item's first owner is in another site.
fn record_outbid(cx: &mut ShardContext<'_>, partition: PartitionId, address: &Address) {
    if earlier_owners(cx, partition).next().is_some_and(|first| !cx.env().peers.is_nearby(first)) {
        let key = cx.env().key_hash(address);
        let now = cx.now().instant;
        cx.env_mut().contention.record_outbid(key, now);
    }
}

/// Returns the owners that are up and precede this node in the preference list.
fn earlier_owners<'a>(cx: &'a ShardContext<'_>, partition: PartitionId) -> impl Iterator<Item = PeerIndex> + 'a {
    let env = cx.env();
    env.owners(partition).peers().take_while(|peer| *peer != env.view.my_index()).filter(|peer| env.peers.is_up(*peer))
}
