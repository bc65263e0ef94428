//! The coordinator of a snapshot, which runs each attempt in three rounds.
//!
//! | Round | Sent to | Purpose |
//! |---|---|---|
//! | `Survey` | Every shard that is up | Finds those that can hold, so that none pauses in vain or for a frozen node |
//! | `Hold` | Those | The shards pin and fall silent. The end of this round is the *instant*. |
//! | `Release` | Those that have replied | A shard that is still silent confirms that, and becomes a *holder*. |
//!
//! Each round needs a quorum of every partition. It ends when all shards have replied, or shortly after it has those.
//! The coordinator reaches the shards of its own node like those of a peer.
//!
//! A hold is too short for a link that moves or repairs saturate. An attempt that was slow and has failed therefore
//! ends with `Suspend`, and the queues drain while the client retries.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{Instant, NodeId, PartitionId};
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{
    ClusterSnapshot, Failure, FailureCode, Frame, Header, HeldCopy, HoldOutcome, HoldReply, HoldRequest, HoldStep,
    HolderSet, Kind, PinAddress, PinToken, SnapshotClass, decode_control, encode_control,
};
use rand_core::Rng as _;

use super::{HOLD_TIMEOUT, hold_timeout};
use crate::env::{Correlation, InjectedBug, Output, RETRY_AFTER, ShardEnv, Source};
use crate::local::ShardContext;

/// The time for which the `Hold` round waits for further shards once it has its quorums. It adds to the pause.
const HOLD_GRACE: Duration = Duration::from_millis(10);
/// The same for the other rounds, which delay only the backup. Further holders let a snapshot outlast more restarts.
const ROUND_GRACE: Duration = Duration::from_millis(100);
/// The time after which one of those rounds fails.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of bits of a request's ID that count the requests of one attempt.
const CALL_BITS: u32 = 24;

/// One shard of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MemberShard {
    peer: PeerIndex,
    shard: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Round {
    Survey,
    Hold,
    Release,
}

/// The state machine that takes snapshots for clients.
#[derive(Debug, Default)]
pub(crate) struct SnapshotCoordinator {
    /// At most one attempt of each class, so that readers cannot keep administrators out.
    attempts: Vec<Attempt>,
    started: u32,
}

#[derive(Debug)]
struct Attempt {
    id: u64,
    source: Source,
    correlation: u64,
    class: SnapshotClass,
    started_at: Instant,
    round: Round,
    ends_at: Instant,
    /// The ID of the latest request to a shard.
    last_call: u64,
    /// The shards whose replies the round awaits, by the IDs of its requests.
    awaited: BTreeMap<u64, MemberShard>,
    /// The shards that have agreed in this round.
    agreed: BTreeSet<MemberShard>,
    coverage: Coverage,
    /// The shards that have been asked to hold, each with its reply.
    holds: BTreeMap<MemberShard, Option<(PinToken, Vec<HeldCopy>)>>,
    /// The number of shards of each member that has replied.
    shard_counts: BTreeMap<PeerIndex, u16>,
    /// The first reason that each member has given for a refusal.
    refusals: BTreeMap<PeerIndex, String>,
    pause: Duration,
}

/// The copies that count in one round.
#[derive(Debug, Default)]
struct Coverage {
    /// The shards that have reported each configuration of a partition, by their nodes.
    reports: BTreeMap<(PartitionId, LayoutId), BTreeMap<NodeId, MemberShard>>,
    /// The configuration of each partition that has a quorum in all of its sets: H1 and H2.
    complete: BTreeMap<PartitionId, HeldCopy>,
}

impl Coverage {
    fn add(&mut self, view: &View, from: MemberShard, copies: &[HeldCopy]) {
        let Some(node) = view.node_of(from.peer) else { return };
        for copy in copies {
            let holders = self.reports.entry((copy.partition, copy.config)).or_default();
            holders.insert(node, from);
            let has_quorum = |set: &Vec<NodeId>| {
                set.iter().filter(|owner| holders.contains_key(owner)).count() >= usize::from(quorum_of(view, set))
            };
            if copy.partition.as_index() < partition_count(view) && copy.sets.iter().all(has_quorum) {
                self.complete.entry(copy.partition).or_insert_with(|| copy.clone());
            }
        }
    }

    fn is_complete(&self, view: &View) -> bool {
        self.complete.len() == partition_count(view)
    }
}

fn members_up(env: &ShardEnv) -> Vec<PeerIndex> {
    env.view.others().filter(|peer| env.peers.is_up(*peer)).chain([env.view.my_index()]).collect()
}

fn partition_count(view: &View) -> usize {
    view.layout.parameters().partitions as usize
}

/// Returns the number of holders that a replica set needs. They overlap every write quorum and every majority.
fn quorum_of(view: &View, set: &[NodeId]) -> u8 {
    u8::try_from(view.overlapping_read_quorum().of(set.len())).unwrap_or(u8::MAX)
}

impl SnapshotCoordinator {
    /// Starts an attempt for a client.
    pub(crate) fn start(
        &mut self,
        cx: &mut ShardContext<'_>,
        source: Source,
        correlation: u64,
        class: SnapshotClass,
    ) -> Result<(), Failure> {
        if self.attempts.iter().any(|attempt| attempt.class == class) {
            return Err(Failure::overloaded("this shard is already taking a snapshot; retry", RETRY_AFTER));
        }
        let now = cx.now().instant;
        let env = cx.env_mut();
        self.started = self.started.wrapping_add(1);
        let mut attempt = Attempt {
            id: env.rng.next_u64(),
            source,
            correlation,
            class,
            started_at: now,
            round: Round::Survey,
            ends_at: now.after(ROUND_TIMEOUT),
            last_call: u64::from(self.started) << CALL_BITS,
            awaited: BTreeMap::new(),
            agreed: BTreeSet::new(),
            coverage: Coverage::default(),
            holds: BTreeMap::new(),
            shard_counts: BTreeMap::new(),
            refusals: BTreeMap::new(),
            pause: Duration::ZERO,
        };
        for peer in members_up(env) {
            attempt.call(env, MemberShard { peer, shard: 0 }, HoldStep::Survey(class));
        }
        self.attempts.push(attempt);
        Ok(())
    }

    /// Handles the reply of a shard. `frame` is `None` if none will arrive.
    pub(crate) fn handle_response(&mut self, cx: &mut ShardContext<'_>, call: u64, frame: Option<&Frame>) {
        let found = self.attempts.iter_mut().find_map(|attempt| Some((attempt.awaited.remove(&call)?, attempt)));
        let Some((from, attempt)) = found else { return };
        match frame
            .filter(|frame| frame.kind() == Some(Kind::HoldReply))
            .map(|frame| decode_control(&frame.body, "hold"))
        {
            Some(Ok(reply)) => attempt.record(cx.env_mut(), from, reply),
            _ => {
                attempt.refusals.entry(from.peer).or_insert_with(|| "it is not ready".to_owned());
            }
        }
        if attempt.coverage.is_complete(&cx.env().view) {
            let grace = if attempt.round == Round::Hold { HOLD_GRACE } else { ROUND_GRACE };
            attempt.ends_at = attempt.ends_at.min(cx.now().instant.after(grace));
        }
        self.handle_tick(cx);
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.attempts.iter().map(|attempt| attempt.ends_at).min()
    }

    /// Ends the rounds that are due.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        let env = cx.env_mut();
        self.attempts.retain_mut(|attempt| {
            if !attempt.awaited.is_empty() && now < attempt.ends_at {
                return true;
            }
            if !attempt.coverage.is_complete(&env.view) {
                attempt.fail(env);
                if now.since(attempt.started_at) >= HOLD_TIMEOUT {
                    attempt.suspend_moves(env);
                }
            } else if attempt.round == Round::Release {
                attempt.finish(env);
            } else {
                attempt.start_next_round(env, now);
                return true;
            }
            false
        });
    }
}

impl Attempt {
    fn call(&mut self, env: &mut ShardEnv, to: MemberShard, step: HoldStep) {
        self.last_call += 1;
        if !matches!(step, HoldStep::Cancel | HoldStep::Suspend) {
            self.awaited.insert(self.last_call, to);
        }
        let correlation = Correlation::snapshot(self.last_call);
        // A shard that has been frozen must not begin a hold that is long over.
        let budget = if matches!(step, HoldStep::Hold(_)) { hold_timeout(env) } else { ROUND_TIMEOUT };
        let budget = u32::try_from(budget.as_millis()).expect("both timeouts are a few seconds at most");
        let header = Header::new(Kind::Hold, correlation, budget, env.view.layout.id());
        let body = encode_control(&HoldRequest { attempt: self.id, shard: to.shard, step });
        let bytes = Frame::new(header.with_purge_epoch(env.purge.epoch), body).to_bytes();
        // Shard `s` has partition `s`.
        env.hold_outbox.push(Output::Send { peer: to.peer, partition: PartitionId::new(to.shard), correlation, bytes });
    }

    fn record(&mut self, env: &mut ShardEnv, from: MemberShard, HoldReply { shards, outcome }: HoldReply) {
        if self.round == Round::Survey && from.shard == 0 {
            let shards = shards.min(u16::try_from(partition_count(&env.view)).unwrap_or(u16::MAX));
            self.shard_counts.insert(from.peer, shards);
            for shard in 1..shards {
                self.call(env, MemberShard { shard, ..from }, HoldStep::Survey(self.class));
            }
        }
        match (self.round, outcome) {
            (Round::Survey, HoldOutcome::Available(copies)) => self.coverage.add(&env.view, from, &copies),
            (Round::Hold, HoldOutcome::Held(token, copies)) => {
                if env.has_bug(InjectedBug::ReleaseEachHoldAtOnce) {
                    self.call(env, from, HoldStep::Release(token));
                    self.awaited.remove(&self.last_call);
                }
                self.coverage.add(&env.view, from, &copies);
                self.holds.insert(from, Some((token, copies)));
            }
            (Round::Release, HoldOutcome::Released(pause)) => {
                let Some(Some((_, copies))) = self.holds.get(&from) else { return };
                self.coverage.add(&env.view, from, copies);
                self.pause = self.pause.max(pause);
            }
            (_, HoldOutcome::Refused(reason)) => {
                self.refusals.entry(from.peer).or_insert(reason);
                return;
            }
            _ => return,
        }
        self.agreed.insert(from);
    }

    fn start_next_round(&mut self, env: &mut ShardEnv, now: Instant) {
        self.awaited.clear();
        self.coverage = Coverage::default();
        let agreed = std::mem::take(&mut self.agreed);
        if self.round == Round::Survey {
            self.round = Round::Hold;
            self.ends_at = now.after(hold_timeout(env));
            for shard in agreed {
                self.holds.insert(shard, None);
                self.call(env, shard, HoldStep::Hold(self.class));
            }
            return;
        }
        self.round = Round::Release;
        self.ends_at = now.after(ROUND_TIMEOUT);
        let tokens: Vec<_> =
            self.holds.iter().map(|(shard, held)| (*shard, held.as_ref().map(|held| held.0))).collect();
        for (shard, token) in tokens {
            self.call(env, shard, token.map_or(HoldStep::Cancel, HoldStep::Release));
        }
    }

    /// Ends the holds and the pins of all shards that are not in `agreed`.
    fn cancel_others(&mut self, env: &mut ShardEnv) {
        let others: Vec<_> = self.holds.keys().filter(|shard| !self.agreed.contains(shard)).copied().collect();
        for shard in others {
            self.call(env, shard, HoldStep::Cancel);
        }
    }

    /// Sends `Suspend` to all shards. A member that has not replied is taken to have as many as this node.
    fn suspend_moves(&mut self, env: &mut ShardEnv) {
        for peer in members_up(env) {
            for shard in 0..self.shard_counts.get(&peer).copied().unwrap_or(env.config.shards) {
                self.call(env, MemberShard { peer, shard }, HoldStep::Suspend);
            }
        }
    }

    /// Returns the members of which some shard has not agreed in this round.
    fn absent<'a>(&'a self, view: &'a View) -> impl Iterator<Item = PeerIndex> + 'a {
        let has_agreed = |peer| {
            let shards = self.shard_counts.get(&peer).copied().unwrap_or(1);
            (0..shards).all(|shard| self.agreed.contains(&MemberShard { peer, shard }))
        };
        view.counted_others().chain([view.my_index()]).filter(move |peer| !has_agreed(*peer))
    }

    fn fail(&mut self, env: &mut ShardEnv) {
        let view = &env.view;
        let describe = |peer| {
            let reason = self.refusals.get(&peer).map_or("it did not reply in time", String::as_str);
            format!("; {} takes no part, because {reason}", view.name_of(peer))
        };
        let message = format!(
            "{} of {} partitions lack a quorum of owners with verified copies{}",
            partition_count(view) - self.coverage.complete.len(),
            partition_count(view),
            self.absent(view).map(describe).collect::<String>()
        );
        self.agreed.clear();
        self.cancel_others(env);
        env.reply_failure(self.source, self.correlation, &Failure::new(FailureCode::QuorumNotMet, message));
    }

    fn finish(&mut self, env: &mut ShardEnv) {
        self.cancel_others(env);
        let view = &env.view;
        let mut pins = Vec::new();
        let mut indexes = BTreeMap::new();
        for shard in &self.agreed {
            if let (Some(node), Some(Some((token, _)))) = (view.node_of(shard.peer), self.holds.get(shard)) {
                indexes.insert(*shard, pins.len());
                pins.push(PinAddress { node, partition: PartitionId::new(shard.shard), token: *token });
            }
        }
        let holder_sets = |copy: &HeldCopy| {
            let reports = &self.coverage.reports[&(copy.partition, copy.config)];
            let holder_set = |set: &Vec<NodeId>| {
                let mut holders: Vec<_> = set.iter().filter_map(|owner| reports.get(owner)).collect();
                holders.sort_by_key(|holder| env.peers.distance(holder.peer));
                let pins = holders.into_iter().filter_map(|holder| indexes.get(holder).copied()).collect();
                HolderSet { required: quorum_of(view, set), pins }
            };
            copy.sets.iter().map(holder_set).collect()
        };
        let snapshot = ClusterSnapshot {
            partitions: self.coverage.complete.values().map(holder_sets).collect(),
            pins,
            pause: self.pause,
            absent: self.absent(view).map(|peer| view.name_of(peer)).collect(),
        };
        let header = env.response_header(Kind::SnapshotReply, self.correlation);
        env.reply(self.source, Frame::new(header, encode_control(&snapshot)).to_bytes());
    }
}
