//! The reads of a bucket's record that concurrent requests share.

use futures_util::future::LocalBoxFuture;
use quorate_protocol::register::{Change, Condition};
use quorate_protocol::types::WallTime;
use tokio::sync::oneshot;

use super::memory::{Link, PATIENCE};
use super::*;
use crate::registers::RegisterStore as _;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// The record changes, and then a request asks for it.
    Ask,
    ReplyToOldest,
    ReplyToNewest,
    FailOldest,
    /// The request at this position among the unfinished ones is dropped.
    Cancel(usize),
    /// Every wait for another request runs out.
    TimeOut,
}

/// The requests for one record, whose creation time counts its changes.
struct Requests<'a> {
    fixture: &'a Fixture,
    changes: u64,
    /// The unfinished requests, each with the number of changes that preceded it.
    open: Vec<(u64, LocalBoxFuture<'a, TestResult<WallTime>>)>,
    in_flight: Vec<oneshot::Sender<()>>,
    failed: usize,
    stale: usize,
}

impl<'a> Requests<'a> {
    fn new(fixture: &'a Fixture) -> Self {
        fixture.memory.set_link(Some(Link { round_trip_ms: 0, chunk_ms: 0, free_at: 0, queued_ms_max: 0 }));
        Self { fixture, changes: 0, open: Vec::new(), in_flight: fixture.memory.hold_replies(), failed: 0, stale: 0 }
    }

    fn run(&mut self, event: Event) {
        let Fixture { memory, objects, bucket } = self.fixture;
        match event {
            Event::Ask => {
                self.changes += 1;
                let change = Change::put(record::encode(&(WallTime::from_millis(self.changes), Versioning::Disabled)));
                poll_once(objects.write_if(bucket.record_address(), Condition::None, change)).unwrap().unwrap();
                self.open.push((self.changes, objects.find_bucket(bucket).boxed_local()));
            }
            Event::Cancel(position) if position < self.open.len() => drop(self.open.remove(position)),
            Event::Cancel(_) => {}
            Event::TimeOut => memory.advance(PATIENCE.as_secs() * 1_000),
            _ if self.in_flight.is_empty() => {}
            Event::ReplyToOldest => self.in_flight.remove(0).send(()).unwrap(),
            Event::ReplyToNewest => self.in_flight.pop().unwrap().send(()).unwrap(),
            Event::FailOldest => drop(self.in_flight.remove(0)),
        }
        // A request waits only for older ones, so one pass is enough.
        self.open.retain_mut(|(changes, request)| {
            let Some(result) = request.now_or_never() else { return true };
            self.failed += usize::from(result.is_err());
            self.stale += usize::from(result.is_ok_and(|created| created.as_millis() < *changes));
            false
        });
        self.in_flight.extend(memory.hold_replies());
        self.in_flight.retain(|get| !get.is_closed());
    }
}

/// Runs every sequence of four events after two requests. Returns whether a request has missed an earlier change.
fn finds_stale_read(has_bug: bool) -> bool {
    use Event::{Ask, Cancel, FailOldest, ReplyToNewest, ReplyToOldest, TimeOut};
    const EVENTS: [Event; 7] = [Ask, ReplyToOldest, ReplyToNewest, FailOldest, Cancel(0), Cancel(1), TimeOut];
    (0..EVENTS.len().pow(4)).any(|number| {
        let events = [0, 1, 2, 3].map(|digit| EVENTS[number / EVENTS.len().pow(digit) % EVENTS.len()]);
        let fixture = Fixture::new();
        if has_bug {
            fixture.memory.session().shared_gets.joins_started_get.set(()).unwrap();
        }
        let mut requests = Requests::new(&fixture);
        for event in [Ask, Ask].into_iter().chain(events).chain([ReplyToOldest; 6]) {
            requests.run(event);
        }
        assert!(requests.open.is_empty(), "a request is stranded after {events:?}");
        assert!(requests.failed <= events.iter().filter(|event| matches!(event, FailOldest)).count(), "{events:?}");
        requests.stale > 0
    })
}

#[test]
fn shared_get_is_stale_only_if_it_is_joined_after_its_start() {
    assert_eq!([false, true].map(finds_stale_read), [false, true]);
}

#[test]
fn concurrent_requests_take_two_gets_and_outlast_hung_ones() {
    let fixture = Fixture::new();
    let mut requests = Requests::new(&fixture);
    let mut run = |events: &[Event]| {
        for event in events {
            requests.run(*event);
        }
        (requests.open.len(), requests.in_flight.len())
    };
    assert_eq!(run(&[Event::Ask; 64]), (64, 1));
    assert_eq!(run(&[Event::ReplyToOldest; 2]), (0, 0));
    assert_eq!(run(&[Event::Ask; 3]), (3, 1));
    assert_eq!(run(&[Event::TimeOut]), (3, 3));
}
