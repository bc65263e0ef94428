//! Tests of record updates that overlap a touch or a delete, or that reuse a write ID.

use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::version::{CausalContext, ContextTimes, OriginKind, Version};

use super::*;

const HOUR: Duration = Duration::from_hours(1);

/// Returns an ID with the current time, which an update needs.
fn new_id(cluster: &mut TestCluster) -> u128 {
    cluster.advance(Duration::from_millis(2));
    WriteId::generate(cluster.now.wall_time, 1).as_u128()
}

/// Returns an update whose value depends on its read, and is too large for the replies to a read of headers.
fn update(address: &Address, id: u128, changes_hash: u64, token: &Bytes) -> PutRequest {
    let value = format!("{changes_hash:5000} after {token:?}");
    let put = put_request(address, id, &value, token).strict(2);
    PutRequest { mode: WriteMode::Patch, keeps_expiry: true, changes_hash: Some(changes_hash), ..put }
}

/// Sends an update with its flag, which is not in the body.
fn send_update(cluster: &mut TestCluster, at: usize, update: &PutRequest) -> u64 {
    cluster.send_with_header(at, Kind::Put, update.to_body().to_vec(), Header::with_kept_expiry)
}

fn touch(address: &Address, id: u128) -> PutRequest {
    let put = put_request(address, id, "", &Bytes::new()).strict(2);
    PutRequest { mode: WriteMode::Touch, expires_at: Expiry::relative(HOUR).unwrap(), ..put }
}

fn times(token: &[u8]) -> ContextTimes {
    CausalContext::from_unverified_token(token).unwrap().times
}

fn cluster_at(nodes: u16, level: FormatLevel) -> TestCluster {
    let mut cluster = TestCluster::new(nodes, 3, Durability::Os);
    set_level(&mut cluster, level);
    cluster
}

pub(super) fn set_level(cluster: &mut TestCluster, level: FormatLevel) {
    for (view, node) in cluster.views.iter_mut().zip(&mut cluster.nodes) {
        Arc::make_mut(view).formats = ClusterFormats::at(level);
        node.shard.as_mut().unwrap().set_view(cluster.now, view.clone(), &mut node.disk);
    }
}

/// Each node receives the update in turn, so one of them forwards it.
#[test]
fn i48_update_keeps_a_touch_that_followed_its_read() {
    for (level, at) in
        [FormatLevel::OLDEST, FormatLevel::LATEST].into_iter().flat_map(|level| (0..4).map(move |at| (level, at)))
    {
        let mut cluster = cluster_at(4, level);
        let k = address("k");
        cluster.put(0, &overwrite_request(&k, 1, "v").strict(3)).unwrap_put();
        let token = cluster.get(0, &k, 3).unwrap_get().token;
        cluster.put(1, &touch(&k, 2)).unwrap_put();
        let request = update(&k, new_id(&mut cluster), 1, &token);
        let sent = send_update(&mut cluster, at, &request);
        cluster.wait_response(sent).unwrap_put();
        let expires_at = cluster.get(2, &k, 3).unwrap_get().versions[0].lifetime.expires_at;
        assert_eq!(expires_at != Expiry::NEVER, level == FormatLevel::LATEST, "level {level} at {at}");
    }
}

/// No replica has the update with its new expiry, so the reader must fetch its large value from one that lacks it.
#[test]
fn i48_read_merges_an_update_and_a_touch_from_different_owners() {
    let mut cluster = three_synced_nodes(Durability::Os);
    let k = address("k");
    let token = cluster.put(0, &overwrite_request(&k, 1, "v").strict(3)).unwrap_put().token;
    isolate(&mut cluster, 0);
    cluster.put(1, &touch(&k, 2)).unwrap_put();
    let request = update(&k, new_id(&mut cluster), 1, &token).strict(1);
    let sent = send_update(&mut cluster, 0, &request);
    cluster.wait_response(sent).unwrap_put();
    heal_network(&mut cluster);
    let read = cluster.get(2, &k, 3).unwrap_get();
    assert_eq!(read.versions[0].value, request.value);
    assert_ne!(read.versions[0].lifetime.expires_at, Expiry::NEVER);
}

#[test]
fn i49_delete_with_an_old_context_spares_later_writes() {
    for bug in [None, Some(InjectedBug::DeleteUntilOwnTime), Some(InjectedBug::DeleteForgetsReplaced)] {
        let mut cluster = three_synced_nodes(Durability::Os);
        cluster.inject_bug(bug);
        let k = address("k");
        let token = cluster.put(0, &overwrite_request(&k, 1, "v").strict(3)).unwrap_put().token;
        let seen = cluster.stored_item(0, &k).hlc();
        let request = update(&k, new_id(&mut cluster), 1, &token);
        cluster.put(0, &request).unwrap_put();
        let request = delete_request(&k, new_id(&mut cluster), &token);
        cluster.put(0, &request).unwrap_put();
        cluster.purge();
        let read = cluster.get(1, &k, 3).unwrap_get();
        assert_eq!(times(&read.token).deleted_until == Some(seen), bug.is_none(), "{bug:?}");
    }
}

#[test]
fn i3_update_that_reuses_a_write_id_is_a_conflict() {
    for is_first_a_put in [false, true] {
        let mut cluster = three_synced_nodes(Durability::Os);
        let k = address("k");
        let id = new_id(&mut cluster);
        let first = if is_first_a_put { overwrite_request(&k, id, "v") } else { update(&k, id, 1, &Bytes::new()) };
        let first = cluster.put(0, &first).unwrap_put();
        // The first use is a version, and then only in the logs.
        for _ in 0..2 {
            let token = cluster.get(1, &k, 3).unwrap_get().token;
            assert_eq!(cluster.repeat(1, &update(&k, id, 2, &token)).unwrap_failure().code, FailureCode::Conflict);
            let later = update(&k, new_id(&mut cluster), 3, &token);
            cluster.put(2, &later).unwrap_put();
        }
        if !is_first_a_put {
            let token = cluster.get(1, &k, 3).unwrap_get().token;
            assert_eq!(cluster.repeat(1, &update(&k, id, 1, &token)).unwrap_put().dot, first.dot);
        }
    }
}

#[test]
fn i22_level_4_stores_nothing_new_and_its_writes_are_retried_at_level_5() {
    let mut cluster = cluster_at(3, FormatLevel::OLDEST);
    let k = address("k");
    let put = overwrite_request(&k, 1, "v").strict(3);
    let written = cluster.put(0, &put).unwrap_put();
    cluster.put(0, &delete_request(&k, 2, &written.token)).unwrap_put();
    let id = new_id(&mut cluster);
    let sent = send_update(&mut cluster, 0, &update(&k, id, 1, &written.token));
    let updated = cluster.wait_response(sent).unwrap_put();
    cluster.put(0, &touch(&k, 3)).unwrap_put();
    let item = cluster.stored_item(0, &k);
    let is_old =
        |version: &Version| version.origin.kind == OriginKind::Unknown && version.lifetime.kept_since.is_none();
    assert!(
        item.versions().len() == 2 && item.versions().iter().all(is_old) && item.last_touch().is_none(),
        "{item:?}"
    );
    let token = cluster.get(0, &k, 3).unwrap_get().token;
    assert_eq!([times(&token), times(&updated.token)], [ContextTimes::default(); 2]);

    set_level(&mut cluster, FormatLevel::LATEST);
    assert_eq!(cluster.repeat(1, &update(&k, id, 1, &token)).unwrap_put().dot, updated.dot);
    assert_eq!(cluster.repeat(1, &put).unwrap_put().dot, written.dot);
}
