//! Tests of the data that waits at a receiver, because its reader is paused or an earlier packet is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::{SendStream, Side};
use quorate_pki::Role;
use quorate_protocol::ring::LayoutId;
use quorate_protocol::wire::{Frame, Header, Kind};

use super::fixture::*;
use super::relay::{Datagram, Relay};
use crate::{FrameSender, Peer, ReadGate, Session};

/// More packets than quinn leaves unmerged. They add up to 0.6 MB.
const FRAMES: u64 = 2_500;

/// Returns a frame without a deadline. Every third is larger, so that quinn merges it with neither of its neighbors.
fn mixed_frame(kind: Kind, index: u64) -> Bytes {
    let body = vec![index.to_le_bytes()[0]; if index.is_multiple_of(3) { 600 } else { 4 }];
    Frame::new(Header::new(kind, index, 0, LayoutId::default()), body.into()).to_bytes()
}

/// Lets the other tasks of the runtime's only thread send and receive a packet.
async fn flush_packet() {
    for _ in 0..3 {
        tokio::task::yield_now().await;
    }
}

async fn send_mixed_packets(stream: &mut SendStream) {
    for index in 0..FRAMES {
        within("flow control credit", stream.write_chunk(mixed_frame(Kind::Get, index))).await.unwrap();
        flush_packet().await;
    }
}

/// A server that records its requests.
struct Receiver {
    fixture: Fixture,
    server: TestServer,
    frames: Arc<Mutex<Vec<Frame>>>,
}

impl Receiver {
    fn start() -> Self {
        let frames = Arc::new(Mutex::new(Vec::new()));
        let recorder = frames.clone();
        let (fixture, server) = serve(move |_: &Peer, _: &FrameSender, frame: Frame| recorder.lock().push(frame));
        Self { fixture, server, frames }
    }

    /// Connects a node through a relay that drops the datagrams for which `is_lost` holds.
    async fn connect_through(&self, is_lost: impl FnMut(Datagram) -> bool + Send + 'static) -> Session {
        let relay = Relay::start(self.server.address, is_lost).await;
        let server = TestServer { address: relay.address, ..self.server.clone() };
        self.fixture.connect(Role::Node(PEER), &server).await.unwrap()
    }

    /// Asserts that `skipped` frames arrive, and then those of `send_mixed_packets`.
    async fn assert_received(&self, skipped: usize) {
        let count = skipped + usize::try_from(FRAMES).unwrap();
        let reasons = || self.server.close_reasons.lock().unwrap().clone();
        wait_until("all frames", || self.frames.lock().len() >= count || !reasons().is_empty()).await;
        assert_eq!(reasons(), [""; 0]);
        assert_mixed_frames(&self.frames.lock()[skipped..], Kind::Get);
    }
}

fn assert_mixed_frames(frames: &[Frame], kind: Kind) {
    assert!(frames.iter().map(Frame::to_bytes).eq((0..FRAMES).map(|index| mixed_frame(kind, index))));
}

/// Regression test: quinn closed the connection with "too many gaps in stream buffer".
#[tokio::test]
async fn paused_server_keeps_packets_of_mixed_sizes_on_both_streams() {
    for is_first_stream in [true, false] {
        let receiver = Receiver::start();
        let mut session = receiver.fixture.connect(Role::Node(PEER), &receiver.server).await.unwrap();
        let (mut bulk, _replies) = session.peer().connection().open_bi().await.unwrap();
        receiver.server.gate.close();
        send_mixed_packets(if is_first_stream { &mut session.send } else { &mut bulk }).await;
        assert!(receiver.frames.lock().len() < 100);
        receiver.server.gate.open();
        receiver.assert_received(0).await;
    }
}

#[tokio::test]
async fn paused_requester_keeps_replies_of_mixed_sizes() {
    let (tx, mut rx) = tokio::sync::mpsc::unbounded_channel();
    let (fixture, server) = serve(move |_: &Peer, sender: &FrameSender, _: Frame| tx.send(sender.clone()).unwrap());
    let (senders, session) = fixture.connect(client(), &server).await.unwrap().into_client().await.unwrap();
    senders.send(crate::StreamClass::Normal, frame(Kind::Get, 0, "")).unwrap();
    let gate = ReadGate::default();
    gate.close();
    let received = ReplyRecorder::default();
    let respond = async {
        let sender = within("the request", rx.recv()).await.unwrap();
        for index in 0..FRAMES {
            sender.try_send(mixed_frame(Kind::GetReply, index)).unwrap();
            flush_packet().await;
        }
        gate.open();
        wait_until("all replies", || received.len() as u64 == FRAMES).await;
    };
    tokio::select! {
        error = session.run(Some(gate.clone()), Arc::default(), &received) => panic!("{error}"),
        () = respond => assert_mixed_frames(&received.frames.lock().unwrap(), Kind::GetReply),
    }
}

/// Regression test for the same error at a reader that is not paused. As on a long link, the sender has no
/// acknowledgment before its last packet.
#[tokio::test]
async fn packets_of_mixed_sizes_wait_behind_a_lost_one() {
    let receiver = Receiver::start();
    let is_lossy = Arc::new(AtomicBool::new(false));
    let switch = is_lossy.clone();
    let is_lost = move |datagram: Datagram| {
        switch.load(Ordering::Relaxed) && (datagram.sender == Side::Server || datagram.bytes > 1_000)
    };
    let mut session = receiver.connect_through(is_lost).await;
    session.send.write_chunk(frame(Kind::Get, 0, "")).await.unwrap();
    wait_until("the first frame", || receiver.frames.lock().len() == 1).await;
    is_lossy.store(true, Ordering::Relaxed);
    session.send.write_chunk(frame(Kind::Get, 0, vec![0; 1_000])).await.unwrap();
    flush_packet().await;
    send_mixed_packets(&mut session.send).await;
    assert_eq!(receiver.frames.lock().len(), 1);
    is_lossy.store(false, Ordering::Relaxed);
    receiver.assert_received(2).await;
}

#[tokio::test]
async fn frames_keep_their_order_if_many_packets_are_lost() {
    let receiver = Receiver::start();
    let mut session = receiver.connect_through(|datagram| datagram.index > 20 && datagram.index % 7 == 0).await;
    send_mixed_packets(&mut session.send).await;
    receiver.assert_received(0).await;
}

/// A client without large windows has 128 KiB.
#[tokio::test]
async fn repeated_pauses_neither_enlarge_nor_shrink_the_window() {
    let request = frame(Kind::Get, 1, vec![0; 988]);
    let received = Arc::new(AtomicUsize::new(0));
    let counter = received.clone();
    let (fixture, server) = serve(move |_: &Peer, _: &FrameSender, _: Frame| {
        counter.fetch_add(1, Ordering::Relaxed);
    });
    let mut session = fixture.connect(client(), &server).await.unwrap();
    let mut unsent = Bytes::new();
    let mut written = 0;
    for _ in 0..8 {
        server.gate.close();
        loop {
            let unread_kib = written / request.len() - received.load(Ordering::Relaxed);
            assert!(unread_kib <= 128 + 32, "{unread_kib} KiB are unread");
            if unsent.is_empty() {
                unsent = request.clone();
            }
            // quinn announces credit in steps of an eighth of the window.
            let patience = if unread_kib < 96 { DEADLINE } else { Duration::from_millis(20) };
            let Ok(bytes) = tokio::time::timeout(patience, session.send.write(&unsent)).await else {
                assert!(unread_kib >= 96, "the sender is blocked after {unread_kib} KiB");
                break;
            };
            written += unsent.split_to(bytes.unwrap()).len();
        }
        server.gate.open();
        wait_until("all frames", || received.load(Ordering::Relaxed) == written / request.len()).await;
    }
}
