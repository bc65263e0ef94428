//! The [`Detector`] adapter for Quorate's SWIM implementation.

use bytes::Bytes;
use quorate_protocol::membership::{GossipOutput, MemberIds, Membership, MembershipConfig, SyncTopic};
use quorate_protocol::types::{BootGeneration, Instant, NodeId};

use super::{Detector, DetectorOutput};

/// Quorate's SWIM failure detector, [`Membership`], adapted to the simulator's member numbers.
#[derive(Debug)]
pub struct SwimDetector(Membership);

fn node_id(number: u32) -> NodeId {
    NodeId::new(u128::from(number) << 96)
}

fn node_index(id: NodeId) -> u32 {
    u32::try_from(id.as_u128() >> 96).expect("the upper 32 bits of a node ID fit in a u32")
}

impl Detector for SwimDetector {
    const NAME: &'static str = "ours";
    type Shared = MemberIds;

    fn shared(members: u32) -> MemberIds {
        MemberIds::new((0..members).map(node_id))
    }

    fn start(roster: &MemberIds, me: u32, generation: u64, seed: [u8; 32], now: Instant) -> Self {
        Self(Membership::new(
            MembershipConfig::default(),
            node_id(me),
            BootGeneration::new(generation),
            roster.clone(),
            seed,
            now,
        ))
    }

    fn handle_datagram(&mut self, now: Instant, from: u32, bytes: &Bytes) {
        self.0.handle_datagram(now, node_id(from), bytes);
    }

    fn handle_tick(&mut self, now: Instant) {
        self.0.handle_tick(now);
    }

    fn next_deadline(&self) -> Instant {
        self.0.next_deadline()
    }

    fn drain(&mut self) -> Vec<DetectorOutput> {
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

    fn handle_link(&mut self, now: Instant, node: u32, up: bool) {
        self.0.handle_link(now, node_id(node), up);
    }

    fn table(&self) -> Bytes {
        self.0.table_record()
    }

    fn handle_table(&mut self, now: Instant, from: u32, table: &Bytes) {
        self.0.handle_table(now, node_id(from), table);
    }

    fn generation(&self, of: u32) -> Option<u64> {
        self.0.version(node_id(of)).map(|version| version.generation().as_u64())
    }
}
