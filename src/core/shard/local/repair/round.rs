//! One attempt to repair an unreadable item: it requests the other owners' copies, and then reads the local one again.
//!
//! The digest index or a file row usually still describes the unreadable record. The first copy that matches is then
//! exactly what was lost, so the repair needs no other owner, and the replica forgets no write and no vote.
//! Otherwise the round reads all copies twice, for the reason that `vote_states` gives.

use core::time::Duration;

use quorate_protocol::merkle::item_hash;
use quorate_protocol::replica::{ItemKey, Mutation, Placeholder, decode_verified};
use quorate_protocol::types::{Address, QuorumSize};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{Frame, Kind, ReadReply, ReadRequest, ReadResult};

use super::sources::{SourceState, Sources, Verdict, compare_reply};
use super::{POLL_INTERVAL, Repairs};
use crate::env::{InjectedBug, Ticket};
use crate::local::files::StoredRow;
use crate::local::{ItemRef, LocalCopy, LocalRead, ShardContext, StoreCause, StoredItem};

/// Maximum number of concurrent rounds, each of which holds an item in memory.
const ROUNDS_MAX: usize = 64;
/// Time for which an item must be irreparable before it is lost. Every node is briefly unverified after a restart.
const IRREPARABLE_TIME: Duration = Duration::from_secs(10);
/// The same if the copies only fail with I/O errors. An administrator must not be asked to give up intact data while a
/// storage array fails over.
const UNDECIDED_TIME: Duration = Duration::from_mins(15);
/// Time for which an accepted loss still waits for an unavailable copy, which may be the only one left.
const SURVIVOR_TIMEOUT: Duration = Duration::from_mins(1);

/// The reason why the copies of a round may replace the local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replacement {
    /// They include the unreadable record.
    Verified,
    /// They have every acknowledged write.
    Sufficient,
    /// An administrator has accepted the loss.
    Accepted,
}

/// The copies that have been collected to repair an item.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) sources: Sources,
    address: Address,
    /// The hash of the unreadable record, and its header if it has a file row.
    hash: Option<u64>,
    header: Option<Siblings>,
    /// The survivors of a stored placeholder.
    survivors: Siblings,
    merged: Siblings,
    /// Whether the copies have been requested again, after their first replies sufficed.
    is_second_pass: bool,
    replacement: Option<Replacement>,
}

impl Repairs {
    /// Returns whether `rpc_id` identifies an outstanding request of a repair.
    pub(crate) fn has_rpc(&self, rpc_id: u64) -> bool {
        self.rounds.values().any(|round| round.sources.awaits(rpc_id))
            || self.partitions.values().any(|partition| partition.awaits(rpc_id))
    }
}

impl ShardContext<'_> {
    /// Requests an item from the other owners, after its local copy has just failed a read.
    pub(super) fn start_round(&mut self, at: ItemRef<'_>) {
        let repairs = &mut self.local.repairs;
        if repairs.is_repairing(at.key) || repairs.rounds.len() >= ROUNDS_MAX {
            return;
        }
        repairs.poll_at = repairs.poll_at.min(self.now.instant.after(POLL_INTERVAL));
        let read = repairs.items.get(at.key).and_then(|item| item.read.as_ref());
        let Some((read, (_, address))) = read.zip(at.key.parts()) else { return };
        let hash = read.hash(at.key);
        let header = StoredRow::decode(at.key, &read.stored).and_then(StoredItem::from_row).map(|row| row.item);
        let survivors =
            read.survivors(at.key).and_then(|record| decode_verified(&address, &record).ok()).unwrap_or_default();
        let request = ReadRequest { address: address.clone(), dots: Vec::new() };
        let sources = Sources::query(self, at.partition, Kind::Read, &request);
        let round = Round {
            sources,
            address,
            hash,
            header,
            merged: survivors.clone(),
            survivors,
            is_second_pass: false,
            replacement: None,
        };
        self.local.repairs.rounds.insert(at.key.clone(), round);
    }

    /// Ends the rounds that have timed out, or had no owner to ask.
    pub(super) fn poll_rounds(&mut self) {
        let rounds = &mut self.local.repairs.rounds;
        rounds.retain(|_, round| round.replacement.is_some() || round.sources.deadline > self.now.instant);
        let finished = rounds.iter().filter(|(_, round)| round.replacement.is_none() && round.sources.is_finished());
        for key in finished.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.decide(&key);
        }
    }

    /// Handles an owner's response to a repair. `frame` is `None` if the request failed.
    pub(crate) fn handle_repair_response(&mut self, rpc_id: u64, frame: Option<&Frame>) {
        let Some((key, round)) = self.local.repairs.rounds.iter_mut().find(|(_, round)| round.sources.awaits(rpc_id))
        else {
            return self.local.repairs.handle_partition_response(rpc_id, frame);
        };
        if round.replacement.is_some() {
            return;
        }
        let key = key.clone();
        let policy = self.env.initial_policy(round.address.table());
        let reply = frame.filter(|frame| frame.kind() == Some(Kind::ReadReply));
        let reply = reply.and_then(|frame| ReadReply::decode(frame.body.clone()).ok());
        let mut is_verified = false;
        let is_source_unverified = reply.as_ref().is_some_and(|reply| reply.unverified);
        let state = reply.and_then(|reply| {
            match reply.result {
                ReadResult::Absent => {}
                ReadResult::Found(record) => {
                    let item = decode_verified(&round.address, &record).ok()?;
                    is_verified = round.hash == Some(item_hash(key.as_bytes(), &record))
                        || round.header.as_ref().is_some_and(|header| !item.clone().join(header, policy));
                    let earlier = std::mem::replace(&mut round.merged, item);
                    let earlier = if is_verified { &round.survivors } else { &earlier };
                    if !earlier.is_empty() {
                        round.merged.join(earlier, policy);
                    }
                }
                ReadResult::Unreadable => return Some(SourceState::Unavailable),
                ReadResult::Corrupt | ReadResult::Lost(_) => return Some(SourceState::Missing),
                ReadResult::Header(_) | ReadResult::Partial(_) => return None,
            }
            Some(SourceState::Intact)
        });
        if is_verified {
            return self.reread(&key, Replacement::Verified);
        }
        if state == Some(SourceState::Intact) && is_source_unverified {
            return round.sources.query_replica(self.now, self.env, rpc_id);
        }
        // A replica that is verified by now says nothing about its earlier reply.
        let replica_state = compare_reply(frame).map(|reply| match reply.unverified {
            true => SourceState::of_replica(&reply),
            false => SourceState::Unavailable,
        });
        round.sources.record(rpc_id, state.or(replica_state));
        if round.sources.is_finished() {
            self.decide(&key);
        }
    }

    /// Continues or ends a round in which no copy has matched the unreadable record.
    fn decide(&mut self, key: &ItemKey) {
        let now = self.now.instant;
        let repairs = &mut self.local.repairs;
        let Some((round, item)) = repairs.rounds.get(key).zip(repairs.items.get_mut(key)) else { return };
        let is_register = round.address.table().is_linearizable();
        let quorum = if is_register { QuorumSize::MAJORITY } else { self.env.lowest_write_quorum() };
        let Some(mut verdict) = round.sources.verdict(self.env, quorum) else {
            return drop(repairs.rounds.remove(key));
        };
        if self.env.has_bug(InjectedBug::TrustIncompleteRepair) {
            return self.reread(key, Replacement::Sufficient);
        }
        // An unavailable owner may be the coordinator that has this node's vote. A corrupt one has ended its round.
        let may_lose_vote = verdict == Verdict::Sufficient && is_register && round.sources.has_unavailable();
        if may_lose_vote || !item.is_corrupt {
            verdict = Verdict::Undecided;
        }
        item.irreparable_since = (verdict == Verdict::Irreparable).then(|| item.irreparable_since.unwrap_or(now));
        item.is_irreparable = item.irreparable_since.is_some_and(|since| now.since(since) >= IRREPARABLE_TIME);
        if verdict == Verdict::Sufficient {
            return self.finish_pass(key);
        }
        if item.is_accepted || item.is_irreparable && self.env.config.accept_loss {
            let waited = now.since(*item.accepted_at.get_or_insert(now));
            if !round.sources.has_unavailable() || waited >= SURVIVOR_TIMEOUT {
                return self.reread(key, Replacement::Accepted);
            }
        }
        repairs.rounds.remove(key);
        if item.is_irreparable || verdict == Verdict::Undecided && now.since(item.found_at) >= UNDECIDED_TIME {
            let at = ItemRef::new(item.partition, key);
            self.report_loss(at);
        }
    }

    /// Continues a round whose replies suffice: with the second pass, and after that with the replacement.
    fn finish_pass(&mut self, key: &ItemKey) {
        if self.env.has_bug(InjectedBug::RecoverInOnePass) {
            return self.reread(key, Replacement::Sufficient);
        }
        let round = &self.local.repairs.rounds[key];
        if round.is_second_pass {
            return self.reread(key, Replacement::Sufficient);
        }
        let partition = round.sources.partition;
        let request = ReadRequest { address: round.address.clone(), dots: Vec::new() };
        let sources = Sources::query(self, partition, Kind::Read, &request);
        let round = self.local.repairs.rounds.get_mut(key).expect("the caller has found the round");
        round.sources = sources;
        round.is_second_pass = true;
    }

    /// Stages the files of the replacement, and reads the local copy a last time.
    fn reread(&mut self, key: &ItemKey, replacement: Replacement) {
        let round = self.local.repairs.rounds.get_mut(key).expect("the caller has found the round");
        if !round.merged.fits_record() {
            return drop(self.local.repairs.rounds.remove(key));
        }
        round.replacement = Some(replacement);
        let at = ItemRef::new(round.sources.partition, key);
        let address = round.address.clone();
        let merged = round.merged.clone();
        match self.read_for_merge(at, &address, Ticket::Repair, &merged) {
            LocalRead::Ready(copy) => self.finish_repair(at, &copy),
            LocalRead::Pending => {}
            LocalRead::QueueFull => drop(self.local.repairs.rounds.remove(key)),
        }
    }

    /// Replaces the local copy with the result of its round, if `copy` shows that it is still unreadable.
    pub(crate) fn finish_repair(&mut self, at: ItemRef<'_>, copy: &LocalCopy) {
        let repairs = &mut self.local.repairs;
        let Some(Round { merged, replacement: Some(replacement), .. }) = repairs.rounds.remove(at.key) else { return };
        let Some(item) = repairs.items.get_mut(at.key) else { return };
        // Any other error is that of the staging or of the lookup, and says nothing about the copy.
        let Some(read) = item.read.take_if(|read| copy.as_ref().err() == Some(&read.error)) else { return };
        // Only chunks need the pace of the polls.
        if !self.has_staged_files() {
            self.local.repairs.poll_at = self.now.instant;
        }
        self.forget_damage(at);
        self.env.counters.corrupt_items_repaired += 1;
        self.env.counters.lossy_repairs += u64::from(replacement == Replacement::Accepted);
        let mut repaired = StoredItem::encode(merged);
        let lookup = Placeholder { hash: Some(item_hash(at.key.as_bytes(), &repaired.record)), survivors: None };
        if Placeholder::decode(at.key.as_bytes(), &read.stored) == Some(lookup) {
            // The indexes and the Merkle tree still describe this record.
            self.assign_files(at, None, &mut repaired);
            let value = Some(repaired.stored_value().clone());
            self.write_metadata(Mutation { partition: at.partition, key: at.key.as_bytes().clone(), value });
            self.local.scrubs.record_write(at.partition, at.key.as_bytes());
            return self.local.items.record_write(at.key, repaired);
        }
        // Files are lost by the thousand, and a new actor for each would fill the version vectors of other items.
        match replacement {
            Replacement::Verified if read.survivors(at.key).is_none() => {}
            _ => self.handle_lost_records(at.partition),
        }
        self.quarantine_item(at.partition, at.key, read.stored);
        if !repaired.item.is_empty() {
            self.store(at.partition, at.key, None, repaired, StoreCause::Maintenance);
        }
    }
}
