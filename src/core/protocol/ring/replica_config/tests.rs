//! Tests of replica configuration merging, IDs and encoding.

use proptest::prelude::*;

use super::*;
use crate::ring::{LayoutNode, RingParameters, Roster};

/// Returns a replica set determined by the layout's number and fork, because a layout has only one set per partition.
fn replica_set(number: u32, fork: u8) -> ReplicaSet {
    let owners = (0..3).map(|slot| NodeId::new(u128::from(number * 5 + u32::from(fork)) + slot)).collect();
    ReplicaSet { layout: LayoutId::new(number, u128::from(fork) << 100), owners }
}

fn any_replica_set() -> impl Strategy<Value = ReplicaSet> {
    (1_u32..5, 0_u8..2).prop_map(|(number, fork)| replica_set(number, fork))
}

fn any_config() -> impl Strategy<Value = ReplicaConfig> {
    let configs = prop::collection::vec(any_replica_set(), 1..5).prop_map(|mut replica_sets| {
        replica_sets.sort();
        replica_sets.dedup();
        let pending = replica_sets.split_off(1);
        ReplicaConfig { current: replica_sets.remove(0), pending }
    });
    configs.boxed()
}

proptest! {
    #[test]
    fn replica_configs_join_as_a_semilattice(a in any_config(), b in any_config(), c in any_config()) {
        let join = |a: &ReplicaConfig, b: &ReplicaConfig| a.clone().join(b.clone());
        prop_assert_eq!(join(&a, &a), a.clone());
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        // A successor configuration must win a merge with its predecessor.
        for next in [a.with_pending(replica_set(9, 0)), a.with_newest_promoted()].into_iter().flatten() {
            prop_assert_eq!(join(&a, &next), next);
        }
    }

    #[test]
    fn config_ids_are_equal_only_for_equal_configs(a in any_config(), b in any_config()) {
        prop_assert_eq!(a.id() == b.id(), a == b);
        let in_frames = |config: &ReplicaConfig| (config.id().number(), config.id().hash_prefix());
        prop_assert_eq!(in_frames(&a) == in_frames(&b), a == b);
    }

    #[test]
    fn replica_config_round_trips(config in any_config()) {
        prop_assert_eq!(ReplicaConfig::from_record(&config.to_record()), Ok(config));
    }

    #[test]
    fn mutated_record_is_rejected_or_decodes_to_a_valid_config(
        config in any_config(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut record = config.to_record();
        let at = at.index(record.len());
        record[at] = byte;
        if let Ok(read) = ReplicaConfig::from_record(&record) {
            prop_assert_eq!(read.clone().join(read.clone()), read.clone());
            prop_assert!(read.replica_sets().all(ReplicaSet::is_valid));
        }
        prop_assert!(ReplicaConfig::from_record(&record[..at]).is_err());
    }
}

#[test]
fn config_with_one_set_has_the_id_of_its_layout() {
    let one = ReplicaConfig::new(replica_set(1, 0));
    assert_eq!(one.id(), replica_set(1, 0).layout());
    let two = one.with_pending(replica_set(2, 0)).unwrap();
    assert_eq!(two.id().number(), 2);
    assert_ne!(two.id(), replica_set(2, 0).layout());
    assert_eq!(two.with_newest_promoted().unwrap().id(), replica_set(2, 0).layout());
}

#[test]
fn pending_set_is_added_only_if_newest_and_within_the_limit() {
    let one = ReplicaConfig::new(replica_set(2, 1));
    assert_eq!(one.with_newest_promoted(), None);
    assert_eq!(one.with_pending(replica_set(2, 1)), None);
    assert_eq!(one.with_pending(replica_set(2, 0)), None);
    let three = one.with_pending(replica_set(3, 0)).unwrap().with_pending(replica_set(4, 0)).unwrap();
    assert_eq!(three.with_pending(replica_set(5, 0)), None);
    assert_eq!(three.with_newest_promoted().unwrap(), ReplicaConfig::new(replica_set(4, 0)));
}

#[test]
fn owner_in_several_sets_is_listed_once() {
    let node = |id| NodeId::new(id);
    let of =
        |number, owners: [u128; 3]| ReplicaSet { layout: LayoutId::new(number, 0), owners: owners.map(node).to_vec() };
    let config = ReplicaConfig::new(of(1, [1, 2, 3])).with_pending(of(2, [4, 2, 1])).unwrap();
    assert_eq!(config.owners(), [1, 2, 3, 4].map(node));
}

#[test]
fn invalid_replica_config_is_rejected() {
    let refused = |config: &ReplicaConfig| ReplicaConfig::from_record(&config.to_record()).unwrap_err();
    let (current, later) = (replica_set(1, 0), replica_set(2, 0));
    assert_eq!(
        refused(&ReplicaConfig { current: later.clone(), pending: vec![current.clone()] }),
        ReplicaConfigError::Order
    );
    assert_eq!(refused(&ReplicaConfig { current: later.clone(), pending: vec![later] }), ReplicaConfigError::Order);
    for owners in [Vec::new(), vec![NodeId::new(1); 2], (0..8).map(NodeId::new).collect()] {
        let replica_set = ReplicaSet { owners, ..current.clone() };
        assert_eq!(refused(&ReplicaConfig::new(replica_set)), ReplicaConfigError::InvalidReplicaSet(current.layout));
    }
    assert_eq!(ReplicaConfig::from_record(&[2]), Err(ReplicaConfigError::Format(2)));
    assert_eq!(ReplicaConfig::from_record(&[]), Err(ReplicaConfigError::Malformed));
}

/// Regression test: the only node of a layout must query the leaving node for the configuration. Its placeholder had no
/// owners and failed to decode, so its shards did not start.
#[test]
fn placeholder_of_a_sole_replacement_node_lists_the_leaving_node() {
    let parameters = RingParameters { partitions: 8, replicas: 3, hash_seed: 1 };
    let first = Layout::initial(&Roster::sample([1]), parameters).unwrap();
    let layout_node = LayoutNode { node: NodeId::new(2), zone: String::new(), weight: 1 };
    let layout = first.next(vec![layout_node], vec![NodeId::new(1)], "ann").unwrap();
    let config = ReplicaConfig::unknown(&layout, PartitionId::new(0), NodeId::new(2));
    assert_eq!(config.owners(), [NodeId::new(1)]);
    assert!(!config.is_known() && ReplicaConfig::from_record(&config.to_record()) == Ok(config));
}

/// Regression test: the node could not start again after it had stored this placeholder.
#[test]
fn placeholder_of_the_only_node_in_a_layout_is_decoded() {
    let config = ReplicaConfig::new(ReplicaSet { layout: LayoutId::default(), owners: Vec::new() });
    assert_eq!(ReplicaConfig::from_record(&config.to_record()), Ok(config));
}

#[test]
fn golden_bytes_pin_the_record() {
    let config = ReplicaConfig::new(replica_set(1, 0)).with_pending(replica_set(2, 0)).unwrap();
    // format | layout 1, hash 0 | 3 owners | 1 pending: layout 2, hash 0 | 3 owners
    assert_eq!(config.to_record(), [1, 1, 0, 3, 5, 6, 7, 1, 2, 0, 3, 10, 11, 12]);
}
