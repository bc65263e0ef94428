//! Realistic encoded messages of a put and a get, for the QUIC echo benchmark.
//!
//! The sample item has been written through each of three nodes, so its version vector, context token and record have
//! their steady-state sizes.

use bytes::Bytes;
use quorate_protocol::replica::ReadError;
use quorate_protocol::types::{ActorId, Address, Expiry, Hlc, NodeId, Strictness, WallTime, WriteId};
use quorate_protocol::version::{
    CausalContext, ConflictPolicy, Dot, ItemHeader, Siblings, TokenKey, TokenKeys, Version, checksum,
};
use quorate_protocol::wire::{
    Body, GetReply, GetRequest, Kind, MergeReply, MergeRequest, PutReply, PutRequest, ReadReply, ReadRequest,
    ReadResult, StoredCopies, StoredCopy, WriteMode,
};

use super::error::BaselineError;
use super::plan::BaselineOp;

/// An encoded request and its reply, for the QUIC echo benchmark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RoundTrip {
    pub(super) request: (Kind, Bytes),
    pub(super) response: (Kind, Bytes),
}

/// Realistic payloads for benchmarking QUIC and RocksDB alone: the encoded requests, replies and on-disk form of one
/// sample item.
#[derive(Debug)]
pub(super) struct SampleMessages {
    /// The sample item as a node stores it.
    pub(super) record: Bytes,
    put: RoundTrip,
    merge: RoundTrip,
    get: RoundTrip,
    read: RoundTrip,
}

/// Number of coordinators that appear in the version vector of the benchmark's sample item.
const WRITERS: u64 = 3;

impl SampleMessages {
    /// Encodes the sample put and get messages for benchmarking an item with a value of `value_bytes` bytes.
    pub(super) fn new(value_bytes: usize) -> Result<Self, BaselineError> {
        let address = address(1)?;
        let value = incompressible_bytes(value_bytes);
        let write_id = WriteId::new(u128::MAX / 3);
        let checksum = checksum(&address, write_id, false, &value);
        let mut item = Siblings::default();
        for writer in 1..=WRITERS {
            let dot = Dot::new(ActorId::new(u64::MAX / (writer + 1)), 1000);
            let hlc = Hlc::default().tick(WallTime::from_millis(1_800_000_000_000));
            let (tombstone, expires_at, context_hash, policy_flipped) = (false, Expiry::NEVER, 0, false);
            let version = Version {
                dot,
                hlc,
                write_id,
                tombstone,
                expires_at,
                context_hash,
                policy_flipped,
                replaceable: false,
                preserved_time: None,
                checksum,
                value: value.clone(),
            };
            item.put(&CausalContext::of(&item), version, ConflictPolicy::Siblings);
        }
        let keys = TokenKeys { current: TokenKey::new(1, [7; 16]), previous: None };
        let token = CausalContext::of(&item).to_token(&address, &keys);
        let record = item.to_record();
        let version = item.versions().first().cloned().ok_or_else(|| {
            BaselineError::Read("the benchmark's test item is empty; please report this bug".to_owned())
        })?;
        Ok(Self {
            put: put(&address, &version, &token),
            merge: merge(&address, &record),
            get: get(&address, &version, &token),
            read: read(&address, &record)?,
            record,
        })
    }

    /// Returns the round trips of one operation: client to coordinator first, then coordinator to the other replicas.
    pub(super) fn round_trips(&self, operation: BaselineOp, (replicas, read_quorum): (u8, u8)) -> Vec<RoundTrip> {
        let (first, other, others) = match operation {
            BaselineOp::Put => (&self.put, &self.merge, replicas - 1),
            BaselineOp::Get => (&self.get, &self.read, read_quorum - 1),
        };
        let mut round_trips = vec![first.clone()];
        round_trips.extend((0..others).map(|_| other.clone()));
        round_trips
    }
}

/// Returns the address of the benchmark item with the given number.
pub(super) fn address(number: usize) -> Result<Address, BaselineError> {
    Ok(Address::new(Bytes::from_static(b"bench"), Bytes::from(format!("key-{number:012}")), Bytes::new())?)
}

/// Returns incompressible bytes: the high bytes of Knuth's MMIX linear congruential generator.
pub(super) fn incompressible_bytes(bytes: usize) -> Bytes {
    let mut state = 1_u64;
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let [high, ..] = state.to_be_bytes();
        high
    };
    (0..bytes).map(next).collect()
}

fn put(address: &Address, version: &Version, token: &Bytes) -> RoundTrip {
    let request = PutRequest {
        address: address.clone(),
        write_id: version.write_id,
        mode: WriteMode::Put,
        w: 0,
        strictness: Strictness::Sloppy,
        token: token.clone(),
        checksum: version.checksum,
        value: version.value.clone(),
        expires_at: version.expires_at,
        preserved_time: None,
    };
    let copy = |node| StoredCopy { node: NodeId::new(node), primary: true, fsynced: false };
    let reply = PutReply {
        dot: version.dot,
        write_id: version.write_id,
        versions: 1,
        token: token.clone(),
        stored: StoredCopies { copies: vec![copy(1), copy(2)] },
    };
    RoundTrip { request: (Kind::Put, request.to_body()), response: (Kind::PutReply, reply.to_body()) }
}

fn merge(address: &Address, record: &Bytes) -> RoundTrip {
    let request = MergeRequest { address: address.clone(), record: record.clone() };
    let reply = MergeReply { fsynced: false };
    RoundTrip { request: (Kind::Merge, request.to_body()), response: (Kind::MergeReply, reply.to_body()) }
}

fn get(address: &Address, version: &Version, token: &Bytes) -> RoundTrip {
    let request = GetRequest { address: address.clone(), r: 0, strictness: Strictness::Sloppy };
    let reply = GetReply { token: token.clone(), versions: vec![version.clone()], horizon: Hlc::ZERO };
    RoundTrip { request: (Kind::Get, request.to_body()), response: (Kind::GetReply, reply.to_body()) }
}

/// Builds a sample read request to a replica and its reply. Like a digest read, the reply has only causal metadata,
/// because the coordinator already has the values.
fn read(address: &Address, record: &Bytes) -> Result<RoundTrip, BaselineError> {
    let request = ReadRequest { address: address.clone(), dots: Vec::new() };
    let header =
        ItemHeader::extract(record).map_err(|error| BaselineError::Read(ReadError(error.to_string()).to_string()))?;
    let reply = ReadReply { result: ReadResult::Header(header), unverified: false };
    Ok(RoundTrip { request: (Kind::Read, request.to_body()), response: (Kind::ReadReply, reply.to_body()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_messages_that_carry_the_value_grow_with_it() {
        let (small, large) = (SampleMessages::new(100).unwrap(), SampleMessages::new(1100).unwrap());
        let sizes = |messages: &SampleMessages, operation| {
            let round_trips = messages.round_trips(operation, (3, 2));
            round_trips
                .iter()
                .map(|round_trip| (round_trip.request.1.len(), round_trip.response.1.len()))
                .collect::<Vec<_>>()
        };
        let grown = |operation| {
            let pairs = sizes(&small, operation).into_iter().zip(sizes(&large, operation));
            pairs.map(|(small, large)| (large.0 - small.0, large.1 - small.1)).collect::<Vec<_>>()
        };
        assert_eq!(grown(BaselineOp::Put), [(1000, 0), (1000, 0), (1000, 0)], "only the requests carry the value");
        assert_eq!(grown(BaselineOp::Get), [(0, 1000), (0, 0)], "the replica replies with only a header");
        assert_eq!(large.record.len() - small.record.len(), 1000);
        assert_eq!(small.round_trips(BaselineOp::Get, (3, 3)).len(), 3);
    }

    #[test]
    fn sample_messages_decode_as_real_requests() {
        let messages = SampleMessages::new(64).unwrap();
        let [put, merge, _] = messages.round_trips(BaselineOp::Put, (3, 2)).try_into().unwrap();
        let request = PutRequest::decode(put.request.1).unwrap();
        assert_eq!(request.value.len(), 64);
        let merge = MergeRequest::decode(merge.request.1).unwrap();
        let item = Siblings::decode(&merge.record).unwrap();
        assert_eq!((item.versions().len(), item.vector().len()), (1, 2), "one version, and the two that it replaced");
    }
}
