//! The answers to a turn's merges, gathered: a peer gets one frame for all that ended alike.

use bytes::Bytes;
use quorate_protocol::wire::{Frame, Header, Kind, MergeReplies, MergeReply};
use quorate_transport::LaneSender;

/// What is gathered until the turn has said everything.
#[derive(Debug, Default)]
pub(crate) struct Receipts(Vec<(LaneSender, Header, MergeReplies)>);

impl Receipts {
    /// Takes the answer to one who reads shared ones. Hands back what says anything else than that a merge is done.
    pub(crate) fn take(&mut self, lane: &LaneSender, answer: Bytes) -> Option<Bytes> {
        let frame = Frame::from_own(answer.clone());
        let reply = (frame.kind() == Some(Kind::MergeReply)).then(|| MergeReply::decode(frame.body));
        let Some(Ok(reply)) = reply else { return Some(answer) };
        // A peer's merges come one after the other.
        match self.0.iter_mut().rfind(|(to, _, replies)| to.is_same(lane) && replies.reply == reply) {
            Some((_, _, replies)) => replies.further.push(frame.header.correlation),
            None => self.0.push((lane.clone(), frame.header, MergeReplies { reply, further: Vec::new() })),
        }
        None
    }

    /// The frames, and where they go.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (LaneSender, Bytes)> {
        self.0.drain(..).map(|(lane, header, replies)| (lane, Frame::of(header, &replies)))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::LayoutId;
    use quorate_protocol::wire::{Failure, FailureCode, Refused};
    use quorate_transport::failure_frame;

    use super::*;

    #[test]
    fn merges_share_an_answer_only_with_those_of_their_lane_that_ended_alike() {
        let lanes = [LaneSender::unconnected(), LaneSender::unconnected()];
        let stored = MergeReply { fsynced: true, refused: Refused::default() };
        let refused = MergeReply { refused: Refused { any: true, value: true, all: true }, ..stored };
        let mut receipts = Receipts::default();
        for (correlation, (lane, reply)) in (1..).zip([(0, stored), (1, stored), (0, refused), (0, stored)]) {
            let answer = Frame::of(Header::new(Kind::MergeReply, correlation, 0, LayoutId::default()), &reply);
            assert_eq!(receipts.take(&lanes[lane], answer), None);
        }
        let failed = failure_frame(5, &Failure::new(FailureCode::Unreadable, "rot"));
        assert_eq!(receipts.take(&lanes[0], failed.clone()), Some(failed));

        let told = |(lane, bytes): (LaneSender, Bytes)| {
            let Frame { header, body } = Frame::from_own(bytes);
            let MergeReplies { reply, further } = MergeReplies::decode(body).unwrap();
            (usize::from(lane.is_same(&lanes[1])), reply, [vec![header.correlation], further].concat())
        };
        let told: Vec<_> = receipts.drain().map(told).collect();
        assert_eq!(told, [(0, stored, vec![1, 4]), (1, stored, vec![2]), (0, refused, vec![3])]);
    }
}
