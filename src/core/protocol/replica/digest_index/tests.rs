//! Tests that compare the reads of the digest index with filters over all items.

use proptest::collection::{btree_map, btree_set};
use proptest::prelude::*;

use super::*;
use crate::merkle::leaf_of;

const PARTITION: PartitionId = PartitionId::new(7);
const BITS: u32 = 3;

fn key(table: &str, hash: u64, sort: u16) -> Bytes {
    [&[1][..], &hash.to_be_bytes(), table.as_bytes(), b"\0k\0\0", &sort.to_be_bytes()].concat().into()
}

/// Generates records in the last eight leaves of the hash space, with key hashes that collide across tables.
fn records() -> impl Strategy<Value = BTreeMap<Bytes, Bytes>> {
    let parts = (prop::sample::select(vec!["a", "a-", "b"]), 0_u64..16, 0_u16..3);
    let keys = parts.prop_map(|(table, at, sort)| key(table, (0xfff0 + at) << 48, sort));
    btree_map(keys, (1_usize..3).prop_map(|length| Bytes::from(vec![0; length])), 0..120)
}

fn write_rows(rows: &mut BTreeMap<Bytes, Bytes>, items: &[ListedItem]) {
    for item in items {
        match DigestCodec::default().encode(PARTITION, item) {
            Mutation { key, value: Some(value), .. } => rows.insert(key, value),
            Mutation { key, .. } => rows.remove(&key),
        };
    }
}

fn listed(records: &BTreeMap<Bytes, Bytes>) -> Vec<ListedItem> {
    records.iter().map(|(key, record)| ListedItem::of(key.clone(), record)).collect()
}

/// Scrubs `records` under the index of `written`, and checks that exactly the wrong rows are corrected.
fn assert_scrub_corrects(records: &BTreeMap<Bytes, Bytes>, written: &BTreeMap<Bytes, Bytes>, bytes: u64) {
    let (mut rows, mut expected) = (records.clone(), records.clone());
    write_rows(&mut rows, &listed(written));
    write_rows(&mut expected, &listed(records));
    let mut next = Some(Bytes::new());
    while let Some(after) = next {
        let page = ScrubRange { partition: PARTITION, after, bytes }.read(&mut MapCursor::new(&rows));
        assert!(page.mismatches.len() <= MISMATCHES_MAX);
        assert!(page.mismatches.iter().all(|item| records.get(&item.key) != written.get(&item.key)));
        write_rows(&mut rows, &page.mismatches);
        next = page.next;
    }
    assert_eq!(rows, expected);
}

proptest! {
    #[test]
    fn pages_list_the_selected_leaves_in_index_order(
        records in records(), leaves in btree_set(4_088_u16..4_096, 0..8), limit in 1_usize..9,
    ) {
        let (mut rows, mut expected) = (records.clone(), listed(&records));
        write_rows(&mut rows, &expected);
        expected.retain(|item| leaves.iter().any(|leaf| usize::from(*leaf) == leaf_of(&item.key, BITS)));
        expected.sort_by(|a, b| index_order(&a.key).cmp(&index_order(&b.key)));
        let leaves = Some(leaves.into_iter().collect());
        let all = DigestRange::all(PARTITION, Bytes::new(), limit);
        let mut range = DigestRange { partition_bits: BITS, leaves, ..all };
        let mut found = Vec::new();
        loop {
            let page = range.read(&mut MapCursor::new(&rows));
            found.extend(page.items);
let (Some(last), true) = (found.last(), page.more) else { break };
            range.after = last.key.clone();
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn scrub_corrects_exactly_the_wrong_rows(records in records(), written in records(), bytes in 1_u64..20) {
        assert_scrub_corrects(&records, &written, bytes);
    }
}

#[test]
fn scrub_repeats_a_page_with_too_many_mismatches() {
    let many = (0..3_000).map(|sort| (key("t", 1, sort), Bytes::from_static(b"record"))).collect();
    assert_scrub_corrects(&many, &BTreeMap::new(), u64::MAX);
    assert_scrub_corrects(&BTreeMap::new(), &many, u64::MAX);
}

#[test]
fn long_keys_end_a_scrub_page() {
    let row = |sort| ([&key("t", 1, sort)[..], &[1; 4_096]].concat().into(), Bytes::from_static(b"r"));
    let rows = (0..600).map(row).collect();
    let range = ScrubRange { partition: PARTITION, after: Bytes::new(), bytes: u64::MAX };
    assert!(range.read(&mut MapCursor::new(&rows)).next.is_some());
}

#[test]
fn scan_of_all_tables_skips_only_those_of_the_nodes() {
    let keys = ["a", "quorate.audit", "quorate.backups", "quorate.buckets~16.cas", "quorate.future", "z"]
        .map(|table| key(table, 1, 1));
    let mut rows = BTreeMap::new();
    write_rows(&mut rows, &keys.clone().map(|key| ListedItem::of(key, &[0])));
    let page = ScanRange::new(Bytes::new(), None, 9).read(&mut MapCursor::new(&rows));
    assert_eq!(page.items, [0, 3, 4, 5].map(|at| ListedItem::of(keys[at].clone(), &[0])));
}
