//! Property tests: no input crashes the failure detector, and datagrams round-trip.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::{at, id, new_membership};
use crate::membership::message::{DatagramBuilder, GossipDigests, GossipMessage, MemberUpdate, MessageKind};
use crate::membership::{DATAGRAM_BYTES_MAX, MemberState, MemberVersion};
use crate::types::BootGeneration;

fn any_version() -> impl Strategy<Value = MemberVersion> {
    (any::<u64>(), any::<u32>()).prop_map(|(g, i)| MemberVersion::new(BootGeneration::new(g), i))
}

fn any_update() -> impl Strategy<Value = MemberUpdate> {
    let state = prop_oneof![Just(MemberState::Alive), Just(MemberState::Suspect), Just(MemberState::Unreachable)];
    (0_u64..8, any_version(), state, 0_u64..8).prop_map(|(node, version, state, accuser)| {
        let accuser = if state == MemberState::Suspect { accuser } else { node };
        MemberUpdate { node: id(node), version, state, accuser: id(accuser) }
    })
}

fn any_kind() -> impl Strategy<Value = MessageKind> {
    prop_oneof![
        Just(MessageKind::Ping),
        Just(MessageKind::Ack),
        (0_u64..8).prop_map(|node| MessageKind::PingReq(id(node))),
        Just(MessageKind::IndirectAck),
        Just(MessageKind::Nack),
        Just(MessageKind::Gossip),
        Just(MessageKind::Compare),
    ]
}

proptest! {
    #[test]
    fn datagram_round_trips(
        kind in any_kind(), sequence: u32, version in any_version(), digests: (u64, u64, u64),
        updates in vec(any_update(), 0..40)
    ) {
        let digests = GossipDigests { roster: digests.0, layout: digests.1, table: digests.2 };
        let mut builder = DatagramBuilder::new(kind, sequence, version, digests);
        let updates: Vec<_> = updates.into_iter().take_while(|updates| builder.add(updates)).collect();
        let bytes = builder.finish();
        prop_assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
        prop_assert_eq!(
            GossipMessage::decode(&bytes), Some(GossipMessage { kind, sequence, version, digests, updates })
        );
    }

    #[test]
    fn truncated_or_oversized_datagram_is_rejected_or_loses_updates(
        version in any_version(), updates in vec(any_update(), 1..4), cut: u16
    ) {
        let mut builder = DatagramBuilder::new(MessageKind::Ping, 1, version, GossipDigests::default());
        for updates in &updates {
            prop_assert!(builder.add(updates));
        }
        let bytes = builder.finish();
        let cut = usize::from(cut) % bytes.len();
        if let Some(read) = GossipMessage::decode(&bytes[..cut]) {
            prop_assert!(read.updates.len() < updates.len());
        }
        let mut long = bytes.clone();
        long.resize(DATAGRAM_BYTES_MAX + 1, 0);
        prop_assert_eq!(GossipMessage::decode(&long), None);
    }

    #[test]
    fn random_bytes_cause_no_panic_or_growth(
        inputs in vec((0_u64..8, vec(any::<u8>(), 0..200), 0_u8..4), 1..60),
    ) {
        let mut membership = new_membership(0, 8, at(0));
        for (from, mut bytes, shape) in inputs {
            // Give half of the inputs a plausible format and kind.
            if shape > 1 && bytes.len() > 2 {
                bytes[0] = 1;
                bytes[1] = 1 + bytes[1] % 8;
            }
            let bytes = Bytes::from(bytes);
            let now = membership.next_deadline();
            membership.handle_datagram(now, id(from), &bytes);
            membership.handle_table(now, id(from), &bytes);
            membership.handle_tick(now);
            prop_assert!(membership.drain().count() < 64);
            prop_assert_eq!(membership.members().count(), 8);
        }
    }

    #[test]
    fn valid_updates_keep_the_gauges_consistent(
        inputs in vec((1_u64..8, any_kind(), 0_u32..6, any_version(), vec(any_update(), 0..6)), 1..60)
    ) {
        let mut membership = new_membership(0, 8, at(0));
        for (from, kind, sequence, version, updates) in inputs {
            let mut builder = DatagramBuilder::new(kind, sequence, version, GossipDigests::default());
            for updates in &updates {
                builder.add(updates);
            }
            let before = membership.version(id(from));
            membership.handle_datagram(membership.next_deadline(), id(from), &builder.finish().into());
            membership.handle_tick(membership.next_deadline());
            // A member's version never decreases, and this node refutes every accusation.
            prop_assert!(membership.version(id(from)) >= before);
            prop_assert_eq!(membership.state(id(0)), Some(MemberState::Alive));
            let counted = membership.counters();
            let count_in = |state| membership.members().filter(|(_, known)| *known == state).count() as u64;
            prop_assert_eq!(counted.suspected_now, count_in(MemberState::Suspect));
            prop_assert_eq!(counted.unreachable_now, count_in(MemberState::Unreachable));
            prop_assert!(counted.broadcasts_now <= 8);
        }
    }
}
