//! Tests of the retry policies and the table check, through the item store.

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_model::item_store::{ItemStore as _, QuorumOptions, TimedItemStore as _};
use quorate_model::registers::{self, RegisterStore as _};
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::ring::LayoutId;
use quorate_protocol::types::{Expiry, Strictness};
use quorate_protocol::wire::{Decision, Frame, Header, WriteMode};

use super::*;
use crate::NodeItemStore;
use crate::fake_node::{FakeBackend, ScriptedReply};

const QUORUM: QuorumOptions = QuorumOptions { r: 2, w: 2, strictness: Strictness::Strict };

fn open(retries: RetryPolicy, owner: TableOwner) -> (FakeBackend, NodeItemStore) {
    let node = FakeBackend::new();
    (node.clone(), NodeItemStore::for_node(ShardClient::new(Arc::new(node), retries, owner)))
}

fn address(table: &'static str) -> Address {
    Address::new(table.into(), "key".into(), Bytes::new()).unwrap()
}

async fn put(store: &NodeItemStore, table: &'static str, value: Bytes) -> Result<PutReply, Failure> {
    let target = (address(table), store.new_write_id());
    store.put(QUORUM.put(target, WriteMode::Put, (value, Expiry::NEVER), Bytes::new())).await
}

async fn update(store: &NodeItemStore, table: &'static str) -> Result<Decision, WriteError<Failure>> {
    registers::write(store, address(table), Condition::None, Change::put("x")).await
}

#[tokio::test]
async fn fail_fast_sends_gets_and_plain_puts_once() {
    let (node, store) = open(RetryPolicy::FailFast, TableOwner::Application);
    for code in FailureCode::ALL {
        node.fail(code, "", Vec::new());
        assert_eq!(store.get(QUORUM.get(address("t"))).await.unwrap_err().code, code);
        node.fail(code, "", Vec::new());
        assert_eq!(put(&store, "t", "x".into()).await.unwrap_err().code, code);
    }
}

#[tokio::test]
async fn persistent_retries_every_retryable_failure_unless_it_lasts() {
    let (node, store) = open(RetryPolicy::Persistent, TableOwner::Application);
    for code in FailureCode::ALL {
        let is_retried = code.is_retryable() && !matches!(code, FailureCode::Stopping | FailureCode::DiskFull);
        node.fail(code, "", Vec::new());
        assert_eq!(store.get(QUORUM.get(address("t"))).await.is_ok(), is_retried, "{code:?}");
        node.fail(code, "", Vec::new());
        assert_eq!(update(&store, "t.cas").await.is_ok(), is_retried, "{code:?}");
        node.fail(code, "", Vec::new());
        assert_eq!(put(&store, "t", "x".into()).await.is_ok(), is_retried, "{code:?}");
        assert_eq!(node.last_attempt() == Attempt::Repeat, is_retried, "{code:?}");
    }
}

#[tokio::test]
async fn unless_overloaded_retries_the_failures_of_other_nodes_in_short_attempts() {
    use FailureCode::{NotApplied, QuorumNotMet, Stale, TimedOut, Unreadable};
    let (node, store) = open(RetryPolicy::UnlessOverloaded, TableOwner::Application);
    for code in FailureCode::ALL {
        let is_retried = matches!(code, NotApplied | QuorumNotMet | Stale | TimedOut | Unreadable);
        node.fail(code, "", Vec::new());
        assert_eq!(store.get(QUORUM.get(address("t"))).await.is_ok(), is_retried, "{code:?}");
        node.fail(code, "", Vec::new());
        assert_eq!(update(&store, "t.cas").await.is_ok(), is_retried, "{code:?}");
    }
    assert_eq!(node.last_request().timeout, SHORT_ATTEMPT_TIMEOUT);
}

#[tokio::test]
async fn persistent_limits_each_attempt_and_gives_up_at_the_timeout() {
    assert_eq!(NodeItemStore::DEFAULT_TIMEOUT.as_secs(), 30);
    let (node, store) = open(RetryPolicy::Persistent, TableOwner::Application);
    put(&store, "t", "x".into()).await.unwrap();
    assert_eq!(node.last_request().timeout.as_secs(), 10);
    node.script(ScriptedReply::Unavailable(FailureCode::QuorumNotMet));
    let failure = put(&store.with_timeout(3 * PERSISTENT_DELAY_MIN), "t", "x".into()).await.unwrap_err();
    assert_eq!(failure.code, FailureCode::QuorumNotMet);
    assert!(node.submitted() <= 1 + 3);
}

#[tokio::test]
async fn timeout_of_the_last_attempt_names_the_earlier_failure() {
    let (node, store) = open(RetryPolicy::Persistent, TableOwner::Application);
    node.script(ScriptedReply::FailThen(FailureCode::QuorumNotMet, FailureCode::TimedOut));
    let failure = put(&store.with_timeout(PERSISTENT_DELAY_MAX), "t", "x".into()).await.unwrap_err();
    assert!(failure.code == FailureCode::TimedOut && failure.message.contains("before that"), "{failure:?}");
}

#[tokio::test]
async fn growing_timeout_applies_only_to_linearizable_requests() {
    let (node, store) = open(RetryPolicy::Persistent, TableOwner::Application);
    let store = store.with_growing_timeout();
    store.get(QUORUM.get(address("t.cas"))).await.unwrap();
    assert_eq!(node.last_request().timeout, NodeItemStore::INITIAL_TIMEOUT);
    put(&store, "t", "x".into()).await.unwrap();
    assert_eq!(node.last_request().timeout, PERSISTENT_ATTEMPT_TIMEOUT);
}

#[tokio::test]
async fn callers_behind_a_hung_get_share_the_next() {
    let (node, store) = open(RetryPolicy::Persistent, TableOwner::ObjectStore);
    node.script(ScriptedReply::Hang);
    let gets: FuturesUnordered<_> = (0..16).map(|_| store.get_shared(address("t.cas"))).collect();
    assert!(gets.take(15).all(async |reply| reply.is_ok()).await);
    assert!(node.submitted() < 16);
}

#[tokio::test]
async fn put_that_was_not_admitted_stays_a_first_attempt() {
    let (node, store) = open(RetryPolicy::Persistent, TableOwner::Application);
    node.script(ScriptedReply::Reply(Err(Failure::new(FailureCode::Overloaded, ""))));
    put(&store, "t", "x".into()).await.unwrap();
    assert_eq!((node.submitted(), node.last_attempt()), (2, Attempt::First));
}

#[tokio::test]
async fn fail_fast_sheds_a_linearizable_write_on_a_full_disk_or_overload() {
    let (node, store) = open(RetryPolicy::FailFast, TableOwner::Application);
    for code in [FailureCode::DiskFull, FailureCode::Overloaded] {
        node.fail(code, "", Vec::new());
        assert!(matches!(update(&store, "t.cas").await, Err(WriteError::NotApplied(cause)) if cause.code == code));
    }
    // Shedding a repeat would leave its outcome unknown.
    node.fail(FailureCode::Overloaded, "", Vec::new());
    let repeat = UpdateRequest::new(address("t.cas"), store.new_write_id(), Condition::None, Change::put("x"));
    registers::write_with_id(&store, &repeat).await.unwrap();
}

#[tokio::test]
async fn linearizable_write_is_repeated_after_a_malformed_reply() {
    let (node, store) = open(RetryPolicy::FailFast, TableOwner::Application);
    for kind in [Kind::UpdateReply, Kind::Error, Kind::Pong] {
        node.script(ScriptedReply::Reply(Ok(Frame::new(Header::new(kind, 0, 0, LayoutId::default()), Bytes::new()))));
        update(&store, "t.cas").await.unwrap();
        assert_eq!(node.last_attempt(), Attempt::Repeat, "{kind:?}");
    }
}

#[tokio::test]
async fn store_reads_every_table_but_writes_only_those_of_its_owner() {
    let tables = [
        (TableOwner::Application, "t"),
        (TableOwner::ObjectStore, "quorate.object-chunks"),
        (TableOwner::Node, "quorate.audit"),
    ];
    for (writer, _) in tables {
        let (_, store) = open(RetryPolicy::Persistent, writer);
        for (owner, table) in tables {
            assert_eq!(put(&store, table, "x".into()).await.is_ok(), owner == writer, "{writer:?} {table}");
            assert_eq!(store.get(QUORUM.get(address(table))).await.unwrap().versions.is_empty(), owner != writer);
        }
        assert_eq!(update(&store, "quorate.objects.cas").await.is_ok(), writer == TableOwner::ObjectStore);
    }
}

#[tokio::test]
async fn only_large_persistent_requests_queue_for_admission() {
    for (retries, queued) in [(RetryPolicy::FailFast, 0), (RetryPolicy::Persistent, 1)] {
        let (node, store) = open(retries, TableOwner::Application);
        for bytes in [1, SMALL_REQUEST_BYTES] {
            put(&store, "t", vec![7; bytes].into()).await.unwrap();
        }
        assert_eq!(node.queued(), queued);
    }
}

#[tokio::test]
async fn only_anonymous_requests_wait_for_anonymous_slots() {
    let node = FakeBackend::new();
    let shards = ShardClient::new(Arc::new(node.clone()), RetryPolicy::Persistent, TableOwner::Application);
    let request = QUORUM.get(address("t"));
    let mut in_flight = Vec::new();
    for client in [&ClientIdentity::Anonymous; 40].into_iter().chain([&ClientIdentity::UnixUser(1)]) {
        let mut get = Box::pin(shards.get(client, &request, NodeItemStore::DEFAULT_TIMEOUT));
        assert!((&mut get).now_or_never().is_none());
        in_flight.push(get);
    }
    assert_eq!((node.submitted(), node.last_client()), (ANONYMOUS_REQUESTS_MAX + 1, ClientIdentity::UnixUser(1)));
}
