//! Tests of the memory budget for partially received frames.

use quorate_pki::Role;
use quorate_protocol::wire::{Failure, FailureCode, Frame, FrameDecoder, HEADER_BYTES, Kind, decode_control};

use super::fixture::*;
use crate::{MemoryBudget, Session, SessionBudgets, StreamClass};

const KIB: usize = 1024;

/// Returns a fixture whose sessions share a budget of `bytes` for partial frames.
fn fixture_with_budget(bytes: usize) -> Fixture {
    let budgets = SessionBudgets {
        member_replies: MemoryBudget::new(0, std::sync::Arc::default()),
        member_queues: MemoryBudget::new(0, std::sync::Arc::default()),
        replies: MemoryBudget::new(1024 * KIB, std::sync::Arc::default()),
        partial_frames: MemoryBudget::new(bytes, std::sync::Arc::default()),
    };
    Fixture { budgets: Some(budgets), ..Fixture::new() }
}

/// Reads the next reply from a session's first stream.
async fn read_reply(session: &mut Session, decoder: &mut FrameDecoder) -> Frame {
    within("a reply", async {
        loop {
            if let Some(frame) = decoder.next_frame().unwrap() {
                return frame;
            }
            decoder.extend(&session.receive.read_chunk(64 * KIB, true).await.unwrap().unwrap().bytes);
        }
    })
    .await
}

#[tokio::test]
async fn frame_over_quota_is_rejected_and_the_session_continues() {
    let fixture = fixture_with_budget(400 * KIB);
    let server = fixture.serve(echo);
    let used = || fixture.budgets.as_ref().unwrap().partial_frames.used();
    let large = frame(Kind::Get, 1, vec![7; 250 * KIB]);
    let mut first = fixture.connect(client(), &server).await.unwrap();
    first.send.write_chunk(large.slice(..large.len() - 1)).await.unwrap();
    wait_until("the first frame's reservation", || used() == large.len()).await;

    // The client's quota is exhausted, even in another session.
    let mut second = fixture.connect(client(), &server).await.unwrap();
    let rejected = frame(Kind::Get, 2, vec![7; 100 * KIB]);
    second.send.write_chunk(rejected.slice(..HEADER_BYTES + 9 * KIB)).await.unwrap();
    let mut decoder = FrameDecoder::new(1024 * KIB);
    let reply = read_reply(&mut second, &mut decoder).await;
    let failure: Failure = decode_control(&reply.body, "error").unwrap();
    assert_eq!((reply.header.correlation, failure.code), (2, FailureCode::Overloaded));
    assert!(failure.retry_after_ms > 0 && failure.message.contains("memory for a frame of 102436 bytes"), "{failure}");
    // The rest of the rejected frame is discarded, and the next frame is served.
    second.send.write_chunk(rejected.slice(HEADER_BYTES + 9 * KIB..)).await.unwrap();
    second.send.write_chunk(frame(Kind::Get, 3, "small")).await.unwrap();
    let reply = read_reply(&mut second, &mut decoder).await;
    assert_eq!((reply.header.correlation, reply.body.as_ref()), (3, &b"small"[..]));
    assert_eq!(used(), large.len());

    // Another client has its own quota.
    let other = fixture.open_client(Role::client("other").unwrap(), &server).await;
    other.send(StreamClass::Bulk, rejected).await;
    other.wait_for_replies(1).await;
    assert_eq!(other.received.frames.lock().unwrap()[0].kind(), Some(Kind::GetReply));

    // The reservation is released when the frame completes or the session closes.
    first.send.write_chunk(large.slice(large.len() - 1..)).await.unwrap();
    assert_eq!(read_reply(&mut first, &mut FrameDecoder::new(1024 * KIB)).await.header.correlation, 1);
    assert_eq!(used(), 0);
    first.send.write_chunk(large.slice(..100 * KIB)).await.unwrap();
    wait_until("the second frame's reservation", || used() == large.len()).await;
    first.peer().connection().close(0_u32.into(), b"");
    wait_until("the reservation to be released", || used() == 0).await;
}
