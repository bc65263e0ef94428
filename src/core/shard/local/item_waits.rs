//! The queue of the nodes that wait for a linearizable item to change, so that they need not poll it.
//!
//! All waits for an item go to its first live owner, which answers them when its copy gets a newer revision. The wait
//! of the oldest request is answered first, and the others at the next change or after [`HEAD_START`]. The oldest thus
//! usually writes the item next, however far away its node is.
//!
//! An answer proves nothing, because the copy may be a proposal that is never chosen. The sender reads the item again.
//! A wait that misses its change, for example because the owners have changed, ends after [`ITEM_WAIT_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::register::Revision;
use quorate_protocol::replica::ItemKey;
use quorate_protocol::types::{Instant, PartitionId};
use quorate_protocol::version::Siblings;
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{Failure, Frame, ITEM_WAIT_MAX, Kind, WaitRequest};

use super::{ItemRef, LocalCopy, LocalRead, ShardContext};
use crate::env::{Destination, RETRY_AFTER, ShardEnv, Source, Ticket, decode_failure};

/// The time that the oldest waiter has to read and write the item before the others are answered.
const HEAD_START: Duration = Duration::from_millis(20);
/// Maximum number of waits per shard. A node sends one for each item at a time.
const WAITS_MAX: usize = 16_384;

#[derive(Debug)]
struct Wait {
    source: Source,
    correlation: u64,
    /// The revision that the sender knows.
    revision: Revision,
    /// The time for which the sender had waited when this wait arrived.
    waited: Duration,
    ends_at: Instant,
}

/// The waits that this shard holds.
#[derive(Debug, Default)]
pub(crate) struct ItemWaits {
    /// The waits by item and by a number that rises with each.
    waits: BTreeMap<(ItemKey, u64), Wait>,
    timers: BTreeSet<(Instant, (ItemKey, u64))>,
    last_id: u64,
}

impl ItemWaits {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    fn insert(&mut self, id: (ItemKey, u64), wait: Wait) {
        self.timers.insert((wait.ends_at, id.clone()));
        self.waits.insert(id, wait);
    }

    fn remove(&mut self, id: &(ItemKey, u64)) -> Wait {
        let wait = self.waits.remove(id).expect("the wait was just found");
        self.timers.remove(&(wait.ends_at, id.clone()));
        wait
    }

    /// Answers the waits for `key` that know an older revision than that of `item`, the local copy.
    pub(super) fn handle_change(&mut self, env: &mut ShardEnv, now: Instant, key: &ItemKey, item: &Siblings) {
        if self.waits.is_empty() {
            return;
        }
        let Some(revision) = item.versions().first().map(|version| Revision::new(version.hlc.to_bits())) else {
            return;
        };
        let outdated = self.waits.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        let outdated = outdated.filter(|(_, wait)| wait.revision < revision);
        let ages: Vec<_> = outdated.map(|(id, wait)| (now.since(wait.source.arrived) + wait.waited, id.1)).collect();
        let oldest = ages.iter().max().copied();
        for (age, number) in ages {
            let id = (key.clone(), number);
            let wait = self.remove(&id);
            if oldest == Some((age, number)) {
                wait.answer(env);
            } else {
                self.insert(id, Wait { ends_at: wait.ends_at.min(now.after(HEAD_START)), ..wait });
            }
        }
    }
}

impl Wait {
    fn answer(self, env: &mut ShardEnv) {
        let header = env.response_header(Kind::Pong, self.correlation);
        env.reply(self.source, Frame::new(header, Bytes::new()).to_bytes());
    }
}

impl ShardContext<'_> {
    /// Handles a `Wait` frame. Returns the owner to which the caller must relay it, unless this node holds the wait.
    pub(crate) fn handle_wait(
        &mut self,
        source: Source,
        frame: &Frame,
    ) -> Result<Option<(PeerIndex, PartitionId)>, Failure> {
        let request = WaitRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let (partition, key) = match self.env.route(source, &request.address, frame)? {
            Destination::Local(partition, hash) => (partition, Some(ItemKey::new(&request.address, hash))),
            Destination::Remote(partition) => (partition, None),
            Destination::Handled => return Ok(None),
        };
        let me = self.env.view.my_index();
        let first = self.env.owners(partition).peers().find(|peer| *peer == me || self.env.peers.is_up(*peer));
        if let Some(first) = first
            && first != me
            && !frame.header.forwarded()
        {
            return Ok(Some((first, partition)));
        }
        let key = key.ok_or_else(|| self.env.not_an_owner(partition))?;
        let waits = &mut self.local.item_waits;
        if waits.waits.len() >= WAITS_MAX {
            let message = format!("too many waits for items in this shard (limit: {WAITS_MAX}); retry later");
            return Err(Failure::overloaded(message, RETRY_AFTER));
        }
        let wait = Wait {
            source,
            correlation: frame.header.correlation,
            revision: request.revision,
            waited: Duration::from_millis(request.waited_ms.into()),
            ends_at: self.now.instant.after(ITEM_WAIT_MAX),
        };
        waits.last_id += 1;
        waits.insert((key.clone(), waits.last_id), wait);
        // The item may have changed while the request was on its way.
        if let LocalRead::Ready(copy) = self.read_local(ItemRef::new(partition, &key), &request.address, Ticket::Wait) {
            self.handle_wait_read(&key, &copy);
        }
        Ok(None)
    }

    /// Compares the waits for `key` with the local copy.
    pub(crate) fn handle_wait_read(&mut self, key: &ItemKey, copy: &LocalCopy) {
        if let Ok(Some(stored)) = copy {
            self.local.item_waits.handle_change(self.env, self.now.instant, key, &stored.item);
        }
    }

    /// Answers the waits whose time has ended.
    pub(crate) fn end_waits(&mut self) {
        let waits = &mut self.local.item_waits;
        while let Some((_, id)) = waits.timers.first().filter(|(at, _)| *at <= self.now.instant).cloned() {
            waits.remove(&id).answer(self.env);
        }
    }
}
