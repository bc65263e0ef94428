//! Tests that compare incrementally updated Merkle trees with a full rescan.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes};
use proptest::prelude::*;

use super::*;

const BITS: u32 = 3;

fn key(hash: u64, name: u8) -> Bytes {
    let mut out = vec![1];
    out.put_u64(hash);
    out.extend([b'a' + name, 0]);
    out.into()
}

/// Returns an item whose length and liveness are derived from its hash.
fn listed(key: Bytes, hash: u64) -> ListedItem {
    ListedItem { key, hash, bytes: u32::try_from(hash % 5).unwrap(), live: hash.is_multiple_of(2) }
}

fn summary(hash: u64) -> ItemSummary {
    listed(Bytes::new(), hash).summary()
}

fn rescan(items: &BTreeMap<Bytes, u64>) -> MerkleTree {
    let mut tree = MerkleTree::new();
    tree.start_page([]).unwrap();
    let page = items.iter().map(|(key, hash)| listed(key.clone(), *hash)).collect();
    tree.finish_page(page, false, BITS);
    tree
}

fn writes() -> impl Strategy<Value = Vec<(Bytes, u64)>> {
    prop::collection::vec(((0_u64..40, 0_u8..3), any::<u64>()), 0..60)
        .prop_map(|writes| writes.into_iter().map(|((at, name), hash)| (key(at << 55, name), hash)).collect())
}

#[test]
fn leaf_is_selected_by_bits_after_the_partition_bits() {
    assert_eq!(leaf_of(&key(0, 0), BITS), 0);
    assert_eq!(leaf_of(&key(u64::MAX, 0), BITS), LEAVES - 1);
    assert_eq!(leaf_of(&key(0b101 << 61, 0), BITS), 0);
    assert_eq!(leaf_of(&key(1 << (61 - 12), 0), BITS), 1);
    assert_eq!(leaf_of(b"no key", BITS), 0);
}

#[test]
fn item_hash_distinguishes_key_bytes_from_record_bytes() {
    assert_ne!(item_hash(b"ab", b"c"), item_hash(b"a", b"bc"));
}

/// Replicas compare hashes from both functions with each other.
#[test]
fn encode_and_hash_item_matches_item_hash() {
    let mut out = Vec::new();
    for bytes in [0, 1, 15, 16, 100, 240, 300, 5_000] {
        let (key, record) = (vec![1; bytes / 3], vec![2; bytes]);
        assert_eq!(encode_and_hash_item(&key, &record, &mut out), item_hash(&key, &record), "{bytes}");
    }
}

proptest! {
    #[test]
    fn incrementally_updated_tree_equals_a_rescan(writes in writes()) {
        let mut tree = rescan(&BTreeMap::new());
        let mut items = BTreeMap::new();
        for (key, hash) in writes {
            let before = items.insert(key.clone(), hash);
            tree.update(&key, BITS, before.map(summary), Some(summary(hash)));
        }
        prop_assert_eq!(tree, rescan(&items));
    }

    #[test]
    fn replayed_deltas_equal_a_rescan(first in writes(), later in writes()) {
        let mut items: BTreeMap<Bytes, u64> = first.into_iter().collect();
        let (checkpoint, mut deltas) = (rescan(&items), Vec::new());
        for (key, hash) in later {
            let before = if hash % 3 == 0 { items.remove(&key) } else { items.insert(key.clone(), hash) };
            TreeDelta::new(&key, BITS, before.map(summary), items.get(&key).copied().map(summary)).encode(&mut deltas);
        }
        let tree = checkpoint.replay(&deltas).unwrap();
        let usage = |(key, hash): (&Bytes, &u64)| {
            let ItemSummary { live, bytes, .. } = summary(*hash);
            Usage { items: 1, live_items: live.into(), bytes: u64::from(bytes) + key.len() as u64 }
        };
        prop_assert_eq!(tree.usage().total(), items.iter().map(usage).sum());
        prop_assert_eq!(tree, rescan(&items));
    }

    /// Writes continue during the build, including between `start_page` and `finish_page`.
    #[test]
    fn tree_built_under_writes_equals_a_rescan(
        first in writes(),
        rest in prop::collection::vec((writes(), writes()), 0..20),
        limit in 1_usize..7,
    ) {
        let mut items: BTreeMap<Bytes, u64> = first.into_iter().collect();
        let mut tree = MerkleTree::new();
        let write = |tree: &mut MerkleTree, items: &mut BTreeMap<Bytes, u64>, writes: Vec<(Bytes, u64)>| {
            for (key, hash) in writes {
                let before = items.insert(key.clone(), hash);
                tree.update(&key, BITS, before.map(summary), Some(summary(hash)));
            }
        };
        let mut rest = rest.into_iter();
        while !tree.is_ready() {
            let cursor = tree.start_page([]).unwrap();
            let above = |key: &&Bytes| cursor.as_ref().is_none_or(|cursor| index_order(key) > index_order(cursor));
            let mut page: Vec<_> = items.keys().filter(above).map(|key| listed(key.clone(), items[key])).collect();
            page.sort_by(|a, b| index_order(&a.key).cmp(&index_order(&b.key)));
            page.truncate(limit);
            let more = items.keys().filter(above).count() > limit;
            let (during, after) = rest.next().unwrap_or_default();
            write(&mut tree, &mut items, during);
            tree.finish_page(page, more, BITS);
            write(&mut tree, &mut items, after);
        }
        prop_assert_eq!(tree, rescan(&items));
    }

    #[test]
    fn differing_leaves_are_those_of_differing_items(ours in writes(), theirs in writes()) {
        let ours: BTreeMap<_, _> = ours.into_iter().collect();
        let theirs: BTreeMap<_, _> = theirs.into_iter().collect();
        let (a, b) = (rescan(&ours), rescan(&theirs));
        let keys: BTreeSet<&Bytes> = ours.keys().chain(theirs.keys()).collect();
        let expected: BTreeSet<usize> =
            keys.into_iter().filter(|key| ours.get(*key) != theirs.get(*key)).map(|key| leaf_of(key, BITS)).collect();
        let inner: Vec<usize> = (0..FANOUT).filter(|at| a.inner()[*at] != b.inner()[*at]).collect();
        let leaves = inner.iter().flat_map(|at| (0..FANOUT).map(move |leaf| (at * FANOUT + leaf, *at, leaf)));
        let differing = leaves.filter(|(_, at, leaf)| a.leaves(*at)[*leaf] != b.leaves(*at)[*leaf]);
        let found: BTreeSet<usize> = differing.map(|(all, _, _)| all).collect();
        prop_assert_eq!(found, expected.clone());
        prop_assert_eq!(a.root() == b.root(), expected.is_empty());
    }
}

#[test]
fn tree_that_is_not_ready_is_not_stored() {
    let metadata = TreeMetadata { partition: 1, partition_bits: 3, sequence: 9 };
    assert_eq!(MerkleTree::new().to_record(metadata), None);
    let mut half = MerkleTree::new();
    half.start_page([]);
    half.finish_page(vec![listed(key(1, 1), 5)], true, BITS);
    assert_eq!(half.to_record(metadata), None);
}

proptest! {
    #[test]
    fn stored_tree_round_trips(writes in writes(), sequence in any::<u64>()) {
        let tree = rescan(&writes.into_iter().collect());
        let metadata = TreeMetadata { partition: 5, partition_bits: 3, sequence };
        let record = tree.to_record(metadata).unwrap();
        prop_assert_eq!(MerkleTree::from_record(&record), Some((tree, metadata)));
    }

    #[test]
    fn corrupt_or_truncated_stored_tree_is_rejected(
        writes in writes(), at in any::<prop::sample::Index>(), bit in 0_u8..8, cut in any::<prop::sample::Index>(),
    ) {
        let metadata = TreeMetadata { partition: 5, partition_bits: 3, sequence: 4 };
        let record = rescan(&writes.into_iter().collect()).to_record(metadata).unwrap();
        let mut corrupt = record.to_vec();
        corrupt[at.index(record.len())] ^= 1 << bit;
        prop_assert_eq!(MerkleTree::from_record(&corrupt), None);
        prop_assert_eq!(MerkleTree::from_record(&record[..cut.index(record.len())]), None);
    }

    #[test]
    fn decoding_arbitrary_bytes_as_a_tree_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        drop(MerkleTree::new().replay(&bytes));
        let mut body = vec![2];
        body.extend_from_slice(&bytes);
        let checksum = xxhash_rust::xxh3::xxh3_64(&body).to_be_bytes();
        body.extend_from_slice(&checksum);
        if let Some((tree, metadata)) = MerkleTree::from_record(&body) {
            prop_assert_eq!(tree.to_record(metadata).unwrap().to_vec(), body, "an accepted record is canonical");
        }
        prop_assert_eq!(MerkleTree::from_record(&bytes), None);
    }
}
