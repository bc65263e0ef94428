//! The adapter between Quorate's SWIM implementation and the simulated network.

use bytes::Bytes;
use quorate_protocol::membership::{GossipOutput, MemberIds, MemberState, Membership, MembershipConfig, SyncTopic};
use quorate_protocol::types::{BootGeneration, Instant, NodeId};

/// An I/O request or a member state change emitted by a failure detector. Members are numbered from 0.
pub(super) enum DetectorOutput {
    /// A request to send a datagram to another member.
    Send { to: u32, bytes: Bytes },
    /// A change in the detector's verdict on a member.
    Changed { node: u32, state: MemberState },
    /// A request to fetch another member's membership table over a stream.
    Fetch { from: u32 },
}

/// Quorate's SWIM failure detector, [`Membership`], adapted to the simulator's member numbers.
pub(super) struct SwimDetector(Membership);

fn node_id(number: u32) -> NodeId {
    NodeId::new(u128::from(number) << 96)
}

fn node_index(id: NodeId) -> u32 {
    u32::try_from(id.as_u128() >> 96).expect("the upper 32 bits of a node ID fit in a u32")
}

impl SwimDetector {
    pub(super) fn roster(members: u32) -> MemberIds {
        MemberIds::new((0..members).map(node_id))
    }

    pub(super) fn start(roster: &MemberIds, me: u32, generation: u64, seed: [u8; 32], now: Instant) -> Self {
        Self(Membership::new(
            MembershipConfig::default(),
            node_id(me),
            BootGeneration::new(generation),
            roster.clone(),
            seed,
            now,
        ))
    }

    pub(super) fn handle_datagram(&mut self, now: Instant, from: u32, bytes: &Bytes) {
        self.0.handle_datagram(now, node_id(from), bytes);
    }

    pub(super) fn handle_tick(&mut self, now: Instant) {
        self.0.handle_tick(now);
    }

    pub(super) fn next_deadline(&self) -> Instant {
        self.0.next_deadline()
    }

    pub(super) fn drain(&mut self) -> Vec<DetectorOutput> {
        let convert = |output| match output {
            GossipOutput::Send { to, bytes } => Some(DetectorOutput::Send { to: node_index(to), bytes }),
            GossipOutput::Changed { node, state } => Some(DetectorOutput::Changed { node: node_index(node), state }),
            GossipOutput::Fetch { from, topic: SyncTopic::Table } => {
                Some(DetectorOutput::Fetch { from: node_index(from) })
            }
            GossipOutput::Fetch { topic: SyncTopic::Roster | SyncTopic::Layout, .. } => None,
        };
        self.0.drain().filter_map(convert).collect()
    }

    pub(super) fn handle_link(&mut self, now: Instant, node: u32, up: bool) {
        self.0.handle_link(now, node_id(node), up);
    }

    pub(super) fn table(&self) -> Bytes {
        self.0.table_record()
    }

    pub(super) fn handle_table(&mut self, now: Instant, from: u32, table: &Bytes) {
        self.0.handle_table(now, node_id(from), table);
    }

    pub(super) fn generation(&self, of: u32) -> Option<u64> {
        self.0.version(node_id(of)).map(|version| version.generation().as_u64())
    }
}
