//! Tests of the read and write quorum state machines.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_protocol::types::{ActorId, Hlc, QuorumSize, Strictness, WriteId};
use quorate_protocol::version::{CausalContext, ConflictPolicy, Dot, Siblings, Version, WriteOrigin};

use super::*;

fn item(actor: u64) -> Siblings {
    let mut item = Siblings::default();
    let dot = Dot::new(ActorId::new(actor), 1);
    let write_id = WriteId::new(u128::from(actor));
    let value = Bytes::from(actor.to_string());
    let version = Version { value, ..Version::sample(dot, write_id) };
    item.put(&CausalContext::default(), version, ConflictPolicy::Siblings);
    item
}

fn copy(item: Siblings) -> ReplicaRead {
    ReplicaRead::Full { item, unverified: false }
}

fn set_quorum(owners: &[usize], required: u8) -> SetQuorum {
    SetQuorum::new(owners.iter().copied().map(slot).collect(), QuorumSize::Count(required))
}

/// Returns a quorum of `required` owners in each of `sets`, of which the first is the current one.
fn joint(required: u8, sets: &[Vec<usize>]) -> JointQuorum {
    let mut sets = sets.iter().map(|owners| set_quorum(owners, required));
    JointQuorum::new(sets.next().unwrap(), sets.collect())
}

/// Returns a quorum of `required` out of `n` owners, for a partition that is not moving.
fn single(n: u8, required: u8) -> JointQuorum {
    joint(required, &[(0..n.into()).collect()])
}

fn get(r: u8) -> ReadQuorum {
    ReadQuorum::new(single(3, r), ConflictPolicy::Siblings)
}

fn slot(at: usize) -> Slot {
    Slot::new(at)
}

#[test]
fn equal_replies_need_no_write_back() {
    let mut get = get(2);
    get.add_result(slot(0), copy(item(1)));
    assert_eq!(get.status(), QuorumStatus::Pending);
    get.add_result(slot(2), copy(item(1)));
    assert_eq!(get.status(), QuorumStatus::Met);
    assert_eq!(get.response(), GetResponse::Reply);
    assert_eq!(get.stale(), []);
}

#[test]
fn differing_replies_require_write_back() {
    let mut get = get(2);
    get.add_result(slot(0), copy(item(1)));
    get.add_result(slot(1), copy(item(2)));
    assert_eq!(get.response(), GetResponse::Store { holders: vec![] });
    assert_eq!(get.merged().versions().len(), 2);
    let mut newer = self::get(2);
    newer.add_result(slot(0), copy(Siblings::default()));
    newer.add_result(slot(1), copy(item(2)));
    assert_eq!(newer.response(), GetResponse::Store { holders: vec![slot(1)] });
    assert_eq!(newer.stale(), [slot(0)]);
}

#[test]
fn unknown_is_not_absent() {
    let mut get = get(2);
    get.add_result(slot(0), ReplicaRead::Unknown);
    get.add_result(slot(1), copy(Siblings::default()));
    assert_eq!(get.status(), QuorumStatus::Pending, "an absent item counts, an unknown one does not");
    get.add_result(slot(2), ReplicaRead::Unknown);
    assert_eq!(get.status(), QuorumStatus::Failed);
    assert_eq!(get.response(), GetResponse::Fail { counted: 1, unknown: vec![slot(0), slot(2)] });
}

#[test]
fn unverified_reply_adds_data_but_does_not_count() {
    let mut get = get(2);
    get.add_result(slot(0), ReplicaRead::Full { item: item(1), unverified: true });
    get.add_result(slot(1), copy(Siblings::default()));
    assert_eq!(get.status(), QuorumStatus::Pending);
    get.add_result(slot(2), copy(Siblings::default()));
    assert_eq!(get.status(), QuorumStatus::Met);
    assert_eq!(get.merged(), &item(1));
    assert_eq!(get.response(), GetResponse::Store { holders: vec![slot(0)] });
}

#[test]
fn duplicate_reply_is_counted_once() {
    let mut get = get(2);
    get.add_result(slot(0), copy(item(1)));
    get.add_result(slot(0), copy(item(1)));
    assert_eq!(get.status(), QuorumStatus::Pending);
    let mut put = WriteQuorum::new(single(3, 2), Strictness::Strict);
    put.add_result(slot(0), ReplicaAck::Stored { fsynced: true });
    put.add_result(slot(0), ReplicaAck::Stored { fsynced: true });
    assert_eq!(put.status(), QuorumStatus::Pending);
}

#[test]
fn failed_write_reports_acknowledged_copies() {
    let mut put = WriteQuorum::new(single(3, 3), Strictness::Strict);
    put.add_result(slot(1), ReplicaAck::Stored { fsynced: true });
    put.add_result(slot(2), ReplicaAck::Unknown);
    assert_eq!(put.status(), QuorumStatus::Failed);
    let copy = AckedCopy { slot: slot(1), holder: CopyHolder::Owner, fsynced: true };
    assert_eq!(put.response(), PutResponse::Fail { copies: vec![copy] });
    assert_eq!(put.final_action(), vec![slot(0), slot(2)]);
}

#[test]
fn fallback_counts_only_for_sloppy_writes() {
    let stored = ReplicaAck::Stored { fsynced: true };
    for (strictness, expected) in [(Strictness::Sloppy, QuorumStatus::Met), (Strictness::Strict, QuorumStatus::Failed)]
    {
        let mut put = WriteQuorum::new(single(3, 2), strictness);
        put.add_result(slot(0), stored);
        put.add_result(slot(1), ReplicaAck::Unknown);
        put.add_result(slot(2), ReplicaAck::Unknown);
        put.assign_fallback(slot(1), 7);
        assert_eq!(put.add_fallback(7, stored), None);
        assert_eq!(put.status(), expected);
        let hint = AckedCopy { slot: slot(1), holder: CopyHolder::Fallback(7), fsynced: true };
        let (PutResponse::Reply { copies } | PutResponse::Fail { copies }) = put.response();
        assert!(copies.contains(&hint), "the hint is reported either way");
    }
}

#[test]
fn owner_and_its_fallback_count_as_one_copy() {
    let mut put = WriteQuorum::new(single(3, 2), Strictness::Sloppy);
    put.assign_fallback(slot(0), 7);
    assert_eq!(put.add_fallback(7, ReplicaAck::Stored { fsynced: true }), None);
    put.add_result(slot(0), ReplicaAck::Stored { fsynced: true });
    assert_eq!((put.counted(), put.status()), (1, QuorumStatus::Pending));
}

#[test]
fn sloppy_write_fails_only_when_fallbacks_are_exhausted() {
    let mut put = WriteQuorum::new(single(3, 3), Strictness::Sloppy);
    put.add_result(slot(2), ReplicaAck::Unknown);
    put.assign_fallback(slot(2), 7);
    assert_eq!(put.add_fallback(7, ReplicaAck::Unknown), Some(slot(2)));
    assert_eq!(put.status(), QuorumStatus::Pending);
    put.mark_fallbacks_exhausted(slot(2));
    assert_eq!(put.status(), QuorumStatus::Failed);
}

#[test]
fn empty_fallback_reply_does_not_count() {
    let mut get = get(2).with_substitutes(true);
    get.expect_fallbacks(true);
    get.add_result(slot(0), copy(item(1)));
    get.add_result(slot(1), ReplicaRead::Unknown);
    get.add_result(slot(2), ReplicaRead::Unknown);
    assert_eq!(get.status(), QuorumStatus::Pending);
    get.add_fallback(&Siblings::default());
    assert_eq!(get.counted(), 1);
    get.add_fallback(&item(1));
    assert_eq!(get.status(), QuorumStatus::Met);
}

proptest! {
    /// In any reply order, a quorum is met exactly when enough replicas have succeeded, and fails exactly when too few
    /// remain.
    #[test]
    fn quorum_status_is_independent_of_reply_order(
        n in 1_u8..6,
        quorum in 1_u8..6,
        replies in prop::collection::vec((0_usize..6, any::<bool>()), 0..20),
    ) {
        prop_assume!(quorum <= n);
        let mut get = ReadQuorum::new(single(n, quorum), ConflictPolicy::Siblings);
        let mut put = WriteQuorum::new(single(n, quorum), Strictness::Strict);
        let mut first = std::collections::BTreeMap::new();
        for (at, useful) in replies.into_iter().filter(|(at, _)| *at < usize::from(n)) {
            if first.contains_key(&at) {
                continue;
            }
            first.insert(at, useful);
            get.add_result(slot(at), if useful { copy(item(1)) } else { ReplicaRead::Unknown });
            put.add_result(slot(at), if useful { ReplicaAck::Stored { fsynced: false } } else { ReplicaAck::Unknown });
            let good = first.values().filter(|useful| **useful).count();
            let open = usize::from(n) - first.len();
            let expected = if good >= usize::from(quorum) {
                QuorumStatus::Met
            } else if good + open < usize::from(quorum) {
                QuorumStatus::Failed
            } else {
                QuorumStatus::Pending
            };
            prop_assert_eq!(get.status(), expected);
            prop_assert_eq!(put.status(), expected);
        }
    }
}

/// The result of replicating a write to one owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlotOutcome {
    Stored,
    Unknown,
    /// The owner did not reply, and a fallback stored the item.
    OnFallback,
    /// The owner did not reply, and no fallback is left.
    Exhausted,
}

fn any_outcome() -> impl Strategy<Value = SlotOutcome> {
    prop_oneof![
        Just(SlotOutcome::Stored),
        Just(SlotOutcome::Unknown),
        Just(SlotOutcome::OnFallback),
        Just(SlotOutcome::Exhausted)
    ]
}

/// Generates a replica set of one to four distinct nodes.
fn any_replica_set() -> impl Strategy<Value = Vec<usize>> {
    prop::sample::subsequence((0..7).collect::<Vec<usize>>(), 1..5)
}

proptest! {
    /// Compares joint quorums with their definition: W copies in each replica set, or all owners of a smaller set. A
    /// fallback's copy counts for its hint target.
    #[test]
    fn operation_needs_a_quorum_in_every_replica_set(
        replica_sets in prop::collection::vec(any_replica_set(), 1..4),
        fates in prop::collection::vec((0_usize..7, any_outcome()), 0..12),
        required in 1_u8..5,
        sloppy in any::<bool>(),
    ) {
        let quorums = joint(required, &replica_sets);
        let strictness = if sloppy { Strictness::Sloppy } else { Strictness::Strict };
        let mut put = WriteQuorum::new(quorums.clone(), strictness);
        let mut get = ReadQuorum::new(quorums, ConflictPolicy::Siblings);
        let mut known: [Option<SlotOutcome>; 7] = [None; 7];
        for (at, outcome) in fates {
            if known[at].is_some() || !replica_sets.iter().any(|replica_set| replica_set.contains(&at)) {
                continue;
            }
            known[at] = Some(outcome);
            let stored = ReplicaAck::Stored { fsynced: true };
            match outcome {
                SlotOutcome::Stored => put.add_result(slot(at), stored),
                SlotOutcome::Unknown => put.add_result(slot(at), ReplicaAck::Unknown),
                SlotOutcome::OnFallback => {
                    put.add_result(slot(at), ReplicaAck::Unknown);
                    put.assign_fallback(slot(at), 70);
                    prop_assert_eq!(put.add_fallback(70, stored), None);
                }
                SlotOutcome::Exhausted => {
                    put.add_result(slot(at), ReplicaAck::Unknown);
                    put.mark_fallbacks_exhausted(slot(at));
                }
            }
            get.add_result(slot(at), if outcome == SlotOutcome::Stored { copy(item(1)) } else { ReplicaRead::Unknown });
            let all_nodes: BTreeSet<usize> = replica_sets.iter().flatten().copied().collect();
            let expected = |has: &dyn Fn(SlotOutcome) -> bool, never_will: &dyn Fn(SlotOutcome) -> bool, lends: bool| {
                let of_set = |replica_set: &Vec<usize>| {
                    let required = usize::from(required).min(replica_set.len());
                    let having = replica_set.iter().filter(|at| known[**at].is_some_and(has)).count();
                    let failed_slots = replica_set.iter().filter(|at| known[**at].is_some_and(never_will)).count();
                    // With lending, owners in other sets count in place of failed owners.
                    let others = || all_nodes.iter().filter(|at| !replica_set.contains(at));
                    let lent = |count: usize| if lends { count.min(failed_slots) } else { 0 };
                    let have = lent(others().filter(|at| known[**at].is_some_and(has)).count());
                    let may = lent(others().filter(|at| !known[**at].is_some_and(never_will)).count());
                    (having + have >= required, replica_set.len() - failed_slots + may < required)
                };
                let all: Vec<(bool, bool)> = replica_sets.iter().map(of_set).collect();
                match (all.iter().all(|(is_met, _)| *is_met), all.iter().any(|(_, is_lost)| *is_lost)) {
                    (true, _) => QuorumStatus::Met,
                    (_, true) => QuorumStatus::Failed,
                    (false, false) => QuorumStatus::Pending,
                }
            };
            let is_stored = |outcome| outcome == SlotOutcome::Stored || sloppy && outcome == SlotOutcome::OnFallback;
            let is_lost = |outcome| match outcome {
                SlotOutcome::Unknown | SlotOutcome::OnFallback => !sloppy,
                other => other == SlotOutcome::Exhausted,
            };
            prop_assert_eq!(put.status(), expected(&is_stored, &is_lost, sloppy));
            if let PutResponse::Reply { copies } = put.response() {
                let owners_suffice =
                    expected(&|outcome| outcome == SlotOutcome::Stored, &|_| false, false) == QuorumStatus::Met;
                prop_assert!(owners_suffice || copies.iter().any(|copy| copy.holder != CopyHolder::Owner));
            }
            let has_answered = |outcome| outcome == SlotOutcome::Stored;
            prop_assert_eq!(get.status(), expected(&has_answered, &|outcome| !has_answered(outcome), false));
        }
    }
}

/// A partition moves from {a, b, c} to {a, b, m}. Node b is down, m is slow, and there is no other fallback.
#[test]
fn owner_in_another_replica_set_acts_as_last_fallback() {
    let replica_sets = || joint(2, &[vec![0, 1, 2], vec![0, 1, 3]]);
    for (strictness, expected) in [(Strictness::Sloppy, QuorumStatus::Met), (Strictness::Strict, QuorumStatus::Failed)]
    {
        let mut put = WriteQuorum::new(replica_sets(), strictness);
        for at in [0, 2] {
            put.add_result(slot(at), ReplicaAck::Stored { fsynced: true });
        }
        assert_eq!(put.status(), QuorumStatus::Pending);
        for at in [1, 3] {
            put.add_result(slot(at), ReplicaAck::Unknown);
            put.mark_fallbacks_exhausted(slot(at));
        }
        assert_eq!(put.status(), expected);
        // The reply must show that {a, b, m} has no quorum, because a strict read may miss the write.
        let stored = |at, holder| AckedCopy { slot: slot(at), holder, fsynced: true };
        assert_eq!(
            put.response(),
            match strictness {
                Strictness::Sloppy =>
                    PutResponse::Reply { copies: vec![stored(0, CopyHolder::Owner), stored(2, CopyHolder::Lent)] },
                Strictness::Strict =>
                    PutResponse::Fail { copies: vec![stored(0, CopyHolder::Owner), stored(2, CopyHolder::Owner)] },
            }
        );
        let mut get = ReadQuorum::new(replica_sets(), ConflictPolicy::Siblings)
            .with_substitutes(strictness == Strictness::Sloppy);
        for at in 0..4 {
            get.add_result(slot(at), if at % 2 == 0 { copy(item(1)) } else { ReplicaRead::Unknown });
        }
        assert_eq!(get.status(), expected);
    }
}

/// Returns a version whose value spells out its dot.
fn version(actor: u64, counter: u64) -> Version {
    let value = Bytes::from(format!("{actor}-{counter}"));
    let origin = WriteOrigin::new(WriteId::new(u128::from(actor) << 64 | u128::from(counter)), actor << 32 | counter);
    Version::new(Dot::new(ActorId::new(actor), counter), Hlc::from_bits(counter << 16), origin, value)
}

/// Builds the copies of three replicas from a sequence of merges and of writes with or without a context.
fn copies(steps: &[(usize, usize, u8)], policy: ConflictPolicy) -> [Siblings; 3] {
    let mut all: [Siblings; 3] = Default::default();
    for (counter, (at, from, what)) in (1..).zip(steps) {
        let other = all[*from].clone();
        let item = &mut all[*at];
        match what {
            0 => drop(item.join(&other, policy)),
            1 => item.put(&CausalContext::default(), version(*at as u64 + 1, counter), policy),
            _ => {
                let context = CausalContext::of(item);
                item.put(&context, version(*at as u64 + 1, counter), policy);
            }
        }
    }
    all
}

fn header_reply(item: &Siblings, unverified: bool) -> ReplicaRead {
    let bytes = quorate_protocol::version::ItemHeader::extract(&item.to_record()).unwrap();
    let (item, missing_values) = quorate_protocol::version::ItemHeader::decode(&bytes).unwrap().into_parts();
    ReplicaRead::Header { item, missing_values, unverified }
}

proptest! {
    /// Any mix and order of headers and full copies gives the same result, write-back and read repair as full copies
    /// alone. Only values that appear in the result are fetched.
    #[test]
    fn headers_and_full_copies_give_the_same_result(
        steps in prop::collection::vec((0_usize..3, 0_usize..3, 0_u8..3), 0..12),
        order in Just(vec![0_usize, 1, 2]).prop_shuffle(),
        heads in prop::collection::vec(any::<bool>(), 3),
        latest in any::<bool>(),
        late in any::<bool>(),
    ) {
        let policy = if latest { ConflictPolicy::LastWriterWins } else { ConflictPolicy::Siblings };
        let items = copies(&steps, policy);
        let mut full = ReadQuorum::new(single(3, 3), policy);
        let mut mixed = ReadQuorum::new(single(3, 3), policy);
        for at in order {
            full.add_result(slot(at), copy(items[at].clone()));
            let reply = if heads[at] { header_reply(&items[at], false) } else { copy(items[at].clone()) };
            mixed.add_result(slot(at), reply);
        }
        prop_assert!(full.is_complete());
        prop_assert!(mixed.merged().same_metadata(full.merged()));
        let mut asked = 0;
        while let Some((from, required)) = mixed.next_fetch() {
            prop_assert!(heads[from.as_index()]);
            let visible = |dot: &Dot| full.merged().versions().iter().any(|version| version.dot == *dot);
            prop_assert!(required.iter().all(visible), "fetched {required:?}, which is not in the result");
            asked += 1;
            prop_assert!(asked <= 3);
            if late && asked == 1 {
                mixed.mark_fetches_slow();
                continue;
            }
            mixed.add_values(from, &items[from.as_index()].select(&required));
        }
        if late && !mixed.is_complete() {
            // No other replica has the values, so the slow one finally replies.
            let from = mixed.fetching().next().unwrap();
            mixed.add_values(from, &items[from.as_index()]);
        }
        prop_assert!(mixed.is_complete());
        prop_assert_eq!(mixed.merged(), full.merged());
        prop_assert_eq!(mixed.response(), full.response());
        prop_assert_eq!(mixed.stale(), full.stale());
    }

    /// A header does not count if its sender cannot deliver the values.
    #[test]
    fn failed_fetch_discards_header_and_keeps_other_replies(
        steps in prop::collection::vec((0_usize..3, 0_usize..3, 0_u8..3), 1..12),
    ) {
        let items = copies(&steps, ConflictPolicy::Siblings);
        let mut get = ReadQuorum::new(single(3, 2), ConflictPolicy::Siblings);
        get.add_result(slot(0), copy(items[0].clone()));
        get.add_result(slot(1), header_reply(&items[1], false));
        let Some((from, _)) = get.next_fetch() else { return Ok(()) };
        prop_assert!(!get.is_complete());
        get.add_result(from, ReplicaRead::Unknown);
        prop_assert!(get.is_complete());
        prop_assert_eq!(get.merged(), &items[0]);
        prop_assert_eq!((get.counted(), get.status()), (1, QuorumStatus::Pending));
        get.add_result(slot(2), copy(items[2].clone()));
        let mut expected = items[0].clone();
        expected.join(&items[2], ConflictPolicy::Siblings);
        prop_assert_eq!(get.merged(), &expected);
    }
}

#[test]
fn each_replica_set_needs_its_own_count() {
    let quorum = JointQuorum::new(set_quorum(&[0, 1, 2], 2), vec![set_quorum(&[0, 1, 2, 3, 4, 5], 4)]);
    let slots = |slots: &[usize]| slots.iter().copied().map(slot).collect();
    let status = |counted: &[usize], failed: &[usize]| quorum.status(slots(counted), slots(failed));
    assert_eq!(status(&[0, 1, 3, 4], &[2, 5]), QuorumStatus::Met);
    assert_eq!(status(&[0, 1, 2], &[]), QuorumStatus::Pending);
    assert_eq!(status(&[0, 3, 4, 5], &[]), QuorumStatus::Pending);
    assert_eq!(status(&[0, 1, 2], &[3, 4, 5]), QuorumStatus::Failed);
    assert_eq!(quorum.missing(slots(&[0])).0, 3);
}
