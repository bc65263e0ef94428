//! Tests of `transport::rpc`.

use std::task::Context;

use bytes::Bytes;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::Header;

use super::*;

fn reply(correlation: u64, body: &'static [u8]) -> Frame {
    Frame::new(Header::new(Kind::Pong, correlation, 0, LayoutId::default()), Bytes::from_static(body))
}

fn poll(call: &mut PendingCall) -> Poll<Result<Frame, CallError>> {
    Pin::new(call).poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn each_call_receives_its_own_reply() {
    let calls = Arc::new(PendingCalls::default());
    let (mut a, mut b) = (calls.register().unwrap(), calls.register().unwrap());
    assert!(poll(&mut a).is_pending());
    calls.complete(reply(b.correlation(), b"b"));
    assert!(poll(&mut a).is_pending());
    calls.complete(reply(a.correlation(), b"a"));
    assert!(matches!(poll(&mut a), Poll::Ready(Ok(frame)) if frame.body == "a"));
    assert!(matches!(poll(&mut b), Poll::Ready(Ok(frame)) if frame.body == "b"));
}

#[test]
fn late_reply_does_not_reach_the_next_call_in_its_slot() {
    let calls = Arc::new(PendingCalls::default());
    let canceled = calls.register().unwrap();
    let correlation = canceled.correlation();
    drop(canceled);
    let mut next = calls.register().unwrap();
    assert_eq!(slot_index(next.correlation()), slot_index(correlation));
    calls.complete(reply(correlation, b"late"));
    assert!(poll(&mut next).is_pending());
    // A reply for a nonexistent slot is ignored.
    calls.complete(reply(u64::MAX, b"made up"));
}

#[test]
fn lost_connection_fails_only_calls_without_a_reply() {
    let calls = Arc::new(PendingCalls::default());
    let (mut replied, mut waiting) = (calls.register().unwrap(), calls.register().unwrap());
    calls.complete(reply(replied.correlation(), b"in time"));
    calls.fail_all("gone");
    assert!(matches!(poll(&mut replied), Poll::Ready(Ok(_))));
    assert!(matches!(poll(&mut waiting), Poll::Ready(Err(CallError::ConnectionLost(reason))) if &*reason == "gone"));
    drop((replied, waiting));
    assert_eq!(calls.len(), 0);
}

#[test]
fn calls_are_bounded() {
    let calls = Arc::new(PendingCalls::default());
    let all: Vec<_> = (0..CALLS_MAX).map(|_| calls.register().unwrap()).collect();
    assert!(matches!(calls.register(), Err(CallError::TooManyInFlight)));
    drop(all);
    assert!(calls.register().is_ok());
}
