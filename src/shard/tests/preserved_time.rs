//! Tests for the write time that an import or a restore preserves.

use bytes::Bytes;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{Consistency, Durability, Expiry, Hlc, WallTime, WriteId};
use quorate_protocol::version::has_no_live_value;
use quorate_protocol::wire::{FailureCode, PutRequest};

use super::anti_entropy::three_nodes;
use super::cluster::{address, put_request};

#[test]
fn preserved_time_is_replicated_and_does_not_affect_the_timestamp() {
    let mut cluster = three_nodes(Durability::Os);
    let (k, now, time) = (address("k"), cluster.now.wall_time, Some(Hlc::from_bits(77)));
    let expires_at = Expiry::from_millis(now.as_millis() + 60_000).unwrap();
    let put = |unique| PutRequest {
        consistency: Consistency::strict(3),
        ..put_request(&k, WriteId::generate(now, unique).as_u128(), "v", &Bytes::new())
    };
    cluster.put(0, &PutRequest { preserved_time: time, ..put(1) }).unwrap_put();
    cluster.put(0, &PutRequest { expires_at, ..put(2) }).unwrap_put();

    let versions = cluster.get(1, &k, 3).unwrap_get().versions;
    let found: Vec<_> = versions.iter().map(|version| (version.preserved_time, version.expires_at)).collect();
    assert_eq!(found, [(time, Expiry::NEVER), (None, expires_at)]);
    assert!(versions.iter().all(|version| version.hlc.wall_time() >= now));

    // This function walks the header without decoding it, and must step over the optional field.
    let record = cluster.stored_item(2, &k).to_record();
    assert!(!has_no_live_value(&record, now));
}

#[test]
fn preserved_time_in_the_future_is_rejected() {
    let mut cluster = three_nodes(Durability::Os);
    let future = cluster.now.wall_time.as_millis() + u64::try_from(HLC_AHEAD_MAX.as_millis()).unwrap() + 1_000;
    let preserved_time = Some(Hlc::ZERO.tick(WallTime::from_millis(future)));
    let put = PutRequest { preserved_time, ..put_request(&address("k"), 1, "v", &Bytes::new()) };
    let failure = cluster.put(0, &put).unwrap_failure();
    assert_eq!(failure.code, FailureCode::BadInput);
    assert!(failure.message.contains("in the future"), "{failure}");
}
