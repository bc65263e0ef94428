//! Waiters that follow a feed log: their requests, their delay, and their independence of the log.

use futures_util::future::join_all;
use quorate_protocol::replica::ScanOrder;
use quorate_protocol::types::{ClusterId, NodeId};
use quorate_protocol::wire::{
    ChangesReply, ChangesRequest, LogEntry, LogPosition, LogStart, LogStatus, LogTime, LoggedState, ScanReply,
    ScanRequest,
};

use super::*;
use crate::feed::{FeedCluster, FeedStore};
use crate::item_store::ScanStore;

const ORDER: ScanOrder = ScanOrder { hash_seed: 0, partitions: 1_024 };
const SHARDS: u16 = 61;
/// The time for a long poll and a read.
const PROMPT: Duration = Duration::from_millis(5);
/// The longest delay of a waiter that polls.
const POLLED: Duration = Duration::from_millis(1_005);

type NewLock = fn(TestStore, Address) -> Lock<TestStore>;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum FeedFault {
    /// The node is down, or refuses the request.
    Error(FailureCode),
    Status(LogStatus),
    /// The node never replies.
    Stalled,
    /// The node replies in time, but logs nothing.
    Silent,
    /// A key with the same prefix changes all the time.
    BusyNeighbor,
}

impl ScanStore for TestStore {
    fn scan_order(&self) -> Result<ScanOrder, Failure> {
        Ok(ORDER)
    }

    async fn scan(&self, _: ScanRequest) -> Result<ScanReply, Failure> {
        unreachable!("locks do not scan")
    }
}

impl FeedStore for TestStore {
    fn feed_cluster(&self) -> Result<FeedCluster, Failure> {
        Ok(FeedCluster {
            id: ClusterId::new(1),
            members: (0..3).map(NodeId::new).collect(),
            written_off: [].into(),
            replicas: 3,
        })
    }

    async fn changes(&self, request: ChangesRequest) -> Result<ChangesReply, Failure> {
        let (length, mut log_grew) = self.call(|server| (server.log.len(), server.log_grew.subscribe())).await?;
        let fault = || self.link().feed_faults[usize::try_from(request.node.as_u128()).unwrap()];
        let has_item = request.shard == ORDER.partition(&address()).as_u16() % SHARDS;
        let is_logging = || has_item && fault() != Some(FeedFault::Silent);
        let start = if let LogStart::After(at) = request.start { usize::try_from(at.sequence).ok() } else { None };
        if start.is_some() && fault().is_none_or(|fault| fault == FeedFault::Silent) {
            tokio::select! {
                biased;
                () = sleep(request.wait()) => {}
                _ = log_grew.wait_for(|()| is_logging() && start < Some(self.server().log.len())) => {}
            }
        }
        let log = self.server().log.clone();
        let entry = |key: &'static str, revision| LogEntry {
            key: key.into(),
            sort: Bytes::new(),
            time: LogTime::default(),
            state: LoggedState::Revision(revision),
        };
        let rows = log[start.unwrap_or(length)..].iter().filter(|_| is_logging());
        let mut reply = ChangesReply {
            status: LogStatus::Open,
            is_sole_owner: false,
            shards: SHARDS,
            position: LogPosition { boot: 1, sequence: log.len() as u64 },
            complete_until: LogTime::default(),
            now: LogTime::default(),
            entries: rows.map(|revision| entry("key", *revision)).collect(),
            members: None,
        };
        match fault() {
            Some(FeedFault::Error(code)) => return Err(Failure::new(code, "injected")),
            Some(FeedFault::Status(status)) => reply = ChangesReply { status, entries: Vec::new(), ..reply },
            Some(FeedFault::Stalled) => std::future::pending().await,
            Some(FeedFault::BusyNeighbor) => reply.entries.push(entry("key2", Revision::new(u64::MAX))),
            Some(FeedFault::Silent) | None => {}
        }
        Ok(reply)
    }
}

/// Waiters behind one holder. Each releases the lock as soon as it has it.
#[derive(Clone, Copy)]
struct Scenario {
    new_lock: NewLock,
    waiters: usize,
    is_shared: bool,
    lease: Duration,
    hold_ms: u64,
    faults: [Option<FeedFault>; 3],
    /// The time of the hold after which the faults begin.
    faults_after_ms: u64,
}

#[derive(Debug)]
struct Measurement {
    /// The requests of all waiters during the hold.
    requests: usize,
    /// The times from the release to the first and to the last grant.
    first: Duration,
    last: Duration,
}

const ONE_WAITER: Scenario = Scenario {
    new_lock: Lock::with_feed,
    waiters: 1,
    is_shared: false,
    lease: DEFAULT_LEASE,
    hold_ms: 62_345,
    faults: [None; 3],
    faults_after_ms: 0,
};

impl Scenario {
    fn measure(self) -> Measurement {
        run(async move {
            let store = TestStore::new();
            let clients = store.other_client();
            let lock = |store: &TestStore| (self.new_lock)(store.clone(), address()).lease(self.lease);
            let guard = lock(&store).acquire().await.unwrap();
            let waiters = (0..self.waiters as u64).map(|index| {
                let lock = if self.is_shared { lock(&clients).shared() } else { lock(&clients) };
                tokio::spawn(async move {
                    sleep_ms(10 + index * 137).await;
                    let _guard = lock.acquire().await.unwrap();
                    now()
                })
            });
            let waiters: Vec<_> = waiters.collect();
            sleep_ms(self.faults_after_ms).await;
            clients.link().feed_faults = self.faults;
            sleep_ms(self.hold_ms - self.faults_after_ms).await;
            let requests = clients.link().requests;
            guard.release().await.unwrap();
            let released = now();
            let delays: Vec<_> =
                join_all(waiters).await.into_iter().map(|at| at.unwrap().saturating_sub(released)).collect();
            Measurement { requests, first: delays[0], last: *delays.iter().max().unwrap() }
        })
    }

    fn polling(self) -> Measurement {
        Self { new_lock: Lock::new, ..self }.measure()
    }
}

#[test]
fn uncontended_lock_sends_one_read_and_two_writes() {
    run(async {
        let store = TestStore::new();
        Lock::with_feed(store.clone(), address()).acquire().await.unwrap().release().await.unwrap();
        sleep_ms(100).await;
        assert_eq!(store.link().requests, 3);
    });
}

#[test]
fn waiter_sends_fewer_requests_and_takes_over_promptly() {
    for (lease, hold_ms, percent) in [(15, 4_321, 15), (15, 62_345, 60), (600, 62_345, 20)] {
        let scenario = Scenario { lease: Duration::from_secs(lease), hold_ms, ..ONE_WAITER };
        let woken = scenario.measure();
        let polling = scenario.polling();
        assert!(woken.requests * 100 <= polling.requests * percent, "{woken:?} {polling:?}");
        assert!(woken.first <= PROMPT, "{woken:?}");
    }
}

#[test]
fn many_waiters_send_fewer_requests_than_if_each_polled_alone() {
    let alone = ONE_WAITER.polling().requests;
    for (waiters, is_shared) in [(2, false), (3, false), (8, false), (40, false), (40, true)] {
        let woken = Scenario { waiters, is_shared, ..ONE_WAITER }.measure();
        assert!(woken.requests < waiters * alone, "{waiters} waiters: {woken:?}, {alone}");
        assert!(woken.first <= PROMPT && woken.last <= 3 * POLLED, "{waiters} waiters: {woken:?}");
    }
}

#[test]
fn waiter_polls_if_the_feed_does_not_work() {
    let polling = ONE_WAITER.polling();
    let errors = [FailureCode::Unsupported, FailureCode::QuorumNotMet].map(FeedFault::Error);
    let statuses = [LogStatus::Off, LogStatus::Lost, LogStatus::Closed].map(FeedFault::Status);
    let others = [FeedFault::Stalled, FeedFault::Silent, FeedFault::BusyNeighbor];
    for fault in errors.into_iter().chain(statuses).chain(others) {
        for faults_after_ms in [0, 30_000] {
            let woken = Scenario { faults: [Some(fault); 3], faults_after_ms, ..ONE_WAITER }.measure();
            // A log that has just been chosen is trusted until the next heartbeat.
            let limit = if fault == FeedFault::Silent { DEFAULT_LEASE / 3 } else { POLLED };
            assert!(woken.first <= limit && woken.requests <= polling.requests * 3 / 2, "{fault:?}: {woken:?}");
        }
    }
}

#[test]
fn silent_feed_delays_the_longest_lease_by_ten_seconds_at_most() {
    let faults = [Some(FeedFault::Silent); 3];
    let woken = Scenario { faults, lease: *LEASE_RANGE.end(), ..ONE_WAITER }.measure();
    assert!(woken.first <= Duration::from_secs(10) + PROMPT, "{woken:?}");
}

#[test]
fn waiter_moves_to_another_owner_if_one_is_killed_or_cut_off() {
    for fault in [FeedFault::Error(FailureCode::QuorumNotMet), FeedFault::Silent] {
        let woken = Scenario { faults: [Some(fault), None, None], faults_after_ms: 20_000, ..ONE_WAITER }.measure();
        assert!(woken.first <= PROMPT, "{fault:?}: {woken:?}");
    }
}
