//! The checks that follow a QUIC client's poll of a feed log, because their result is unknown when it arrives.

use quorate_model::feed::POLL_WAIT;
use quorate_protocol::wire::Frame;
use quorate_transport::{FrameSender, Peer, failure_frame};
use tokio::sync::oneshot;

use super::context::ShardHandles;
use crate::reply::map_reply;

/// Returns a channel that passes the reply to `poll` on to `peer`, unless its grant was revoked in the meantime.
///
/// The poll counts toward the rate quota only if it ends early. Idle watches would otherwise use up the quota.
pub(super) fn poll_guard(
    handles: &ShardHandles,
    peer: &Peer,
    sender: &FrameSender,
    poll: &Frame,
) -> oneshot::Sender<Frame> {
    let access = handles.access.clone();
    let quotas = handles.quotas.clone();
    let clock = handles.local.clock;
    let role = peer.identity().role.clone();
    let poll = poll.clone();
    let idle_at = clock.instant().after(POLL_WAIT / 2);
    map_reply(sender, move |reply| {
        let mut allowed = access.authorize_frame(&role, &poll);
        if clock.instant() < idle_at {
            allowed = allowed.and_then(|()| quotas.admit_request(&role));
        }
        let denial = |failure| failure_frame(poll.header.correlation, &failure);
        allowed.map_or_else(denial, |()| reply.to_bytes())
    })
}
