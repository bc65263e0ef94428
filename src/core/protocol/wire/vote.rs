//! The Paxos messages between the coordinator of a linearizable item and its other owners.
//!
//! ```text
//!   proposal id  ballot u128 | counter u64
//!   Peek         address | proposal id
//!   Prepare      address | ballot u128 | proposal id
//!   Accept       address | record, as in a Merge
//!   Vote         state u8 (0 refused, 1 granted, 2 granted with proposer) | promised ballot u128
//!                | proposer u64, in state 2 | optional record
//! ```

use bytes::Bytes;

use super::codec::Reader;
use super::{Body, Sink, WireError};
use crate::register::{Ballot, ProposalId};
use crate::types::{ActorId, Address};

/// A request to confirm, without writing, that an owner's copy is at rest on the coordinator's proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeekRequest {
    /// The address of the item.
    pub address: Address,
    /// The proposal in the coordinator's copy.
    pub known: ProposalId,
}

/// A request to promise a ballot (Paxos phase 1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrepareRequest {
    /// The address of the item.
    pub address: Address,
    /// The ballot to promise.
    pub ballot: Ballot,
    /// The proposal in the coordinator's copy. The owner returns its record only if that has a higher one.
    pub known: ProposalId,
}

/// An owner's reply to a `Peek`, a `Prepare` or an `Accept`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vote {
    /// Whether the owner counts toward the quorum. If so, it has fsynced its copy.
    pub granted: bool,
    /// The highest ballot that the owner had promised before the request.
    pub promised: Ballot,
    /// The owner's record, if it granted a `Prepare` and has a higher proposal than the coordinator. Otherwise empty.
    pub record: Bytes,
    /// The owner's current proposer ID for the partition, if it granted a `Peek`.
    pub proposer: Option<ActorId>,
}

impl Body for ProposalId {
    fn encode(&self, out: &mut impl Sink) {
        out.put_u128(self.ballot.to_bits());
        out.put_u64(self.counter);
    }
}

fn ballot(reader: &mut Reader) -> Result<Ballot, WireError> {
    reader.u128("ballot").map(Ballot::from_bits)
}

fn proposal_id(reader: &mut Reader) -> Result<ProposalId, WireError> {
    Ok(ProposalId { ballot: ballot(reader)?, counter: reader.u64("proposal counter")? })
}

impl Body for PeekRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        self.known.encode(out);
    }
}

impl PeekRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| Ok(Self { address: reader.address()?, known: proposal_id(reader)? }))
    }
}

impl Body for PrepareRequest {
    fn encode(&self, out: &mut impl Sink) {
        self.address.encode(out);
        out.put_u128(self.ballot.to_bits());
        self.known.encode(out);
    }
}

impl PrepareRequest {
    /// Decodes the message from a frame body. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        Reader::read_all(body, |reader| {
            Ok(Self { address: reader.address()?, ballot: ballot(reader)?, known: proposal_id(reader)? })
        })
    }
}

impl Body for Vote {
    fn encode(&self, out: &mut impl Sink) {
        let proposer = if self.granted { self.proposer } else { None };
        out.put_u8(u8::from(self.granted) + u8::from(proposer.is_some()));
        out.put_u128(self.promised.to_bits());
        if let Some(proposer) = proposer {
            out.put_u64(proposer.as_u64());
        }
        out.put_slice(&self.record);
    }
}

impl Vote {
    /// Decodes the message from a frame body, leaving the item record encoded. Fails if the body is malformed.
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let state = reader.u8("vote")?;
        if state > 2 {
            return Err(WireError::Field { what: "vote", found: state.into() });
        }
        let promised = ballot(&mut reader)?;
        let proposer = (state == 2).then(|| reader.u64("proposer").map(ActorId::new)).transpose()?;
        Ok(Self { granted: state > 0, promised, record: reader.rest(), proposer })
    }
}
