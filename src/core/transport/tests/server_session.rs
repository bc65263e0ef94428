//! Tests of request authorization and of malformed frames.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::types::limits::CLIENT_FRAME_BYTES_MAX;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, decode_control};

use super::fixture::*;
use crate::{ConnectionPurpose, FrameSender, Peer, RequestHandler, Session, SessionOptions, StreamClass};

/// An echo handler that records the kinds of the delivered frames.
#[derive(Clone, Default)]
struct RecordingHandler(Arc<Mutex<Vec<u8>>>);

impl RequestHandler for RecordingHandler {
    fn on_frame(&self, peer: &Peer, sender: &FrameSender, frame: Frame) {
        self.0.lock().unwrap().push(frame.header.kind);
        echo(peer, sender, frame);
    }
}

fn failure(frame: &Frame) -> Failure {
    assert_eq!(frame.kind(), Some(Kind::Error));
    decode_control(&frame.body, "error").unwrap()
}

#[tokio::test]
async fn forbidden_frame_kinds_are_rejected_and_not_delivered() {
    let delivered = RecordingHandler::default();
    let (fixture, server) = serve(delivered.clone());
    let conn = fixture.open_client(client(), &server).await;
    let request = [Kind::Merge, Kind::Read, Kind::Create, Kind::State, Kind::GetReply];
    for (n, kind) in (0..).zip(request) {
        // The invalid body shows that the kind is checked first.
        conn.send(StreamClass::Normal, frame(kind, n, &b"\xff"[..])).await;
    }
    conn.send(StreamClass::Normal, frame(Kind::Get, 99, &b"fine"[..])).await;
    conn.wait_for_replies(request.len() + 1).await;
    let frames = conn.received.frames.lock().unwrap();
    for ((n, kind), frame) in (0..).zip(request).zip(frames.iter()) {
        let failure = failure(frame);
        assert_eq!((frame.header.correlation, failure.code), (n, FailureCode::NotAllowed));
        assert_eq!(
            failure.message,
            format!("client app may not send frames of kind {kind:?}: not permitted for client certificates")
        );
    }
    assert_eq!(frames.last().unwrap().body, "fine");
    assert_eq!(*delivered.0.lock().unwrap(), [Kind::Get.as_u8()]);
    assert_eq!(server.stats.snapshot().frames_not_allowed, 5);
}

#[tokio::test]
async fn each_role_may_send_its_own_frame_kinds() {
    let delivered = RecordingHandler::default();
    let (fixture, server) = serve(delivered.clone());
    for (role, kind) in [(Role::Node(PEER), Kind::Merge), (Role::admin("ops").unwrap(), Kind::Create)] {
        let conn = fixture.open_client(role, &server).await;
        conn.send(StreamClass::Normal, frame(kind, 1, &b""[..])).await;
        conn.wait_for_replies(1).await;
        assert_eq!(delivered.0.lock().unwrap().last(), Some(&kind.as_u8()));
    }
}

#[tokio::test]
async fn unknown_kinds_and_critical_flags_return_unsupported() {
    let delivered = RecordingHandler::default();
    let (fixture, server) = serve(delivered.clone());
    let conn = fixture.open_client(client(), &server).await;
    let changed = |correlation: u64, at: usize, to: u8| {
        let mut bytes = frame(Kind::Get, correlation, &b"x"[..]).to_vec();
        bytes[at] = to;
        Bytes::from(bytes)
    };
    conn.send(StreamClass::Normal, changed(1, 5, 250)).await;
    conn.send(StreamClass::Bulk, changed(2, 6, 0x80)).await;
    // A flag that is not critical is ignored.
    conn.send(StreamClass::Normal, changed(3, 6, 0x20)).await;
    conn.wait_for_replies(3).await;
    let mut frames = conn.received.frames.lock().unwrap().clone();
    frames.sort_by_key(|frame| frame.header.correlation);
    let (kind, flag) = (failure(&frames[0]), failure(&frames[1]));
    assert_eq!((kind.code, flag.code), (FailureCode::Unsupported, FailureCode::Unsupported));
    assert!(kind.message.contains("kind 250"), "{kind}");
    assert!(flag.message.contains("critical flags 0x8000"), "{flag}");
    assert_eq!(frames[2].kind(), Some(Kind::GetReply));
    assert_eq!(delivered.0.lock().unwrap().len(), 1);
    assert_eq!(server.stats.snapshot().frames_unsupported, 2);
}

#[tokio::test]
async fn unsupported_reply_is_delivered_as_an_error() {
    let (fixture, server) = serve(|_: &Peer, sender: &FrameSender, request: Frame| {
        let mut bytes = frame(Kind::GetReply, request.header.correlation, &b"x"[..]).to_vec();
        bytes[5] = 250;
        sender.try_send(bytes.into()).unwrap();
    });
    let conn = fixture.open_client(client(), &server).await;
    conn.send(StreamClass::Normal, frame(Kind::Get, 8, &b""[..])).await;
    conn.wait_for_replies(1).await;
    let frames = conn.received.frames.lock().unwrap();
    assert_eq!((frames[0].header.correlation, failure(&frames[0]).code), (8, FailureCode::Unsupported));
}

#[tokio::test]
async fn request_on_a_reply_stream_closes_the_session() {
    let (fixture, server) = serve(|_: &Peer, sender: &FrameSender, _: Frame| {
        sender.try_send(frame(Kind::Get, 1, &b""[..])).unwrap();
    });
    let conn = fixture.open_client(client(), &server).await;
    conn.send(StreamClass::Normal, frame(Kind::Get, 8, &b""[..])).await;
    conn.assert_closed_with("the peer sent a request (frame kind 32) on a reply stream").await;
}

/// Writes raw bytes to the first stream, and finishes it if `finish` is set.
async fn write_raw(session: &mut Session, bytes: Bytes, finish: bool) {
    session.send.write_chunk(bytes).await.unwrap();
    if finish {
        session.send.finish().unwrap();
    }
}

#[tokio::test]
async fn malformed_frames_end_their_own_session_only() {
    let (fixture, server) = serve(echo);
    let bystander = fixture.open_client(client(), &server).await;
    let full = frame(Kind::Get, 1, vec![0; 100]);
    let mut version = full.to_vec();
    version[4] = 9;
    let oversized = u32::try_from(CLIENT_FRAME_BYTES_MAX + 1).unwrap().to_be_bytes();
    let cases = [
        (Bytes::from_static(b"\xff\xff\xff\xffnonsense"), false, "a frame of 4294967295 bytes exceeds the limit"),
        (oversized.to_vec().into(), false, "exceeds the limit of 8519680"),
        (Bytes::from_static(&[0, 0, 0, 1, 0]), false, "the frame has an invalid length: 1"),
        (version.into(), false, "frame version 9 is not supported; this node uses version 7"),
        (full.slice(..90), true, "malformed frame: the frame is truncated in its body field"),
        (frame(Kind::Hello, 0, &b""[..]), false, "received a second hello frame"),
    ];
    let count = cases.len();
    for (bytes, finish, expected) in cases {
        let mut session = fixture.connect(client(), &server).await.unwrap();
        write_raw(&mut session, bytes, finish).await;
        let error = crate::describe_close(&within(expected, session.peer().connection().closed()).await);
        assert!(error.contains(expected), "{error}");
    }
    bystander.send(StreamClass::Normal, frame(Kind::Get, 5, &b"still here"[..])).await;
    bystander.wait_for_replies(1).await;
    assert_eq!(server.stats.snapshot().frames_malformed, u64::try_from(count).unwrap());
}

#[tokio::test]
async fn frame_limit_depends_on_the_sender() {
    let (fixture, server) = serve(echo);
    let large = frame(Kind::Get, 1, vec![0; CLIENT_FRAME_BYTES_MAX]);
    let node = fixture.open_client(Role::Node(PEER), &server).await;
    node.send(StreamClass::Bulk, large.clone()).await;
    node.wait_for_replies(1).await;
    let client = fixture.open_client(client(), &server).await;
    client.send(StreamClass::Bulk, large).await;
    client.assert_closed_with("exceeds the limit of 8519680").await;

    let control =
        fixture.serve_with(SessionOptions::new(ConnectionPurpose::Control), hello(Some(SERVER)), allow_all, echo);
    let node = fixture.open_client(Role::Node(PEER), &control).await;
    let large = frame(Kind::Status, 1, vec![0; 5 * 1024 * 1024]);
    node.send(StreamClass::Normal, large.clone()).await;
    node.wait_for_replies(1).await;
    let client = fixture.open_client(self::client(), &control).await;
    client.send(StreamClass::Normal, large).await;
    client.assert_closed_with("exceeds the limit of 4194304").await;
}

#[tokio::test]
async fn peer_cannot_exceed_the_stream_limit() {
    let (fixture, server) = serve(echo);
    let session = fixture.connect(client(), &server).await.unwrap();
    let connection = session.peer().connection();
    let mut streams = Vec::new();
    for _ in 1..crate::settings::STREAMS_MAX {
        streams.push(within("a stream", connection.open_bi()).await.unwrap());
    }
    let more = tokio::time::timeout(std::time::Duration::from_millis(100), connection.open_bi()).await;
    assert!(more.is_err(), "opened more streams than the limit allows");
}

#[tokio::test]
async fn traffic_is_counted_for_open_and_closed_connections() {
    let (fixture, server) = serve(echo);
    let conn = fixture.open_client(client(), &server).await;
    conn.send(StreamClass::Normal, frame(Kind::Get, 1, vec![7_u8; 50_000])).await;
    conn.wait_for_replies(1).await;
    let open = server.stats.snapshot();
    assert_eq!(open.connections, 1);
    assert!(open.received_bytes > 50_000 && open.sent_bytes > 50_000, "{open:?}");
    drop(conn);
    wait_until("the session to close", || server.stats.snapshot().connections == 0).await;
    let ended = server.stats.snapshot();
    assert!(ended.received_bytes >= open.received_bytes && ended.sent_packets >= open.sent_packets, "{ended:?}");
}
