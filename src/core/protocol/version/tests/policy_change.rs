//! Tests of items whose versions were written under different conflict policies.

use super::*;
use crate::types::ConflictPolicy::{LastWriterWins, Siblings as KeepSiblings};

/// One step in the history of an item whose coordinators may disagree on the conflict policy.
#[derive(Debug, Clone)]
enum PolicyStep {
    /// A client reads a replica, and remembers what it saw.
    Read { replica: usize, slot: usize },
    /// A client writes with a remembered context, under the initial policy or, if `policy_flipped`, the other one.
    Put { replica: usize, slot: usize, policy_flipped: bool, clock: u64 },
    /// One replica sends its whole item to another.
    Exchange { source: usize, target: usize },
}

fn any_step() -> impl Strategy<Value = PolicyStep> {
    let (replica, slot) = (0..REPLICAS, 0..3_usize);
    prop_oneof![
        (replica.clone(), slot.clone()).prop_map(|(replica, slot)| PolicyStep::Read { replica, slot }),
        (replica.clone(), slot, any::<bool>(), 0_u64..60).prop_map(|(replica, slot, policy_flipped, clock)| {
            PolicyStep::Put { replica, slot, policy_flipped, clock }
        }),
        (replica.clone(), replica).prop_map(|(source, target)| PolicyStep::Exchange { source, target }),
    ]
}

/// A write and the context that it was sent with.
type WriteWithContext = (Version, CausalContext);

fn run_steps(steps: &[PolicyStep], initial_policy: ConflictPolicy) -> (Vec<Siblings>, Vec<WriteWithContext>) {
    let mut items = vec![Siblings::default(); REPLICAS];
    let (mut slots, mut counters) = (vec![CausalContext::default(); 3], [0_u64; REPLICAS]);
    let mut written = Vec::new();
    for step in steps {
        match *step {
            PolicyStep::Read { replica, slot } => slots[slot] = CausalContext::of(&items[replica]),
            PolicyStep::Put { replica, slot, policy_flipped, clock } => {
                let seen = slots[slot].clone();
                if !items[replica].knows_all(&seen) {
                    for other in items.clone() {
                        items[replica].join(&other, initial_policy);
                    }
                }
                counters[replica] += 1;
                let dot = Dot::new(ActorId::new(replica as u64 + 1), counters[replica]);
                let hlc = (items[replica].hlc().max(seen.hlc).to_bits() + 1).max(clock);
                let mut new = version(dot, hlc);
                new.conflicts.policy_flipped = policy_flipped;
                items[replica].put(&seen, new.clone(), initial_policy);
                written.push((new, seen));
            }
            PolicyStep::Exchange { source, target } => {
                let other = items[source].clone();
                items[target].join(&other, initial_policy);
            }
        }
    }
    (items, written)
}

/// Merges all replicas with each other until they have converged.
fn converge(items: &mut [Siblings], initial_policy: ConflictPolicy) {
    for _ in 0..3 {
        for (source, target) in [(0, 1), (1, 2), (2, 0), (0, 1), (1, 2)] {
            let other = items[source].clone();
            items[target].join(&other, initial_policy);
        }
    }
}

proptest! {
    #[test]
    fn replicas_converge_under_mixed_conflict_policies(steps in prop::collection::vec(any_step(), 1..60)) {
        for initial_policy in [KeepSiblings, LastWriterWins] {
            let (mut items, written) = run_steps(&steps, initial_policy);
            for (a, b) in [(0, 1), (1, 2), (0, 2)] {
                prop_assert_eq!(
                    joined(&items[a], &items[b], initial_policy), joined(&items[b], &items[a], initial_policy)
                );
                let both = joined(&items[a], &items[b], initial_policy);
                prop_assert_eq!(joined(&both, &items[a], initial_policy), both.clone(), "absorption");
                prop_assert_eq!(joined(&both, &both, initial_policy), both);
            }
            converge(&mut items, initial_policy);
            prop_assert_eq!(&items[0], &items[1]);
            prop_assert_eq!(&items[0], &items[2]);
            let is_last = |version: &Version| version.policy(initial_policy) == LastWriterWins;
            prop_assert!(items[0].versions().iter().filter(|version| is_last(version)).count() <= 1);
            let is_held = |of: &Version| items[0].versions().iter().any(|stored| stored.dot == of.dot);
            for (gone, _) in written.iter().filter(|(of, _)| !is_held(of)) {
                let replaced = written.iter().any(|(by, seen)| by.dot != gone.dot && seen.covers(gone.dot));
                let is_later = |by: &Version| is_last(by) && (by.hlc, by.dot) > (gone.hlc, gone.dot);
                let outlived = is_last(gone) && written.iter().any(|(by, _)| is_later(by));
                prop_assert!(replaced || outlived, "{:?} of {:?} is lost", gone, items[0]);
            }
        }
    }
}

/// Regression test: a node that had missed the change back to siblings accepted a write under last-writer-wins, and
/// merging that write dropped other clients' siblings.
#[test]
fn late_lww_write_keeps_siblings_it_has_not_seen() {
    let sibling = |dot| flipped(version(dot, 10));
    let mut item = item(&[], vec![sibling(dot(1, 1)), sibling(dot(2, 1))]);
    let mut late = Siblings::default();
    late.put(&CausalContext::default(), version(dot(3, 1), 99), LastWriterWins);
    item.join(&late, LastWriterWins);
    assert_eq!(item.versions().len(), 3);
    assert_eq!(item.visible(WallTime::default()).with_policy(KeepSiblings).live.len(), 3);
    let latest = item.visible(WallTime::default()).with_policy(LastWriterWins);
    assert_eq!(latest.live.iter().map(|version| version.dot).collect::<Vec<_>>(), [dot(3, 1)]);
    assert!(latest.context.covers(dot(1, 1)), "the context must cover hidden siblings");
}

/// Siblings from before the policy change remain until a write's context covers them.
#[test]
fn lww_version_wins_only_over_other_lww_versions() {
    let old = version(dot(1, 1), 1);
    let last = |actor, hlc| flipped(version(dot(actor, 1), hlc));
    let mut state = item(&[], vec![old, last(2, 5)]);
    state.join(&item(&[], vec![last(3, 7)]), KeepSiblings);
    assert_eq!(state.versions().iter().map(|version| version.dot).collect::<Vec<_>>(), [dot(1, 1), dot(3, 1)]);
    assert!(state.has_replaced(dot(2, 1)));
}

#[test]
fn record_preserves_the_policy_of_each_version() {
    let policy_flipped = flipped(version(dot(1, 1), 1));
    let state =
        item(&[], vec![policy_flipped, Version { tombstone: true, value: Bytes::new(), ..version(dot(2, 1), 2) }]);
    assert_eq!(Siblings::decode(&state.to_record()), Ok(state));
}
