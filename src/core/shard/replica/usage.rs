//! Replies to requests for the number and size of a partition's items, which its Merkle tree keeps in memory.

use quorate_protocol::wire::{Failure, FailureCode, Frame, Kind, UsageRequest};

use crate::env::{Source, decode_failure};
use crate::local::{ShardContext, ShardEvent};
use crate::requests::forward_after;

/// Replies with the usage of this node's copy of a partition, or forwards the request if that copy or its
/// tree is missing or incomplete.
pub(crate) fn accept_usage(cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
    let UsageRequest { partition } =
        UsageRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
    let Some(frame) = cx.env_mut().route_to_shard(source, partition, frame)? else { return Ok(()) };
    if !cx.env().owns(partition) {
        cx.notify(ShardEvent::ForwardToOwner { source, frame: frame.into(), partition });
        return Ok(());
    }
    let is_complete = !cx.is_unverified(partition) && !cx.env().is_catching_up(partition);
    let Some(tree) = cx.local().trees().get(partition).filter(|tree| is_complete && tree.is_ready()) else {
        let message =
            format!("this node has not yet counted all items of partition {partition}; retry on another owner");
        return forward_after(cx, source, frame.into(), partition, Failure::new(FailureCode::Unreadable, message));
    };
    let header = cx.env().response_header(Kind::UsageReply, frame.header.correlation);
    let reply = Frame::new(header, tree.usage().to_record().into());
    cx.env_mut().reply(source, reply.to_bytes());
    Ok(())
}
