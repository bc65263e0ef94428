//! A shard's inbox: everything that other tasks and threads have for it, taken in one piece per turn.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_protocol::membership::ClockBounds;
use quorate_protocol::purge::PurgeState;
use quorate_protocol::types::Instant;
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Frame, ProcessId};
use quorate_shard::{DiskLevel, DiskSpace};
use quorate_storage::ReadCompletion;
use quorate_transport::{FrameSender, ReadGate};
use tokio::sync::{Notify, oneshot};

use super::status::{ShardReport, StatusCache};
use crate::limits::admission::AdmissionPermit;

/// Bytes that may wait before the readers of lanes stand still. Eight times what one lane may queue.
const INBOX_BYTES_MAX: usize = 32 * 1024 * 1024;

/// What an input costs beside its frame.
const INPUT_OVERHEAD_BYTES: usize = 256;

/// Where an answer goes, and what the request is counted by until then.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    /// The lane that the request came by.
    Stream(FrameSender, AdmissionPermit),
    /// The HTTP door, which waits.
    Local(oneshot::Sender<Frame>, AdmissionPermit),
}

/// One thing for a shard to take in.
#[derive(Debug)]
pub(crate) enum ShardInput {
    /// A request, from wherever an answer can go.
    Request {
        /// Who gets the answer.
        reply_to: ReplyTo,
        /// What is asked.
        frame: Frame,
        /// When it was read, before it waited here.
        arrived: Instant,
    },
    /// A peer answers.
    Reply { peer: PeerIndex, frame: Frame },
    /// A link to one shard of a peer came up or went down.
    Link {
        peer: PeerIndex,
        /// Which of its shards.
        shard: usize,
        /// Up or down.
        up: bool,
    },
    /// A peer answers, or does not, as the members see it together.
    Reachable { peer: PeerIndex, reachable: bool },
    /// A peer's shards listen on these ports.
    Ports {
        peer: PeerIndex,
        /// By the peer's shard.
        ports: Vec<u16>,
        /// The process that has them.
        process: ProcessId,
    },
    /// The disk answered.
    Completed(ReadCompletion),
    /// Everything up to this sequence is fsynced.
    Durable(u64),
    /// The disk failed.
    Failed(String),
    /// How much room there is on the disk.
    DiskLevel(DiskLevel, DiskSpace),
    /// This node's answers count toward R, or do not.
    Unverified(bool),
    /// The node's purge state, or `None` if the shard must take no part in replication.
    PurgeState(Option<PurgeState>),
    /// Where this node's wall clock has to be to agree with most members'.
    ClockBounds(ClockBounds),
    /// From here on requests that take this long are accounted for.
    SlowLogThreshold(Option<Duration>),
    /// What to go by from here on.
    View(Arc<View>),
    /// Somebody wants the counts.
    Report(oneshot::Sender<ShardReport>),
    /// Finish what is under way, within this time, and end.
    Stop(Duration),
}

/// What waits.
#[derive(Debug, Default)]
struct InputQueue {
    inputs: Vec<ShardInput>,
    bytes: usize,
}

/// A queue with many senders and one receiver. Senders never wait; the gate holds back those that can.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// The gate is shut and opened under its lock: shut by a sender whose input was taken a moment before, it would
    /// stay so, and nobody who feeds this shard would be read again.
    queue: Mutex<InputQueue>,
    notify: Notify,
    gate: ReadGate,
    status_cache: StatusCache,
}

impl Inbox {
    /// The gate of the lanes that feed this inbox.
    pub(crate) fn gate(&self) -> ReadGate {
        self.gate.clone()
    }

    /// What the shard says about itself.
    pub(crate) fn status_cache(&self) -> &StatusCache {
        &self.status_cache
    }

    pub(crate) fn push(&self, input: ShardInput) {
        let bytes = input_bytes(&input);
        let mut queue = self.lock();
        let was_empty = queue.inputs.is_empty();
        queue.inputs.push(input);
        queue.bytes += bytes;
        if bytes > 0 && queue.bytes > INBOX_BYTES_MAX {
            self.gate.close();
        }
        drop(queue);
        if was_empty {
            self.notify.notify_one();
        }
    }

    /// Takes everything, in order, into an empty vector.
    pub(crate) fn drain_into(&self, into: &mut Vec<ShardInput>) {
        let mut queue = self.lock();
        std::mem::swap(&mut queue.inputs, into);
        if std::mem::take(&mut queue.bytes) > INBOX_BYTES_MAX {
            self.gate.open();
        }
    }

    fn lock(&self) -> MutexGuard<'_, InputQueue> {
        // Nothing that can panic is done with it but to grow.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn notified(&self) {
        self.notify.notified().await;
    }
}

fn input_bytes(input: &ShardInput) -> usize {
    match input {
        ShardInput::Request { frame, .. } | ShardInput::Reply { frame, .. } => frame.body.len() + INPUT_OVERHEAD_BYTES,
        ShardInput::Link { .. }
        | ShardInput::Reachable { .. }
        | ShardInput::Ports { .. }
        | ShardInput::Completed(_)
        | ShardInput::Durable(_)
        | ShardInput::Failed(_)
        | ShardInput::Unverified(_)
        | ShardInput::PurgeState(_)
        | ShardInput::DiskLevel(..)
        | ShardInput::ClockBounds(_)
        | ShardInput::SlowLogThreshold(_)
        | ShardInput::View(_)
        | ShardInput::Report(_)
        | ShardInput::Stop(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_protocol::ring::LayoutId;
    use quorate_protocol::wire::{Header, Kind};

    use super::*;

    /// A shard whose gate stayed shut was never asked anything again.
    #[test]
    fn gate_is_open_once_everything_was_taken_whoever_was_first() {
        let inbox = Inbox::default();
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
            assert!(inbox.gate().is_open(), "nothing waits, and nobody is read");
        }
    }
}
