//! Tests of `RpcClient`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::limits::BULK_FRAME_BYTES;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind};

use super::fixture::*;
use crate::frame_stream::failure_frame;
use crate::*;

const TIMEOUT: Duration = Duration::from_secs(20);

async fn rpc_client(fixture: &Fixture, server: &TestServer) -> RpcClient {
    let session = fixture.connect(client(), server).await.unwrap();
    let (rpc, running) = RpcClient::open(session, Arc::default()).await.unwrap();
    tokio::spawn(running);
    rpc
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_calls_each_receive_their_own_reply() {
    let (fixture, server) = serve(echo);
    let rpc = Arc::new(rpc_client(&fixture, &server).await);
    let mut calls = tokio::task::JoinSet::new();
    for n in 0..2000_usize {
        let rpc = rpc.clone();
        calls.spawn(async move {
            // Some requests use the bulk stream, so replies arrive out of order.
            let bytes = if n % 50 == 0 { BULK_FRAME_BYTES + n } else { n };
            let body = Bytes::from(vec![u8::try_from(n % 251).unwrap(); bytes]);
            let reply = rpc.call(Kind::Get, body.clone(), TIMEOUT).await.unwrap();
            assert_eq!(reply.body, body);
        });
    }
    while let Some(request) = within("a reply", calls.join_next()).await {
        request.unwrap();
    }
    assert_eq!(rpc.in_flight(), 0);
}

#[tokio::test]
async fn call_without_a_reply_times_out() {
    let (fixture, server) = serve(|_: &Peer, _: &FrameSender, _: Frame| {});
    let rpc = rpc_client(&fixture, &server).await;
    let timeout = Duration::from_millis(50);
    let error = rpc.call(Kind::Get, Bytes::new(), timeout).await.unwrap_err();
    assert_eq!(error, CallError::TimedOut(timeout));
    assert_eq!(error.to_string(), "no response within 50 ms");
    assert_eq!(rpc.in_flight(), 0);
}

#[tokio::test]
async fn error_frame_is_returned_as_a_rejection() {
    let (fixture, server) = serve(|_: &Peer, sender: &FrameSender, request: Frame| {
        let failure = Failure::new(FailureCode::Overloaded, "the inbox is full");
        sender.try_send(failure_frame(request.header.correlation, &failure)).unwrap();
    });
    let rpc = rpc_client(&fixture, &server).await;
    let error = rpc.call(Kind::Get, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert_eq!(error, CallError::Rejected(Failure::new(FailureCode::Overloaded, "the inbox is full")));
}

#[tokio::test]
async fn requests_in_flight_fail_with_the_reason_when_the_session_ends() {
    let (fixture, server) =
        serve(|peer: &Peer, _: &FrameSender, _: Frame| peer.close(CloseCode::Done, "n1 is stopping"));
    let rpc = rpc_client(&fixture, &server).await;
    let error = rpc.call(Kind::Get, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(matches!(&error, CallError::ConnectionLost(reason) if reason.contains("n1 is stopping")), "{error}");
    let error = rpc.call(Kind::Get, Bytes::new(), TIMEOUT).await.unwrap_err();
    assert!(matches!(&error, CallError::NotConnected(reason) if reason.contains("n1 is stopping")), "{error}");
}

#[tokio::test]
async fn late_reply_does_not_reach_the_next_request() {
    // The server withholds its reply to the first request until the second arrives, and then replies to both.
    let before = Arc::new(std::sync::Mutex::new(None::<u64>));
    let (fixture, server) = serve(move |peer: &Peer, sender: &FrameSender, request: Frame| {
        if request.body.is_empty() {
            *before.lock().unwrap() = Some(request.header.correlation);
            return;
        }
        let late = before.lock().unwrap().unwrap();
        sender.try_send(frame(Kind::GetReply, late, &b"late"[..])).unwrap();
        echo(peer, sender, request);
    });
    let rpc = rpc_client(&fixture, &server).await;
    rpc.call(Kind::Get, Bytes::new(), Duration::from_millis(50)).await.unwrap_err();
    let reply = rpc.call(Kind::Get, Bytes::from_static(b"mine"), TIMEOUT).await.unwrap();
    assert_eq!(reply.body, "mine");
}

#[tokio::test]
async fn dropping_the_client_closes_the_session() {
    let (fixture, server) = serve(echo);
    let rpc = rpc_client(&fixture, &server).await;
    rpc.call(Kind::Get, Bytes::new(), TIMEOUT).await.unwrap();
    drop(rpc);
    server.assert_closed_with("the session is no longer needed").await;
}
