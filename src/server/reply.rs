//! Replies on the stream of a QUIC request, which never wait for room.

use std::time::Duration;

use bytes::Bytes;
use quorate_frontend::spawn;
use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind};
use quorate_transport::{FrameSender, SEND_QUEUE_BYTES_MAX, SendError, failure_frame};
use tokio::sync::oneshot;

/// The position of the kind in an encoded frame.
const KIND_OFFSET: usize = 5;

/// The byte range of the correlation ID in an encoded frame.
const CORRELATION_RANGE: std::ops::Range<usize> = 8..16;

/// The backlog of a stream above which it takes no pages of feed logs. One write can end hundreds of polls at once, and
/// their pages must leave room for other replies. Their watches retry.
const POLL_BACKLOG_BYTES_MAX: usize = SEND_QUEUE_BYTES_MAX / 4;

/// The retry delay suggested when replies back up because of slow readers or a slow network.
const REPLY_BACKLOG_RETRY_AFTER: Duration = Duration::from_millis(500);

/// Queues a reply on the requester's stream. If it does not fit, tries to send a short error instead.
pub(crate) fn send_reply(sender: &FrameSender, bytes: Bytes) {
    send_reply_within(sender, bytes, None);
}

/// Returns a channel for a shard's reply, which is sent on as the encoded frame that `map` makes of it.
pub(crate) fn map_reply(
    sender: &FrameSender,
    map: impl FnOnce(Frame) -> Bytes + Send + 'static,
) -> oneshot::Sender<Frame> {
    let sender = sender.clone();
    let (reply_tx, reply_rx) = oneshot::channel();
    spawn(async move {
        if let Ok(reply) = reply_rx.await {
            send_reply(&sender, map(reply));
        }
    });
    reply_tx
}

/// Like [`send_reply`], but the reply is replaced by an error if its link cannot deliver it within `timeout`.
pub(crate) fn send_reply_within(sender: &FrameSender, bytes: Bytes, timeout: Option<Duration>) {
    let correlation = bytes.get(CORRELATION_RANGE).and_then(|field| field.try_into().ok()).map(u64::from_be_bytes);
    let kind = bytes.get(KIND_OFFSET).copied().and_then(Kind::from_u8);
    let failure = if kind == Some(Kind::ChangesReply) && sender.bytes_ahead_of(bytes.len()) > POLL_BACKLOG_BYTES_MAX {
        dropped_reply_failure(kind)
    } else {
        match sender.try_send_within(bytes, timeout) {
            Ok(()) | Err(SendError::Closed) => return,
            Err(SendError::Full { .. }) => dropped_reply_failure(kind),
            Err(error @ SendError::TooLarge { .. }) => Failure::new(FailureCode::TooLarge, error.to_string()),
        }
    };
    if let Some(correlation) = correlation {
        // If even the error does not fit, the requester is not reading and will time out.
        sender.try_send(failure_frame(correlation, &failure)).unwrap_or_default();
    }
}

/// Returns the error that replaces a reply of the given kind.
pub(crate) fn dropped_reply_failure(kind: Option<Kind>) -> Failure {
    let text = "the reply was dropped because too many unread replies are queued on this node; retry with backoff; a \
        write may have taken effect, so reuse its write ID";
    let failure = Failure::overloaded(text, REPLY_BACKLOG_RETRY_AFTER);
    match kind {
        // `Overloaded` would tell the sender of an `Update` that it was not applied.
        Some(Kind::UpdateReply | Kind::Error) => Failure { code: FailureCode::TimedOut, ..failure },
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_reply_does_not_rule_out_an_update() {
        for kind in [Kind::UpdateReply, Kind::Error] {
            let frame = Frame::new(
                quorate_protocol::wire::Header::new(kind, 1, 0, quorate_protocol::ring::LayoutId::default()),
                Bytes::new(),
            );
            let code = dropped_reply_failure(Kind::from_u8(frame.to_bytes()[KIND_OFFSET])).code;
            assert!(code.may_have_applied() && code.is_retryable());
        }
    }
}
