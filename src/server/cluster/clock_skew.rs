//! The members' wall clocks, asked for over the control links, and what follows for this node's own.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{NodeId, WallTime};
use quorate_protocol::wire::{Frame, Header, Kind};
use quorate_transport::{Class, Link};

use crate::shard::inbox::Input;
use crate::state::NodeShared;

/// Between two questions to each member: clocks that are set by hand are wrong for as long, and no drift matters.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// The correlation of the question on a control link. 1 and 2 are of vouches and of members' tables.
const CORRELATION: u64 = 3;

/// Asks a member for the time.
pub(crate) fn ask(shared: &NodeShared, node: NodeId, link: &Link) {
    shared.walls.note_asked(node, shared.clock.instant());
    let layout = shared.view().map(|view| view.layout.id()).unwrap_or_default();
    let frame = Frame::new(Header::new(Kind::Ping, CORRELATION, 5_000, layout), Bytes::new()).to_bytes();
    if let Err(error) = link.send(Class::Normal, frame) {
        tracing::debug!(member = %node, %error, "not asked for the time");
    }
}

/// A member has answered. One of an earlier version says nothing of the time.
pub(crate) fn answered(shared: &NodeShared, node: NodeId, frame: &Frame) {
    let Ok(wall) = <[u8; 8]>::try_from(frame.body.as_ref()) else { return };
    let wall = WallTime::from_millis(u64::from_be_bytes(wall));
    let Some(bounds) = shared.walls.hear(node, wall, shared.clock.instant()) else { return };
    for inbox in &shared.inboxes {
        inbox.push(Input::Walls(bounds));
    }
}

/// Asks all members again and again, and says aloud when this node's clock turns out to be wrong, or is right again.
pub(crate) async fn keep(shared: Arc<NodeShared>) {
    let mut was_wrong = false;
    let mut rounds = tokio::time::interval(ASK_EVERY);
    loop {
        rounds.tick().await;
        let links: Vec<_> = shared.links().iter().map(|(node, link)| (*node, link.clone())).collect();
        links.iter().filter(|(_, link)| link.is_up()).for_each(|(node, link)| ask(&shared, *node, link));
        let error = shared.walls.error(shared.clock.now());
        let is_wrong = Duration::from_millis(error.unsigned_abs()) > HLC_AHEAD_MAX;
        if is_wrong && !was_wrong {
            tracing::error!(
                ahead_s = error / 1_000,
                limit_s = HLC_AHEAD_MAX.as_secs(),
                "the clock of this node is not that of most members: until it is corrected, other owners coordinate \
                 the writes of last-writer-wins tables"
            );
        } else if was_wrong && !is_wrong {
            tracing::info!("the clock of this node is that of most members again");
        }
        was_wrong = is_wrong;
    }
}
