//! Batches the merge acknowledgments of one turn into a single frame per stream and outcome.

use bytes::Bytes;
use quorate_protocol::wire::{Frame, Header, Kind, MergeReplies, MergeReply};
use quorate_transport::FrameSender;

/// A buffer that combines a shard's acknowledgments of replica writes into one frame per stream and outcome.
#[derive(Debug, Default)]
pub(crate) struct AckBatch(Vec<(FrameSender, Header, MergeReplies)>);

impl AckBatch {
    /// Buffers the acknowledgment of a replica write for a peer that accepts several in one frame. Any other reply is
    /// returned for the caller to send.
    pub(crate) fn push(&mut self, sender: &FrameSender, encoded: Bytes) -> Option<Bytes> {
        let frame = Frame::from_trusted(encoded.clone());
        let reply = (frame.kind() == Some(Kind::MergeReply)).then(|| MergeReply::decode(frame.body));
        let Some(Ok(reply)) = reply else { return Some(encoded) };
        // Search from the end, because a peer's merges usually arrive consecutively.
        match self.0.iter_mut().rfind(|(to, _, replies)| to.same_stream(sender) && replies.reply == reply) {
            Some((_, _, replies)) => replies.other_correlations.push(frame.header.correlation),
            None => self.0.push((sender.clone(), frame.header, MergeReplies { reply, other_correlations: Vec::new() })),
        }
        None
    }

    /// Removes all buffered write acknowledgments and returns them as encoded frames, each with its destination stream.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (FrameSender, Bytes)> {
        self.0.drain(..).map(|(sender, header, replies)| (sender, Frame::encode(header, &replies)))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::LayoutId;
    use quorate_protocol::wire::{Failure, FailureCode};
    use quorate_transport::failure_frame;

    use super::*;

    #[test]
    fn acks_are_batched_by_stream_and_outcome() {
        let senders = [FrameSender::unconnected(), FrameSender::unconnected()];
        let stored = MergeReply { fsynced: true };
        let buffered = MergeReply { fsynced: false };
        let mut acks = AckBatch::default();
        for (correlation, (sender, reply)) in (1..).zip([(0, stored), (1, stored), (0, buffered), (0, stored)]) {
            let encoded = Frame::encode(Header::new(Kind::MergeReply, correlation, 0, LayoutId::default()), &reply);
            assert_eq!(acks.push(&senders[sender], encoded), None);
        }
        let failed = failure_frame(5, &Failure::new(FailureCode::Unreadable, "corrupt"));
        assert_eq!(acks.push(&senders[0], failed.clone()), Some(failed));

        let sent = |(sender, bytes): (FrameSender, Bytes)| {
            let Frame { header, body } = Frame::from_trusted(bytes);
            let MergeReplies { reply, other_correlations: further } = MergeReplies::decode(body).unwrap();
            (usize::from(sender.same_stream(&senders[1])), reply, [vec![header.correlation], further].concat())
        };
        let sent: Vec<_> = acks.drain().map(sent).collect();
        assert_eq!(sent, [(0, stored, vec![1, 4]), (1, stored, vec![2]), (0, buffered, vec![3])]);
    }
}
