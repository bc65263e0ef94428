//! Tests of frame ordering, stream priority and send queue limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_pki::Role;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Failure, FailureCode, Frame, FrameDecoder, Header, Kind, decode_control};

use super::fixture::*;
use crate::frame_stream::normal::coalesce;
use crate::frame_stream::{
    BacklogDetector, HEADROOM_BYTES, NODE_QUEUE_BYTES_MAX, ReadProgress, STALLED_AFTER, STALLED_QUEUE_BYTES_MAX,
};
use crate::{CloseCode, FrameSender, MemoryBudget, Peer, ReadGate, SendError, StreamClass};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

#[tokio::test]
async fn pipelined_frames_of_one_size_are_echoed_in_order() {
    let (fixture, server) = serve(echo);
    let conn = fixture.open_client(Role::Node(PEER), &server).await;
    let count = 20_000;
    for n in 0..count {
        // Mix small frames, which are coalesced, with larger ones.
        let body = vec![b'x'; if n % 7 == 0 { 3000 } else { 90 }];
        conn.send(StreamClass::Normal, frame(Kind::Get, n, body)).await;
    }
    conn.wait_for_replies(usize::try_from(count).unwrap()).await;
    let frames = conn.received.frames.lock().unwrap();
    let with_size =
        |bytes| frames.iter().filter(move |frame| frame.body.len() == bytes).map(|frame| frame.header.correlation);
    assert!(with_size(3000).eq((0..count).step_by(7)));
    assert!(with_size(90).eq((0..count).filter(|n| n % 7 != 0)));
}

#[tokio::test]
async fn large_bulk_frame_does_not_delay_requests() {
    let (fixture, server) = serve(echo);
    let conn = fixture.open_client(Role::Node(PEER), &server).await;
    let large = u64::MAX;
    conn.send(StreamClass::Bulk, frame(Kind::Get, large, vec![0; 48 * MIB])).await;
    // Send one at a time, so that each request must overtake the rest of the large frame.
    for n in 0..20 {
        conn.send(StreamClass::Normal, frame(Kind::Get, n, &b"small"[..])).await;
        let received = conn.received.clone();
        wait_until("a small reply", || received.frames.lock().unwrap().iter().any(|f| f.header.correlation == n)).await;
    }
    conn.wait_for_replies(21).await;
    let frames = conn.received.frames.lock().unwrap();
    let position = frames.iter().position(|frame| frame.header.correlation == large).unwrap();
    assert!(position >= 10, "the large reply was number {position} of 21");
    assert_eq!(frames[position].body.len(), 48 * MIB);
}

/// Regression test: without send fairness, quinn finished the bulk data that it had begun. The runtime has one thread,
/// so the connection cannot get far between the check of its counters and the small write.
#[tokio::test]
async fn small_frame_interrupts_bulk_data_that_quic_is_sending() {
    let (tx, mut rx) = tokio::sync::mpsc::unbounded_channel();
    let (fixture, server) = serve(move |peer: &Peer, _: &FrameSender, _: Frame| {
        tx.send(peer.connection().stats().udp_rx.bytes).unwrap();
    });
    let mut session = fixture.connect(Role::Node(PEER), &server).await.unwrap();
    let connection = session.peer().connection().clone();
    let (mut bulk, _replies) = connection.open_bi().await.unwrap();
    bulk.set_priority(StreamClass::Bulk.priority()).unwrap();
    bulk.write_chunk(untimed_frame(1, 7 * MIB)).await.unwrap();
    while connection.stats().udp_tx.bytes < 100_000 {
        tokio::task::yield_now().await;
    }
    session.send.write_chunk(untimed_frame(2, 0)).await.unwrap();
    let received = within("the small frame", rx.recv()).await.unwrap();
    assert!(received < 6 * MIB as u64, "the first frame was complete after {received} bytes");
}

/// The large replies are queued first, and are more than the queue of the normal stream could hold.
#[tokio::test]
async fn small_reply_overtakes_a_backlog_of_large_replies() {
    let (fixture, server) = serve(|_: &Peer, sender: &FrameSender, request: Frame| {
        if request.header.correlation == 1 {
            (0..16).for_each(|_| sender.try_send(frame(Kind::GetReply, 2, vec![0; MIB])).unwrap());
        }
        sender.try_send(frame(Kind::GetReply, request.header.correlation, "small")).unwrap();
    });
    let conn = fixture.open_client(client(), &server).await;
    // The reply shows that the server has read the announcement of the bulk stream.
    conn.send(StreamClass::Bulk, untimed_frame(0, 0)).await;
    conn.wait_for_replies(1).await;
    conn.send(StreamClass::Normal, frame(Kind::Get, 1, "")).await;
    conn.wait_for_replies(18).await;
    assert_eq!(conn.received.frames.lock().unwrap()[1].header.correlation, 1);
}

#[test]
fn backlog_of_large_replies_leaves_quota_for_smaller_ones() {
    let quota = MemoryBudget::new(128 * MIB, Arc::default()).quota(&client());
    let (bulk, _bulk_queue) = FrameSender::with_quota(StreamClass::Bulk, Some(quota.clone()));
    let (normal, _normal_queue) = FrameSender::with_quota(StreamClass::Normal, Some(quota));
    let large = Bytes::from(vec![0; MIB]);
    while bulk.try_send(large.clone()).is_ok() {}
    assert_eq!(normal.try_send(large.slice(..4 * KIB)), Ok(()));
}

#[tokio::test]
async fn large_frames_that_miss_their_deadline_are_not_sent() {
    let (fixture, server) = serve(|_: &Peer, sender: &FrameSender, request: Frame| {
        let reply = frame(Kind::GetReply, request.header.correlation, vec![0; MIB]);
        sender.try_send_within(reply, Some(Duration::ZERO)).unwrap();
    });
    let conn = fixture.open_client(client(), &server).await;
    conn.senders.sender(StreamClass::Bulk).try_send_within(untimed_frame(1, MIB), Some(Duration::ZERO)).unwrap();
    conn.send(StreamClass::Bulk, untimed_frame(2, MIB)).await;
    conn.wait_for_replies(1).await;
    let reply = conn.received.frames.lock().unwrap()[0].clone();
    let failure: Failure = decode_control(&reply.body, "error").unwrap();
    assert_eq!((reply.header.correlation, failure.code), (2, FailureCode::TimedOut));
}

/// Regression test: small frames were all sent, in order, however long they had waited for the link.
#[tokio::test]
async fn backlog_of_small_frames_is_overtaken_and_dropped_when_late() {
    let (fixture, server) = serve(acknowledge);
    let conn = fixture.open_client(Role::Node(PEER), &server).await;
    let sender = conn.senders.sender(StreamClass::Normal);
    // The runtime has one thread, so the writer finds all of these at once. They exceed two congestion windows.
    for n in 1..=160 {
        sender.try_send_within(untimed_frame(n, 60 * KIB), (n % 2 == 1).then_some(Duration::ZERO)).unwrap();
    }
    sender.try_send(untimed_frame(0, 0)).unwrap();
    conn.wait_for_replies(81).await;
    let replies: Vec<_> = conn.received.frames.lock().unwrap().iter().map(|frame| frame.header.correlation).collect();
    assert_eq!(replies, (0..=160).step_by(2).collect::<Vec<_>>());
    assert_eq!(sender.queued_bytes(), 0);
}

/// Regression test: a busy link refused requests from 12 MiB on, so that sloppy writes turned to fallbacks.
#[tokio::test]
async fn link_that_delivers_accepts_all_requests_of_a_shard() {
    let (fixture, server) = serve(acknowledge);
    let conn = fixture.open_client(Role::Node(PEER), &server).await;
    let request = untimed_frame(1, 60 * KIB);
    (0..1024).for_each(|_| conn.senders.send(StreamClass::Normal, request.clone()).unwrap());
    conn.wait_for_replies(1024).await;
}

#[test]
fn backlog_is_reported_only_while_reads_keep_ending_within_a_frame() {
    let start = tokio::time::Instant::now();
    let mut detector = BacklogDetector::default();
    let reads = [(0, true), (40, false), (45, true), (60, true), (95, true), (96, true), (105, false), (200, true)];
    let reported = reads.into_iter().filter(|(ms, is_mid_frame)| {
        let read = ReadProgress { bytes: 1, is_mid_frame: *is_mid_frame };
        detector.should_report(read, start + Duration::from_millis(*ms))
    });
    assert_eq!(reported.map(|(ms, _)| ms).collect::<Vec<_>>(), [95, 105]);
}

/// Replies to each request with an empty body.
fn acknowledge(_: &Peer, sender: &FrameSender, Frame { header, .. }: Frame) {
    sender.try_send(frame(Kind::GetReply, header.correlation, "")).unwrap();
}

/// Returns a request that has no deadline.
fn untimed_frame(correlation: u64, bytes: usize) -> Bytes {
    Frame::new(Header::new(Kind::Get, correlation, 0, LayoutId::default()), vec![0; bytes].into()).to_bytes()
}

#[tokio::test]
async fn send_fails_immediately_when_a_paused_peer_fills_the_queue() {
    let received = Arc::new(AtomicUsize::new(0));
    let counter = received.clone();
    let (fixture, server) = serve(move |_: &Peer, _: &FrameSender, _: Frame| {
        counter.fetch_add(1, Ordering::Relaxed);
    });
    let conn = fixture.open_client(Role::Node(PEER), &server).await;
    server.gate.close();
    let chunk = frame(Kind::Get, 1, vec![0; 64 * KIB]);
    let (mut sent, mut full) = (0, 0);
    // Keep sending well past the point at which the windows of both sides are full.
    while full < 20_000 {
        match conn.senders.send(StreamClass::Normal, chunk.clone()) {
            Ok(()) => sent += 1,
            Err(SendError::Full { waiting }) => {
                assert!(waiting <= NODE_QUEUE_BYTES_MAX);
                full += 1;
                tokio::task::yield_now().await;
            }
            Err(error) => panic!("{error}: {:?}", conn.received.close_reason()),
        }
    }
    // 64 MiB in the queue and 16 MiB in the receive window, plus one read batch.
    assert!(sent * chunk.len() <= 82 * MIB, "{sent} frames were queued");
    assert!(sent * chunk.len() >= 4 * MIB, "{sent} frames were queued");
    assert!(received.load(Ordering::Relaxed) < sent);
    server.gate.open();
    wait_until("all queued frames", || received.load(Ordering::Relaxed) == sent).await;
    wait_until("space in the send queue", || conn.senders.send(StreamClass::Normal, chunk.clone()).is_ok()).await;
}

#[tokio::test]
async fn paused_reader_detects_a_closed_connection() {
    let (fixture, server) = serve(|peer: &Peer, _: &FrameSender, _: Frame| peer.close(CloseCode::Done, "enough"));
    let (senders, client_session) = fixture.connect(client(), &server).await.unwrap().into_client().await.unwrap();
    let gate = ReadGate::default();
    gate.close();
    senders.send(StreamClass::Normal, frame(Kind::Get, 1, &b""[..])).unwrap();
    let received = ReplyRecorder::default();
    let error = within("the session to close", client_session.run(Some(gate), Arc::default(), &received)).await;
    assert!(error.to_string().contains("enough"), "{error}");
    assert_eq!(senders.send(StreamClass::Normal, Bytes::new()), Err(SendError::Closed));
}

#[test]
fn empty_queue_accepts_one_oversized_frame() {
    let (sender, queue) = FrameSender::new();
    sender.try_send(vec![0; NODE_QUEUE_BYTES_MAX + 1].into()).unwrap();
    let waiting = NODE_QUEUE_BYTES_MAX + 1;
    assert_eq!(sender.try_send(Bytes::from_static(b"x")), Err(SendError::Full { waiting }));
    drop(queue);
    assert_eq!(sender.try_send(Bytes::from_static(b"x")), Err(SendError::Closed));
}

#[test]
fn stalled_queue_has_a_lower_limit() {
    let (sender, _queue) = FrameSender::new();
    let frame = Bytes::from(vec![0; 64 * KIB]);
    sender.try_send(frame.clone()).unwrap();
    std::thread::sleep(STALLED_AFTER);
    while sender.try_send(frame.clone()).is_ok() {}
    assert_eq!(sender.queued_bytes(), STALLED_QUEUE_BYTES_MAX);
}

#[test]
fn only_short_frames_can_fill_a_queue_to_its_limit() {
    let (sender, _queue) = FrameSender::new();
    let half = Bytes::from(vec![0; (NODE_QUEUE_BYTES_MAX - HEADROOM_BYTES) / 2]);
    sender.try_send(half.clone()).unwrap();
    sender.try_send(half.clone()).unwrap();
    assert!(sender.try_send(half.slice(..KIB)).is_err());
    while sender.try_send(half.slice(..128)).is_ok() {}
    assert_eq!(sender.queued_bytes(), NODE_QUEUE_BYTES_MAX);
    assert!(sender.try_send(Bytes::from_static(b"x")).is_err());
    assert!(sender.is_open());
}

proptest! {
    #[test]
    fn coalescing_preserves_bytes_and_order(sizes in prop::collection::vec(0_usize..4000, 0..120)) {
        let frames: Vec<Bytes> =
            (0..).zip(&sizes).map(|(n, size)| frame(Kind::Get, n, vec![0x5a; *size])).collect();
        let mut batch = frames.clone();
        coalesce(&mut batch);
        prop_assert_eq!(batch.concat(), frames.concat());
        let mut decoder = FrameDecoder::new(MIB);
        for chunk in &batch {
            decoder.extend(chunk);
        }
        for (n, size) in (0..).zip(&sizes) {
            let frame = decoder.next_frame().unwrap().unwrap();
            prop_assert_eq!((frame.header.correlation, frame.body.len()), (n, *size));
        }
        // Adjacent small frames are always combined, into chunks of at most 64 KiB.
        prop_assert!(batch.windows(2).all(|pair| pair[0].len() > 2048 || pair[1].len() > 2048));
        prop_assert!(batch.iter().all(|chunk| chunk.len() <= 64 * KIB));
    }
}

#[test]
fn busy_bulk_queue_takes_one_frame_up_to_the_limit_of_the_peer() {
    let limit = 2 * crate::frame_stream::BULK_QUEUE_BYTES_MAX;
    let frame = Bytes::from(vec![0; limit + 1]);
    let (sender, _queue) = FrameSender::with_quota(StreamClass::Bulk, None);
    sender.limit_frames(limit);
    assert_eq!(sender.try_send(frame.clone()), Err(SendError::TooLarge { bytes: limit + 1, limit }));
    sender.try_send(frame.slice(..1 << 20)).unwrap();
    sender.try_send(frame.slice(..limit)).unwrap();
    assert!(matches!(sender.try_send(frame.slice(..limit)), Err(SendError::Full { .. })));
}

#[test]
fn backlogs_for_one_member_share_a_quota_that_spares_idle_links() {
    let budget = MemoryBudget::new(8 * MIB, Arc::default());
    let links = [(); 3].map(|()| FrameSender::for_member(budget.quota(&"member")));
    let frame = Bytes::from(vec![0; MIB / 16]);
    let queued = links.each_ref().map(|(sender, _)| std::iter::from_fn(|| sender.try_send(frame.clone()).ok()).count());
    assert_eq!(queued, [2 + 64, 2, 2]);
    drop(links);
    assert_eq!(budget.used(), 0);
}
