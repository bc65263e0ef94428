use futures_util::future::join_all;
use tokio::task::JoinHandle;

use super::*;
use crate::expiry::Ttl;

fn number(value: Option<&Bytes>) -> usize {
    value.map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap())
}

fn increment(value: Option<&Bytes>) -> Edit {
    Edit::Put((number(value) + 1).to_string().into())
}

fn start(
    store: &TestStore,
    function: impl FnMut(Option<&Bytes>) -> Edit + Send + 'static,
) -> JoinHandle<Result<UpdateResult, WriteError<Failure>>> {
    let store = store.clone();
    tokio::spawn(async move { update(&store, address(), Duration::from_secs(2), function).await })
}

/// Writes the item at once, as a competing client would.
fn interfere(store: &TestStore, change: Change) {
    let request = UpdateRequest::new(address(), store.new_write_id(), Condition::None, change);
    store.server().apply(&request);
}

/// Without its pauses, the nearest front end would write during every round trip of the others.
#[test]
fn three_front_ends_share_a_hot_item() {
    run(async {
        let (store, end) = (TestStore::new(), now() + Duration::from_secs(5));
        let front_ends = [3, 8, 9].map(|reply_ms| {
            let store = store.other_client();
            store.link().reply_ms = reply_ms;
            async move {
                let caller = |_| async {
                    let mut sums = Vec::new();
                    while now() < end {
                        sums.push(number(start(&store, increment).await.unwrap().unwrap().new.as_ref()));
                    }
                    sums
                };
                join_all((0..16).map(caller)).await.concat()
            }
        });
        let sums = join_all(front_ends).await;
        let (total, shares) = (number(store.value().as_ref()), sums.iter().map(Vec::len).collect::<Vec<_>>());
        assert!(shares.iter().all(|share| share * 20 > total), "{shares:?}");
        assert!(store.server().applied * 8 <= total, "the calls of a front end share their writes");
        let mut sums = sums.concat();
        sums.sort_unstable();
        assert_eq!(sums, (1..=total).collect::<Vec<_>>());
    });
}

#[test]
fn panic_cancellation_and_invalid_value_affect_only_their_own_call() {
    run(async {
        let store = TestStore::new();
        store.link().reply_ms = 10;
        let [canceled, first] = [(); 2].map(|()| start(&store, increment));
        let panicking = start(&store, |_| panic!("expected"));
        let second = start(&store, increment);
        let large = start(&store, |_| Edit::Put(vec![0; VALUE_MAX + 1].into()));
        sleep_ms(5).await;
        canceled.abort();
        assert_eq!(panicking.await.unwrap_err().into_panic().downcast_ref(), Some(&"expected"));
        assert_eq!(first.await.unwrap().unwrap(), UpdateResult { old: None, new: Some("1".into()) });
        assert_eq!(second.await.unwrap().unwrap().new.unwrap(), "2");
        assert!(matches!(large.await.unwrap(), Err(WriteError::NotApplied(it)) if it.code == FailureCode::TooLarge));
        assert_eq!(store.value().unwrap(), "2");
        assert!(store.session.updates.lock().is_empty());
    });
}

#[test]
fn update_that_keeps_the_value_reads_afresh_and_writes_nothing() {
    run(async {
        let store = TestStore::new();
        store.link().reply_ms = 10;
        let early = start(&store, |_| Edit::Keep);
        sleep_ms(5).await;
        interfere(&store, Change::put("7"));
        assert_eq!(start(&store, |_| Edit::Keep).await.unwrap().unwrap().old.unwrap(), "7");
        assert_eq!(early.await.unwrap().unwrap().old, None);
        assert_eq!(store.server().applied, 1);
        start(&store, |_| Edit::Delete).await.unwrap().unwrap();
        assert_eq!(store.value(), None);
    });
}

#[test]
fn update_times_out_if_an_absent_item_keeps_changing_its_revision() {
    run(async {
        let store = TestStore::new();
        store.link().reply_ms = 100;
        let other = store.other_client();
        let result = start(&store, move |old| {
            interfere(&other, Change::Delete);
            increment(old)
        });
        assert!(matches!(result.await.unwrap(), Err(WriteError::NotApplied(_))));
        assert_eq!(store.value(), None);
    });
}

#[test]
fn update_with_a_lost_reply_is_unknown_and_not_repeated() {
    run(async {
        let store = TestStore::new();
        store.link().next_write = Some(Fault::LoseReply);
        for call in [(); 2].map(|()| start(&store, increment)) {
            assert!(matches!(call.await.unwrap(), Err(WriteError::OutcomeUnknown { .. })));
        }
        assert_eq!(store.value().unwrap(), "2");
    });
}

/// The table of `TestStore` has a default TTL.
#[test]
fn update_keeps_the_expiry_unless_it_sets_one_or_creates_the_item() {
    run(async {
        let store = TestStore::new();
        let expiry = || store.server().state.read().versions[0].lifetime.expires_at;
        for ttl in [Ttl::For(Duration::from_secs(60)), Ttl::Forever] {
            start(&store, move |_| Edit::PutWithTtl("1".into(), ttl)).await.unwrap().unwrap();
            let before = expiry();
            assert_eq!(before == Expiry::NEVER, ttl == Ttl::Forever);
            start(&store, increment).await.unwrap().unwrap();
            assert_eq!(expiry(), before);
        }
        let invalid = start(&store, |_| Edit::PutWithTtl("1".into(), Ttl::For(Duration::ZERO)));
        let batch = [start(&store, |_| Edit::Delete), start(&store, increment)];
        assert!(invalid.await.unwrap().is_err());
        assert!(join_all(batch).await.into_iter().all(|result| result.unwrap().is_ok()));
        assert_ne!(expiry(), Expiry::NEVER);
    });
}
