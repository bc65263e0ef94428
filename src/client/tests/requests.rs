//! Tests of the routing, retries and validation of gets and puts.

use super::*;

#[tokio::test]
async fn values_siblings_and_deletes_round_trip() {
    let (_cluster, client) = start().await;
    let cart = address("cart");
    let absent = client.get(cart.clone()).send().await.unwrap();
    assert!(absent.is_absent() && absent.context.has_seen_nothing());

    client.put(cart.clone(), "water").context(&absent.context).send().await.unwrap();
    let first = client.put(cart.clone(), "bread").send().await.unwrap();
    assert_eq!((first.versions, first.stored.copies.len()), (1, 3), "the put replaces existing versions");
    let second = client.put(cart.clone(), "milk").sibling().send().await.unwrap();
    assert_eq!(second.versions, 2);
    assert_ne!(first.write_id, second.write_id);

    let read = client.get(cart.clone()).r(3).strict().send().await.unwrap();
    let values: Vec<_> = read.values.iter().map(|value| &value.bytes[..]).collect();
    assert_eq!(values, [b"bread".as_slice(), b"milk"]);
    assert_eq!(read.values[0].write_id, first.write_id);
    let context: Context = read.context.to_string().parse().unwrap();
    assert_eq!(context, read.context);

    client.put(cart.clone(), "both").context(&context).w(2).send().await.unwrap();
    let read = client.get(cart.clone()).send().await.unwrap();
    assert_eq!(read.single().unwrap().bytes, "both");

    client.delete(cart.clone()).send().await.unwrap();
    let read = client.get(cart).send().await.unwrap();
    assert!(read.is_absent() && !read.context.has_seen_nothing());
}

#[tokio::test]
async fn ttl_and_expiry_time_are_stored_and_validated() {
    use quorate_protocol::types::ExpiryError;
    use quorate_protocol::types::limits::TTL_MAX;
    let (_cluster, client) = start().await;
    let (item, copy) = (address("session"), address("copy"));
    client.put(item.clone(), "alice").ttl(Duration::from_secs(60)).send().await.unwrap();
    let read = client.get(item).send().await.unwrap();
    let end = read.single().unwrap().expires_at.unwrap();
    assert!((1..=60_000).contains(&(end.as_millis() - wall_clock_now().as_millis())));
    client.put(copy.clone(), "alice").expires_at(end).send().await.unwrap();
    assert_eq!(client.get(copy.clone()).send().await.unwrap().single().unwrap().expires_at, Some(end));
    let long = client.put(copy, "x").ttl(2 * TTL_MAX).send().await.unwrap_err();
    assert!(matches!(long, ClientError::Expiry(ExpiryError::TooLong(_))), "{long}");
}

#[tokio::test]
async fn requests_go_to_the_first_owner_and_the_right_shard() {
    let (cluster, client) = start().await;
    // The first round establishes all connections.
    for round in 0..2 {
        cluster.log.lock().unwrap().clear();
        for n in 0..40 {
            client.put(address(&format!("key {n}")), vec![b'x'; n]).send().await.unwrap();
        }
        for (n, requests) in cluster.take_requests(Kind::Put).iter().enumerate().filter(|_| round == 1) {
            let address = address(&format!("key {n}"));
            assert_eq!(requests.node, cluster.owners(&address)[0].id, "key {n}");
            assert_eq!(requests.shard, partition(&address).as_index() % 2, "key {n}");
            assert_eq!(requests.layout_hash, cluster.layout().id().hash_prefix());
        }
    }
}

/// During a rebalance, the first owner in the newest layout may not have the partition yet. Sending every request
/// through it would add a hop until the move completes.
#[tokio::test]
async fn forwarding_owner_is_tried_last() {
    let (cluster, client) = start().await;
    let item = address("item");
    client.put(item.clone(), "x").send().await.unwrap();
    let owners = cluster.owners(&item);
    owners[0].set_behavior(Behavior::Forwards);
    // The client keeps using the first owner until it is connected to another one.
    within("a request to another owner", async {
        while cluster.take_requests(Kind::Get).iter().all(|requests| requests.node == owners[0].id) {
            client.get(item.clone()).send().await.unwrap();
        }
    })
    .await;
    cluster.log.lock().unwrap().clear();
    // Use writes, because a read is hedged as soon as it is late.
    for _ in 0..5 {
        client.put(item.clone(), "x").send().await.unwrap();
    }
    let requests = cluster.take_requests(Kind::Put);
    assert!(requests.len() == 5 && requests.iter().all(|requests| requests.node != owners[0].id), "{requests:?}");
    // A forwarding owner is still used if all owners forward.
    owners[1..].iter().for_each(|node| node.set_behavior(Behavior::Forwards));
    for _ in 0..5 {
        client.get(item.clone()).send().await.unwrap();
    }
}

/// A retry with a new write ID would store the value twice.
#[tokio::test]
async fn put_with_lost_reply_is_retried_with_the_same_write_id() {
    let (cluster, client) = start().await;
    let item = address("item");
    client.put(address("warm"), "x").send().await.unwrap();
    cluster.log.lock().unwrap().clear();
    cluster.set_behavior(&Behavior::DropsNextReply);
    let written = client.put(item.clone(), "once").send().await.unwrap();
    let requests = cluster.take_requests(Kind::Put);
    assert!(requests.len() > 1, "{requests:?}");
    assert!(requests.iter().all(|requests| requests.write_id == Some(written.write_id)), "{requests:?}");
    assert_ne!(requests[0].node, requests[1].node);
    assert_eq!(client.get(item).send().await.unwrap().values.len(), 1);
}

#[tokio::test]
async fn stale_client_refreshes_the_layout_and_retries() {
    let (cluster, client) = start().await;
    client.put(address("item"), "old").send().await.unwrap();
    let old = client.view().layout;
    cluster.rezone("cellar");
    client.put(address("item"), "new").send().await.unwrap();
    assert_ne!(client.view().layout, old);
    assert_eq!(client.view().layout, cluster.layout().id());
}

#[tokio::test]
async fn reply_with_newer_layout_triggers_a_background_refresh() {
    let (cluster, client) = start().await;
    cluster.rezone("attic");
    // The fake nodes serve gets regardless of the client's layout.
    client.get(address("item")).send().await.unwrap();
    wait_until("the new view", || client.view().layout == cluster.layout().id()).await;
}

#[tokio::test]
async fn corrupt_version_is_detected_and_another_owner_is_tried() {
    let cluster = FakeCluster::start().await;
    let item = address("item");
    // The retry would skip owners that are not connected yet.
    let client = connected_client(&cluster, &item).await;
    client.put(item.clone(), "whole").send().await.unwrap();
    let owners = cluster.owners(&item);
    owners[0].set_behavior(Behavior::CorruptsValues);
    owners[1].set_behavior(Behavior::CorruptsValues);
    let read = client.get(item.clone()).send().await.unwrap();
    assert_eq!(read.single().unwrap().bytes, "whole");
    owners[2].set_behavior(Behavior::CorruptsValues);
    let error = client.get(item).send().await.unwrap_err();
    assert!(matches!(error, ClientError::Corrupt { .. }), "{error}");
}

#[tokio::test]
async fn quorum_failure_is_returned_after_trying_each_owner_once() {
    let (cluster, client) = start().await;
    client.put(address("warm"), "x").send().await.unwrap();
    cluster.log.lock().unwrap().clear();
    cluster.set_behavior(&Behavior::Rejects(FailureCode::QuorumNotMet));
    let error = client.put(address("item"), "x").strict().w(3).send().await.unwrap_err();
    assert!(error.is_quorum_not_met(), "{error}");
    let mut nodes: Vec<_> = cluster.take_requests(Kind::Put).iter().map(|requests| requests.node).collect();
    nodes.sort();
    assert_eq!(nodes, cluster.nodes.iter().map(|node| node.id).collect::<Vec<_>>(), "each owner once");
}

#[tokio::test]
async fn non_retryable_rejection_is_not_retried() {
    let (cluster, client) = start().await;
    cluster.set_behavior(&Behavior::Rejects(FailureCode::BadInput));
    let error = client.get(address("item")).r(9).send().await.unwrap_err();
    assert_eq!(error.code(), Some(FailureCode::BadInput));
    assert_eq!(cluster.take_requests(Kind::Get).len(), 1);
}

#[tokio::test]
async fn overloaded_rejection_is_retried() {
    let (cluster, client) = start().await;
    cluster.set_behavior(&Behavior::RejectsNext(FailureCode::Overloaded));
    client.put(address("item"), "x").send().await.unwrap();
    let requests = cluster.take_requests(Kind::Put);
    assert!(requests.windows(2).all(|pair| pair[0].write_id == pair[1].write_id), "{requests:?}");
}

#[tokio::test]
async fn owner_that_never_replies_is_left_and_then_avoided() {
    let (cluster, client) = start().await;
    let item = address("item");
    client.put(item.clone(), "x").send().await.unwrap();
    cluster.owners(&item)[0].set_behavior(Behavior::Unresponsive);
    client.put(item.clone(), "y").timeout(Duration::from_secs(2)).send().await.unwrap();
    cluster.log.lock().unwrap().clear();
    client.put(item.clone(), "z").send().await.unwrap();
    let requests = cluster.take_requests(Kind::Put);
    assert_eq!(requests.len(), 1);
    assert_ne!(requests[0].node, cluster.owners(&item)[0].id);
}

#[tokio::test]
async fn timeout_error_includes_the_write_id() {
    let (cluster, client) = start().await;
    cluster.set_behavior(&Behavior::Unresponsive);
    let id = client.next_write_id();
    let put = client.put(address("item"), "x").write_id(id).timeout(Duration::from_millis(300));
    let error = put.send().await.unwrap_err().to_string();
    assert!(error.contains("the write may still be applied") && error.contains(&id.to_string()), "{error}");
}

#[tokio::test]
async fn oversized_request_is_rejected_by_the_client() {
    let (_cluster, client) = start().await;
    let error = client.put(address("item"), vec![0; 9 * 1024 * 1024]).send().await.unwrap_err();
    assert!(matches!(error, ClientError::TooLarge { .. }), "{error}");
    let large = vec![7; 3 * 1024 * 1024];
    client.put(address("item"), large.clone()).send().await.unwrap();
    assert_eq!(client.get(address("item")).send().await.unwrap().single().unwrap().bytes, large);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_each_receive_their_own_reply() {
    let (_cluster, client) = start().await;
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..256 {
        let client = client.clone();
        tasks.spawn(async move {
            for n in 0..10 {
                let (address, value) = (address(&format!("{task}/{n}")), format!("value {task}/{n}"));
                client.put(address.clone(), value.clone()).send().await.unwrap();
                assert_eq!(client.get(address).send().await.unwrap().single().unwrap().bytes, value);
            }
        });
    }
    while let Some(done) = within("a task", tasks.join_next()).await {
        done.unwrap();
    }
}

#[tokio::test]
async fn batch_returns_independent_results_in_request_order() {
    let (_cluster, client) = start().await;
    let mut puts = client.batch();
    puts.extend((0..250).map(|n| client.put(address(&format!("key {n}")), format!("value {n}")).into()));
    let written = puts.with(client.put(address("large"), vec![0; 9 << 20])).send().await;
    assert_eq!(written.len(), 251, "a batch can exceed the concurrency limit");
    assert!(written[..250].iter().all(|reply| matches!(reply, Ok(BatchResponse::Write(_)))), "{written:?}");
    assert!(matches!(written[250], Err(ClientError::TooLarge { .. })), "{:?}", written[250]);
    let mut gets = client.batch();
    gets.extend((0..250).rev().map(|n| client.get(address(&format!("key {n}"))).into()));
    for (n, reply) in (0..250).rev().zip(gets.send().await) {
        let Ok(BatchResponse::Read(read)) = reply else { panic!("{reply:?}") };
        assert_eq!(read.single().unwrap().bytes, format!("value {n}"));
    }
}

/// Last-writer-wins ranks versions by the coordinator's timestamp, and ignores the write time that an import preserves.
#[tokio::test]
async fn keep_latest_keeps_the_last_writer_wins_winner() {
    let (_cluster, client) = start().await;
    let (cart, long_ago) = (address("cart"), quorate_protocol::types::Hlc::from_bits(1));
    client.put(cart.clone(), "first").send().await.unwrap();
    client.put(cart.clone(), "second").sibling().preserve_time(long_ago).send().await.unwrap();
    client.tables().keep_latest(vec![cart.clone()]).await.unwrap();
    assert_eq!(client.get(cart).send().await.unwrap().single().unwrap().bytes, "second");
}

#[tokio::test]
async fn empty_context_or_upper_bound_is_not_taken_for_none() {
    for text in ["", "="] {
        text.parse::<crate::Context>().unwrap_err();
    }
    let (_cluster, client) = start().await;
    let key = Address::new("t".into(), "k".into(), "".into()).unwrap();
    client.put(key.clone(), "v").send().await.unwrap();
    assert_eq!(client.range(key.clone()).until("").send().await.unwrap().items, []);
}
