//! Tests of inspect requests, which return the header of a node's own copy of an item and change nothing.

use quorate_protocol::version::ItemHeader;
use quorate_protocol::wire::{InspectReply, InspectResult};

use super::*;

const LARGE: usize = 9_000;

fn inspect(cluster: &mut TestCluster, at: usize, address: &Address) -> InspectReply {
    let id = cluster.send_inspect(at, address);
    cluster.responses.remove(&id).expect("an inspect request must not wait for peers").unwrap_inspect()
}

fn decode_header(reply: &InspectReply) -> (ItemHeader, Vec<usize>) {
    let InspectResult::Header(bytes) = &reply.result else { panic!("expected an item header: {reply:?}") };
    assert!(bytes.len() < 300, "the reply must not contain values, but has {} bytes", bytes.len());
    (ItemHeader::decode(bytes).unwrap(), ItemHeader::value_lengths(bytes).unwrap())
}

#[test]
fn inspect_returns_local_copy_without_contacting_peers() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, &"x".repeat(LARGE), &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|packet| packet.to == 2);
    cluster.put(0, &put_request(&k, 2, "small", &Bytes::new())).unwrap_put();
    cluster.drop_filter = Box::new(|_| false);
    cluster.network.clear();
    let (both, lengths) = decode_header(&inspect(&mut cluster, 0, &k));
    assert_eq!((both.item().versions().len(), lengths), (2, vec![LARGE, 5]));
    let (one, lengths) = decode_header(&inspect(&mut cluster, 2, &k));
    assert_eq!((one.item().versions().len(), lengths), (1, vec![LARGE]), "n3 must lack the second write");
    assert!(cluster.network.is_empty(), "an inspect request must send no reads or repairs");
    assert_eq!(cluster.stored_item(2, &k).versions().len(), 1);
}

#[test]
fn inspect_distinguishes_absent_unreadable_and_unverified() {
    let mut cluster = three_nodes();
    let k = address("k");
    let nothing = InspectReply { result: InspectResult::Absent, unverified: false, hinted: false };
    assert_eq!(inspect(&mut cluster, 0, &k), nothing);
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    let key = cluster.item_key(&k);
    cluster.nodes[1].disk.failing_keys.push(key);
    let InspectResult::Unreadable(reason) = inspect(&mut cluster, 1, &k).result else {
        panic!("expected an unreadable copy")
    };
    assert!(reason.contains("injected"), "{reason}");
    cluster.set_verification(2, Verification::Lost);
    let unverified_reply = inspect(&mut cluster, 2, &k);
    assert!(
        unverified_reply.unverified && matches!(unverified_reply.result, InspectResult::Header(_)),
        "{unverified_reply:?}"
    );
}

#[test]
fn inspect_waits_for_disk_read_and_fails_after_deadline() {
    let mut cluster = three_nodes();
    let k = address("k");
    cluster.put(0, &put_request(&k, 1, "v", &Bytes::new())).unwrap_put();
    cluster.nodes[0].disk.slow = true;
    let id = cluster.send_inspect(0, &k);
    assert!(!cluster.responses.contains_key(&id));
    cluster.complete_disk_reads(0);
    assert_eq!(decode_header(&cluster.responses.remove(&id).unwrap().unwrap_inspect()).1, [1]);
    let late = cluster.send_inspect(0, &k);
    cluster.advance(std::time::Duration::from_secs(1));
    cluster.complete_disk_reads(0);
    assert!(cluster.responses.remove(&late).unwrap().unwrap_failure().message.contains("request timed out"));
}

/// With durability `sync`, an inspect reply must not show data that a power loss could still discard.
#[test]
fn inspect_waits_for_fsync() {
    let mut cluster = TestCluster::new(3, 3, Durability::Sync);
    let k = address("k");
    cluster.nodes[0].hold_fsync = true;
    cluster.send_put(0, &put_request(&k, 1, "v", &Bytes::new()));
    let id = cluster.send_inspect(0, &k);
    assert!(!cluster.responses.contains_key(&id));
    cluster.fsync(0);
    assert_eq!(decode_header(&cluster.responses.remove(&id).unwrap().unwrap_inspect()).1, [1]);
}

#[test]
fn inspect_on_fallback_returns_its_hints() {
    let mut cluster = TestCluster::new(4, 3, Durability::Os);
    let k = address("k");
    let layout = &cluster.views[0].layout;
    let partition = partition_of(KeyHash::of(&k, layout.parameters().hash_seed), layout.partition_bits());
    let PreferenceList { primaries, fallbacks } = PreferenceList::of(layout, partition);
    let index_of = |id: &quorate_protocol::types::NodeId| usize::try_from(id.as_u128() - 1).unwrap();
    let (owner, down, fallback) = (index_of(&primaries[0]), index_of(&primaries[2]), index_of(&fallbacks[0]));
    let nothing = InspectReply { result: InspectResult::Absent, unverified: false, hinted: true };
    assert_eq!(inspect(&mut cluster, fallback, &k), nothing);
    cluster.crash(down);
    let put = put_request(&k, 1, "kept", &Bytes::new()).sloppy(3);
    cluster.put(owner, &put).unwrap_put();
    let kept = inspect(&mut cluster, fallback, &k);
    assert!(kept.hinted);
    assert_eq!(decode_header(&kept).1, [4]);
    assert!(cluster.nodes[fallback].disk.hints().iter().all(|(key, _)| ItemKey::is_hint(key)));
}
