//! Guesses: the local copies on which a front end bases a compare-and-set without reading the item first.
//!
//! A guess may be outdated, or a proposal that is never chosen. It is true only if the write that names its revision
//! and its checksum is applied. `crate::requests` has the guesses of ordinary items.

use bytes::Bytes;
use quorate_protocol::register::RegisterState;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Address, QuorumSize};
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{Failure, Frame, GetReply, GetRequest, Kind, Reply};

use crate::env::{Destination, Source, Ticket};
use crate::local::{ItemRef, LocalRead, ShardContext};
use crate::requests::RequestCoordinator;

/// The largest value that is guessed. For a larger one, a wrong guess costs more than the read that it would save.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// Answers a `Guess` frame at once.
pub(crate) fn accept_guess(
    cx: &mut ShardContext<'_>,
    requests: &RequestCoordinator,
    source: Source,
    frame: &Frame<GetRequest>,
) -> Result<(), Failure> {
    let address = &frame.body.address;
    let guess = match cx.env_mut().route(source, address, frame)? {
        Destination::Local(partition, hash) => {
            let key = ItemKey::new(address, hash);
            let at = ItemRef::new(partition, &key);
            if address.table().is_linearizable() {
                cached_state(cx, at, address)
            } else {
                requests.guess(cx, at, address)
            }
        }
        Destination::Remote(_) => None,
        Destination::Handled => return Ok(()),
    };
    let header = |kind| cx.env().response_header(kind, frame.header.correlation);
    let reply = match guess {
        Some(guess) => Reply::Get(Frame { header: header(Kind::GetReply), body: guess }),
        None => Frame::new(header(Kind::Pong), Bytes::new()).to_bytes().into(),
    };
    cx.env_mut().reply(source, reply);
    Ok(())
}

fn cached_state(cx: &mut ShardContext<'_>, at: ItemRef<'_>, address: &Address) -> Option<GetReply> {
    let env = cx.env();
    let owners = env.owners(at.partition);
    let is_up = |peer| peer == env.view.my_index() || env.peers.is_up(peer);
    let up = owners.slots().filter(|slot| is_up(owners.peer(*slot))).collect();
    // Without a majority, a read fails cleanly, whereas the outcome of a write could stay unknown.
    let lacks_majority = owners.quorums(QuorumSize::MAJORITY).missing(up).0 > 0;
    if lacks_majority || cx.is_unverified(at.partition) || env.is_catching_up(at.partition) {
        return None;
    }
    let horizon = env.purge.horizon;
    match cx.read_local(at, address, Ticket::Prefetch) {
        LocalRead::Ready(Ok(None)) => Some(RegisterState::of(&Siblings::default(), horizon).read()),
        // No checksum tells two deletes with the same revision apart.
        LocalRead::Ready(Ok(Some(stored)))
            if !stored.item.is_deleted() && stored.item.value_bytes() <= VALUE_BYTES_MAX =>
        {
            Some(RegisterState::of(&stored.item, horizon).read())
        }
        _ => None,
    }
}
