//! Messages with which a coordinator asks a second node whether owners are unusable, before it counts a fallback.
//!
//! ```text
//!   Witness       partition u16 | count u16 | node u128 per owner
//!   WitnessReply  count u16 | node u128 per owner that the witness cannot use
//!   Probe         empty; the reply is a Pong
//! ```

use bytes::Bytes;

use super::WireError;
use super::body::{Body, Sink};
use super::codec::Reader;
use crate::types::{NodeId, PartitionId};

const NODE_ID_BYTES: usize = 16;

/// A coordinator's request that a witness probe the owners that are missing from a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessRequest {
    /// The partition of the request, which selects the shards that are probed.
    pub partition: PartitionId,
    /// The missing owners.
    pub owners: Vec<NodeId>,
}

/// The reply to a [`WitnessRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessReply {
    /// The owners of the request that are down or hung for the witness.
    pub unusable: Vec<NodeId>,
}

impl Body for WitnessRequest {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u16(self.partition.as_u16());
        encode_nodes(&self.owners, out);
    }
}

impl WitnessRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { partition: reader.partition()?, owners: decode_nodes(reader)? }))
    }
}

impl Body for WitnessReply {
    fn encode(&self, out: &mut impl Sink) {
        encode_nodes(&self.unusable, out);
    }
}

impl WitnessReply {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { unusable: decode_nodes(reader)? }))
    }
}

fn encode_nodes(nodes: &[NodeId], out: &mut impl Sink) {
    out.put_u16(u16::try_from(nodes.len()).expect("a partition has few owners"));
    for node in nodes {
        out.put_u128(node.as_u128());
    }
}

fn decode_nodes(reader: &mut Reader) -> Result<Vec<NodeId>, WireError> {
    reader.list(NODE_ID_BYTES, "owners", |reader| reader.u128("owner").map(NodeId::new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witness_messages_are_pinned() {
        let nodes = vec![NodeId::new(4), NodeId::new(5)];
        let list = [&[0, 2][..], &4_u128.to_be_bytes(), &5_u128.to_be_bytes()].concat();
        let request = WitnessRequest { partition: PartitionId::new(3), owners: nodes.clone() };
        assert_eq!(request.to_body(), [&[0, 3][..], &list].concat());
        assert_eq!(WitnessRequest::decode(request.to_body()).unwrap(), request);
        let reply = WitnessReply { unusable: nodes };
        assert_eq!(reply.to_body(), list);
        assert_eq!(WitnessReply::decode(reply.to_body()).unwrap(), reply);
    }
}
