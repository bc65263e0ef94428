//! Round-trip and robustness tests of the wire codecs.

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::ring::{Layout, LayoutId, RingParameters, Roster};
use crate::types::alignment::is_aligned;
use crate::types::{ActorId, Address, ClusterId, Consistency, Expiry, Hlc, NodeId, PartitionId, Strictness, WriteId};
use crate::version::{Dot, RequestFingerprint, Siblings, Version, VersionVector, WriteOrigin};

fn any_bytes(range: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), range).prop_map(Bytes::from)
}

fn any_address() -> impl Strategy<Value = Address> {
    ("[a-z0-9._-]{1,64}", any_bytes(1..1025), any_bytes(0..1025))
        .prop_map(|(table, key, sort)| Address::new(Bytes::from(table), key, sort).unwrap())
}

fn any_strictness() -> impl Strategy<Value = Strictness> {
    prop_oneof![Just(Strictness::Strict), Just(Strictness::Sloppy)]
}

fn any_dot() -> impl Strategy<Value = Dot> {
    any::<(u64, u64)>().prop_map(|(actor, counter)| Dot::new(ActorId::new(actor), counter))
}

/// Derives an expiry from random bits, which is "never" half of the time.
fn any_expiry(bits: u64) -> Expiry {
    Expiry::from_millis(if bits.is_multiple_of(2) { bits >> 16 } else { 0 }).unwrap()
}

fn any_put() -> impl Strategy<Value = PutRequest> {
    (
        any_address(),
        any::<u128>(),
        0..5,
        any::<u8>(),
        any_strictness(),
        any_bytes(0..100),
        any::<u64>(),
        any_bytes(0..500),
    )
        .prop_map(|(address, write_id, mode, w, strictness, token, checksum, value)| {
            let modes =
                [WriteMode::Put, WriteMode::Delete, WriteMode::DeleteCurrent, WriteMode::Replace, WriteMode::Patch];
            let mode = modes[usize::try_from(mode).unwrap()];
            let value = if mode.is_delete() { Bytes::new() } else { value };
            let expires_at = if mode.is_delete() { Expiry::NEVER } else { any_expiry(checksum) };
            let write_id = WriteId::new(write_id);
            PutRequest {
                address,
                write_id,
                mode,
                consistency: Consistency { required: w, strictness },
                token,
                checksum,
                value,
                expires_at,
                preserved_time: None,
                keeps_expiry: false,
                changes_hash: (mode == WriteMode::Patch && w % 2 == 0).then_some(!checksum),
            }
        })
}

fn any_get_reply() -> impl Strategy<Value = GetReply> {
    let version = (any_dot(), any::<u64>(), any::<u128>(), any::<u64>(), any_bytes(0..200));
    let version = version.prop_map(|(dot, hlc, write_id, checksum, value)| {
        let mut version =
            Version::new(dot, Hlc::from_bits(hlc), WriteOrigin::new(WriteId::new(write_id), checksum), value);
        version.lifetime.expires_at = any_expiry(checksum);
        version.origin.preserved_time = (hlc % 3 == 1).then_some(Hlc::from_bits(hlc));
        version
    });
    (any_bytes(0..100), prop::collection::vec(version, 0..5)).prop_map(|(token, versions)| GetReply {
        token,
        versions,
        horizon: Hlc::from_bits(7),
    })
}

fn any_put_reply() -> impl Strategy<Value = PutReply> {
    let copy = any::<(u128, bool, bool)>();
    let copies = prop::collection::vec(copy, 0..5);
    (any_dot(), any::<u128>(), any::<u16>(), any_bytes(0..100), copies).prop_map(
        |(dot, write_id, versions, token, copies)| {
            let copy = |(node, primary, fsynced)| StoredCopy { node: NodeId::new(node), primary, fsynced };
            let stored = StoredCopies { copies: copies.into_iter().map(copy).collect() };
            PutReply { dot, write_id: WriteId::new(write_id), versions, token, stored }
        },
    )
}

proptest! {
    #[test]
    fn requests_and_replies_round_trip(
        put in any_put(), get_address in any_address(), r in any::<u8>(), strictness in any_strictness(),
        reply in any_get_reply(), put_reply in any_put_reply(), after in any_bytes(0..300),
        keys in prop::collection::vec(any_bytes(0..50), 0..9), record in any_bytes(0..99), unverified in any::<bool>(),
    ) {
        prop_assert_eq!(PutRequest::decode(put.to_body()).unwrap(), put.clone());
        let consistency = Consistency { required: r, strictness };
        let get = GetRequest { address: get_address.clone(), consistency };
        prop_assert_eq!(GetRequest::decode(get.to_body()).unwrap(), get);
        prop_assert_eq!(GetReply::decode(reply.to_body()).unwrap(), reply.clone());
        prop_assert_eq!(PutReply::decode(put_reply.to_body()).unwrap(), put_reply);
        let (partition, table) = (PartitionId::new(9), Bytes::from_static(b"t"));
        let scan = ScanRequest { partition, limit: 7, table, after, use_quorum: r % 2 == 0 };
        prop_assert_eq!(ScanRequest::decode(scan.to_body()).unwrap(), scan.clone());
        let (hash, live) = ((r % 3 > 0).then_some(9), r % 2 == 0);
        let item = |key: &Bytes| ScannedItem { key: key.clone(), hash, bytes: 7, live };
        let scanned = ScanReply { more: true, items: keys.iter().map(item).collect() };
        prop_assert_eq!(ScanReply::decode(scanned.to_body()).unwrap(), scanned);
        for wanted in [Vec::new(), vec![Dot::new(ActorId::new(7), 5)], vec![Dot::new(ActorId::new(7), 5); 4096]] {
            let read = ReadRequest { address: get_address.clone(), dots: wanted };
            prop_assert_eq!(ReadRequest::decode(read.to_body()).unwrap(), read.clone());
            let pre_read = PreReadRequest { write_id: put.write_id, read };
            prop_assert_eq!(PreReadRequest::decode(pre_read.to_body()).unwrap(), pre_read);
        }
        let basis = OfferBasis { write_id: put.write_id, dot: Dot::new(ActorId::new(7), 5), header: record.clone() };
        let offer = OfferRequest { address: get_address.clone(), basis, record: record.clone() };
        prop_assert_eq!(OfferRequest::decode(offer.to_body()).unwrap(), offer);
        for result in [
            ReadResult::Found(record.clone()),
            ReadResult::Absent,
            ReadResult::Unreadable,
            ReadResult::Header(record.clone()),
            ReadResult::Partial(record.clone()),
        ] {
            let found = ReadReply { result, unverified };
            let fingerprint = RequestFingerprint::from_bits(put.checksum);
            let uses = vec![(Dot::new(ActorId::new(7), 5), fingerprint); usize::from(r) % USES_MAX];
            let header = Header::new(Kind::PreReadReply, 1, 0, LayoutId::default());
            let reply_body = PreReadReply::encode_frame(header, &uses, &found).slice(HEADER_BYTES..);
            prop_assert_eq!(PreReadReply::decode(reply_body).unwrap(), PreReadReply { uses, read: found.to_body() });
            prop_assert_eq!(ReadReply::decode(found.to_body()).unwrap(), found);
        }
        let grouping = crate::types::Grouping::new(r.into(), record.clone());
        for flag in [false, true] {
            let range = RangeRequest {
                after_first: flag,
                until: keys.first().cloned().unwrap_or_default(),
                reverse: unverified,
                without_values: !flag,
                value_prefix: flag.then_some(512),
                grouping: if flag { grouping.clone() } else { None },
                consistency,
                ..RangeRequest::from(get_address.clone())
            };
            let grouping = flag.then_some(crate::types::Grouping::BY_KEY);
            let stripe = RangeRequest { stripe_from: Some(record.clone()), grouping, ..range.clone() };
            prop_assert_eq!(RangeRequest::decode(range.to_body()).unwrap(), range);
            prop_assert_eq!(RangeRequest::decode(stripe.to_body()).unwrap(), stripe);
        }
        let items = keys.iter().cloned().zip([Some(reply.clone()), None].into_iter().cycle()).collect();
        let page = RangeReply { end: unverified, last_sort_key: record.clone(), items };
        let mut encoded = EncodedItems::default();
        page.items.iter().for_each(|(sort, got)| encoded.push(sort, got.as_ref()));
        let body = EncodedPage { end: page.end, last_sort_key: page.last_sort_key.clone(), items: encoded }.to_body();
        prop_assert_eq!(RangeReply::decode(body).unwrap(), page);
        let (from, until) = (record.clone(), scan.after.clone());
        let reverse = unverified;
        let uses_index = !unverified;
        let digest_range =
            RangeDigestRequest { partition: scan.partition, from, until, reverse, uses_index, hash: 7, grouping };
        prop_assert_eq!(RangeDigestRequest::decode(digest_range.to_body()).unwrap(), digest_range);
        let listed = KeysReply { status: PageStatus::More, items: keys.iter().map(|key| (key.clone(), 5)).collect() };
        let proposer = keys.first().map(|_| crate::types::ActorId::new(7));
        let reply_body = RangeDigestReply { unverified, keys: listed, proposer };
        prop_assert_eq!(RangeDigestReply::decode(reply_body.to_body()).unwrap(), reply_body);
        let inspect = InspectRequest { address: get_address.clone() };
        prop_assert_eq!(InspectRequest::decode(inspect.to_body()).unwrap(), inspect);
        for found in [
            InspectResult::Header(record.clone()),
            InspectResult::Absent,
            InspectResult::Unreadable("the record is cut short".to_owned()),
        ] {
            let reply_body = InspectReply { result: found, unverified, hinted: !unverified };
            prop_assert_eq!(InspectReply::decode(reply_body.to_body()).unwrap(), reply_body);
        }
        let merge = MergeRequest { address: get_address, record };
        prop_assert_eq!(MergeRequest::decode(merge.to_body()).unwrap(), merge);
    }


    #[test]
    fn anti_entropy_messages_round_trip(
        (incarnation, root, leaf, hash) in any::<(u64, u64, u16, u64)>(),
        inner in prop::collection::vec(any::<u8>(), 0..64),
        (after, until) in (any_bytes(0..99), any_bytes(0..99)),
        sums in prop::collection::vec(any::<u64>(), 0..70), more in any::<bool>(),
        items in prop::collection::vec((any_bytes(0..50), any::<u64>()), 0..9),
    ) {
        let partition = PartitionId::new(leaf);
        let compare = CompareRequest { partition, root, inner };
        prop_assert_eq!(CompareRequest::decode(compare.to_body()).unwrap(), compare);
        let votes = [ReplicaVotes::Kept, ReplicaVotes::Unconfirmed, ReplicaVotes::Lost];
        let votes = votes[usize::from(more) * sums.len() % 3];
        let has_no_registers = more && hash % 2 == 0;
        let compared = CompareReply {
            ready: more, unverified: false, in_bulk_repair: more, votes, has_no_registers, incarnation, sums,
            has_damage: more && hash % 3 == 0,
        };
        prop_assert_eq!(CompareReply::decode(compared.to_body()).unwrap(), compared);
        let leaves = [leaf % 4_096].into_iter().collect();
        let diff = DiffRequest { partition, leaves, after, until, sums: vec![hash] };
        for count in [0, DiffRequest::GROUPS_MAX + 1] {
            let invalid = DiffRequest { sums: vec![hash; count], ..diff.clone() };
            prop_assert!(DiffRequest::decode(invalid.to_body()).is_err());
        }
        prop_assert_eq!(DiffRequest::decode(diff.to_body()).unwrap(), diff);
        let differing = DiffReply { more, groups: vec![0, 255], items: items.clone() };
        prop_assert_eq!(DiffReply::decode(differing.to_body()).unwrap(), differing);
        for reach in [PageStatus::All, PageStatus::More, PageStatus::Same] {
            let listed = KeysReply { status: reach, items: items.clone() };
            prop_assert_eq!(KeysReply::decode(listed.to_body()).unwrap(), listed);
        }
    }

    #[test]
    fn truncated_put_request_is_rejected(put in any_put(), cut in any::<prop::sample::Index>()) {
        let body = put.to_body();
        let cut = cut.index(body.len());
        // The two times at the end are optional. Frames carry their length, so a body is never cut there unnoticed.
        let without_times = PutRequest { expires_at: Expiry::NEVER, preserved_time: None, ..put };
        let required = without_times.to_body().len();
        let is_complete = cut == required || cut == required + size_of::<u64>();
        prop_assert_eq!(PutRequest::decode(body.slice(..cut)).is_ok(), is_complete);
    }

    #[test]
    fn decoders_never_panic_on_arbitrary_bytes(body in any_bytes(0..400)) {
        super::decode_any(&body);
    }

    #[test]
    fn decoders_never_panic_on_corrupt_messages(
        put in any_put(),
        reply in any_get_reply(),
        at in any::<prop::sample::Index>(),
        bit in 0_u8..8,
    ) {
        for body in [put.to_body(), reply.to_body()] {
            let mut corrupt = body.to_vec();
            let at = at.index(corrupt.len());
            corrupt[at] ^= 1 << bit;
            super::decode_any(&Bytes::from(corrupt));
        }
    }

    #[test]
    fn frames_are_reassembled_from_chunks_of_any_size(
        bodies in prop::collection::vec(any_bytes(0..300), 1..9),
        step in 1_usize..200,
    ) {
        let mut stream = Vec::new();
        for (at, body) in bodies.iter().enumerate() {
            let header = Header::new(Kind::Put, at as u64, 5, LayoutId::new(1, 7 << 64));
            stream.extend_from_slice(&Frame::new(header, body.clone()).to_bytes());
        }
        let mut decoder = FrameDecoder::new(1000);
        let mut seen = Vec::new();
        for chunk in stream.chunks(step) {
            decoder.extend(chunk);
            while let Some(frame) = decoder.next_frame().unwrap() {
                prop_assert_eq!(frame.header.correlation, seen.len() as u64);
                prop_assert!(frame.header.has_layout(LayoutId::new(1, 7 << 64)));
                seen.push(frame.body);
            }
        }
        prop_assert!(!decoder.is_mid_frame());
        prop_assert_eq!(seen, bodies);
    }

    #[test]
    fn frame_decoder_never_panics_and_never_holds_more_than_its_limit(
        chunks in prop::collection::vec(any_bytes(0..200), 0..20),
    ) {
        let mut decoder = FrameDecoder::new(500);
        for chunk in chunks {
            decoder.extend(&chunk);
            while let Ok(Some(frame)) = decoder.next_frame() {
                prop_assert!(frame.body.len() <= 500);
            }
        }
    }
}

#[test]
fn read_with_zero_or_too_many_dots_is_rejected() {
    let address = Address::new(Bytes::from_static(b"t"), Bytes::from_static(b"k"), Bytes::new()).unwrap();
    let mut body = Vec::new();
    ReadRequest { address, dots: Vec::new() }.encode(&mut body);
    let with = |count: u16, dots: usize| {
        let mut body = body.clone();
        body.extend_from_slice(&count.to_be_bytes());
        body.resize(body.len() + dots * 16, 1);
        ReadRequest::decode(Bytes::from(body))
    };
    assert!(with(2, 2).is_ok());
    assert_eq!(with(0, 0), Err(WireError::Field { what: "number of versions", found: 0 }));
    assert_eq!(with(4097, 4097), Err(WireError::Field { what: "number of versions", found: 4097 }));
    assert_eq!(with(3, 2), Err(WireError::Truncated("versions")), "the count exceeds the input");
    assert_eq!(with(1, 2), Err(WireError::Trailing(16)));
}

#[test]
fn oversized_frame_is_rejected_before_its_body_arrives() {
    let mut decoder = FrameDecoder::new(1000);
    decoder.extend(&2_000_000_000_u32.to_be_bytes());
    assert_eq!(decoder.next_frame(), Err(WireError::Oversized { found: 2_000_000_000, limit: 1000 }));
}

#[test]
fn decoder_buffers_one_frame_and_releases_it_on_delivery() {
    let header = Header::new(Kind::Put, 7, 5, LayoutId::new(1, 7 << 64));
    let whole = Frame::new(header, vec![7; 100_000].into()).to_bytes();
    let mut decoder = FrameDecoder::new(1_000_000);
    for piece in whole.chunks(6_000) {
        assert!(decoder.next_frame().unwrap().is_none());
        decoder.extend(piece);
        assert!(
            decoder.buffer_bytes() <= whole.len(),
            "{} bytes for a frame of {}",
            decoder.buffer_bytes(),
            whole.len()
        );
    }
    let frame = decoder.next_frame().unwrap().unwrap();
    assert!(frame.body.is_unique(), "the decoder must not pin a delivered frame");
    assert_eq!((frame.body.len(), decoder.buffer_bytes()), (100_000, 0));
}

#[test]
fn large_frame_is_not_copied_when_the_next_one_arrives_with_its_end() {
    let frame = |byte| Frame::new(Header::new(Kind::Put, 1, 5, LayoutId::default()), vec![byte; 100_000].into());
    let stream = [frame(1).to_bytes(), frame(2).to_bytes()].concat();
    let mut decoder = FrameDecoder::new(1_000_000);
    decoder.extend(&stream[..1_000]);
    decoder.extend(&stream[1_000..90_000]);
    let address = decoder.buffer_address();
    decoder.extend_chunks(&stream[90_000..].chunks(7_000).collect::<Vec<_>>());
    let first = decoder.next_frame().unwrap().unwrap();
    assert_eq!(first.body.as_ptr().addr(), address + HEADER_BYTES);
    assert_eq!([Some(first), decoder.next_frame().unwrap()], [Some(frame(1)), Some(frame(2))]);
    assert!(!decoder.is_mid_frame());
}

#[test]
fn replicated_chunk_is_buffered_once_and_aligned_for_direct_io() {
    let address = Address::new(Bytes::from_static(b"t"), Bytes::from_static(b"k"), Bytes::new()).unwrap();
    let dot = Dot::new(ActorId::new(1), 1);
    let version = Version::new(dot, Hlc::ZERO, WriteOrigin::new(WriteId::new(1), 0), vec![7; 1 << 20].into());
    let item = Siblings::from_parts(VersionVector::new(), vec![version]).unwrap();
    let frame = MergeRequest::encode_frame(Header::new(Kind::Merge, 1, 5, LayoutId::default()), &address, &item);
    let stream = [frame.clone(), frame].concat();
    for read_bytes in [6_000, 200_000] {
        let mut decoder = FrameDecoder::new(2 << 20);
        let mut buffers = Vec::new();
        let mut frames = Vec::new();
        for read in stream.chunks(read_bytes) {
            decoder.extend_chunks(&read.chunks(6_500).collect::<Vec<_>>());
            frames.extend(decoder.next_frame().unwrap());
            buffers.extend(decoder.is_mid_frame().then(|| decoder.buffer_address()));
        }
        buffers.dedup();
        assert_eq!((frames.len(), buffers.len()), (2, 2));
        for frame in frames {
            let received = Siblings::decode(&MergeRequest::decode(frame.body).unwrap().record).unwrap();
            assert!(received == item && is_aligned(&received.versions()[0].value));
        }
    }
}

/// Regression test: a node grew from 74 to 533 MiB in six seconds, because stalled 100-byte requests pinned the buffers
/// of earlier large frames.
#[test]
fn small_frame_does_not_pin_an_adjacent_large_frame() {
    let frame =
        |bytes: usize| Frame::new(Header::new(Kind::Put, 1, 5, LayoutId::default()), vec![7; bytes].into()).to_bytes();
    for sizes in [[1_000_000, 100], [100, 1_000_000]] {
        let mut decoder = FrameDecoder::new(2_000_000);
        let mut frames = Vec::new();
        for piece in sizes.map(frame).concat().chunks(200_000) {
            decoder.extend(piece);
            frames.extend(std::iter::from_fn(|| decoder.next_frame().unwrap()));
        }
        assert_eq!(frames.iter().map(|frame| frame.body.len()).collect::<Vec<_>>(), sizes);
        assert!(frames.iter().all(|frame| frame.body.is_unique()), "{sizes:?}: frames share an allocation");
        assert_eq!(decoder.buffer_bytes(), 0);
    }
}

#[test]
fn discarded_frame_is_skipped_and_next_frame_is_intact() {
    let frame = |correlation: u64, bytes: usize| {
        Frame::new(Header::new(Kind::Put, correlation, 5, LayoutId::default()), vec![7; bytes].into())
    };
    let (refused, kept) = (frame(1, 50_000), frame(2, 300));
    let stream = Bytes::from([refused.to_bytes(), kept.to_bytes()].concat());
    for cut in [HEADER_BYTES, HEADER_BYTES + 1, 20_000, 50_000 + HEADER_BYTES - 1] {
        let mut decoder = FrameDecoder::new(100_000);
        decoder.extend(&stream[..HEADER_BYTES - 1]);
        assert_eq!((decoder.next_frame(), decoder.discard_partial()), (Ok(None), Ok(None)), "the header is incomplete");
        decoder.extend(&stream[HEADER_BYTES - 1..cut]);
        assert_eq!((decoder.next_frame(), decoder.partial_frame_bytes()), (Ok(None), Some(50_000 + HEADER_BYTES)));
        assert_eq!(decoder.discard_partial(), Ok(Some(refused.header)));
        assert_eq!((decoder.buffer_bytes(), decoder.partial_frame_bytes(), decoder.is_mid_frame()), (0, None, true));
        let (first, second) = (stream.slice(cut..cut + 10), stream.slice(cut + 10..));
        decoder.extend_chunks(&[first, second]);
        assert_eq!(decoder.next_frame(), Ok(Some(kept.clone())), "cut at {cut}");
        assert!(!decoder.is_mid_frame());
    }
}

#[test]
fn frame_kinds_are_restricted_by_sender_role() {
    for kind in Kind::ALL {
        assert_eq!(Kind::from_u8(kind.as_u8()), Some(*kind));
        let people_only = matches!(kind, Kind::ChangeTable);
        assert!(!(people_only && kind.is_allowed_from(SenderRole::Node)));
        let replica_only = matches!(kind, Kind::Read | Kind::PreRead | Kind::Merge | Kind::Offer);
        assert!(!(replica_only && kind.is_allowed_from(SenderRole::Client)));
        assert!(!(replica_only && kind.is_allowed_from(SenderRole::Admin)));
        assert!(
            !(matches!(kind, Kind::Create | Kind::State | Kind::Rekey | Kind::Compact)
                && kind.is_allowed_from(SenderRole::Client))
        );
        assert!(
            !(matches!(kind, Kind::Create | Kind::State | Kind::Rekey | Kind::Compact)
                && kind.is_allowed_from(SenderRole::Node))
        );
        let has_other_name = matches!(kind, Kind::Error | Kind::Pong | Kind::Created | Kind::Vote | Kind::Timings);
        assert_eq!(kind.is_reply(), has_other_name || format!("{kind:?}").ends_with("Reply"), "{kind:?}");
        assert!(!(kind.is_reply() && kind.is_allowed_from(SenderRole::Node)));
    }
}

#[test]
fn failure_round_trips() {
    let copy = StoredCopy { node: NodeId::new(5), primary: true, fsynced: false };
    let failure = Failure { stored: vec![copy], ..Failure::new(FailureCode::QuorumNotMet, "1 of 2") };
    assert_eq!(decode_control::<Failure>(&encode_control(&failure), "error"), Ok(failure));
}

#[test]
fn long_reason_is_truncated_on_encode_and_rejected_on_decode() {
    let reply_body = |reason: &str| {
        let found = InspectResult::Unreadable(reason.to_owned());
        let reply = InspectReply { result: found, unverified: false, hinted: false };
        let mut body = Vec::new();
        reply.encode(&mut body);
        assert_eq!(body.len(), reply.body_bytes());
        InspectReply::decode(body.into()).unwrap().result
    };
    let long = "\u{e9}".repeat(300);
    assert_eq!(reply_body(&long), InspectResult::Unreadable("\u{e9}".repeat(256)));
    assert_eq!(reply_body(&format!("x{long}")), InspectResult::Unreadable(format!("x{}", "\u{e9}".repeat(255))));
    let refused = InspectReply::decode(Bytes::from([&[2, 0][..], &[b'x'; 513]].concat()));
    assert_eq!(refused, Err(WireError::Field { what: "reason length", found: 513 }));
    assert_eq!(InspectReply::decode(Bytes::from_static(&[1, 0, 9])), Err(WireError::Trailing(1)));
}

#[test]
fn node_stats_round_trip() {
    let mut times = crate::types::Histogram::<crate::types::Seconds>::default();
    times.record(7);
    let verb = OperationCounts { started: 9, succeeded: 7, failed: 2, times: buckets_of(&times) };
    let shard = ShardStatsReply {
        shard: 1,
        at_ns: 5,
        gets: verb.clone(),
        puts: OperationCounts::default(),
        in_flight: 3,
        queued: vec![HistogramBucket { up_to: u64::MAX, count: 4 }],
    };
    let counts = NodeStatsReply { shards: vec![shard; 64] };
    let body = encode_control(&counts);
    assert!(body.len() < 64 * 1_024, "{} bytes for 64 shards", body.len());
    assert_eq!(decode_control::<NodeStatsReply>(&body, "stats"), Ok(counts));
    assert!(decode_control::<NodeStatsReply>(&body[..body.len() - 1], "stats").is_err());
}

#[test]
fn message_and_its_layout_round_trip() {
    let roster = Roster::sample(1..4);
    let parameters = RingParameters { partitions: 4, replicas: 3, hash_seed: 1 };
    let layout = Layout::initial(&roster, parameters).unwrap();
    let (cluster, named) = (ClusterId::new(1), layout.id());
    let view = ViewReply { cluster, roster, parameters, layout: named, read_quorum: 2, write_quorum: 2 };
    let sent = ViewWithLayout { revoked: RevokedNodes::default(), view, layout: layout.to_record() };
    let decoded: ViewWithLayout = decode_control(&encode_control(&sent), "view").unwrap();
    assert_eq!(decoded, sent);
    assert_eq!(Layout::resolve(named, &decoded.layout, &decoded.view.roster, parameters).unwrap(), layout);
}

#[test]
fn golden_frame_pins_the_header() {
    let header = Header::new(Kind::Merge, 0x0102_0304_0506_0708, 500, LayoutId::new(7, 0xabcd << 112));
    let bytes = Frame::new(header.as_forwarded(), Bytes::from_static(b"\xee")).to_bytes();
    let hex = bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    assert_eq!(hex, "00000021073200010102030405060708000001f400000007abcd00000000000000000000ee");
}
