//! A shard's inbox: everything that other tasks and threads have for it, taken in one piece per turn.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_protocol::membership::WallBounds;
use quorate_protocol::types::Instant;
use quorate_protocol::view::{PeerIndex, View};
use quorate_protocol::wire::{Frame, ProcessId};
use quorate_shard::{Room, Space};
use quorate_storage::ReadCompletion;
use quorate_transport::{Gate, LaneSender};
use tokio::sync::{Notify, oneshot};

use super::status::{Pinboard, ShardReport};
use crate::limits::admission::Ticket;

/// Bytes that may wait before the readers of lanes stand still. Eight times what one lane may queue.
const INBOX_BYTES_MAX: usize = 32 * 1024 * 1024;

/// What an input costs beside its frame.
const INPUT_BYTES: usize = 256;

/// Where an answer goes, and what the request is counted by until then.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    /// The lane that the request came by.
    Lane(LaneSender, Ticket),
    /// The HTTP door, which waits.
    Door(oneshot::Sender<Frame>, Ticket),
}

/// One thing for a shard to take in.
#[derive(Debug)]
pub(crate) enum Input {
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
    Answer { peer: PeerIndex, frame: Frame },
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
    Room(Room, Space),
    /// This node's answers count toward R, or do not.
    Unverified(bool),
    /// Where this node's wall clock has to be to agree with most members'.
    Walls(WallBounds),
    /// From here on requests that take this long are accounted for.
    SlowRequests(Option<Duration>),
    /// What to go by from here on.
    View(Arc<View>),
    /// Somebody wants the counts.
    Report(oneshot::Sender<ShardReport>),
    /// Finish what is under way, within this time, and end.
    Stop(Duration),
}

/// What waits.
#[derive(Debug, Default)]
struct Pile {
    inputs: Vec<Input>,
    bytes: usize,
}

/// A queue with many senders and one receiver. Senders never wait; the gate holds back those that can.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    /// The gate is shut and opened under its lock: shut by a sender whose input was taken a moment before, it would
    /// stay so, and nobody who feeds this shard would be read again.
    pile: Mutex<Pile>,
    filled: Notify,
    gate: Gate,
    pinboard: Pinboard,
}

impl Inbox {
    /// The gate of the lanes that feed this inbox.
    pub(crate) fn gate(&self) -> Gate {
        self.gate.clone()
    }

    /// What the shard says about itself.
    pub(crate) fn pinboard(&self) -> &Pinboard {
        &self.pinboard
    }

    pub(crate) fn push(&self, input: Input) {
        let bytes = bytes_of(&input);
        let mut pile = self.pile();
        let first = pile.inputs.is_empty();
        pile.inputs.push(input);
        pile.bytes += bytes;
        if bytes > 0 && pile.bytes > INBOX_BYTES_MAX {
            self.gate.shut();
        }
        drop(pile);
        if first {
            self.filled.notify_one();
        }
    }

    /// Takes everything, in order, into an empty vector.
    pub(crate) fn take(&self, into: &mut Vec<Input>) {
        let mut pile = self.pile();
        std::mem::swap(&mut pile.inputs, into);
        if std::mem::take(&mut pile.bytes) > INBOX_BYTES_MAX {
            self.gate.open();
        }
    }

    fn pile(&self) -> MutexGuard<'_, Pile> {
        // Nothing that can panic is done with it but to grow.
        self.pile.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }
}

fn bytes_of(input: &Input) -> usize {
    match input {
        Input::Request { frame, .. } | Input::Answer { frame, .. } => frame.body.len() + INPUT_BYTES,
        Input::Link { .. }
        | Input::Reachable { .. }
        | Input::Ports { .. }
        | Input::Completed(_)
        | Input::Durable(_)
        | Input::Failed(_)
        | Input::Unverified(_)
        | Input::Room(..)
        | Input::Walls(_)
        | Input::SlowRequests(_)
        | Input::View(_)
        | Input::Report(_)
        | Input::Stop(_) => 0,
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
                    inbox.push(Input::Answer { peer: PeerIndex::new(0), frame: Frame::new(header, body.clone()) });
                });
                let mut taken = Vec::new();
                while taken.is_empty() {
                    std::thread::yield_now();
                    inbox.take(&mut taken);
                }
            });
            assert!(inbox.gate().is_open(), "nothing waits, and nobody is read");
        }
    }
}
