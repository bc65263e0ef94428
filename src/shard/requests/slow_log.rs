//! Slow requests: which clients' requests took long, and where their time went.
//!
//! ```text
//!   arrived      taken up        own copy at hand                          told
//!      |--- inbox ---|--- own copy ---|                                     |
//!                    |-- n2: asked ------------- answered --|               |
//!                                     |-- own copy written, committed, fsynced --|
//! ```
//!
//! An operation notes a few instants on its way, plain numbers in its slot. Only when its client is told late does
//! anything more happen: an account is made, for the caller to log. Accounts are bounded in number, so that a node on
//! which everything is slow does not fill its disk with saying so; what was left out is counted in the next one.
//!
//! *Caveats.* Times are those of the inputs. Within one turn it is the same time, but for its commit. A request that is
//! refused after it was begun (a conflict, too many copies in memory) has no account, and one for which this node comes
//! to stand in counts from there.

use core::time::Duration;

use quorate_protocol::coordinator::Slot;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::ring::{KeyHash, partition_of};
use quorate_protocol::types::{Address, Instant, PartitionId, TableName, WriteId};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{FailureCode, Frame, GetRequest, Kind, PutRequest};

use super::operation::{Operation, Relay, Request};
use super::stats::Verb;
use crate::env::{Now, Source};
use crate::local::Copies;

/// Accounts that a shard may give at once.
const BURST: u32 = 10;
/// And then one in each of these: a few hundred bytes a second on the disk.
const EVERY: Duration = Duration::from_secs(1);

/// The account of a request whose client was told late. Times count from its arrival at this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowRequest {
    /// What was asked.
    pub verb: Verb,
    /// Of which table.
    pub table: TableName,
    /// Of which key: its place on the ring, not the key itself, which may be nobody's business.
    pub hash: KeyHash,
    /// The partition of that.
    pub partition: PartitionId,
    /// The asker's name for the request.
    pub request: u64,
    /// The client's name for a write.
    pub write_id: Option<WriteId>,
    /// Why it failed, if it did.
    pub failure: Option<FailureCode>,
    /// Until its client was told.
    pub took: Duration,
    /// Until this shard took it up; all of the time, when it came too late.
    pub inbox: Duration,
    /// From then until this node's own copy was at hand; none when it never was, or was not needed.
    pub own_copy: Option<Duration>,
    /// The other owners by their place in the preference list; of a request that was passed on, the one that it was
    /// passed to last.
    pub peers: Vec<SlowPeer>,
    /// From asking the replicas until this node's own copy was committed, and fsynced where that is asked of it; none
    /// when nothing was written.
    pub stored: Option<Duration>,
    /// Slow requests since the account before this one of which there is none.
    pub left_out: u64,
}

/// What another node did for a slow request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowPeer {
    /// The replica that was asked.
    pub peer: PeerIndex,
    /// When it was asked last; none when it was not.
    pub asked: Option<Duration>,
    /// When it answered that; none when it had not.
    pub answered: Option<Duration>,
}

/// Which requests are slow, and the accounts that were given of them.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    /// None: nobody wants to know.
    pub(crate) threshold: Option<Duration>,
    given: u32,
    /// When one less was given.
    regained_at: Instant,
    left_out: u64,
    pub(crate) accounts: Vec<SlowRequest>,
}

impl SlowLog {
    /// Whether a request that arrived then is to be accounted for, and how many before it were not.
    fn admits(&mut self, now: Now, arrived: Instant) -> Option<u64> {
        let took = now.instant.since(arrived);
        if self.threshold.is_none_or(|threshold| took < threshold) {
            return None;
        }
        let periods = now.instant.since(self.regained_at).as_nanos() / EVERY.as_nanos();
        if periods > 0 {
            self.given = self.given.saturating_sub(u32::try_from(periods).unwrap_or(u32::MAX));
            self.regained_at = now.instant;
        }
        if self.given >= BURST {
            self.left_out += 1;
            return None;
        }
        self.given += 1;
        Some(std::mem::take(&mut self.left_out))
    }

    /// An operation's client is told.
    pub(crate) fn note(&mut self, now: Now, operation: &Operation, failure: Option<FailureCode>) {
        let Some(left_out) = self.admits(now, operation.began) else { return };
        let milestones = &operation.milestones;
        let since = |at: Instant, from: Instant| (at != Instant::default()).then(|| at.since(from));
        let peer = |slot: Slot| {
            let asked = milestones.asked.has(slot);
            let asked_at = operation.slots_asked_at.get(slot.as_index()).filter(|_| asked);
            let answered_at = milestones.answered.get(slot.as_index()).copied().unwrap_or_default();
            SlowPeer {
                peer: operation.owners.peer(slot),
                asked: asked_at.map(|at| at.since(operation.began)),
                answered: since(answered_at, operation.began),
            }
        };
        let (verb, write_id) = match &operation.request {
            Request::Get { .. } => (Verb::Get, None),
            Request::Put(work) => (Verb::Put, Some(work.request.write_id)),
        };
        let own = operation.key.hint_parts().map(|(_, _, key)| key);
        let own: &ItemKey = own.as_ref().unwrap_or(&operation.key);
        self.accounts.push(SlowRequest {
            verb,
            table: operation.address.table().clone(),
            hash: own.parts().map_or(KeyHash::from_bits(0), |(hash, _)| hash),
            partition: operation.partition,
            request: operation.correlation,
            write_id,
            failure,
            took: now.instant.since(operation.began),
            inbox: milestones.taken_up.since(operation.began),
            own_copy: since(milestones.own_copy, milestones.taken_up),
            peers: operation.others().map(peer).collect(),
            stored: since(milestones.stored, operation.asked_at),
            left_out,
        });
    }

    /// A request that was passed on is answered, by the node that it was passed to or in its place.
    pub(super) fn note_relay(&mut self, copies: &Copies<'_>, relay: &Relay, failure: Option<FailureCode>) {
        let (source, taken_up) = (relay.source, relay.taken_up);
        let asked = Some(relay.asked_at.since(source.arrived)).filter(|_| relay.asked_at != Instant::default());
        // Whoever was asked last and failed it has answered, or was given up; a deadline that passed tells which.
        let answered = Some(copies.now.instant.since(source.arrived)).filter(|_| failure.is_none());
        let peer = asked.map(|_| SlowPeer { peer: relay.to, asked, answered });
        self.note_unbegun(copies, source, (relay.kind, &relay.body, relay.correlation), taken_up, peer, failure);
    }

    /// A request came too late to be begun.
    pub(crate) fn note_expired(&mut self, copies: &Copies<'_>, source: Source, frame: &Frame, failure: FailureCode) {
        let Some(kind) = frame.kind().filter(|kind| Verb::of(*kind).is_some()) else { return };
        let request = (kind, &frame.body, frame.header.correlation);
        self.note_unbegun(copies, source, request, copies.now.instant, None, Some(failure));
    }

    fn note_unbegun(
        &mut self,
        copies: &Copies<'_>,
        source: Source,
        (kind, body, request): (Kind, &bytes::Bytes, u64),
        taken_up: Instant,
        peer: Option<SlowPeer>,
        failure: Option<FailureCode>,
    ) {
        let Some(left_out) = self.admits(copies.now, source.arrived) else { return };
        let Some((verb, address, write_id)) = asked_for(kind, body) else { return };
        let hash = KeyHash::of(&address, copies.ground.view.layout.parameters().hash_seed);
        self.accounts.push(SlowRequest {
            verb,
            table: address.table().clone(),
            hash,
            partition: partition_of(hash, copies.ground.view.layout.partition_bits()),
            request,
            write_id,
            failure,
            took: copies.now.instant.since(source.arrived),
            inbox: taken_up.since(source.arrived),
            own_copy: None,
            peers: peer.into_iter().collect(),
            stored: None,
            left_out,
        });
    }
}

/// What a client's frame is about.
fn asked_for(kind: Kind, body: &bytes::Bytes) -> Option<(Verb, Address, Option<WriteId>)> {
    match Verb::of(kind)? {
        Verb::Get => GetRequest::decode(body.clone()).ok().map(|request| (Verb::Get, request.address, None)),
        Verb::Put => {
            let request = PutRequest::decode(body.clone()).ok()?;
            Some((Verb::Put, request.address, Some(request.write_id)))
        }
    }
}
