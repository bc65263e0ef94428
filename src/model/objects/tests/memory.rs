//! Items in memory: one copy of each, with contexts and siblings as on a node, and writes that surface late.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_protocol::types::limits::VERSIONS_MAX;
use quorate_protocol::types::{ActorId, Address, WallTime};
use quorate_protocol::version::{ConflictPolicy, Context, Dot, Siblings, TokenKey, TokenKeys, Version};
use quorate_protocol::wire::{GetReply, GetRequest, PutReply, PutRequest, RangeReply, RangeRequest, Stored, Want};

use crate::item_store::Items;

const KEYS: TokenKeys = TokenKeys { current: TokenKey::new(1, [5; 16]), previous: None };

/// Why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refused {
    /// A test said so.
    #[error("nobody answers")]
    Unanswered,
    /// As on a node.
    #[error("the item has too many versions")]
    Crowded,
}

#[derive(Clone, Default)]
pub(super) struct Memory(Arc<Mutex<World>>);

#[derive(Default)]
struct World {
    items: BTreeMap<Address, Siblings>,
    /// What a stand-in keeps, and delivers some day.
    hints: Vec<(Address, Siblings)>,
    /// The next manifest goes to a stand-in, and nobody is told.
    loses_manifest: bool,
    /// Requests wait for up to so many turns before they are carried out.
    turns_max: u32,
    /// How long is drawn from this.
    waited: u32,
    now: u64,
    drawn: u64,
}

impl Memory {
    fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap()
    }

    pub(super) fn pass(&self, millis: u64) {
        self.world().now += millis;
    }

    /// From now on requests take one to so many turns each, and others come between them.
    pub(super) fn take_turns(&self, turns_max: u32) {
        self.world().turns_max = turns_max;
    }

    async fn wait(&self) {
        let turns = {
            let mut world = self.world();
            world.waited = world.waited.wrapping_mul(1_103_515_245).wrapping_add(12_345);
            if world.turns_max == 0 { 0 } else { 1 + (world.waited >> 16) % world.turns_max }
        };
        for _ in 0..turns {
            tokio::task::yield_now().await;
        }
    }

    pub(super) fn lose_next_manifest(&self) {
        self.world().loses_manifest = true;
    }

    /// Hints come home.
    pub(super) fn deliver(&self) {
        let mut world = self.world();
        for (address, item) in std::mem::take(&mut world.hints) {
            world.items.entry(address).or_default().join(&item, ConflictPolicy::Siblings);
        }
    }

    /// Tombstones go, unless somebody keeps a hint (rule 8).
    pub(super) fn reap(&self) {
        let mut world = self.world();
        if world.hints.is_empty() {
            world.items.retain(|_, item| !item.is_dead());
        }
    }

    /// Live items of a table.
    pub(super) fn count(&self, table: &str) -> usize {
        let world = self.world();
        world.items.iter().filter(|(address, item)| address.table().as_str() == table && !item.is_dead()).count()
    }
}

fn shown(address: &Address, item: &Siblings) -> GetReply {
    let shown = item.show(quorate_protocol::types::WallTime::default());
    GetReply { token: shown.context.to_token(address, &KEYS), versions: shown.live }
}

impl Items for Memory {
    type Error = Refused;

    async fn get(&self, request: GetRequest) -> Result<GetReply, Refused> {
        self.wait().await;
        let world = self.world();
        let nothing = Siblings::default();
        Ok(shown(&request.address, world.items.get(&request.address).unwrap_or(&nothing)))
    }

    async fn put(&self, request: PutRequest) -> Result<PutReply, Refused> {
        self.wait().await;
        let mut world = self.world();
        world.drawn += 1;
        let dot = Dot::new(ActorId::new(1), world.drawn);
        let mut item = world.items.get(&request.address).cloned().unwrap_or_default();
        let context = match request.want {
            Want::DeleteSeen | Want::Replace => Context::of(&item),
            Want::Value | Want::Delete if request.token.is_empty() => Context::default(),
            Want::Value | Want::Delete => Context::from_token(&request.token, &request.address, &KEYS).unwrap(),
        };
        if item.versions().iter().filter(|version| !context.covers(version.dot)).count() >= VERSIONS_MAX {
            return Err(Refused::Crowded);
        }
        let version = Version {
            dot,
            hlc: item.hlc().max(context.hlc).tick(WallTime::from_millis(world.now)),
            write_id: request.write_id,
            tombstone: request.want.is_delete(),
            expires_at: quorate_protocol::types::Expiry::NEVER,
            seen: context.fingerprint(),
            turned: false,
            checksum: request.checksum,
            value: request.value,
        };
        assert!(request.want.is_delete() || version.is_intact(&request.address));
        item.put(&context, version, ConflictPolicy::Siblings);
        let is_manifest = request.address.table().as_str() == "quorate.objects" && request.address.sort()[0] != 0;
        if is_manifest && std::mem::take(&mut world.loses_manifest) {
            world.hints.push((request.address, item));
            return Err(Refused::Unanswered);
        }
        let token = context.after_write(dot, &item).to_token(&request.address, &KEYS);
        let versions = u16::try_from(item.show(quorate_protocol::types::WallTime::default()).live.len()).unwrap();
        world.items.insert(request.address, item);
        Ok(PutReply { dot, write_id: request.write_id, versions, token, stored: Stored::default() })
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeReply, Refused> {
        self.wait().await;
        let world = self.world();
        let (first, mut items, mut reach) = (&request.first, Vec::new(), Bytes::new());
        let all = world.items.range((Bound::Included(first.clone()), Bound::Unbounded));
        let within = |address: &Address| {
            let same = address.table() == first.table() && address.key() == first.key();
            same && (request.until.is_empty() || *address.sort() < request.until)
        };
        for (address, item) in all.take_while(|(address, _)| within(address)) {
            if items.len() == usize::from(request.limit) {
                return Ok(RangeReply { end: false, reach, items });
            }
            reach = address.sort().clone();
            let got = shown(address, item);
            // Every third is one in which replicas differ.
            let settled = !world.drawn.is_multiple_of(3);
            if !got.versions.is_empty() {
                items.push((reach.clone(), settled.then_some(got)));
            }
        }
        Ok(RangeReply { end: true, reach, items })
    }

    fn is_crowded(refused: &Refused) -> bool {
        *refused == Refused::Crowded
    }

    fn replicas(&self) -> u8 {
        3
    }

    fn now(&self) -> WallTime {
        WallTime::from_millis(self.world().now)
    }

    fn draw(&self) -> u128 {
        let mut world = self.world();
        world.drawn += 1;
        u128::from(world.drawn)
    }
}
