//! Tests of I41 (only agreed deletes are skipped).

use quorate_protocol::register::{Ballot, ProposalKind};
use quorate_protocol::replica::{Batch, DigestCodec, Mutation, RANGE_ROWS_MAX, ScanOrder};
use quorate_protocol::wire::ScanReply;

use super::*;

fn partition(s: &Scenario) -> PartitionId {
    ScanOrder::of(&s.cluster.views[0].layout).partition(&s.k)
}

/// Replaces a record on the disk of node `at`, behind the back of its shard.
fn plant(s: &mut Scenario, at: usize, address: &Address, item: &Siblings) {
    let key = s.cluster.item_key(address);
    let value = (!item.is_empty()).then(|| item.to_record());
    let listed =
        value.as_ref().map_or_else(|| ListedItem::absent(key.clone()), |item| ListedItem::of(key.clone(), item));
    let partition = partition(s);
    let row = DigestCodec::default().encode_outlined(partition, &listed, value.as_deref().unwrap_or_default());
    let mutations = vec![row, Mutation { partition, key, value }];
    s.cluster.nodes[at].disk.commit(&Batch { mutations, ..Batch::default() });
}

fn send_scan(s: &mut Scenario, after: Bytes) -> u64 {
    let request = ScanRequest { partition: partition(s), limit: 2, table: "t.cas".into(), after, use_quorum: true };
    s.cluster.send_with_header(1, Kind::Scan, request.to_body().into(), Header::without_tombstones)
}

fn scan(s: &mut Scenario, after: Bytes) -> ScanReply {
    let id = send_scan(s, after);
    let Some(Response::Scan(page)) = s.finish(id, &ALL) else { panic!("the scan has failed") };
    page
}

/// Returns whether a scan, a range and a reverse range through node 1 each list an item.
fn is_listed(s: &mut Scenario) -> [bool; 3] {
    let [ascending, descending] = [false, true].map(|reverse| {
        let request = RangeRequest { reverse, ..RangeRequest::from(s.k.clone()) };
        let id = s.cluster.send_request(1, Kind::Range, request.to_body().into());
        let Some(Response::Range(page)) = s.finish(id, &ALL) else { panic!("the range has failed") };
        !page.items.is_empty()
    });
    [!scan(s, Bytes::new()).items.is_empty(), ascending, descending]
}

/// Returns the copies that an owner can have of an item whose proposer is node 0.
fn possible_copies(s: &mut Scenario) -> Vec<Siblings> {
    let mut copies = vec![Siblings::default()];
    for _ in 0..2 {
        s.add(0, &ALL);
        copies.push(s.stored(0));
        s.delete();
        copies.push(s.stored(0));
    }
    let ballot = Ballot { number: Hlc::from_bits(s.stored(0).promised().number.to_bits() + 1), ..Ballot::NONE };
    for mut promised in copies.clone() {
        assert!(promised.promise(ballot));
        copies.push(promised);
    }
    s.cluster.deliver_all();
    copies
}

/// An exhaustive model: every pair of copies, with and without the proposer, from the disk and from the cache of either
/// owner. An item may be omitted exactly if a get would find it absent without a round.
#[test]
fn i41_listings_omit_an_item_only_if_the_quorum_proves_it_absent() {
    for peer in [0, 2] {
        check(&[InjectedBug::OmitDisputedTombstone, InjectedBug::CountUnequalSummary], Vec::new(), |s| {
            let copies = possible_copies(s);
            s.cluster.crash(2 - peer);
            let pairs = (0..copies.len()).flat_map(|a| (0..copies.len()).map(move |b| [a, b]));
            let mut wrong = Vec::new();
            for (pair, changed) in pairs.flat_map(|pair| [(pair, 1), (pair, peer)]) {
                let [old, new] = pair.map(|index| &copies[index]);
                for (owners, copy) in [(&[1, peer][..], old), (&[changed][..], new)] {
                    for at in owners {
                        plant(s, *at, &s.k.clone(), copy);
                        s.cluster.nodes[*at].shard.as_mut().unwrap().cache_short_runs();
                    }
                    let is_final = old
                        .proposal_summary()
                        .is_none_or(|proposal| proposal.kind == ProposalKind::Sealed || peer == 0);
                    let has_value = old.versions().iter().any(|version| !version.tombstone);
                    let is_absent = copy == old && old.is_at_rest() && is_final && !has_value;
                    if [is_listed(s), is_listed(s)] != [[!is_absent; 3]; 2] {
                        wrong.push((pair, owners.to_vec()));
                    }
                }
            }
            wrong
        });
    }
}

/// Owners purge at different times. A get for each tombstone that only one of them still has took minutes.
#[test]
fn i41_purgeable_tombstone_equals_no_record_and_hides_no_value() {
    check(&[], (), |s| {
        s.delete();
        s.cluster.deliver_all();
        let tombstone = s.stored(0);
        s.cluster.purge();
        s.add(0, &ALL);
        let value = s.stored(0);
        s.cluster.deliver_all();
        s.cluster.crash(2);
        for late in [0, 1] {
            plant(s, late, &s.k.clone(), &tombstone);
            for other in [&Siblings::default(), &value] {
                plant(s, 1 - late, &s.k.clone(), other);
                assert_eq!(is_listed(s), [!other.is_empty(); 3], "node {late} has the tombstone");
            }
        }
    });
}

#[test]
fn i41_tombstone_is_listed_until_it_is_fsynced() {
    check(&[], [[true; 3], [false; 3]], |s| {
        s.cluster.nodes[1].hold_fsync = true;
        s.delete();
        s.cluster.deliver_all();
        s.cluster.crash(2);
        let before = is_listed(s);
        s.cluster.fsync(1);
        [before, is_listed(s)]
    });
}

#[test]
fn i41_write_during_or_after_a_read_is_not_hidden_by_the_cache() {
    for is_during in [false, true] {
        check(&[InjectedBug::KeepTombstoneRun], [true; 3], |s| {
            s.delete();
            s.cluster.deliver_all();
            for at in 0..3 {
                s.cluster.shard_mut(at).cache_short_runs();
                s.cluster.nodes[at].disk.hold_scans = is_during;
            }
            if is_during {
                send_scan(s, Bytes::new());
            } else {
                assert_eq!(is_listed(s), [false; 3]);
            }
            s.cluster.deliver_all();
            s.add(0, &ALL);
            s.cluster.deliver_all();
            for at in 0..3 {
                s.cluster.nodes[at].disk.hold_scans = false;
                s.cluster.run_turn(at);
            }
            is_listed(s)
        });
    }
}

#[test]
fn scan_sends_no_agreed_tombstones_and_its_retry_reads_none() {
    check(&[], (), |s| {
        s.delete();
        s.cluster.deliver_all();
        let tombstone = s.stored(0);
        for number in 0..RANGE_ROWS_MAX + 300 {
            let address = Address::new("t.cas".into(), "k".into(), number.to_string().into()).unwrap();
            (0..3).for_each(|at| plant(s, at, &address, &tombstone));
        }
        for is_retry in [false, true] {
            (0..3).for_each(|at| s.cluster.nodes[at].disk.hold_scans = is_retry);
            let id = send_scan(s, Bytes::new());
            let response = s.run(id, |packet| packet.frame.body.len() < 100);
            let Some(Response::Scan(mut first)) = response else { panic!("{response:?}") };
            assert!(first.more && first.items.len() == 1, "{first:?}");
            assert_eq!(scan(s, first.items.remove(0).key), ScanReply { more: false, items: Vec::new() });
        }
    });
}
