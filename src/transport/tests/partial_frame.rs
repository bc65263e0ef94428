//! Frames that a client begins and does not finish.

use quorate_pki::Role;
use quorate_protocol::wire::{Failure, FailureCode, Frame, FrameDecoder, HEADER_BYTES, Kind, decode_control};

use super::fixture::*;
use crate::{Class, Purse, Purses, Session};

const KIB: usize = 1024;

/// A world whose sessions may hold so much of frames that are not whole.
fn world_of(bytes: usize) -> World {
    let purses = Purses { answers: Purse::new(1024 * KIB), begun: Purse::new(bytes) };
    World { purses: Some(purses), ..World::new() }
}

/// The next answer on a session's first lane.
async fn answer(session: &mut Session, decoder: &mut FrameDecoder) -> Frame {
    within("an answer", async {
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
async fn frame_without_room_is_refused_and_the_session_goes_on() {
    let world = world_of(400 * KIB);
    let server = world.serve(echo);
    let held = || world.purses.as_ref().unwrap().begun.held();
    let large = frame(Kind::Get, 1, vec![7; 250 * KIB]);
    let mut first = world.connect(client(), &server).await.unwrap();
    first.send.write_chunk(large.slice(..large.len() - 1)).await.unwrap();
    until("the first one is paid for", || held() == large.len()).await;

    // The same name has nothing left, in another session either.
    let mut second = world.connect(client(), &server).await.unwrap();
    let refused = frame(Kind::Get, 2, vec![7; 100 * KIB]);
    second.send.write_chunk(refused.slice(..HEADER_BYTES + 9 * KIB)).await.unwrap();
    let mut decoder = FrameDecoder::new(1024 * KIB);
    let answered = answer(&mut second, &mut decoder).await;
    let failure: Failure = decode_control(&answered.body, "error").unwrap();
    assert_eq!((answered.header.correlation, failure.code), (2, FailureCode::Overloaded));
    assert!(failure.retry_after_ms > 0 && failure.message.contains("no room for a frame of 102432 bytes"), "{failure}");
    // The rest of it is passed over, and what comes behind it is served.
    second.send.write_chunk(refused.slice(HEADER_BYTES + 9 * KIB..)).await.unwrap();
    second.send.write_chunk(frame(Kind::Get, 3, "small")).await.unwrap();
    let answered = answer(&mut second, &mut decoder).await;
    assert_eq!((answered.header.correlation, answered.body.as_ref()), (3, &b"small"[..]));
    assert_eq!(held(), large.len());

    // Another name has.
    let other = world.converse(Role::client("other").unwrap(), &server).await;
    other.send(Class::Bulk, refused).await;
    other.heard(1).await;
    assert_eq!(other.heard.frames.lock().unwrap()[0].kind(), Some(Kind::GetReply));

    // Whole, or given up with its session: it is paid back.
    first.send.write_chunk(large.slice(large.len() - 1..)).await.unwrap();
    assert_eq!(answer(&mut first, &mut FrameDecoder::new(1024 * KIB)).await.header.correlation, 1);
    assert_eq!(held(), 0);
    first.send.write_chunk(large.slice(..100 * KIB)).await.unwrap();
    until("the next one is paid for", || held() == large.len()).await;
    first.peer().connection().close(0_u32.into(), b"");
    until("nothing is held", || held() == 0).await;
}
