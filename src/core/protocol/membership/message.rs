//! The encoding of gossip datagrams and of the member table. All integers are big-endian.
//!
//! ```text
//!   datagram: format u8 = 1 | kind u8 | sequence u32 | generation u64 | incarnation u32
//!             | roster u64 | layout u64 | table u64 | subject u128 (PingReq only) | update*
//!   update:   state u8 | node u128 | generation u64 | incarnation u32 | accuser u128 (suspects only)
//!   table:    format u8 = 1 | members u32 | (state u8 | node u128 | generation u64 | incarnation u32)*
//! ```
//!
//! The header's generation and incarnation are the sender's version, so every message is also an update about its
//! sender. The sender's identity comes from the connection's certificate, never from the datagram.

use bytes::{Buf, BufMut};

use super::table::{MemberState, MemberTable, MemberVersion};
use super::{DATAGRAM_BYTES_MAX, MEMBERS_MAX};
use crate::types::{BootGeneration, NodeId};

const FORMAT: u8 = 1;

/// Maximum size in bytes of a gossip datagram's header, including the target node ID of an indirect probe request.
const HEADER_BYTES_MAX: usize = 58;
/// Maximum size in bytes of one encoded gossip update. The largest update is one that reports a member as suspect.
const UPDATE_BYTES_MAX: usize = 45;
const _: () = assert!(HEADER_BYTES_MAX + 2 * UPDATE_BYTES_MAX <= DATAGRAM_BYTES_MAX);

/// Maximum size in bytes of an encoded member table.
pub const RECORD_BYTES_MAX: usize = 5 + MEMBERS_MAX * 29;

/// The type of a gossip datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageKind {
    /// A direct probe, which requests an `Ack`.
    Ping,
    /// The reply to the `Ping` with the same sequence number.
    Ack,
    /// A request to ping the given node on the sender's behalf.
    PingReq(NodeId),
    /// The reply to an indirect probe request, reporting that the probed node responded.
    IndirectAck,
    /// The reply to an indirect probe request, reporting that the probed node has not responded in time. It shows that
    /// the relaying member is reachable.
    Nack,
    /// A message that only carries member updates.
    Gossip,
    /// A request to compare digests of the cluster state. The recipient replies if its digests differ from the
    /// sender's.
    Compare,
}

/// The hashes that every gossip datagram carries so that nodes can detect differences in their member lists, partition
/// layouts and member states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct GossipDigests {
    pub(super) roster: u64,
    pub(super) layout: u64,
    pub(super) table: u64,
}

/// A gossiped claim that a member is alive, suspect or unreachable at a given version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemberUpdate {
    pub(super) node: NodeId,
    pub(super) version: MemberVersion,
    pub(super) state: MemberState,
    /// The member that suspects `node` after failing to probe it. This field is sent only if `node` is suspect;
    /// otherwise the decoder sets it to `node`.
    pub(super) accuser: NodeId,
}

/// A decoded gossip datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GossipMessage {
    pub(super) kind: MessageKind,
    pub(super) sequence: u32,
    pub(super) version: MemberVersion,
    pub(super) digests: GossipDigests,
    pub(super) updates: Vec<MemberUpdate>,
}

impl MemberUpdate {
    const fn len(&self) -> usize {
        match self.state {
            MemberState::Suspect => UPDATE_BYTES_MAX,
            MemberState::Alive | MemberState::Unreachable => 29,
        }
    }
}

/// An encoder that fills one gossip datagram with member updates, up to the size limit.
#[derive(Debug)]
pub(super) struct DatagramBuilder(Vec<u8>);

impl DatagramBuilder {
    pub(super) fn new(kind: MessageKind, sequence: u32, version: MemberVersion, digests: GossipDigests) -> Self {
        let mut out = Vec::with_capacity(128);
        out.put_u8(FORMAT);
        out.put_u8(match kind {
            MessageKind::Ping => 1,
            MessageKind::Ack => 2,
            MessageKind::PingReq(_) => 3,
            MessageKind::IndirectAck => 4,
            MessageKind::Nack => 5,
            MessageKind::Gossip => 6,
            MessageKind::Compare => 7,
        });
        out.put_u32(sequence);
        out.put_u64(version.generation().as_u64());
        out.put_u32(version.incarnation());
        out.put_u64(digests.roster);
        out.put_u64(digests.layout);
        out.put_u64(digests.table);
        if let MessageKind::PingReq(subject) = kind {
            out.put_u128(subject.as_u128());
        }
        Self(out)
    }

    /// Appends `update`, or returns `false` if it does not fit.
    pub(super) fn add(&mut self, update: &MemberUpdate) -> bool {
        let fits = self.0.len() + update.len() <= DATAGRAM_BYTES_MAX;
        if fits {
            put_member(&mut self.0, update.node, update.version, update.state);
            if update.state == MemberState::Suspect {
                self.0.put_u128(update.accuser.as_u128());
            }
        }
        fits
    }

    pub(super) fn finish(self) -> Vec<u8> {
        assert!(self.0.len() <= DATAGRAM_BYTES_MAX, "datagram exceeds DATAGRAM_BYTES_MAX");
        self.0
    }
}

impl GossipMessage {
    /// Decodes a datagram, or returns `None` if any part of it is malformed.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        if bytes.len() > DATAGRAM_BYTES_MAX || rest.try_get_u8().ok()? != FORMAT {
            return None;
        }
        let code = rest.try_get_u8().ok()?;
        let sequence = rest.try_get_u32().ok()?;
        let version = get_version(&mut rest)?;
        let digests = GossipDigests {
            roster: rest.try_get_u64().ok()?,
            layout: rest.try_get_u64().ok()?,
            table: rest.try_get_u64().ok()?,
        };
        let kind = match code {
            1 => MessageKind::Ping,
            2 => MessageKind::Ack,
            3 => MessageKind::PingReq(NodeId::new(rest.try_get_u128().ok()?)),
            4 => MessageKind::IndirectAck,
            5 => MessageKind::Nack,
            6 => MessageKind::Gossip,
            7 => MessageKind::Compare,
            _ => return None,
        };
        let mut updates = Vec::new();
        while !rest.is_empty() {
            let (node, version, state) = get_member(&mut rest)?;
            let accuser = match state {
                MemberState::Suspect => NodeId::new(rest.try_get_u128().ok()?),
                MemberState::Alive | MemberState::Unreachable => node,
            };
            updates.push(MemberUpdate { node, version, state, accuser });
        }
        Some(Self { kind, sequence, version, digests, updates })
    }
}

/// Encodes the complete member table.
pub(super) fn to_record(table: &MemberTable) -> Vec<u8> {
    let mut out = Vec::with_capacity(5 + table.len() * 29);
    out.put_u8(FORMAT);
    out.put_u32(u32::try_from(table.len()).expect("a roster has at most MEMBERS_MAX members"));
    for (id, version, state) in table.iter() {
        put_member(&mut out, id, version, state);
    }
    out
}

/// Decodes a member table, or returns `None` if any part of it is malformed.
pub(super) fn from_record(record: &[u8]) -> Option<Vec<(NodeId, MemberVersion, MemberState)>> {
    let mut rest = record;
    if record.len() > RECORD_BYTES_MAX || rest.try_get_u8().ok()? != FORMAT {
        return None;
    }
    let members = usize::try_from(rest.try_get_u32().ok()?).ok()?;
    // Validate the count before allocating.
    if members.checked_mul(29)? != rest.len() {
        return None;
    }
    (0..members).map(|_| get_member(&mut rest)).collect()
}

fn put_member(out: &mut Vec<u8>, id: NodeId, version: MemberVersion, state: MemberState) {
    out.put_u8(match state {
        MemberState::Alive => 0,
        MemberState::Suspect => 1,
        MemberState::Unreachable => 2,
    });
    out.put_u128(id.as_u128());
    out.put_u64(version.generation().as_u64());
    out.put_u32(version.incarnation());
}

fn get_member(rest: &mut &[u8]) -> Option<(NodeId, MemberVersion, MemberState)> {
    let state = match rest.try_get_u8().ok()? {
        0 => MemberState::Alive,
        1 => MemberState::Suspect,
        2 => MemberState::Unreachable,
        _ => return None,
    };
    Some((NodeId::new(rest.try_get_u128().ok()?), get_version(rest)?, state))
}

fn get_version(rest: &mut &[u8]) -> Option<MemberVersion> {
    let generation = BootGeneration::new(rest.try_get_u64().ok()?);
    Some(MemberVersion::new(generation, rest.try_get_u32().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes_pin_the_datagram() {
        let node = NodeId::new(9);
        let version = MemberVersion::new(BootGeneration::new(4), 5);
        let digests = GossipDigests { roster: 6, layout: 7, table: 8 };
        let mut datagram = DatagramBuilder::new(MessageKind::PingReq(node), 2, version, digests);
        datagram.add(&MemberUpdate { node, version, state: MemberState::Suspect, accuser: NodeId::new(10) });
        let hex = datagram.finish().iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        let expected = concat!(
            "010300000002000000000000000400000005000000000000000600000000000000070000000000000008",
            "00000000000000000000000000000009",
            "01000000000000000000000000000000090000000000000004000000050000000000000000000000000000000a"
        );
        assert_eq!(hex, expected);
    }
}
