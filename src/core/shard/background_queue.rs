//! The queue in which the reads of transfers, backups and exports wait, so that they yield to client requests.
//!
//! The shard starts them at the `TransferRate` of its throttle, which has no limit without
//! clients. Evenly spaced reads also space out the work of their requester, which may share the node's cores. To the
//! protocols, the wait is a delay of the network, because nothing of a waiting frame has been handled.
//!
//! # Invariants
//!
//! - A read waits for at most [`WAIT_MAX`] and a quarter of its remaining time, whatever the rate.
//! - No read is refused. Beyond [`WAITING_MAX`], the most urgent one starts early.

use core::time::Duration;
use std::collections::BTreeMap;

use quorate_protocol::types::Instant;
use quorate_protocol::wire::{Body as _, Kind, PinAction, Request, SnapshotRequest, decode_control};

use crate::env::{Now, ShardEnv, Source, deadline_of, remaining_ms};
use crate::local::ShardContext;
use crate::snapshots::Pins;

/// The longest wait. A transfer repeats its request for a page after three seconds.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum number of waiting reads. Each keeps its slot in the fair queue.
pub(crate) const WAITING_MAX: usize = 128;

#[derive(Debug)]
struct WaitingRead {
    source: Source,
    frame: Request,
    queued_at: Instant,
}

/// The waiting background reads of one shard.
#[derive(Debug, Default)]
pub(crate) struct BackgroundQueue {
    /// The reads by the time at which they must start, and then in their order of arrival.
    waiting: BTreeMap<(Instant, u64), WaitingRead>,
    last_id: u64,
    /// The time for which the latest start was scheduled. A late tick thus costs no throughput.
    last_start: Instant,
}

/// Returns the time for which a request may wait, or `None` if it is no background read.
pub(crate) fn wait_limit(cx: &ShardContext<'_>, pins: &Pins, frame: &Request) -> Option<Duration> {
    match frame.kind()? {
        Kind::Page => Some(WAIT_MAX),
        // The forwarder has paced the read already, and would mistake a wait for a slow owner.
        Kind::Get | Kind::Range | Kind::Scan if frame.header.is_background() => {
            Some(if frame.header.forwarded() { Duration::ZERO } else { WAIT_MAX })
        }
        Kind::Snapshot => match decode_control(&frame.body.to_body(), "snapshot").ok()? {
            SnapshotRequest::Pin { pin, action: PinAction::Scan { .. } | PinAction::Read(_) } => {
                pins.limit_wait(cx.now().instant, cx.env(), pin.token, WAIT_MAX)
            }
            _ => None,
        },
        _ => None,
    }
}

impl BackgroundQueue {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn push(&mut self, now: Instant, source: Source, frame: Request, wait_max: Duration) {
        let latest = now.after(wait_max.min(deadline_of(source, &frame.header).since(now) / 4));
        self.last_id += 1;
        let read = WaitingRead { source: source.as_background(), frame, queued_at: now };
        self.waiting.insert((latest, self.last_id), read);
    }

    /// Returns the time at which the next read starts.
    pub(crate) fn next_wake(&self, env: &ShardEnv) -> Option<Instant> {
        let ((latest, _), read) = self.waiting.first_key_value()?;
        let pause = if env.stopping { Duration::ZERO } else { env.throttle.read_pause() };
        Some(self.last_start.after(pause).clamp(read.queued_at, *latest))
    }

    /// Removes the next read, if it may start.
    pub(crate) fn pop(&mut self, now: Now, env: &mut ShardEnv) -> Option<(Source, Request)> {
        if self.waiting.is_empty() {
            return None;
        }
        env.throttle.advance(now.instant);
        let start = self.next_wake(env)?;
        if now.instant < start && self.waiting.len() <= WAITING_MAX {
            return None;
        }
        self.last_start = self.last_start.max(start.min(now.instant));
        let (_, WaitingRead { mut source, mut frame, queued_at }) = self.waiting.pop_first()?;
        let deadline = deadline_of(source, &frame.header);
        // The wait must count neither as the latency of the node nor as that of the replicas.
        if queued_at < now.instant && now.instant < deadline {
            frame.header.budget_ms = remaining_ms(now, deadline);
            // A timeline is identified by the arrival time, so it must start again too.
            let has_timeline = env.timelines.get(source).is_some();
            source.arrived = now.instant;
            if has_timeline {
                env.timelines.open(source);
            }
        }
        Some((source, frame))
    }
}
