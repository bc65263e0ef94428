//! Writes to linearizable items: their four results, their write IDs and the options that they reject.

use std::sync::atomic::Ordering;

use quorate_model::item_store::{Attempt, ItemStore as _};
use quorate_model::registers::RegisterStore as _;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::{Consistency, WriteId};
use quorate_protocol::wire::{GetRequest, UpdateRequest};
use tokio::time::Instant;

use super::*;

/// The timeout of the requests that are expected to use it up.
const SHORT: Duration = Duration::from_secs(1);

fn item() -> Address {
    Address::new("t.cas".into(), "k".into(), "".into()).unwrap()
}

async fn start_connected() -> (Arc<FakeCluster>, Client) {
    let cluster = FakeCluster::start().await;
    let client = connected_client(&cluster, &item()).await;
    (cluster, client)
}

fn condition_failure(error: ClientError) -> ConditionFailure {
    let ClientError::ConditionFailed(failure) = error else { panic!("{error:?}") };
    *failure
}

fn unknown_write(error: &ClientError) -> WriteId {
    let ClientError::OutcomeUnknown { write_id, .. } = error else { panic!("{error:?}") };
    *write_id
}

#[tokio::test]
async fn failed_condition_returns_the_current_value_and_revision() {
    let (_cluster, client) = start_connected().await;
    let absent = client.get(item()).send().await.unwrap();
    assert!(condition_failure(client.delete(item()).if_present().send().await.unwrap_err()).current.is_absent());
    let written = client.put(item(), "a").context(&absent.context).send().await.unwrap();
    for stale in [client.put(item(), "b").if_absent(), client.delete(item()).context(&absent.context)] {
        let current = condition_failure(stale.send().await.unwrap_err()).current;
        assert_eq!((current.revision(), &current.values[0].bytes[..]), (written.revision(), &b"a"[..]));
    }
    assert_eq!(condition_failure(client.add(item(), 1).send().await.unwrap_err()).outcome, Outcome::NotANumber);
    client.delete(item()).if_revision(written.revision().unwrap()).send().await.unwrap();
    for add in [client.add(item(), -1).min(0), client.add(item(), 1).max(0)] {
        assert_eq!(condition_failure(add.send().await.unwrap_err()).outcome, Outcome::OutOfBounds);
    }
}

#[tokio::test]
async fn write_whose_reply_is_lost_is_applied_once() {
    let (cluster, client) = start_connected().await;
    cluster.set_behavior(&Behavior::DropsNextReply);
    assert_eq!(client.add(item(), 1).condition(Condition::Absent).send().await.unwrap().sum, 1);
    let requests = cluster.take_requests(Kind::Update);
    assert!(requests.len() > 1 && requests.iter().filter(|request| !request.is_repeat).count() == 1, "{requests:?}");
}

/// The first attempt leaves no receipt when its condition fails, so a repeat in flight could still apply.
#[tokio::test]
async fn late_failure_of_the_first_attempt_is_confirmed_by_a_receipt() {
    let cluster = FakeCluster::start().await;
    let owners = cluster.owners(&item());
    let first_owner = cluster.run_on_own_thread(&owners[0]).await;
    let client = connected_client(&cluster, &item()).await;
    owners[1..].iter().for_each(|node| node.set_behavior(Behavior::Rejects(FailureCode::QuorumNotMet)));
    first_owner.pause();
    let (result, ()) = tokio::join!(client.delete(item()).if_present().send(), async {
        wait_until("another owner gets the write", || !cluster.log.lock().unwrap().is_empty()).await;
        first_owner.resume();
    });
    condition_failure(result.unwrap_err());
    let write_id = cluster.take_requests(Kind::Update)[0].write_id.unwrap();
    assert_eq!(client.resolve(item(), write_id).await.unwrap().outcome, Outcome::ConditionFailed);
}

#[tokio::test]
async fn refused_write_is_not_applied_unless_its_id_was_supplied() {
    let (cluster, client) = start_connected().await;
    cluster.set_behavior(&Behavior::Rejects(FailureCode::NotApplied));
    let id = client.next_write_id();
    let add = || client.add(item(), 1).timeout(SHORT);
    let (own, supplied) = tokio::join!(add().send(), add().write_id(id).send());
    assert_eq!(own.unwrap_err().code(), Some(FailureCode::NotApplied));
    assert_eq!(unknown_write(&supplied.unwrap_err()), id);
}

#[tokio::test]
async fn refusal_after_a_lost_reply_is_unknown_until_resolved() {
    let (cluster, client) = start_connected().await;
    cluster.set_behavior(&Behavior::DropsNextReply);
    let (result, ()) = tokio::join!(client.add(item(), 5).send(), async {
        wait_until("the write is applied", || !cluster.log.lock().unwrap().is_empty()).await;
        cluster.set_behavior(&Behavior::Rejects(FailureCode::NotAllowed));
    });
    let write_id = unknown_write(&result.unwrap_err());
    cluster.set_behavior(&Behavior::Healthy);
    // If this write reused the caller, it would replace the receipt.
    assert_eq!(client.add(item(), 1).send().await.unwrap().sum, 6);
    assert_eq!(client.resolve(item(), write_id).await.unwrap().outcome, Outcome::Added(5));
}

#[tokio::test]
async fn resolve_cancels_a_write_that_has_no_outcome() {
    let (cluster, client) = start_connected().await;
    for behavior in [Behavior::Rejects(FailureCode::QuorumNotMet), Behavior::Unresponsive] {
        cluster.set_behavior(&behavior);
        let write_id = unknown_write(&client.put(item(), "a").timeout(SHORT).send().await.unwrap_err());
        cluster.set_behavior(&Behavior::Healthy);
        assert_eq!(client.resolve(item(), write_id).await.unwrap().outcome, Outcome::Canceled);
        let late = condition_failure(client.put(item(), "a").write_id(write_id).send().await.unwrap_err());
        assert!(late.outcome == Outcome::Canceled && late.current.is_absent());
    }
}

#[tokio::test]
async fn client_with_a_wrong_clock_is_renumbered_once() {
    for offset in [-86_400_000, 86_400_000] {
        let (cluster, client) = start_connected().await;
        cluster.clock_offset.store(offset, Ordering::Relaxed);
        let (first, second) = (client.add(item(), 1).send().await.unwrap(), client.add(item(), 1));
        let other = Address::new("t.cas".into(), "other".into(), "".into()).unwrap();
        client.put(other, "needs a new caller").send().await.unwrap();
        assert_eq!((first.sum, second.send().await.unwrap().sum), (1, 2));
        assert_eq!(cluster.take_requests(Kind::Update).iter().filter(|request| !request.is_repeat).count(), 4);
    }
}

#[tokio::test]
async fn caller_is_reused_by_later_writes_but_not_by_concurrent_ones() {
    let (_cluster, client) = start_connected().await;
    let add = async || client.add(item(), 1).send().await.unwrap().write_id;
    let first = add().await;
    let (second, third) = tokio::join!(add(), add());
    assert!(second.caller() == first.caller() && second.sequence() > first.sequence());
    assert_ne!(third.caller(), second.caller());
}

#[tokio::test]
async fn request_for_the_other_kind_of_table_is_not_sent() {
    let cluster = FakeCluster::start().await;
    let mut options = cluster.options();
    (options.quorums.read, options.quorums.write) = (Some(1), Some(1));
    let client = Client::connect(options).await.unwrap();
    let set = client.values("t.cas".into(), "k".into()).unwrap();
    let row = client.row("t.cas".into(), "k".into()).unwrap();
    for (error, feature) in [
        (client.get(item()).r(1).send().await.err(), "read quorums"),
        (client.get(item()).sloppy().send().await.err(), "sloppy"),
        (client.range(item()).r(1).send().await.err(), "read quorums"),
        (client.put(item(), "a").w(1).send().await.err(), "write quorums"),
        (client.put(item(), "a").sibling().send().await.err(), "siblings"),
        (client.delete(item()).sloppy().send().await.err(), "sloppy"),
        (set.add("a").send().await.err(), "sets"),
        (set.remove("a").send().await.err(), "sets"),
        (set.first_match().await.err(), "sets"),
        (client.record(item()).get().await.err(), "records"),
        (client.record(item()).set("a", "1").send().await.err(), "records"),
        (row.cells(CellSelection::Row).send().await.err(), "rows"),
        (client.put(address("k"), "a").if_absent().send().await.err(), "conditions"),
        (client.add(address("k"), 1).send().await.err(), "counters"),
        (client.resolve(address("k"), client.next_write_id()).await.err(), ".cas"),
    ] {
        assert!(matches!(&error, Some(ClientError::TableKind(it)) if it.to_string().contains(feature)), "{error:?}");
    }
    assert_eq!(*cluster.log.lock().unwrap(), []);
    client.put(item(), "a").strict().send().await.unwrap();
    client.get(item()).strict().send().await.unwrap();
}

#[tokio::test]
async fn above_revision_raises_the_revision_and_needs_a_cas_table() {
    let (_cluster, client) = start_connected().await;
    let writes = [client.delete(item()), client.put(item(), "a").write_id(client.next_write_id())];
    for (write, floor) in writes.into_iter().zip([Revision::new(1 << 62), Revision::FLOOR_MAX]) {
        assert!(write.above_revision(floor).send().await.unwrap().revision() > Some(floor));
    }
    let error = client.put(address("k"), "a").above_revision(Revision::new(1)).send().await.unwrap_err();
    assert!(error.to_string().contains(".cas"), "{error}");
}

/// Sends a write with a deadline, and asserts that it has named that time on a clock that is `ahead_ms` ahead.
async fn assert_sends_deadline(cluster: &FakeCluster, client: &Client, ahead_ms: u64) {
    const TIMEOUT_MS: u64 = 5_000;
    let store = client.model_store();
    let earliest = wall_clock_now().as_millis() + ahead_ms + TIMEOUT_MS;
    let deadline = Some(store.instant().after(Duration::from_millis(TIMEOUT_MS)));
    let request = UpdateRequest::new(item(), WriteId::new(1), Condition::None, Change::Delete);
    store.send_update(&UpdateRequest { deadline, ..request }, Attempt::First).await.unwrap();
    let latest = wall_clock_now().as_millis() + ahead_ms + TIMEOUT_MS + 1_200;
    let sent = cluster.take_requests(Kind::Update)[0].receiver_deadline.expect("the write has a deadline");
    assert!((earliest..latest).contains(&sent.as_millis()), "{sent:?} is not in {earliest}..{latest}");
}

#[tokio::test]
async fn i51_deadline_of_a_write_is_on_the_clock_that_an_earlier_read_has_sampled() {
    const AHEAD_MS: u64 = 240_000;
    let (cluster, client) = start_connected().await;
    cluster.clock_offset.store(AHEAD_MS.cast_signed(), Ordering::Relaxed);
    let map = client.0.map();
    let partition = map.partition_of(&item());
    let get = GetRequest { address: item(), consistency: Consistency::strict(0) };
    let timeout = Duration::from_secs(30);
    for (_, node) in map.owners(partition) {
        let connection = node.connection(partition).unwrap();
        connection.call(Kind::Get, map.layout_id(), &get, timeout, Instant::now() + timeout).await.unwrap();
    }
    assert_sends_deadline(&cluster, &client, AHEAD_MS).await;
    client.put(item(), "a").send().await.unwrap();
    assert_eq!(cluster.take_requests(Kind::Update)[0].receiver_deadline, None);
}

#[tokio::test]
async fn i51_deadline_of_a_first_request_is_on_the_clock_of_the_cluster() {
    let cluster = FakeCluster::start().await;
    for node in &cluster.nodes {
        node.has_latest_formats.store(true, Ordering::Relaxed);
    }
    assert_sends_deadline(&cluster, &cluster.client().await, 0).await;
}
