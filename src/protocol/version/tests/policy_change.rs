//! Tables that change: versions of both policies beside each other, joined by nodes that know of different ones.

use super::*;
use crate::types::ConflictPolicy::{LastWriterWins, Siblings as KeepSiblings};

/// One step of an item whose table is now this and now that. Each coordinator goes by what it has heard.
#[derive(Debug, Clone)]
enum PolicyStep {
    /// A client reads a replica, and remembers what it saw.
    Read { replica: usize, slot: usize },
    /// A client writes with what it remembers, at a coordinator that goes by the other policy than the first, or not.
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

/// A write, and what its client had seen.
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
                let new = Version { policy_flipped, ..version(dot, hlc) };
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

/// Everybody is compared with everybody, until nothing changes any more.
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
    fn replicas_end_equal_whatever_policies_their_writers_knew(steps in prop::collection::vec(any_step(), 1..60)) {
        for initial_policy in [KeepSiblings, LastWriterWins] {
            let (mut items, written) = run_steps(&steps, initial_policy);
            for (a, b) in [(0, 1), (1, 2), (0, 2)] {
                prop_assert_eq!(
                    joined(&items[a], &items[b], initial_policy), joined(&items[b], &items[a], initial_policy)
                );
                let both = joined(&items[a], &items[b], initial_policy);
                prop_assert_eq!(joined(&both, &items[a], initial_policy), both.clone(), "the join is above its parts");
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

/// A node that had not heard yet that the table keeps siblings again took a write in under the old rule. What others
/// had written since beside each other was gone when its later write met them.
#[test]
fn late_last_write_drops_no_sibling_that_it_has_not_seen() {
    let sibling = |dot| Version { policy_flipped: true, ..version(dot, 10) };
    let mut item = item(&[], vec![sibling(dot(1, 1)), sibling(dot(2, 1))]);
    let mut late = Siblings::default();
    late.put(&CausalContext::default(), version(dot(3, 1), 99), LastWriterWins);
    item.join(&late, LastWriterWins);
    assert_eq!(item.versions().len(), 3);
    assert_eq!(item.visible(WallTime::default()).with_policy(KeepSiblings).live.len(), 3);
    let latest = item.visible(WallTime::default()).with_policy(LastWriterWins);
    assert_eq!(latest.live.iter().map(|version| version.dot).collect::<Vec<_>>(), [dot(3, 1)]);
    assert!(latest.context.covers(dot(1, 1)), "whoever writes with it replaces what was not shown, too");
}

/// Siblings of before stay until somebody has seen them; one last write still outlives another.
#[test]
fn last_write_outlives_last_writes_only() {
    let old = version(dot(1, 1), 1);
    let last = |actor, hlc| Version { policy_flipped: true, ..version(dot(actor, 1), hlc) };
    let mut state = item(&[], vec![old, last(2, 5)]);
    state.join(&item(&[], vec![last(3, 7)]), KeepSiblings);
    assert_eq!(state.versions().iter().map(|version| version.dot).collect::<Vec<_>>(), [dot(1, 1), dot(3, 1)]);
    assert!(state.has_replaced(dot(2, 1)));
}

#[test]
fn record_says_by_which_policy_a_version_was_written() {
    let policy_flipped = Version { policy_flipped: true, ..version(dot(1, 1), 1) };
    let state =
        item(&[], vec![policy_flipped, Version { tombstone: true, value: Bytes::new(), ..version(dot(2, 1), 2) }]);
    assert_eq!(Siblings::decode(&state.to_record()), Ok(state));
}
