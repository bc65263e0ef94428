use futures_util::future::join_all;

use super::*;
use crate::registers::contender::ENTRIES_MAX;

const LEASE: Duration = Duration::from_secs(3);

fn lock(store: &TestStore) -> Lock<TestStore> {
    Lock::with_feed(store.clone(), address()).lease(LEASE)
}

#[test]
fn locks_are_granted_in_order() {
    run(async {
        let (store, mut waiters) = (TestStore::new(), Vec::new());
        for is_shared in [true, false, true, true, false, false, true] {
            let lock = lock(&store.other_client());
            waiters.push(tokio::spawn(if is_shared { lock.shared() } else { lock }.acquire()));
            sleep_ms(20).await;
        }
        assert_eq!(store.server().state.read().versions[0].lifetime.expires_at, Expiry::NEVER);
        let mut last_token = Revision::default();
        for holders in [1, 1, 2, 1, 1, 1] {
            sleep_ms(10_000).await;
            let granted: Vec<_> = (0..waiters.len()).filter(|&index| waiters[index].is_finished()).collect();
            assert_eq!(granted, (0..holders).collect::<Vec<_>>());
            for guard in join_all(waiters.drain(..holders)).await {
                let guard = guard.unwrap().unwrap();
                assert!(guard.token() > last_token && guard.remaining() > LEASE / 2);
                last_token = guard.token();
                guard.release().await.unwrap();
            }
        }
        assert_eq!(store.value(), None);
    });
}

/// Delays the reply to a holder's last heartbeat. Returns the time from the end of its lease to the takeover.
fn takeover_margin(reply_ms: u64, lease_from_reply: bool) -> Option<Duration> {
    run(async move {
        let store = TestStore::new();
        let guard = Lock { lease_from_reply, ..lock(&store) }.acquire().await.unwrap();
        store.link().reply_ms = reply_ms;
        while store.server().applied < 2 {
            sleep_ms(1).await;
        }
        store.link().is_down = true;
        let lost = async {
            guard.lost().await;
            now()
        };
        let takeover = async {
            assert!(lock(&store.other_client()).acquire().await.unwrap().token() > guard.token());
            now()
        };
        let (lost, taken) = tokio::join!(lost, takeover);
        taken.checked_sub(lost)
    })
}

#[test]
fn lease_ends_before_the_takeover_despite_delayed_replies() {
    for reply_ms in (0..5_000).step_by(300) {
        assert!(takeover_margin(reply_ms, false) >= Some(LEASE / 10), "{reply_ms} ms");
    }
}

#[test]
fn injected_bug_lease_from_reply_gives_two_holders() {
    assert_eq!(takeover_margin(900, true), None);
}

#[test]
fn late_renewal_does_not_revive_a_lost_lease() {
    run(async {
        let store = TestStore::new();
        let guard = lock(&store).acquire().await.unwrap();
        store.link().reply_ms = 2_200;
        guard.lost().await;
        sleep_ms(500).await;
        assert_eq!(guard.remaining(), Duration::ZERO);
    });
}

#[test]
fn unknown_outcomes_neither_lose_the_lock_nor_leave_an_entry() {
    for fault in [Fault::LoseReply, Fault::DelayRequest] {
        run(async move {
            let (store, started) = (TestStore::new(), now());
            store.link().next_write = Some(fault);
            let guard = lock(&store).acquire().await.unwrap();
            assert!(now() < started + LEASE / 10);
            assert_eq!(guard.token(), store.server().state.revision());
            store.link().next_write = Some(fault);
            sleep_ms(10_000).await;
            assert!(!guard.remaining().is_zero());
            store.link().next_write = Some(fault);
            guard.release().await.unwrap();
            assert_eq!(store.value(), None);

            store.link().next_write = Some(fault);
            assert!(matches!(lock(&store).wait(Duration::ZERO).acquire().await, Err(LockError::Store(_))));
            let delayed = store.server().delayed.take();
            if let Some(request) = delayed {
                store.server().apply(&request);
            }
            assert_eq!(store.value(), None);
        });
    }
}

#[test]
fn waiters_that_give_up_and_dropped_guards_leave_the_queue() {
    run(async {
        let store = TestStore::new();
        let guard = lock(&store).acquire().await.unwrap();
        for limit in [Duration::ZERO, LEASE * 3] {
            let end = now() + limit;
            assert!(matches!(lock(&store).wait(limit).acquire().await, Err(LockError::Busy)));
            assert!((end..end + Duration::from_millis(10)).contains(&now()));
        }
        assert!(matches!(lock(&store).acquire_unless(sleep_ms(100)).await, Err(LockError::Canceled)));
        let dropped = tokio::spawn(lock(&store).acquire());
        sleep_ms(100).await;
        dropped.abort();
        drop(guard);
        sleep_ms(10).await;
        assert_eq!(store.value(), None);
    });
}

#[test]
fn zero_wait_takes_over_from_a_crashed_holder_but_not_from_a_wrong_clock() {
    run(async {
        let store = TestStore::new();
        let other = store.other_client();
        other.link().clock_ahead_ms = 60_000;
        let guard = lock(&store).acquire().await.unwrap();
        assert!(matches!(lock(&other).wait(Duration::ZERO).acquire().await, Err(LockError::Busy)));
        store.link().is_down = true;
        guard.lost().await;
        assert!(lock(&store.other_client()).wait(Duration::ZERO).acquire().await.unwrap().token() > guard.token());
    });
}

#[test]
fn waiter_that_was_removed_rejoins_at_the_end() {
    run(async {
        let store = TestStore::new();
        let (cut_off, first) = (store.other_client(), lock(&store).acquire().await.unwrap());
        let waiter = tokio::spawn(lock(&cut_off).acquire());
        sleep_ms(100).await;
        cut_off.link().is_down = true;
        drop(first);
        let second = lock(&store).acquire().await.unwrap();
        cut_off.link().is_down = false;
        sleep_ms(5_000).await;
        assert!(!waiter.is_finished());
        let token = second.token();
        drop(second);
        assert!(waiter.await.unwrap().unwrap().token() > token);
    });
}

#[test]
fn full_queue_is_refused_until_its_entries_expire() {
    run(async {
        let store = TestStore::new();
        let heartbeat = store.now().as_millis();
        let entry = |id| serde_json::json!({ "id": id, "mode": "shared", "lease_ms": 1_000, "heartbeat": heartbeat });
        let value = serde_json::json!({ "queue": (0..ENTRIES_MAX).map(entry).collect::<Vec<_>>() });
        write(&store, address(), Condition::None, Change::put(value.to_string())).await.unwrap();
        assert!(matches!(lock(&store).acquire().await, Err(LockError::QueueFull)));
        sleep_ms(1_000).await;
        lock(&store).acquire().await.unwrap().release().await.unwrap();
    });
}

#[test]
fn overwritten_lock_is_lost_and_the_value_is_kept() {
    for change in [Change::Delete, Change::put("data")] {
        run(async move {
            let (store, started) = (TestStore::new(), now());
            let guard = lock(&store).acquire().await.unwrap();
            write(&store, address(), Condition::None, change.clone()).await.unwrap();
            guard.lost().await;
            assert!(now() < started + LEASE / 2);
            assert_eq!(matches!(guard.release().await, Err(LockError::NotALock(_))), change != Change::Delete);
            assert_eq!(store.value().as_ref(), change.value());
        });
    }
}
