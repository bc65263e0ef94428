//! Tests of the feed log: its entries, its limits and resets, and the polls that read it.

mod entries;
mod log;
mod polls;

use quorate_protocol::wire::{ChangesReply, ChangesRequest, FeedMembers, LogPosition, LogStatus};

use super::*;

const HOUR: Duration = Duration::from_hours(1);

fn one_node() -> TestCluster {
    TestCluster::new(1, 1, Durability::Os)
}

/// Returns a request for all of table `t` in the log of node `at`, which does not wait.
fn request(cluster: &TestCluster, at: usize, start: LogStart) -> ChangesRequest {
    let view = &cluster.views[at];
    ChangesRequest {
        table: TableName::new("t".into()).unwrap(),
        prefix: Bytes::new(),
        node: view.me,
        shard: 0,
        start,
        wait_ms: 0,
        members_digest: FeedMembers::of(&view.registry).digest(),
    }
}

fn send(cluster: &mut TestCluster, at: usize, request: &ChangesRequest) -> u64 {
    let budget_ms = std::mem::replace(&mut cluster.budget_ms, request.wait_ms + 2_000);
    let id = cluster.send_request(at, Kind::Changes, request.to_body().into());
    cluster.budget_ms = budget_ms;
    id
}

/// Sends `request`, and returns the response, which must need no other node and no time.
#[track_caller]
fn ask(cluster: &mut TestCluster, at: usize, request: &ChangesRequest) -> Response {
    let id = send(cluster, at, request);
    cluster.responses.remove(&id).expect("an immediate response")
}

#[track_caller]
fn take_reply(cluster: &mut TestCluster, id: u64) -> ChangesReply {
    match cluster.responses.remove(&id) {
        Some(Response::Changes(reply)) => reply,
        other => panic!("expected a page of the feed log, got {other:?}"),
    }
}

#[track_caller]
fn poll(cluster: &mut TestCluster, at: usize, start: LogStart) -> ChangesReply {
    let id = send(cluster, at, &request(cluster, at, start));
    take_reply(cluster, id)
}

#[track_caller]
fn end(cluster: &mut TestCluster, at: usize) -> LogStart {
    LogStart::After(poll(cluster, at, LogStart::End).position)
}

/// Returns a request that waits for ten seconds at the end of the log of node `at`.
fn waiting_request(cluster: &mut TestCluster, at: usize, prefix: &str) -> ChangesRequest {
    let start = end(cluster, at);
    ChangesRequest { prefix: prefix.to_owned().into(), wait_ms: 10_000, ..request(cluster, at, start) }
}

#[track_caller]
fn park(cluster: &mut TestCluster, at: usize, prefix: &str) -> u64 {
    let request = waiting_request(cluster, at, prefix);
    let id = send(cluster, at, &request);
    assert!(!cluster.responses.contains_key(&id));
    id
}

fn keys(reply: &ChangesReply) -> Vec<&str> {
    reply.entries.iter().map(|entry| str::from_utf8(&entry.key).unwrap()).collect()
}

/// Returns the states that node `at` has logged for `table` since `start`.
#[track_caller]
pub(super) fn states_of(
    cluster: &mut TestCluster,
    at: usize,
    table: &'static str,
    start: LogStart,
) -> Vec<LoggedState> {
    let request = ChangesRequest { table: TableName::new(table.into()).unwrap(), ..request(cluster, at, start) };
    let id = send(cluster, at, &request);
    let reply = take_reply(cluster, id);
    assert_eq!(reply.status, LogStatus::Open);
    reply.entries.into_iter().map(|entry| entry.state).collect()
}

#[track_caller]
fn states(cluster: &mut TestCluster, at: usize, start: LogStart) -> Vec<LoggedState> {
    states_of(cluster, at, "t", start)
}

/// Writes the numbered keys of 1,000 bytes through node 0, one per row, and returns the position after each.
fn fill(cluster: &mut TestCluster, numbers: std::ops::Range<u32>) -> Vec<LogPosition> {
    let write = |number| {
        put(cluster, 0, &address(&format!("{number:01000}")), u128::from(number) + 1, "v");
        poll(cluster, 0, LogStart::End).position
    };
    numbers.map(write).collect()
}
