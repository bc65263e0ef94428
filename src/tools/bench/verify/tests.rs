//! Tests of the verifier on synthetic histories: injected anomalies are detected, and correct histories pass.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn take_counts(verifier: &mut Verifier) -> (u64, u64, u64) {
    let (VerificationStats { wrong, stale, lost, .. }, _) = verifier.take_results();
    (wrong, stale, lost)
}

/// Records an acknowledged write and returns its sequence number.
fn write(verifier: &mut Verifier, key: u64, change: WriteKind) -> u64 {
    let number = verifier.begin_write(key, change);
    verifier.acknowledge(key, number);
    number
}

fn read(verifier: &mut Verifier, key: u64, observed: &[ObservedVersion]) {
    let min_acked = verifier.begin_read(key);
    verifier.end_read(key, min_acked, observed);
}

#[test]
fn wrong_stale_and_lost_values_are_detected() {
    let mut verifier = Verifier::new(WorkerShare::ALL);
    for _ in 0..3 {
        write(&mut verifier, 7, WriteKind::Put);
    }
    read(&mut verifier, 7, &[Some(3)]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0));
    read(&mut verifier, 7, &[Some(2)]);
    assert_eq!(take_counts(&mut verifier), (0, 1, 0), "an older value");
    read(&mut verifier, 7, &[]);
    assert_eq!(take_counts(&mut verifier), (0, 1, 0), "an empty result without a delete");
    for wrong in [None, Some(4), Some(0)] {
        read(&mut verifier, 7, &[wrong]);
        assert_eq!(take_counts(&mut verifier), (1, 0, 0), "{wrong:?}");
    }
    read(&mut verifier, 7, &[Some(3), None]);
    assert_eq!(take_counts(&mut verifier), (1, 0, 0), "a wrong sibling of the correct value");
    read(&mut verifier, 7, &[Some(1), Some(3)]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0), "siblings, one of them new enough");
    verifier.end_final_read(7, &[Some(2)]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 1), "the last acknowledged write is lost");
    verifier.end_final_read(7, &[None]);
    let (verification, violations) = verifier.take_results();
    assert_eq!((verification.wrong, verification.checked), (1, 1));
    let expected = "wrong in the final read: key 7 returned an unrecognized value; last write acknowledged before \
         the read: 3, last write started: 3";
    assert_eq!(violations, [expected]);
}

#[test]
fn concurrent_and_unacknowledged_writes_are_not_violations() {
    let mut verifier = Verifier::new(WorkerShare::ALL);
    write(&mut verifier, 1, WriteKind::Put);
    let min_acked = verifier.begin_read(1);
    let second = verifier.begin_write(1, WriteKind::Put);
    verifier.end_read(1, min_acked, &[Some(1)]);
    verifier.end_read(1, min_acked, &[Some(2)]);
    verifier.acknowledge(1, second);
    verifier.end_read(1, min_acked, &[Some(1)]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0), "the read started before write 2 was acknowledged");
    read(&mut verifier, 1, &[Some(1)]);
    assert_eq!(take_counts(&mut verifier), (0, 1, 0), "the read started after write 2 was acknowledged");
    let third = verifier.begin_write(1, WriteKind::Put);
    verifier.mark_indeterminate(1, third);
    read(&mut verifier, 1, &[Some(2)]);
    read(&mut verifier, 1, &[Some(3)]);
    read(&mut verifier, 1, &[Some(2), Some(3)]);
    verifier.end_final_read(1, &[Some(2)]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0), "write 3 may or may not have taken effect");
}

#[test]
fn empty_read_is_valid_after_acknowledged_or_indeterminate_delete() {
    let mut verifier = Verifier::new(WorkerShare::ALL);
    read(&mut verifier, 1, &[]);
    write(&mut verifier, 1, WriteKind::Put);
    write(&mut verifier, 1, WriteKind::Delete);
    read(&mut verifier, 1, &[]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0));
    read(&mut verifier, 1, &[Some(1)]);
    assert_eq!(take_counts(&mut verifier), (0, 1, 0), "the deleted value is back");
    write(&mut verifier, 1, WriteKind::Put);
    read(&mut verifier, 1, &[]);
    assert_eq!(take_counts(&mut verifier), (0, 1, 0), "the value written after the delete is missing");
    let indeterminate = verifier.begin_write(1, WriteKind::Delete);
    read(&mut verifier, 1, &[]);
    read(&mut verifier, 1, &[Some(3)]);
    verifier.mark_indeterminate(1, indeterminate);
    verifier.end_final_read(1, &[]);
    verifier.end_final_read(1, &[Some(3)]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0));
    // An unacknowledged put survives a later delete whose context does not cover it.
    let late = verifier.begin_write(1, WriteKind::Put);
    verifier.mark_indeterminate(1, late);
    write(&mut verifier, 1, WriteKind::Delete);
    read(&mut verifier, 1, &[Some(late)]);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0));
    read(&mut verifier, 1, &[Some(3)]);
    assert_eq!(take_counts(&mut verifier), (0, 1, 0));
}

#[test]
fn sequence_numbers_continue_from_an_earlier_run() {
    let mut verifier = Verifier::new(WorkerShare::ALL);
    assert!(verifier.adopt(2, &[Some(40), Some(41)]));
    read(&mut verifier, 2, &[Some(41)]);
    assert_eq!(write(&mut verifier, 2, WriteKind::Put), 42);
    assert_eq!(take_counts(&mut verifier), (0, 0, 0));
    assert!(verifier.adopt(3, &[]));
    assert!(!verifier.adopt(4, &[None]) && !verifier.adopt(4, &[Some(u64::MAX)]));
}

#[test]
fn number_of_described_violations_is_limited() {
    let mut verifier = Verifier::new(WorkerShare::ALL);
    for key in 0..100 {
        read(&mut verifier, key, &[None]);
    }
    let (verification, violations) = verifier.take_results();
    assert_eq!((verification.wrong, violations.len()), (100, VIOLATIONS_MAX));
}

/// A model of one item in a correct cluster: the versions that no later write's context has covered.
#[derive(Debug, Clone, Default)]
struct Item {
    versions: BTreeSet<u64>,
}

/// A write in the model, with the context of versions that it replaces.
#[derive(Debug, Clone)]
struct Write {
    number: u64,
    change: WriteKind,
    context: BTreeSet<u64>,
}

impl Item {
    fn apply(&mut self, write: &Write) {
        self.versions.retain(|version| !write.context.contains(version));
        if write.change == WriteKind::Put {
            self.versions.insert(write.number);
        }
    }

    fn observed(&self) -> Vec<ObservedVersion> {
        self.versions.iter().map(|version| Some(*version)).collect()
    }
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// A write that is acknowledged.
    Write(WriteKind),
    /// An unacknowledged write. It takes effect immediately if the flag is set, and otherwise later or never.
    Indeterminate(WriteKind, bool),
    /// A delayed write takes effect.
    ApplyLate,
    BeginRead,
    /// The cluster computes the result of a pending read.
    Respond,
    EndRead,
}

fn step() -> impl Strategy<Value = Step> {
    let change = || prop_oneof![3 => Just(WriteKind::Put), 1 => Just(WriteKind::Delete)];
    prop_oneof![
        4 => change().prop_map(Step::Write),
        1 => (change(), any::<bool>()).prop_map(|(change, now)| Step::Indeterminate(change, now)),
        1 => Just(Step::ApplyLate),
        3 => Just(Step::BeginRead),
        3 => Just(Step::Respond),
        3 => Just(Step::EndRead),
    ]
}

proptest! {
    /// Reads from a correct cluster never cause a violation, even with delayed writes. A read that returns only the
    /// second-to-last acknowledged value always does.
    #[test]
    fn correct_history_passes_and_injected_stale_read_is_detected(
        steps in prop::collection::vec(step(), 1..120)
    ) {
        let (mut verifier, mut item) = (Verifier::new(WorkerShare::ALL), Item::default());
        let (mut context, mut late) = (BTreeSet::new(), Vec::<Write>::new());
        let mut reads: Vec<(AckedSequence, Option<Vec<ObservedVersion>>)> = Vec::new();
        let mut acked = Vec::new();
        for step in steps {
            match step {
                Step::Write(change) => {
                    let number = verifier.begin_write(0, change);
                    item.apply(&Write { number, change, context: context.clone() });
                    verifier.acknowledge(0, number);
                    context.insert(number);
                    acked.push((number, change));
                }
                Step::Indeterminate(change, now) => {
                    let number = verifier.begin_write(0, change);
                    let write = Write { number, change, context: context.clone() };
                    if now { item.apply(&write) } else { late.push(write) }
                    verifier.mark_indeterminate(0, number);
                    // The next write reads first.
                    context.extend(item.versions.iter());
                }
                Step::ApplyLate => {
                    if let Some(write) = late.pop() {
                        item.apply(&write);
                    }
                }
                Step::BeginRead => reads.push((verifier.begin_read(0), None)),
                Step::Respond => {
                    if let Some((_, response)) = reads.iter_mut().find(|(_, response)| response.is_none()) {
                        *response = Some(item.observed());
                    }
                }
                Step::EndRead => {
                    if let Some(at) = reads.iter().position(|(_, response)| response.is_some()) {
                        let (min_acked, response) = reads.remove(at);
                        verifier.end_read(0, min_acked, &response.unwrap_or_default());
                    }
                }
            }
        }
        verifier.end_final_read(0, &item.observed());
        let (verification, violations) = verifier.take_results();
        prop_assert!(verification.is_clean(), "{:?}", violations);
        if let [.., (older, WriteKind::Put), (_, WriteKind::Put)] = acked[..] {
            read(&mut verifier, 0, &[Some(older)]);
            prop_assert_eq!(take_counts(&mut verifier), (0, 1, 0));
        }
    }
}
