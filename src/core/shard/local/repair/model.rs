//! An exhaustive model of the repair of one item, whose latest write was acknowledged by a bare majority, or is still
//! collecting its votes. In the second case, its proposer can lose power before its own fsync.
//!
//! Any copies may be unreadable, and may become readable again. One disk at a time may be wiped, which also stands for
//! a new owner that takes its place. Replies are collected one by one, so they can be outdated when a round ends. The
//! model uses the shard's own [`Verdict`], and checks three properties:
//!
//! - I4 (unknown is not absent): every majority of readable, verified copies has an acknowledged write.
//! - I38 (repair does no harm): no repair removes the write from a copy that acknowledged it.
//! - I39 (damage stays local): a minority of unreadable copies can always be repaired.
//!
//! # Limitations
//!
//! A copy that has been reported as lost does not become readable again while its own replica is catching up.

use std::collections::BTreeSet;

use super::sources::{SourceState, Verdict};

/// A rule that the model omits in order to show that it is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    ReplaceAlways,
    TrustUnverified,
    SkipLostItem,
    KeepFirstHash,
    DropSurvivors,
    ExchangeOnce,
    ReadOnce,
}

/// The state of a copy. A record's hash is modeled by whether the record has the write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Readable,
    Unreadable { hash: Option<bool> },
    Placeholder { hash: Option<bool> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Replica {
    condition: Condition,
    /// Whether the record or the survivors have the write.
    has_write: bool,
    /// The bit set of the owners with which an unverified replica has yet to exchange.
    awaited: u8,
    /// Whether a second pass follows these exchanges.
    must_exchange_again: bool,
    /// The current round: the bit sets of the owners that have replied and are intact, and whether one had the write.
    replied: u8,
    intact: u8,
    found_write: bool,
    is_second_read: bool,
}

/// The round of the write, which replica 0 has proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Proposal {
    /// The bit set of the replicas that have fsynced their votes.
    votes: u8,
    is_running: bool,
}

impl Replica {
    const fn with(self, condition: Condition, has_write: bool) -> Self {
        Self { condition, has_write, awaited: self.awaited, must_exchange_again: self.must_exchange_again, ..EMPTY }
    }

    fn counts(self) -> bool {
        self.condition == Condition::Readable && self.awaited == 0
    }
}

const EMPTY: Replica = Replica {
    condition: Condition::Readable,
    has_write: false,
    awaited: 0,
    must_exchange_again: false,
    replied: 0,
    intact: 0,
    found_write: false,
    is_second_read: false,
};

struct Model {
    replicas: usize,
    /// Whether recoveries take two passes. A write that is already chosen needs only one, which has far fewer states.
    has_second_pass: bool,
    bug: Option<Bug>,
}

impl Model {
    fn others(&self, me: usize) -> u8 {
        ((1 << self.replicas) - 1) & !(1 << me)
    }

    fn majority(&self) -> usize {
        self.replicas / 2 + 1
    }

    fn is_acknowledged(&self, proposal: Proposal) -> bool {
        proposal.votes.count_ones() as usize >= self.majority()
    }

    /// Returns the state of the unreadable replica `me` after a reply from `peer`.
    fn reply(&self, me: usize, mut ours: Replica, peer: usize, theirs: Replica) -> Option<Replica> {
        let (hash, survives) = match ours.condition {
            Condition::Readable => return None,
            Condition::Unreadable { hash } => (hash, false),
            Condition::Placeholder { hash } => (hash, ours.has_write),
        };
        let is_readable = theirs.condition == Condition::Readable;
        if is_readable && hash == Some(theirs.has_write) {
            return Some(ours.with(Condition::Readable, survives || theirs.has_write));
        }
        ours.replied |= 1 << peer;
        ours.found_write |= is_readable && theirs.has_write;
        ours.intact |= u8::from(theirs.counts() || is_readable && self.bug == Some(Bug::TrustUnverified)) << peer;
        if ours.replied != self.others(me) {
            return Some(ours);
        }
        let state = |at| if ours.intact >> at & 1 == 1 { SourceState::Intact } else { SourceState::Missing };
        let verdict = Verdict::of(&(0..self.replicas).map(state).collect::<Vec<_>>(), self.majority());
        let must_read_again = self.has_second_pass && !ours.is_second_read && self.bug != Some(Bug::ReadOnce);
        if verdict == Verdict::Sufficient && must_read_again {
            return Some(Replica { replied: 0, intact: 0, is_second_read: true, ..ours });
        }
        Some(match verdict == Verdict::Sufficient || self.bug == Some(Bug::ReplaceAlways) {
            true => ours.with(Condition::Readable, survives || ours.found_write),
            false => ours.with(ours.condition, ours.has_write),
        })
    }

    /// Returns the state of an unverified replica after an exchange with `peer`.
    fn exchange(&self, me: usize, mut ours: Replica, peer: usize, theirs: Replica) -> Option<Replica> {
        ours.awaited &= !(1 << peer);
        if ours.awaited == 0 && std::mem::take(&mut ours.must_exchange_again) {
            ours.awaited = self.others(me);
        }
        let lost_hash = match (ours.condition, theirs.condition) {
            (Condition::Unreadable { .. }, _) => return None,
            (Condition::Placeholder { .. }, Condition::Readable) if self.bug == Some(Bug::DropSurvivors) => {
                return Some(ours);
            }
            (_, Condition::Readable) => return Some(ours.with(ours.condition, ours.has_write || theirs.has_write)),
            _ if self.bug == Some(Bug::SkipLostItem) => return Some(ours),
            (_, Condition::Placeholder { .. }) if theirs.has_write => None,
            (_, Condition::Unreadable { hash } | Condition::Placeholder { hash }) => hash,
        };
        let hash = match ours.condition {
            Condition::Placeholder { hash } if self.bug == Some(Bug::KeepFirstHash) => hash,
            Condition::Placeholder { hash } if hash != lost_hash => None,
            _ => lost_hash,
        };
        Some(ours.with(Condition::Placeholder { hash }, ours.has_write))
    }

    /// Returns the next states of the replica `me`, each with the number of faults that it takes.
    fn steps(&self, state: &[Replica], proposal: Proposal, me: usize) -> Result<Vec<(Replica, u8)>, &'static str> {
        let ours = state[me];
        let mut steps = Vec::new();
        if ours.condition == Condition::Readable {
            let damage = |hash| (ours.with(Condition::Unreadable { hash }, ours.has_write), 1);
            steps.extend([None, Some(ours.has_write)].map(damage));
        } else if matches!(ours.condition, Condition::Unreadable { .. }) {
            steps.push((ours.with(Condition::Readable, ours.has_write), 0));
        }
        if state.iter().all(|replica| replica.awaited == 0) {
            let must_exchange_again = self.has_second_pass && self.bug != Some(Bug::ExchangeOnce);
            steps.push((Replica { awaited: self.others(me), must_exchange_again, ..EMPTY }, 1));
        }
        let peers = || state.iter().enumerate().filter(|(peer, _)| *peer != me);
        let mut repaired = ours.with(ours.condition, ours.has_write);
        for (peer, &theirs) in peers().chain(peers()) {
            repaired = self.reply(me, repaired, peer, theirs).unwrap_or(repaired);
        }
        for (peer, &theirs) in peers() {
            if ours.replied >> peer & 1 == 0
                && let Some(next) = self.reply(me, ours, peer, theirs)
            {
                if self.is_acknowledged(proposal) && proposal.votes >> me & 1 == 1 && ours.has_write && !next.has_write
                {
                    return Err("I38");
                }
                steps.push((next, 0));
            }
            if ours.awaited >> peer & 1 == 1 {
                steps.extend(self.exchange(me, ours, peer, theirs).map(|next| (next, 0)));
            }
        }
        let has_majority = state.iter().filter(|replica| replica.counts()).count() >= self.majority();
        if has_majority && repaired.condition != Condition::Readable { Err("I39") } else { Ok(steps) }
    }

    /// Returns the number of states within `faults_max` faults, or the invariant that one of them violates.
    fn check(&self, proposal: Proposal, faults_max: u8) -> Result<usize, &'static str> {
        let replica = |at| Replica { has_write: at == 0 || proposal.votes >> at & 1 == 1, ..EMPTY };
        let mut seen = BTreeSet::new();
        let mut stack = vec![((0..self.replicas).map(replica).collect::<Vec<_>>(), proposal, 0)];
        while let Some((state, mut proposal, faults)) = stack.pop() {
            // A proposer that loses its disk or its record ends its round.
            proposal.is_running &= state[0].counts();
            if faults > faults_max || !seen.insert((state.clone(), proposal, faults)) {
                continue;
            }
            let lacking = state.iter().filter(|replica| replica.counts() && !replica.has_write).count();
            if self.is_acknowledged(proposal) && lacking >= self.majority() {
                return Err("I4");
            }
            let replace = |at: usize, replica| {
                let mut next = state.clone();
                next[at] = replica;
                next
            };
            for (me, &ours) in state.iter().enumerate() {
                for (replica, cost) in self.steps(&state, proposal, me)? {
                    stack.push((replace(me, replica), proposal, faults + cost));
                }
                if proposal.is_running && ours.counts() {
                    let voted = Proposal { votes: proposal.votes | 1 << me, ..proposal };
                    stack.push((replace(me, Replica { has_write: true, ..ours }), voted, faults));
                }
            }
            if proposal.is_running && proposal.votes & 1 == 0 {
                stack.push((replace(0, EMPTY), Proposal { is_running: false, ..proposal }, faults + 1));
            }
        }
        Ok(seen.len())
    }
}

#[test]
#[ignore = "check"]
fn i38_model_finds_no_silent_loss_unless_a_rule_is_omitted() {
    let chosen = |votes| Proposal { votes, is_running: false };
    for (replicas, votes, faults) in [(3, 0b11, 5), (5, 0b111, 2)] {
        assert!(Model { replicas, has_second_pass: false, bug: None }.check(chosen(votes), faults).unwrap() > 1_000);
    }
    for bug in [Bug::ReplaceAlways, Bug::TrustUnverified, Bug::SkipLostItem, Bug::KeepFirstHash, Bug::DropSurvivors] {
        assert!(
            Model { replicas: 3, has_second_pass: false, bug: Some(bug) }.check(chosen(0b11), 4).is_err(),
            "{bug:?}"
        );
    }
}

#[test]
#[ignore = "check"]
fn i17_model_loses_a_write_without_its_proposer_only_in_one_pass() {
    let proposed = Proposal { votes: 0, is_running: true };
    assert!(Model { replicas: 3, has_second_pass: true, bug: None }.check(proposed, 3).unwrap() > 1_000);
    for bug in [Bug::ExchangeOnce, Bug::ReadOnce] {
        assert!(Model { replicas: 3, has_second_pass: true, bug: Some(bug) }.check(proposed, 2).is_err(), "{bug:?}");
    }
}
