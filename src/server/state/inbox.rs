//! A shard's inbox: the queue of inputs from other tasks and threads, which the shard drains in bulk.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_frontend::ClientIdentity;
use quorate_frontend::ShardReply;
use quorate_protocol::control::ShardUpdate;
use quorate_protocol::latency::LinkEvent;
use quorate_protocol::membership::ClockSkew;
use quorate_protocol::replica::FileOutcome;
use quorate_protocol::types::Instant;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Body as _, Failure, Frame, ProcessId, Reply, Request};
use quorate_shard::{DiskLevel, DiskSpace, LinkMesh};
use quorate_storage::ReadCompletion;
use quorate_transport::{FrameSender, Peer, ReadGate, failure_frame};
use tokio::sync::{Notify, oneshot};

use super::shard_report::{ShardReport, StatusCache};
use crate::limits::admission::{AdmissionPermit, RequesterId};

/// The longest pause of the read pool for one full inbox. A shard that has stopped must not block the others' reads.
const READ_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The destination of a reply, with the admission permit that the request holds until the reply is sent.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    /// The QUIC stream on which the request arrived.
    Stream(FrameSender, AdmissionPermit),
    /// A handler of an API over HTTP, or a background job.
    FrontEnd(oneshot::Sender<ShardReply>, AdmissionPermit),
    /// A task that inspects the reply to a QUIC request.
    Local(oneshot::Sender<Frame>, AdmissionPermit),
    /// The shard of this node with this index, which coordinates a snapshot.
    Shard(usize),
}

impl ReplyTo {
    pub(crate) fn requester(&self) -> RequesterId {
        match self {
            Self::Stream(_, permit) | Self::FrontEnd(_, permit) | Self::Local(_, permit) => permit.requester(),
            Self::Shard(_) => RequesterId::THIS_NODE,
        }
    }
}

/// A message in a shard's input queue.
#[derive(Debug)]
pub(crate) enum ShardInput {
    /// A request from a client, a peer or a local task.
    Request {
        reply_to: ReplyTo,
        frame: Request,
        /// The time at which the node received the request, before any queueing.
        arrived: Instant,
        origin: Origin,
    },
    /// A peer's reply to a request from this shard.
    Reply { peer: PeerIndex, frame: Frame },
    /// The outgoing connection to one shard of a peer came up or went down.
    Link {
        peer: PeerIndex,
        /// The index of the peer's shard.
        shard: usize,
        up: bool,
    },
    /// An outgoing connection made progress with large frames.
    LinkEvent { peer: PeerIndex, event: LinkEvent },
    /// The failure detector changed its verdict on whether a peer is reachable.
    Reachable { peer: PeerIndex, reachable: bool },
    /// The gossip connection to a peer came up and reported the UDP ports of the peer's shards.
    Ports {
        peer: PeerIndex,
        /// The addresses of the peer's shards, by shard number. They have the IP address that the gossip connection
        /// reached, so a shard never resolves a name.
        ports: Vec<SocketAddr>,
        mesh: LinkMesh,
        /// The peer process that listens on the ports.
        process: ProcessId,
    },
    /// A member opened a gossip connection to this node, possibly with a new certificate.
    PeerConnected(Peer),
    /// An asynchronous storage operation completed.
    Completed(ReadCompletion),
    /// All writes up to this RocksDB sequence number are fsynced.
    Durable(u64),
    /// The disk failed with the given error message.
    Failed(String),
    /// A new measurement of free disk space.
    DiskLevel(DiskLevel, DiskSpace),
    /// A new measurement of the chunk directory.
    ChunkDiskLevel(DiskLevel, DiskSpace),
    /// An update from the control thread.
    Update(ShardUpdate),
    /// This node's samples of the other members' wall clocks.
    ClockSamples(Arc<ClockSkew>),
    /// A request for a current status report.
    Report(oneshot::Sender<ShardReport>),
    /// A request to shut down, allowing this much time for requests in flight.
    Stop(Duration),
}

impl ShardInput {
    /// Answers a client's request with `failure` instead of passing it to a shard.
    pub(crate) fn reject(self, failure: &Failure) {
        let Self::Request { reply_to, frame, .. } = self else { return };
        let reply = failure_frame(frame.header.correlation, failure);
        match reply_to {
            // If the error does not fit, the peer is not reading replies anyway.
            ReplyTo::Stream(sender, _permit) => sender.try_send(reply).unwrap_or_default(),
            ReplyTo::FrontEnd(sender, _permit) => drop(sender.send(Reply::from(reply).into())),
            ReplyTo::Local(sender, _permit) => drop(sender.send(Frame::from_trusted(reply))),
            ReplyTo::Shard(_) => {}
        }
    }
}

/// The pending inputs of a shard and their total size in bytes.
#[derive(Debug, Default)]
struct InputQueue {
    inputs: Vec<ShardInput>,
    bytes: usize,
    /// The size of the records from the read pool, which `bytes` does not include.
    read_bytes: usize,
    /// The time since which the read pool waits for the shard.
    reads_paused_at: Option<std::time::Instant>,
    /// Whether the shard has been notified since it last drained the queue.
    notified: bool,
}

/// A shard's multi-producer, single-consumer input queue. Only the read pool blocks on it. For the network, a full
/// inbox closes a gate that pauses the stream readers.
#[derive(Debug)]
pub(crate) struct Inbox {
    /// The size of the queue above which reading from the network is paused.
    bytes_max: usize,
    /// The inputs that the shard has yet to handle. Hold this lock when pausing or resuming network reads through
    /// `gate`. Otherwise, a producer could pause them just after the queue was emptied, and nothing would resume them.
    queue: Mutex<InputQueue>,
    notify: Notify,
    reads_resumed: Condvar,
    gate: ReadGate,
    status_cache: StatusCache,
}

impl Inbox {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            queue: Mutex::default(),
            notify: Notify::new(),
            reads_resumed: Condvar::new(),
            gate: ReadGate::default(),
            status_cache: StatusCache::default(),
        }
    }

    /// Returns the gate that pauses stream readers while this inbox is full.
    pub(crate) fn gate(&self) -> ReadGate {
        self.gate.clone()
    }

    /// Returns the cache in which the shard publishes its status.
    pub(crate) fn status_cache(&self) -> &StatusCache {
        &self.status_cache
    }

    /// Queues an input and wakes the shard.
    pub(crate) fn push(&self, input: ShardInput) {
        self.notify_once(self.enqueue(input));
    }

    /// Queues the result of a storage operation. If it holds records, blocks its thread of the read pool while the
    /// shard has too many to handle, because a small request can read megabytes.
    pub(crate) fn push_completion(&self, completion: ReadCompletion) {
        let bytes = completion_bytes(&completion);
        let mut queue = self.queue.lock();
        if bytes > 0 && queue.read_bytes > self.bytes_max {
            let paused = queue.reads_paused_at.get_or_insert_with(std::time::Instant::now).elapsed();
            let timeout = READ_PAUSE_MAX.saturating_sub(paused);
            self.reads_resumed.wait_while_for(&mut queue, |queue| queue.reads_paused_at.is_some(), timeout);
        }
        queue.read_bytes += bytes;
        queue.inputs.push(ShardInput::Completed(completion));
        self.notify_once(queue);
    }

    /// Like [`Self::push_completion`], but drops the result and returns `false` instead of blocking.
    pub(crate) fn try_push_completion(&self, completion: ReadCompletion) -> bool {
        let mut queue = self.queue.lock();
        if queue.read_bytes > self.bytes_max {
            return false;
        }
        queue.read_bytes += completion_bytes(&completion);
        queue.inputs.push(ShardInput::Completed(completion));
        self.notify_once(queue);
        true
    }

    /// Queues an input without waking the shard, so that more can join its turn. The producer of the first input gets a
    /// waker, and is responsible for the wakeup.
    pub(crate) fn push_batched(self: &Arc<Self>, input: ShardInput) -> Option<Waker> {
        let is_first = self.enqueue(input).inputs.len() == 1;
        is_first.then(|| self.clone().into())
    }

    fn enqueue(&self, input: ShardInput) -> MutexGuard<'_, InputQueue> {
        let bytes = input_bytes(&input);
        let mut queue = self.queue.lock();
        queue.inputs.push(input);
        queue.bytes += bytes;
        if bytes > 0 && queue.bytes > self.bytes_max {
            self.gate.close();
        }
        queue
    }

    fn notify_once(&self, mut queue: MutexGuard<'_, InputQueue>) {
        if !queue.inputs.is_empty() && !std::mem::replace(&mut queue.notified, true) {
            drop(queue);
            self.notify.notify_one();
        }
    }

    /// Moves all queued inputs, in order, to `into`, which must be empty. Resumes any paused stream readers.
    pub(crate) fn drain_into(&self, into: &mut Vec<ShardInput>) {
        let mut queue = self.queue.lock();
        std::mem::swap(&mut queue.inputs, into);
        queue.notified = false;
        queue.read_bytes = 0;
        if queue.reads_paused_at.take().is_some() {
            self.reads_resumed.notify_all();
        }
        if std::mem::take(&mut queue.bytes) > self.bytes_max {
            self.gate.open();
        }
    }

    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }
}

impl Wake for Inbox {
    fn wake(self: Arc<Self>) {
        self.notify_once(self.queue.lock());
    }
}

fn completion_bytes(completion: &ReadCompletion) -> usize {
    match completion {
        ReadCompletion::Read { result: Ok(Some(record)), .. }
        | ReadCompletion::File { outcome: FileOutcome::Read(Ok((_, record))), .. } => record.len(),
        ReadCompletion::Range { result: Ok(page), .. } => page.bytes(),
        _ => 0,
    }
}

fn input_bytes(input: &ShardInput) -> usize {
    match input {
        ShardInput::Request { frame, .. } => frame.body.body_bytes() + size_of_val(input),
        ShardInput::Reply { frame, .. } => frame.body.len() + size_of_val(input),
        ShardInput::Link { .. }
        | ShardInput::LinkEvent { .. }
        | ShardInput::Reachable { .. }
        | ShardInput::Ports { .. }
        | ShardInput::Completed(_)
        | ShardInput::Durable(_)
        | ShardInput::Failed(_)
        | ShardInput::Update(_)
        | ShardInput::DiskLevel(..)
        | ShardInput::ChunkDiskLevel(..)
        | ShardInput::ClockSamples(_)
        | ShardInput::Report(_)
        | ShardInput::PeerConnected(_)
        | ShardInput::Stop(_) => 0,
    }
}

/// The sender of a request, as far as reports depend on it.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// A QUIC client that requests items.
    Client(Arc<QuicClient>),
    /// A front end or a background job of this node.
    FrontEnd,
    /// A node that has forwarded a client's request, and gets its `Timings`.
    Forwarder,
    /// Any other sender, on whose requests nothing is reported.
    Other,
}

#[derive(Debug)]
pub(crate) struct QuicClient {
    pub(crate) identity: ClientIdentity,
    pub(crate) address: IpAddr,
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use quorate_frontend::{ClientIdentity, PendingReply, ShardRequest};
    use quorate_protocol::ring::LayoutId;
    use quorate_protocol::wire::{Header, Kind};

    use super::*;

    const INBOX_BYTES_MAX: usize = 1 << 20;

    #[tokio::test]
    async fn batched_push_wakes_the_shard_even_if_canceled() {
        let inbox = Arc::new(Inbox::new(INBOX_BYTES_MAX));
        let request = ShardRequest::encoded(&ClientIdentity::Anonymous, Kind::Get, &Bytes::new(), 0, Duration::ZERO);
        let waker = inbox.push_batched(ShardInput::Durable(1));
        let mut first = Box::pin(PendingReply::new(&request, oneshot::channel().1, waker).receive());
        assert!((&mut first).now_or_never().is_none());
        assert!(inbox.push_batched(ShardInput::Durable(2)).is_none());
        assert!(inbox.notified().now_or_never().is_none());
        drop(first);
        assert!(inbox.notified().now_or_never().is_some());
    }

    #[tokio::test]
    async fn batched_push_does_not_delay_other_producers() {
        let inbox = Arc::new(Inbox::new(INBOX_BYTES_MAX));
        let _waker = inbox.push_batched(ShardInput::Durable(1)).unwrap();
        inbox.push(ShardInput::Durable(2));
        assert!(inbox.notified().now_or_never().is_some());
    }

    /// Regression test: a race between push and drain left the gate closed, so the shard received no more requests.
    #[test]
    fn gate_is_open_after_drain_races_with_push() {
        let inbox = Inbox::new(INBOX_BYTES_MAX);
        let body = Bytes::from(vec![0; INBOX_BYTES_MAX]);
        for _ in 0..2_000 {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let header = Header::new(Kind::GetReply, 1, 0, LayoutId::default());
                    inbox.push(ShardInput::Reply { peer: PeerIndex::new(0), frame: Frame::new(header, body.clone()) });
                });
                let mut taken = Vec::new();
                while taken.is_empty() {
                    std::thread::yield_now();
                    inbox.drain_into(&mut taken);
                }
            });
            assert!(inbox.gate().is_open(), "the inbox is empty, but its gate is closed");
        }
    }
}
