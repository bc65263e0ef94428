//! The repeat flag on the attempts of a write.

use super::*;

fn take_repeat_flags(cluster: &FakeCluster) -> Vec<bool> {
    cluster.take_requests(Kind::Put).iter().map(|request| request.is_repeat).collect()
}

/// A record write also starts a second round after every owner has failed.
#[tokio::test]
async fn every_attempt_but_the_first_is_a_repeat() {
    let cluster = FakeCluster::start().await;
    let client = connected_client(&cluster, &address("item")).await;
    cluster.set_behavior(&Behavior::RejectsNext(FailureCode::QuorumNotMet));
    let written = client.record(address("item")).set("a", "1").replace_all().send().await.unwrap();
    let flags = take_repeat_flags(&cluster);
    assert!(flags.len() > 3 && flags.iter().filter(|is_repeat| !**is_repeat).count() == 1, "{flags:?}");
    assert!(written.write_id.created_at().is_some());
}

#[tokio::test]
async fn write_with_a_supplied_id_is_a_repeat_with_that_id() {
    let (cluster, client) = start().await;
    let id = client.next_write_id();
    for _ in 0..3 {
        let written = client.put(address("item"), "same").write_id(id).send().await.unwrap();
        assert_eq!((written.write_id, written.versions), (id, 1));
    }
    assert!(!take_repeat_flags(&cluster).contains(&false));
}

#[tokio::test]
async fn late_reply_to_first_attempt_is_ignored_after_a_repeat() {
    let cluster = FakeCluster::start().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    let first_owner = cluster.run_on_own_thread(&owners[0]).await;
    let client = connected_client(&cluster, &item).await;
    owners[1..].iter().for_each(|node| node.set_behavior(Behavior::Rejects(FailureCode::Overloaded)));
    first_owner.pause();
    let (written, ()) = tokio::join!(client.put(item, "x").send(), async {
        let has_put = || cluster.log.lock().unwrap().iter().any(|request| request.kind == Kind::Put);
        wait_until("another owner gets the write", has_put).await;
        first_owner.resume();
    });
    written.unwrap();
    let requests = cluster.take_requests(Kind::Put);
    assert!(requests.iter().any(|request| request.node == owners[0].id && request.is_repeat), "{requests:?}");
}

/// The owner still acknowledges packets and the timeout is an hour, so only a hedge can end the wait.
#[tokio::test]
async fn writes_that_wait_for_a_silent_owner_are_repeated_at_another() {
    let cluster = FakeCluster::start().await;
    let item = address("item");
    let owners = cluster.owners(&item);
    let client = connected_client(&cluster, &item).await;
    owners[0].set_behavior(Behavior::Unresponsive);
    // This is more than the budget for late reads.
    let puts = (0..150).map(|_| client.put(item.clone(), "x").timeout(Duration::from_secs(3_600)).send());
    let written = within("the hedges", futures_util::future::try_join_all(puts)).await.unwrap();
    let requests = cluster.take_requests(Kind::Put);
    let abandoned: Vec<_> =
        requests.iter().filter(|request| request.node == owners[0].id && !request.is_repeat).collect();
    assert!(!abandoned.is_empty());
    for first in abandoned {
        assert!(written.iter().any(|written| Some(written.write_id) == first.write_id));
        assert!(requests.iter().any(|request| request.write_id == first.write_id && request.is_repeat), "{first:?}");
    }
}

#[tokio::test]
async fn update_that_waits_for_a_slow_owner_is_repeated_at_another() {
    let cluster = FakeCluster::start().await;
    let item = Address::new("table.cas".into(), "key".into(), "".into()).unwrap();
    let owners = cluster.owners(&item);
    let client = connected_client(&cluster, &item).await;
    // The first owner still acknowledges packets. Fake nodes cannot apply an update.
    owners[0].set_behavior(Behavior::Unresponsive);
    owners[1..].iter().for_each(|owner| owner.set_behavior(Behavior::Rejects(FailureCode::BadInput)));
    let update = client.add(item, 1).timeout(Duration::from_secs(3600)).send();
    let error = within("the second attempt", update).await.unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "the first attempt is still open: {error}");
    let repeats: Vec<_> = cluster.take_requests(Kind::Update).iter().map(|request| request.is_repeat).collect();
    assert_eq!(repeats, [false, true]);
}
