//! The target for frames, messages, cluster metadata and the records of a data directory.
//!
//! Every decoder gets the whole input, so messages with a common part share their corpus.

use std::hint::black_box;

use bytes::Bytes;
use quorate_protocol::access::{AccessPolicy, Principal, QuotaStatus, QuotaSubject, Quotas, ResourcePattern};
use quorate_protocol::formats::FormatPhase;
use quorate_protocol::membership::{MemberIds, Membership, MembershipConfig};
use quorate_protocol::merkle::{MerkleTree, PartitionUsage};
use quorate_protocol::purge::PurgeGossip;
use quorate_protocol::register::Revision;
use quorate_protocol::replica::{
    DigestCodec, DigestKey, DueIndex, ItemKey, KeysCursor, RecentWrites, RecentWritesLogs, decode_verified,
};
use quorate_protocol::ring::{ClusterMetadata, Layout, MemberRegistry, ReplicaConfig, Tables};
use quorate_protocol::types::{Address, BootGeneration, HostPort, Instant, NodeId, PartitionId, WallTime};
use quorate_protocol::version::{
    CausalContext, ItemHeader, Siblings, SingleValue, TokenKey, TokenKeys, has_no_live_value,
};
use quorate_protocol::wire::{self, Body as _, FrameDecoder, decode_control, encode_control};
use serde::Serialize;
use serde::de::DeserializeOwned;
use siphasher::sip128::SipHasher24;
use xxhash_rust::xxh3::xxh3_64;

/// The size limit of a frame, which is that of a control connection.
const FRAME_BYTES_MAX: usize = 4 << 20;
/// The most partitions for which a layout is computed. The planner is too slow for the largest valid count.
const PLANNED_PARTITIONS_MAX: u64 = 16;
const TOKEN_SECRET: [u8; 16] = [3; 16];
const NOW: WallTime = WallTime::from_millis(1 << 20);

pub(crate) fn decode(input: &Bytes) {
    decode_frames(input);
    black_box(wire::decode_any(input));
    decode_messages(input);
    decode_control_messages(input);
    decode_metadata(input);
    decode_gossip(input);
    decode_item(input);
    decode_storage_rows(input);
    decode_token(input);
    if let Ok(text) = str::from_utf8(input) {
        black_box((text.parse::<wire::Cursor>().ok(), text.parse::<KeysCursor>().ok(), text.parse::<Revision>().ok()));
        black_box((text.parse::<Principal>().ok(), text.parse::<ResourcePattern>().ok()));
        black_box((text.parse::<QuotaSubject>().ok(), text.parse::<HostPort>().ok()));
        black_box(CausalContext::token_from_text(text).ok());
    }
}

/// Checks that the frames of a stream do not depend on the sizes of the reads.
fn decode_frames(input: &Bytes) {
    let frames = |read_bytes| {
        let mut decoder = FrameDecoder::new(FRAME_BYTES_MAX);
        let mut frames = Vec::new();
        for read in input.chunks(read_bytes) {
            decoder.extend(read);
            loop {
                match decoder.next_frame() {
                    Ok(Some(frame)) => frames.push(frame.to_bytes()),
                    Ok(None) => break,
                    Err(_) => return frames,
                }
            }
        }
        frames
    };
    assert_eq!(frames(29), frames(usize::MAX));
}

fn decode_messages(input: &Bytes) {
    macro_rules! assert_round_trips {
        ($($message:ident)*) => {$(
            if let Ok(message) = wire::$message::decode(input.clone()) {
                assert_eq!(wire::$message::decode(message.to_body()), Ok(message));
            }
        )*};
    }
    // `decode_any` covers the others. `InspectReply` is not stable, because its encoder shortens the reason.
    assert_round_trips! {
        GetRequest GetReply PutRequest PutReply UpdateRequest UpdateReply ScanRequest ScanReply UsageRequest
        InspectRequest RangeRequest RangeDigestRequest RangeDigestReply PeekRequest PrepareRequest Vote WaitRequest
        ReadRequest ReadReply PreReadRequest MergeRequest MergeReplies HintRequest CompareRequest CompareReply
        DiffRequest DiffReply KeysReply BulkRepair PageRequest PageReply ReplicaConfigRequest ReplicaConfigReply
        WitnessRequest WitnessReply OfferRequest
    }
}

fn decode_control_messages(input: &[u8]) {
    fn assert_round_trip<T: Serialize + DeserializeOwned>(input: &[u8]) {
        let Ok(message) = decode_control::<T>(input, "message") else { return };
        let encoded = encode_control(&message);
        let decoded = decode_control::<T>(&encoded, "message").expect("an encoding decodes");
        assert_eq!(encode_control(&decoded), encoded, "{}", std::any::type_name::<T>());
    }
    macro_rules! assert_round_trips {
        ($($message:ty),*) => { $(assert_round_trip::<$message>(input);)* };
    }
    assert_round_trips! {
        wire::ClusterSpec, wire::CompactRequest, wire::CompactionProgress, wire::EpochCheck, wire::EpochCheckReply,
        wire::Failure, wire::NodeDetails, wire::NodeMoves, wire::NodeState, wire::NodeStatsReply, wire::ReachRequest,
        wire::RecordBackupRequest, wire::RejoinReply, wire::RekeyRequest, wire::TableAdminCheck, wire::TableChange,
        wire::ViewReply, FormatPhase, PurgeGossip, Quotas, Vec<QuotaStatus>, wire::TraceQuery, Vec<wire::RemoteSpan>,
        Vec<wire::RequestTrace>, wire::TableListing, wire::CreateRequest, wire::JoinRequest, wire::LayoutChange
    }
}

fn decode_metadata(input: &[u8]) {
    macro_rules! assert_round_trips {
        ($($record:ident)*) => {$(
            if let Ok(decoded) = $record::from_record(input) {
                let record = decoded.to_record();
                let decoded = $record::from_record(&record).expect("an encoding decodes");
                assert_eq!(decoded.to_record(), record, stringify!($record));
            }
        )*};
    }
    assert_round_trips!(ClusterMetadata MemberRegistry Layout AccessPolicy Tables ReplicaConfig);
    if let Ok(wire::ViewWithLayout { view, layout, .. }) = decode_control(input, "view")
        && u64::from(view.parameters.partitions) <= PLANNED_PARTITIONS_MAX
    {
        drop(Layout::resolve(view.layout, &layout, &view.roster, view.parameters));
    }
}

/// Passes the input to a failure detector, whose decoders are private.
fn decode_gossip(input: &Bytes) {
    let now = Instant::default();
    let members = MemberIds::new((1..4).map(NodeId::new));
    let config = MembershipConfig::default();
    let mut membership = Membership::new(config, NodeId::new(1), BootGeneration::new(1), members, [1; 32], now);
    membership.handle_datagram(now, NodeId::new(2), input);
    membership.handle_table(now, NodeId::new(2), input);
}

fn address() -> Address {
    Address::new("t".into(), Bytes::from_static(b"key\0\xff"), "s\0".into()).expect("the address is valid")
}

/// Decodes an item record, which includes the state of a register, after correcting the checksum of its header.
fn decode_item(input: &[u8]) {
    let mut record = input.to_vec();
    if let Some(([_, a, b, c, d, checksum @ ..], rest)) = record.split_first_chunk_mut::<13>()
        && let Some(header) = rest.get(..u32::from_be_bytes([*a, *b, *c, *d]) as usize)
    {
        *checksum = xxh3_64(header).to_be_bytes();
    }
    let record = Bytes::from(record);
    black_box((
        has_no_live_value(&record, NOW),
        SingleValue::parse(&record).map(|single| single.context_entries().count()),
    ));
    black_box((ItemHeader::decode(&record).is_ok(), ItemHeader::value_lengths(&record).is_ok()));
    let Ok(item) = Siblings::decode(&record) else { return };
    assert_eq!(item.to_record(), record, "an accepted record is canonical");
    let header = ItemHeader::extract(&record).and_then(|header| ItemHeader::decode(&header));
    assert_eq!(header.expect("a valid record has a valid header").item().versions().len(), item.versions().len());
    black_box((item.visible(NOW), decode_verified(&address(), &record).is_ok()));
}

fn decode_storage_rows(input: &Bytes) {
    if let Some(key) = ItemKey::from_bytes(input.clone()) {
        assert!(key.parts().is_some());
    }
    black_box((ItemKey::from_hint_row(input.clone()), DueIndex::parse_row(input), PartitionUsage::from_record(input)));
    black_box(DigestKey::parse(input).map(|key| DigestCodec::default().decode(key, key.suffix)));

    let log = [(1, input.clone())];
    drop(RecentWritesLogs::new(1024).load(PartitionId::new(0), &log));
    black_box(RecentWrites::deltas_after(&log, 0));
    let checkpoint = [input, &xxh3_64(input).to_be_bytes()[..]].concat();
    if let Some((tree, metadata)) = MerkleTree::from_record(&checkpoint) {
        assert_eq!(tree.to_record(metadata), Some(checkpoint.into()), "an accepted checkpoint is canonical");
    }
    black_box(MerkleTree::new().replay(input));
}

/// Decodes a context token after appending a valid MAC.
fn decode_token(input: &[u8]) {
    let keys = TokenKeys { current: TokenKey::new(1, TOKEN_SECRET), previous: None };
    let mac = SipHasher24::new_with_key(&TOKEN_SECRET).hash(input).as_u128();
    if let Ok(context) = CausalContext::from_token(&[input, &mac.to_be_bytes()].concat(), &address(), &keys) {
        assert_eq!(CausalContext::from_token(&context.to_token(&address(), &keys), &address(), &keys), Ok(context));
    }
}
