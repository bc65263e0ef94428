//! What a client knows of its cluster: the view, the layout that it names, and the nodes. A newer view makes a new map,
//! which takes over the nodes that are still where they were, connections included.
//!
//! A layout says who is *to* own a partition. Who does not yet passes requests on, and its answers say so: it is then
//! asked after the others for a while, which saves the way through it while partitions move.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::ring::{KeyHash, Layout, LayoutId, Member, PreferenceList, partition_of};
use quorate_protocol::types::limits::REPLICAS_MAX;
use quorate_protocol::types::{Address, NodeId, PartitionId};
use quorate_protocol::wire::{Header, ViewReply};
use tokio::sync::Notify;

use crate::connection::Line;
use crate::dialer::Dialer;
use crate::node::{Node, Reach};

/// A client's map of its cluster.
pub(crate) struct Map {
    pub(crate) view: ViewReply,
    layout: Layout,
    /// As the roster has them: all members, by rising id.
    nodes: Vec<Arc<Node>>,
    /// As [`Layout::nodes`] has them: those that may own partitions.
    owning: Vec<Arc<Node>>,
    /// Of each partition, which owners pass requests on, as [`Slots`], below when that was learned, in seconds.
    relays: Vec<AtomicU64>,
    drawn_at: Instant,
}

/// An owner that has passed a request on is asked after the others for so long: by then it may have taken over.
const RELAYS_FOR: Duration = Duration::from_secs(10);

/// Some of a partition's owners, by their place in the layout's order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Slots(u8);

const _: () = assert!(REPLICAS_MAX <= 8, "a slot is a bit of a byte");

impl Slots {
    pub(crate) const fn add(&mut self, slot: usize) {
        self.0 |= 1 << slot;
    }

    pub(crate) const fn has(self, slot: usize) -> bool {
        self.0 & (1 << slot) != 0
    }
}

/// Who was tried.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tried {
    owners: Slots,
    /// Nodes that are no owners. Mostly none, so it allocates nothing.
    others: Vec<NodeId>,
}

impl Tried {
    pub(crate) fn add(&mut self, candidate: &Candidate) {
        match candidate.slot {
            Some(slot) => self.owners.add(slot),
            None => self.others.push(candidate.node.id),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.owners.0 == 0 && self.others.is_empty()
    }

    const fn len(&self) -> usize {
        self.owners.0.count_ones() as usize + self.others.len()
    }
}

/// Who may be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whom {
    /// Owners, and when none of them can be reached, any other node: it passes the request on, or stands in.
    Anybody,
    /// Owners only: one of them has answered already, and others could only ask it again.
    Owners,
}

/// Whom to ask.
pub(crate) enum Pick {
    /// Somebody who can be asked now.
    Ask(Candidate),
    /// Nobody yet, but one that is being connected.
    Soon,
    /// All others are down, or were tried.
    Nobody,
}

/// A node that can be asked.
pub(crate) struct Candidate {
    /// Its place among the owners, if it is one.
    pub(crate) slot: Option<usize>,
    pub(crate) node: Arc<Node>,
    pub(crate) line: Arc<Line>,
}

/// Nodes beside the owners that are being connected at once on behalf of one request.
const OPENED_AT_ONCE: usize = 2;

impl Map {
    /// The map that a view and the layout it names draw. `old` lends its nodes.
    pub(crate) fn draw(
        view: ViewReply,
        layout: Layout,
        old: Option<&Self>,
        dialer: &Arc<Dialer>,
        changed: &Arc<Notify>,
    ) -> Self {
        let node = |member: &Member| match old.and_then(|old| old.node(member.id)) {
            Some(node) if node.address == member.address && node.name == member.name => node.clone(),
            _ => Node::new(member, dialer.clone(), changed.clone()),
        };
        let nodes: Vec<_> = view.roster.members().iter().map(node).collect();
        let is_owning = |node: &&Arc<Node>| layout.nodes().binary_search(&node.id).is_ok();
        let owning: Vec<_> = nodes.iter().filter(is_owning).cloned().collect();
        assert!(owning.len() == layout.nodes().len(), "a layout is refused that names a node which is no member");
        let relays = layout.partitions().map(|_| AtomicU64::new(0)).collect();
        Self { view, layout, nodes, owning, relays, drawn_at: Instant::now() }
    }

    /// An owner's answer came from somebody else.
    pub(crate) fn note_relayed(&self, partition: PartitionId, slot: usize) {
        let Some(kept) = self.relays.get(partition.as_index()) else { return };
        let mut slots = self.relaying(partition);
        slots.add(slot);
        kept.store(self.drawn_at.elapsed().as_secs() << u8::BITS | u64::from(slots.0), Ordering::Relaxed);
    }

    /// The owners of a partition that passed requests on a short time ago.
    fn relaying(&self, partition: PartitionId) -> Slots {
        let kept = self.relays.get(partition.as_index()).map_or(0, |kept| kept.load(Ordering::Relaxed));
        // Nearly always: nothing moves, and no clock is read.
        if kept == 0 {
            return Slots::default();
        }
        let [slots, ..] = kept.to_le_bytes();
        let age = self.drawn_at.elapsed().saturating_sub(Duration::from_secs(kept >> u8::BITS));
        if age < RELAYS_FOR { Slots(slots) } else { Slots::default() }
    }

    pub(crate) const fn ring(&self) -> &Layout {
        &self.layout
    }

    pub(crate) const fn layout(&self) -> LayoutId {
        self.layout.id()
    }

    pub(crate) fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        self.nodes.get(at)
    }

    pub(crate) fn nodes(&self) -> &[Arc<Node>] {
        &self.nodes
    }

    pub(crate) fn partition_of(&self, address: &Address) -> PartitionId {
        partition_of(KeyHash::of(address, self.view.parameters.hash_seed), self.layout.partition_bits())
    }

    /// A partition's owners in the layout's order, with their slots.
    pub(crate) fn owners(&self, partition: PartitionId) -> impl Iterator<Item = (usize, &Arc<Node>)> {
        let indices = self.layout.owner_indices(partition).iter().enumerate();
        indices.filter_map(|(slot, index)| Some((slot, self.owning.get(usize::from(*index))?)))
    }

    /// Owners of each partition.
    pub(crate) fn replicas(&self) -> usize {
        self.layout.crew_size()
    }

    /// Whom to ask next for a partition, of those that were not tried.
    ///
    /// The first owner that is up, in the layout's order. First owners are spread evenly over the nodes, so no other
    /// spreading is needed; and as long as everyone asks the same owner for a key, that owner coordinates its writes,
    /// which keeps the key's version vector short and its item in one cache. When no owner can be reached, the others
    /// are asked in the order in which they would stand in. A suspect comes last, whatever it is.
    pub(crate) fn pick(&self, partition: PartitionId, tried: &Tried, whom: Whom) -> Pick {
        let mut suspect = None;
        let relaying = self.relaying(partition);
        for (slot, node) in self.owners(partition).filter(|(slot, _)| !tried.owners.has(*slot)) {
            match node.reach(partition) {
                Reach::Up(line) => {
                    let suspicious = line.is_suspect() || relaying.has(slot);
                    let candidate = Candidate { slot: Some(slot), node: node.clone(), line };
                    if !suspicious {
                        return Pick::Ask(candidate);
                    }
                    suspect.get_or_insert(candidate);
                }
                // Others are not even connected to while this one may still come.
                Reach::Soon if suspect.is_none() => return Pick::Soon,
                Reach::Soon | Reach::Down => {}
            }
        }
        if whom == Whom::Owners {
            return suspect.map_or(Pick::Nobody, Pick::Ask);
        }
        let mut coming = 0;
        for node in self.others(partition).filter(|node| !tried.others.contains(&node.id)) {
            match node.reach(partition) {
                Reach::Up(line) => {
                    let suspicious = line.is_suspect();
                    let candidate = Candidate { slot: None, node: node.clone(), line };
                    if !suspicious {
                        return Pick::Ask(candidate);
                    }
                    suspect.get_or_insert(candidate);
                }
                Reach::Soon => coming += 1,
                Reach::Down => {}
            }
            if coming == OPENED_AT_ONCE {
                break;
            }
        }
        match suspect {
            _ if coming > 0 => Pick::Soon,
            Some(candidate) => Pick::Ask(candidate),
            None => Pick::Nobody,
        }
    }

    /// The nodes that are no owners of a partition, in the order in which they stand in for owners.
    fn others(&self, partition: PartitionId) -> impl Iterator<Item = &Arc<Node>> {
        PreferenceList::of(&self.layout, partition).fallbacks.into_iter().filter_map(|id| self.node(id))
    }

    /// How many nodes may still be asked.
    pub(crate) fn untried(&self, tried: &Tried, whom: Whom) -> usize {
        let all = match whom {
            Whom::Anybody => self.nodes.len(),
            Whom::Owners => self.replicas() + tried.others.len(),
        };
        all.saturating_sub(tried.len())
    }

    /// Whether an answer shows that there is a layout this map does not know.
    pub(crate) const fn is_behind(&self, header: &Header) -> bool {
        let known = self.layout.id();
        header.layout_number != 0 && header.layout_number >= known.number() && !header.names(known)
    }
}
