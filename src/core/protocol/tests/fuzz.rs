//! Mutation fuzzers for the decoders, one per message family.
//!
//! Unlike a coverage-guided fuzzer, these need no nightly compiler, so they run in every `make test`. Each target
//! mutates valid messages by changing bits and bytes, inserting, truncating, repeating and splicing. A failure prints
//! the seed and the input. Set `QUORATE_FUZZ_SEED` and `QUORATE_FUZZ_ROUNDS` to repeat or extend a run:
//!
//! ```text
//!   QUORATE_FUZZ_ROUNDS=50000000 cargo test --release -p quorate-protocol --test fuzz
//! ```
//!
//! The valid messages are also golden tests: `encodings.txt` pins their bytes.

#![expect(clippy::disallowed_methods, reason = "the environment selects seed and rounds")]
#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::access::{AccessLevel, AccessPolicy};
use quorate_protocol::formats::{ClusterFormats, FormatLevel, FormatPhase};
use quorate_protocol::merkle::{ListedItem, MerkleTree, TreeMetadata};
use quorate_protocol::purge::{
    ExcusedMembers, PurgeBlocker, PurgeEpoch, PurgeGossip, PurgeReport, PurgeState, PurgeStatus,
};
use quorate_protocol::register::{
    Ballot, Change, Condition, Outcome, ProposalId, RegisterClock, RegisterState, Revision,
};
use quorate_protocol::replica::{
    DueIndex, FeedRow, FeedRowHeader, FeedRowId, FeedState, ItemKey, RecentWrites, RecentWritesLogs,
};
use quorate_protocol::ring::{
    ClusterMetadata, KeyHash, Layout, LayoutId, Member, RingParameters, Roster, TableSettings,
};
use quorate_protocol::settings::{ClusterSettings, NodeSettings};
use quorate_protocol::types::{
    ActorId, Address, BootGeneration, ClusterId, Consistency, DiskId, Expiry, Hlc, NodeId, PartitionId, WallTime,
    WriteId,
};
use quorate_protocol::version::{
    CausalContext, ConflictPolicy, Dot, ItemHeader, Receipt, RequestFingerprint, Siblings, TokenKey, TokenKeys,
    Version, WriteOrigin, checksum,
};
use quorate_protocol::wire::{
    self, AbsentMember, Body, ClusterSpec, CompareReply, CompareRequest, CopyRole, Cursor, Decision, DiffReply,
    DiffRequest, DiskEpoch, EncodedItems, EncodedPage, EpochCheck, EpochCheckReply, Failure, FailureCode, Frame,
    FrameDecoder, GetReply, GetRequest, HEADER_BYTES, Header, Hello, InspectReply, InspectRequest, InspectResult,
    KeysReply, Kind, MergeReplies, MergeRequest, NodeState, NodeStatsReply, NodeStatus, OperationCounts, PageStatus,
    PreReadReply, PreReadRequest, PrepareRequest, PutReply, PutRequest, RangeDigestReply, RangeDigestRequest,
    RangeReply, RangeRequest, ReadReply, ReadRequest, ReadResult, ScanReply, ScanRequest, ScannedItem, ShardStatsReply,
    StoredCopies, StoredCopy, TableRecord, UpdateReply, UpdateRequest, ViewReply, Vote, WriteMode, WritePurpose,
    decode_control, encode_control,
};
use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

/// The default number of rounds per target, which takes about a second on one core.
const ROUNDS: u64 = 1_000_000;
/// The maximum length of a mutated message.
const BYTES_MAX: usize = 4096;

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().expect("the variable must be a number"))
}

/// Asserts that the hashes of `corpus` are the lines of `family` in `encodings.txt`.
fn assert_pinned(family: &str, corpus: &[Vec<u8>]) {
    let line = |(at, bytes): (usize, &Vec<u8>)| format!("{family} {at} {:016x}", xxhash_rust::xxh3::xxh3_64(bytes));
    let found: Vec<_> = corpus.iter().enumerate().map(line).collect();
    let pinned = include_str!("encodings.txt").lines().filter(|line| line.split(' ').next() == Some(family));
    assert!(pinned.eq(found.iter().map(String::as_str)), "these differ from encodings.txt:\n{}", found.join("\n"));
}

/// Mutates the corpus and hands every result to the target, which must not panic.
fn fuzz(family: &str, corpus: &[Vec<u8>], target: impl Fn(&Bytes)) {
    assert_pinned(family, corpus);
    let seed = number("QUORATE_FUZZ_SEED", 1);
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    for valid in corpus {
        target(&Bytes::from(valid.clone()));
    }
    for round in 0..number("QUORATE_FUZZ_ROUNDS", ROUNDS) {
        let mut bytes = corpus[below(&mut rng, corpus.len())].clone();
        for _ in 0..=below(&mut rng, 4) {
            mutate(&mut rng, &mut bytes, corpus);
        }
        bytes.truncate(BYTES_MAX);
        let bytes = Bytes::from(bytes);
        let outcome = catch_unwind(AssertUnwindSafe(|| target(&bytes)));
        assert!(outcome.is_ok(), "seed {seed}, round {round}: panicked on {}", bytes.escape_ascii());
    }
}

fn below(rng: &mut Xoshiro256PlusPlus, bound: usize) -> usize {
    usize::try_from(rng.next_u64() % bound.max(1) as u64).expect("the result is below a usize bound")
}

fn byte(rng: &mut Xoshiro256PlusPlus) -> u8 {
    rng.next_u64().to_be_bytes()[0]
}

fn mutate(rng: &mut Xoshiro256PlusPlus, bytes: &mut Vec<u8>, corpus: &[Vec<u8>]) {
    let at = below(rng, bytes.len());
    let interesting = [0, 1, 0x7f, 0x80, 0xfe, 0xff];
    match below(rng, 7) {
        _ if bytes.is_empty() => bytes.push(byte(rng)),
        0 => bytes[at] ^= 1 << below(rng, 8),
        1 => bytes[at] = interesting[below(rng, interesting.len())],
        2 => bytes[at] = byte(rng),
        3 => bytes.truncate(at),
        4 => bytes.insert(at, interesting[below(rng, interesting.len())]),
        5 => {
            let end = (at + 1 + below(rng, 16)).min(bytes.len());
            let piece = bytes[at..end].to_vec();
            bytes.splice(at..at, piece);
        }
        _ => {
            let other = &corpus[below(rng, corpus.len())];
            let from = below(rng, other.len());
            bytes.truncate(at);
            bytes.extend_from_slice(&other[from..]);
        }
    }
}

fn address() -> Address {
    Address::new(Bytes::from_static(b"t"), Bytes::from_static(b"key\0\xff"), Bytes::from_static(b"s\0")).unwrap()
}

fn dot(actor: u64, counter: u64) -> Dot {
    Dot::new(ActorId::new(actor), counter)
}

fn item() -> Siblings {
    let mut item = Siblings::default();
    for n in 1..4 {
        let (write_id, value) = (WriteId::new(n), Bytes::from_static(b"value"));
        let checksum = checksum(&address(), write_id, false, &value);
        let dot = dot(7, u64::try_from(n).unwrap());
        let seen = if n == 2 { CausalContext::of(&item) } else { CausalContext::default() };
        let version = Version::new(dot, Hlc::ZERO, WriteOrigin::new(write_id, checksum), value);
        let receipt = Receipt {
            write_id,
            fingerprint: version.fingerprint(),
            dot,
            stamp: Hlc::ZERO,
            covered_at: (n == 1).then_some(Hlc::from_bits(1)),
        };
        item.put(&seen, version, ConflictPolicy::Siblings);
        item.add_receipt(receipt);
    }
    item
}

macro_rules! body {
    ($message:expr) => {{
        let mut out = Vec::new();
        $message.encode(&mut out);
        out
    }};
}

fn keys() -> TokenKeys {
    TokenKeys { current: TokenKey::new(1, [3; 16]), previous: None }
}

fn token() -> Bytes {
    CausalContext::of(&item()).to_token(&address(), &keys())
}

fn put() -> PutRequest {
    PutRequest {
        address: address(),
        write_id: WriteId::new(1),
        mode: WriteMode::Put,
        consistency: Consistency::strict(2),
        token: token(),
        checksum: 5,
        value: Bytes::from_static(b"v"),
        expires_at: Expiry::from_millis(9).unwrap(),
        preserved_time: None,
        keeps_expiry: false,
        changes_hash: None,
    }
}

fn stored() -> StoredCopies {
    StoredCopies { copies: vec![StoredCopy { node: NodeId::new(4), primary: true, fsynced: true }; 3] }
}

fn cluster_spec() -> ClusterSpec {
    let member = |n: u16| Member {
        id: NodeId::new(u128::from(n)),
        name: format!("n{n}"),
        zone: "z".to_owned(),
        weight: 1,
        address: ([127, 0, 0, 1], 7000 + n).into(),
    };
    let roster = Roster::new((1..4).map(member).collect()).unwrap();
    let parameters = RingParameters { partitions: 8, replicas: 3, hash_seed: 1 };
    let layout = Layout::initial(&roster, parameters).unwrap().id();
    let tables = vec![TableRecord { name: "latest".to_owned(), policy: ConflictPolicy::LastWriterWins }];
    ClusterSpec { cluster: ClusterId::new(1), roster, parameters, layout, token_keys: keys(), tables }
}

#[test]
fn frames() {
    let header = Header::new(Kind::Put, 9, 100, LayoutId::new(1, 2));
    let one = Frame::new(header, body!(put()).into()).to_bytes().to_vec();
    let two = [one.clone(), Frame::new(header.as_forwarded(), Bytes::new()).to_bytes().to_vec()].concat();
    fuzz("frames", &[one, two], |bytes| {
        let mut decoder = FrameDecoder::new(BYTES_MAX);
        for chunk in bytes.chunks(100) {
            decoder.extend(chunk);
            while let Ok(Some(frame)) = decoder.next_frame() {
                assert!(frame.body.len() <= BYTES_MAX);
            }
        }
    });
}

#[test]
fn client_requests() {
    let get = GetRequest { address: address(), consistency: Consistency::sloppy(2) };
    let scan = ScanRequest {
        partition: PartitionId::new(3),
        limit: 9,
        table: Bytes::from_static(b"t"),
        after: ItemKey::new(&address(), KeyHash::from_bits(5)).as_bytes().clone(),
        use_quorum: true,
    };
    let inspect = InspectRequest { address: address() };
    fuzz("client_requests", &[body!(put()), body!(get), body!(scan), body!(inspect)], |bytes| {
        drop(InspectRequest::decode(bytes.clone()));
        if let Ok(put) = PutRequest::decode(bytes.clone()) {
            assert_eq!(body!(put).len(), bytes.len());
            drop(CausalContext::from_token(&put.token, &put.address, &keys()));
        }
        drop(GetRequest::decode(bytes.clone()));
        drop(ScanRequest::decode(bytes.clone()));
    });
}

#[test]
fn linearizable_writes_and_votes() {
    let (now, receipt_window) = (WallTime::from_millis(5), Duration::from_secs(1));
    let clock = RegisterClock::at(now, receipt_window);
    let (write_id, revision) = (WriteId::generate(now, 1), Revision::default());
    let [put, add] = [Change::put("1"), Change::add(1)]
        .map(|change| UpdateRequest::new(address(), write_id, Condition::Revision(revision), change));
    let freeing = UpdateRequest { purpose: WritePurpose::FreeSpace, ..put.clone() };
    let mut state = RegisterState::of(&Siblings::default(), Hlc::ZERO);
    state.apply(&put, false, &clock);
    let (outcome, voters, current) = (Outcome::ConditionFailed, vec![NodeId::new(1)], Some(state.read()));
    let decision =
        Decision { outcome, revision, write_id, dot: dot(1, 2), replayed: true, contended: false, voters, current };
    let (ballot, reply) = (Ballot::from_bits(7), UpdateReply::Decided(decision));
    let known = ProposalId { ballot, counter: 1 };
    let prepare = PrepareRequest { address: address(), ballot, known };
    let record = state.clone().into_proposal(&address(), known, &clock).to_record();
    let vote = Vote { granted: true, promised: ballot, record, proposer: None };
    let peek_vote = Vote { record: Bytes::new(), proposer: Some(ActorId::new(9)), ..vote };
    assert_eq!(Vote::decode(peek_vote.to_body()).as_ref(), Ok(&peek_vote));
    assert_eq!(UpdateReply::decode_for(&put, reply.to_body()).as_ref(), Ok(&reply));
    fuzz(
        "linearizable_writes_and_votes",
        &[body!(put), body!(add), body!(reply), body!(prepare), body!(vote), body!(peek_vote), body!(freeing)],
        |bytes| {
            if let Ok(update) = UpdateRequest::decode(bytes.clone()) {
                assert_eq!(update.to_body(), bytes);
                state.clone().apply(&update, false, &clock);
            }
            drop(UpdateReply::decode_for(&put, bytes.clone()));
            drop(PrepareRequest::decode(bytes.clone()));
            drop(Vote::decode(bytes.clone()).map(|vote| Siblings::decode(&vote.record)));
        },
    );
}

#[test]
fn client_replies() {
    let got = GetReply { token: token(), versions: item().visible(WallTime::default()).live, horizon: Hlc::ZERO };
    let put = PutReply { dot: dot(1, 2), write_id: WriteId::new(3), versions: 1, token: token(), stored: stored() };
    let page =
        ScanReply { more: true, items: vec![ScannedItem { key: "k".into(), hash: Some(1), bytes: 2, live: true }; 4] };
    let inspect_reply = |found| InspectReply { result: found, unverified: true, hinted: false };
    let item_header = inspect_reply(InspectResult::Header(ItemHeader::extract(&item().to_record()).unwrap()));
    let unreadable = inspect_reply(InspectResult::Unreadable("why".to_owned()));
    fuzz("client_replies", &[body!(got), body!(put), body!(page), body!(item_header), body!(unreadable)], |bytes| {
        if let Ok(InspectReply { result: InspectResult::Header(item_header), .. }) = InspectReply::decode(bytes.clone())
        {
            let lengths = ItemHeader::value_lengths(&item_header);
            // `inspect` prints one length per version.
            if let Ok(item_header) = ItemHeader::decode(&item_header) {
                assert_eq!(lengths.unwrap().len(), item_header.item().versions().len());
            }
        }
        drop(GetReply::decode(bytes.clone()));
        drop(PutReply::decode(bytes.clone()));
        drop(ScanReply::decode(bytes.clone()));
    });
}

#[test]
fn replication() {
    let merge = MergeRequest { address: address(), record: item().to_record() };
    let read = ReadRequest { address: address(), dots: Vec::new() };
    let some = ReadRequest { address: address(), dots: vec![dot(1, 4), dot(3, 9)] };
    let found = ReadReply { result: ReadResult::Found(item().to_record()), unverified: true };
    let item_header =
        ReadReply { result: ReadResult::Header(ItemHeader::extract(&item().to_record()).unwrap()), unverified: false };
    let partial = ReadReply { result: ReadResult::Partial(item().to_record()), unverified: false };
    let pre_read = PreReadRequest { write_id: WriteId::new(7), read: some.clone() };
    let header = Header::new(Kind::PreReadReply, 1, 0, LayoutId::default());
    let uses = [(dot(1, 4), RequestFingerprint::new(7, 1)), (dot(3, 9), RequestFingerprint::new(0, 0))];
    let pre_read_reply = PreReadReply::encode_frame(header, &uses, &found).slice(HEADER_BYTES..).to_vec();
    let corpus = [body!(merge), body!(read), body!(some), body!(found), body!(item_header), body!(partial), vec![1]];
    fuzz("replication", &[&corpus[..], &[body!(pre_read), pre_read_reply]].concat(), |bytes| {
        if let Ok(merge) = MergeRequest::decode(bytes.clone()) {
            drop(quorate_protocol::replica::decode_verified(&merge.address, &merge.record));
        }
        drop(ReadRequest::decode(bytes.clone()));
        drop(PreReadRequest::decode(bytes.clone()));
        if let Ok(reply) = PreReadReply::decode(bytes.clone()) {
            drop(ReadReply::decode(reply.read));
        }
        if let Ok(ReadReply { result: ReadResult::Header(item_header), .. }) = ReadReply::decode(bytes.clone()) {
            drop(ItemHeader::decode(&item_header));
        }
        drop(MergeReplies::decode(bytes.clone()));
    });
}

#[test]
fn ranges() {
    let range = RangeRequest { until: Bytes::from_static(b"z"), reverse: true, ..RangeRequest::from(address()) };
    let got = GetReply { token: token(), versions: item().versions().to_vec(), horizon: Hlc::ZERO };
    let (mut encoded, mut page) = (EncodedItems::default(), Vec::new());
    encoded.push(b"a", Some(&got));
    encoded.push(b"b", None);
    EncodedPage { end: false, last_sort_key: Bytes::from_static(b"b"), items: encoded }.encode(&mut page);
    let key = ItemKey::new(&address(), KeyHash::from_bits(5)).as_bytes().clone();
    let (from, until) = (key.clone(), ItemKey::upper_bound(&address(), KeyHash::from_bits(5)));
    let grouping = quorate_protocol::types::Grouping::new(2, "/".into());
    let digest_range = RangeDigestRequest {
        partition: PartitionId::new(3),
        from,
        until,
        reverse: false,
        uses_index: false,
        hash: 9,
        grouping,
    };
    let keys = KeysReply { status: PageStatus::More, items: vec![(key, 5); 3] };
    let reply = RangeDigestReply { unverified: true, keys, proposer: None };
    let with_proposer = RangeDigestReply { proposer: Some(ActorId::new(9)), ..reply.clone() };
    fuzz("ranges", &[body!(range), page, body!(digest_range), body!(reply), body!(with_proposer)], |bytes| {
        if let Ok(range) = RangeRequest::decode(bytes.clone()) {
            drop(range.clone().within_prefix().after(&Cursor::after(range.until)));
        }
        drop(RangeReply::decode(bytes.clone()));
        drop(RangeDigestRequest::decode(bytes.clone()));
        drop(RangeDigestReply::decode(bytes.clone()));
        drop(String::from_utf8_lossy(bytes).parse::<Cursor>());
    });
}

#[test]
fn change_feed() {
    use wire::{ChangesReply, ChangesRequest, FeedMembers, LogPosition, LogStart, LogStatus, LogTime};
    let position = LogPosition { boot: 1, sequence: 2 };
    let time = LogTime::from_millis(3);
    let key = ItemKey::new(&address(), KeyHash::from_bits(5));
    let mut entries = Vec::new();
    for state in [FeedState::Unknown, FeedState::Versions(item().versions()), FeedState::Revision(Revision::new(6))] {
        state.encode_entry(&key, &mut entries);
    }
    let header = FeedRowHeader { position, time, offset: 4, shards: 5, is_beginning: true };
    let row = FeedRow::new(header, &entries);
    let id = FeedRowId { shard: 7, sequence: position.sequence };
    let request = ChangesRequest {
        table: address().table().clone(),
        prefix: Bytes::from_static(b"ke"),
        node: NodeId::new(8),
        shard: 7,
        start: LogStart::After(position),
        wait_ms: 9,
        members_digest: 10,
    };
    let members = FeedMembers { active: [NodeId::new(8)].into(), removed: [NodeId::new(11)].into() };
    let digest = members.digest().to_be_bytes().to_vec();
    let reply = ChangesReply {
        status: LogStatus::Closed,
        is_sole_owner: false,
        shards: 5,
        position,
        complete_until: time,
        now: LogTime::from_millis(12),
        entries: row.entries().map(|entry| entry.to_log_entry(time)).collect(),
        members: Some(members),
    };
    assert_eq!(ChangesRequest::decode(request.to_body()).as_ref(), Ok(&request));
    assert_eq!(ChangesReply::decode(reply.to_body()).as_ref(), Ok(&reply));
    assert_eq!(FeedRow::decode((id, row.record().clone())).as_ref(), Some(&row));
    assert_eq!(FeedRow::decode((FeedRowId { sequence: 3, ..id }, row.record().clone())), None);
    let corpus = [body!(request), body!(reply), digest, id.to_key().into(), row.record().to_vec(), entries];
    fuzz("change_feed", &corpus, |bytes| {
        drop(ChangesRequest::decode(bytes.clone()));
        drop(ChangesReply::decode(bytes.clone()));
        assert!(FeedRowId::from_key(bytes).is_none_or(|id| id.to_key() == **bytes));
        // The second row has mutated entries under a valid checksum.
        let records = [bytes.clone(), FeedRow::new(header, bytes).record().clone()];
        for row in records.into_iter().filter_map(|record| FeedRow::decode((id, record))) {
            row.entries().for_each(|entry| drop(entry.to_log_entry(time)));
        }
    });
}

#[test]
fn exchanges() {
    let partition = PartitionId::new(3);
    let compare = CompareRequest { partition, root: 9, inner: vec![1, 63] };
    let compared = CompareReply {
        has_damage: false,
        ready: true,
        unverified: true,
        in_bulk_repair: true,
        votes: wire::ReplicaVotes::Kept,
        has_no_registers: false,
        incarnation: 4,
        sums: vec![5; 64],
    };
    let key = ItemKey::new(&address(), KeyHash::from_bits(5)).as_bytes().clone();
    let keys = DiffRequest {
        partition,
        leaves: [4_095].into_iter().collect(),
        after: key.clone(),
        until: key.clone(),
        sums: vec![8],
    };
    let listed = DiffReply { more: true, groups: vec![0], items: vec![(key.clone(), 3), (key, 4)] };
    let metadata = TreeMetadata { partition: 3, partition_bits: 6, sequence: 5 };
    let mut tree = MerkleTree::new();
    tree.start_page([]);
    let items = (1..9).map(|at: u8| ListedItem::of(Bytes::from(vec![1, at, at, 3, 4, 5, 6, 7, 8]), &[at]));
    // The total in the pinned checkpoint excludes the keys.
    let items = items.map(|item| ListedItem { bytes: item.bytes.wrapping_sub(9), ..item });
    tree.finish_page(items.collect(), false, 6);
    let stored = tree.to_record(metadata).unwrap().to_vec();
    let with_damage = CompareReply { has_damage: true, ..compared.clone() };
    let corpus = [body!(compare), body!(compared), body!(keys), body!(listed), stored, body!(with_damage)];
    fuzz("exchanges", &corpus, |bytes| {
        drop(CompareRequest::decode(bytes.clone()));
        drop(CompareReply::decode(bytes.clone()));
        drop(DiffRequest::decode(bytes.clone()));
        drop(DiffReply::decode(bytes.clone()));
        if let Some((tree, metadata)) = MerkleTree::from_record(bytes) {
            assert_eq!(tree.to_record(metadata).as_ref(), Some(bytes), "an accepted record is canonical");
        }
    });
}

#[test]
fn records_tokens_and_keys() {
    let key = ItemKey::new(&address(), KeyHash::from_bits(5)).as_bytes().to_vec();
    let (row, log_entry) = (DueIndex::Purge.row_key(9, &key).to_vec(), [&[5; 9][..], &[0, 0, 0, 1], &[4; 66]].concat());
    fuzz("records_tokens_and_keys", &[item().to_record().to_vec(), token().to_vec(), key, row, log_entry], |bytes| {
        if let Ok(item) = Siblings::decode(bytes) {
            assert_eq!(item.to_record(), bytes, "an accepted record is canonical");
        }
        drop(ItemHeader::decode(bytes));
        if let Ok(item_header) = ItemHeader::extract(bytes) {
            drop(ItemHeader::decode(&item_header));
        }
        drop(CausalContext::from_token(bytes, &address(), &keys()));
        drop(DueIndex::parse_row(bytes));
        drop(RecentWrites::deltas_after(&[(1, bytes.clone())], 0));
        drop(RecentWritesLogs::new(BYTES_MAX).load(PartitionId::new(0), &[(1, bytes.clone())]));
        if let Some(key) = ItemKey::from_bytes(bytes.clone()) {
            assert!(key.parts().is_some());
        }
    });
}

#[test]
fn control() {
    let hello = Hello {
        version_min: 1,
        version_max: 1,
        cluster: Some(ClusterId::new(1)),
        node: Some(NodeId::new(2)),
        generation: BootGeneration::new(3),
        disk: DiskId::new(4),
        process: 0,
        shard_ports: vec![7001, 7002],
        hash_seed: Some(2),
        parameters: Some(cluster_spec().parameters),
        rejoin_sources: vec![NodeId::new(3)],
    };
    let spec = cluster_spec();
    let view = ViewReply {
        cluster: spec.cluster,
        roster: spec.roster.clone(),
        parameters: spec.parameters,
        layout: spec.layout,
        read_quorum: 2,
        write_quorum: 2,
    };
    let layout = Layout::verified(&view.roster, view.parameters, view.layout).unwrap();
    let failure = Failure { stored: stored().copies, ..Failure::new(FailureCode::QuorumNotMet, "1 of 2") };
    let state = NodeState { node: NodeId::new(1), name: "n1".to_owned(), spec: Some(spec.clone()) };
    let times = vec![wire::HistogramBucket { up_to: 1_000, count: 7 }; 3];
    let verb = OperationCounts { started: 9, succeeded: 7, failed: 2, times };
    let shard = ShardStatsReply { gets: verb.clone(), puts: verb, ..ShardStatsReply::default() };
    let epochs = vec![DiskEpoch { process: 7, counter: 3 }; 3];
    let absent = AbsentMember { node: NodeId::new(4), timed_out: true, epochs: epochs.clone() };
    let check_reply = EpochCheckReply { unknown: epochs.clone(), absent: vec![absent; 2], inherited: epochs.clone() };
    let report = Err(PurgeBlocker::Exchange(PartitionId::new(3), NodeId::new(4)));
    let gossip = PurgeGossip {
        state: PurgeState::default(),
        quiet_cuts: vec![Hlc::MAX; 3],
        excused: ExcusedMembers::default().next(&[NodeId::new(4)]),
        admitted: true,
        joinable: PurgeEpoch::MAX,
        verified: true,
        report,
    };
    let corpus = [
        encode_control(&gossip).to_vec(),
        encode_control(&NodeStatsReply { shards: vec![shard; 2] }).to_vec(),
        encode_control(&spec).to_vec(),
        encode_control(&view).to_vec(),
        encode_control(&wire::ViewWithLayout {
            view,
            layout: layout.to_record(),
            revoked: wire::RevokedNodes::default(),
        })
        .to_vec(),
        layout.to_record(),
        encode_control(&failure).to_vec(),
        encode_control(&state).to_vec(),
        encode_control(&check_reply).to_vec(),
        encode_control(&EpochCheck { current: DiskEpoch { process: 9, counter: 2 }, previous: epochs }).to_vec(),
        encode_control(&hello).to_vec(),
    ];
    fuzz("control", &corpus, |bytes| {
        drop(Hello::decode(bytes));
        drop(decode_control::<Failure>(bytes, "error"));
        drop(decode_control::<NodeState>(bytes, "state"));
        drop(NodeStatus::decode(bytes));
        drop(decode_control::<NodeStatsReply>(bytes, "stats"));
        drop(decode_control::<EpochCheckReply>(bytes, "epoch check reply"));
        drop(decode_control::<EpochCheck>(bytes, "epoch check"));
        drop(decode_control::<PurgeGossip>(bytes, "purge gossip"));
        drop(Layout::from_record(bytes));
        // Without a layout record, the layout is computed. Malicious parameters must not crash the node.
        if let Ok(wire::ViewWithLayout { view, layout, .. }) = decode_control(bytes, "view") {
            drop(Layout::resolve(view.layout, &layout, &view.roster, view.parameters));
        }
        if let Ok(wire::CreateRequest { spec, layout, .. }) = decode_control(bytes, "create") {
            drop(Layout::resolve(spec.layout, &layout, &spec.roster, spec.parameters));
        }
    });
}

#[test]
fn format_levels() {
    let spec = cluster_spec();
    let layout = Layout::initial(&spec.roster, spec.parameters).unwrap();
    let first = ClusterMetadata::initial(&spec.roster, layout.clone()).unwrap();
    let paused = first.next(first.registry().clone(), layout.with_pause(true, "ann").unwrap()).unwrap();
    let patterns = ["table:*", "bucket:*"].map(|pattern| pattern.parse().unwrap());
    let access = AccessPolicy::default().grant_change(
        &"app".parse().unwrap(),
        &patterns,
        Some(AccessLevel::Admin),
        WallTime::default(),
    );
    let phases = [FormatPhase::Prepare(FormatLevel::LATEST), FormatPhase::Enable(FormatLevel::LATEST)];
    let metadata = paused.with_access(access).with_formats(ClusterFormats::default().apply(phases[0]).unwrap());
    let create = wire::CreateRequest { spec: spec.clone(), level: FormatLevel::OLDEST, layout: layout.to_record() };
    let corpus = [
        metadata.to_record(),
        encode_control(&create).into(),
        encode_control(&wire::JoinRequest { spec, metadata: first.to_record() }).into(),
        encode_control(&wire::LayoutChange { expected: layout.id(), metadata: first.to_record() }).into(),
        node_status().encode().into(),
        encode_control(&phases).into(),
    ];
    assert_eq!(NodeStatus::decode(&node_status().encode()), Ok(node_status()));
    fuzz("format_levels", &corpus, |bytes| {
        drop(ClusterMetadata::from_record(bytes));
        drop(decode_control::<wire::JoinRequest>(bytes, "join"));
        drop(decode_control::<wire::LayoutChange>(bytes, "change"));
        drop(NodeStatus::decode(bytes));
        drop(decode_control::<FormatPhase>(bytes, "format phase"));
    });
}

#[test]
fn kind_and_failure_numbers_are_pinned() {
    let kinds = Kind::ALL.iter().map(|kind| format!("kind {kind:?} {}", kind.as_u8()));
    let codes = FailureCode::ALL.map(|code| format!("failure {} {}", code.as_str(), encode_control(&code)[0]));
    let found = kinds.chain(codes).collect::<Vec<_>>().join("\n");
    assert!(include_str!("encodings.txt").contains(&format!("\n\n{found}\n\n")), "not in encodings.txt:\n{found}");
}

#[test]
fn write_modes_are_pinned() {
    let modes = [WriteMode::Put, WriteMode::Delete, WriteMode::DeleteCurrent, WriteMode::Replace, WriteMode::Patch];
    assert_pinned("write_modes", &modes.map(|mode| body!(PutRequest { mode, ..put() })));
}

#[test]
fn touched_records() {
    let mut touched = item();
    touched.touch_by_count(Hlc::ZERO.wall_time(), Expiry::NEVER);
    assert_eq!(Siblings::decode(&touched.to_record()).as_ref(), Ok(&touched));
    fuzz("touched_records", &[touched.to_record().to_vec()], |bytes| {
        if let Ok(item) = Siblings::decode(bytes) {
            assert_eq!(item.to_record(), bytes, "an accepted record is canonical");
        }
    });
}

#[test]
fn touch_mode_is_pinned() {
    let encode = |mode| PutRequest { mode, ..put() }.to_body();
    let touch = encode(WriteMode::Touch);
    let changed: Vec<_> = encode(WriteMode::Put).into_iter().zip(touch.clone()).filter(|(a, b)| a != b).collect();
    assert_eq!(changed, [(0, 5)]);
    assert_eq!(PutRequest::decode(touch).unwrap().mode, WriteMode::Touch);
}

#[test]
fn handoff_and_transfer_messages_are_pinned() {
    let (partition, record) = (PartitionId::new(3), item().to_record());
    let known = ProposalId { ballot: Ballot::from_bits(7), counter: 1 };
    let corpus = [
        body!(wire::HintRequest { target: NodeId::new(4), address: address(), record: record.clone() }),
        body!(MergeReplies { reply: wire::MergeReply { fsynced: true }, other_correlations: vec![5, 6] }),
        body!(wire::PageRequest { partition, after: "a".into() }),
        body!(wire::PageReply { more: true, items: vec![("b".into(), record)] }),
        body!(wire::BulkRepair { partition }),
        body!(wire::PeekRequest { address: address(), known }),
    ];
    assert_pinned("transfer", &corpus);
}

#[test]
fn administrative_messages_are_pinned() {
    let (node, timeout, name) = (NodeId::new(4), Duration::from_millis(1_500), || "t".to_owned());
    let settings =
        TableSettings { conflicts: ConflictPolicy::LastWriterWins, ttl_ms: Some(2), versions: Some(3), quorum: None };
    let target = wire::ReachTarget { node, address: "kv.example:7400".parse().unwrap(), shard_ports: vec![7401] };
    let copy = wire::PartitionCopy {
        partition: PartitionId::new(3),
        bytes: 5,
        role: CopyRole::Owner,
        unverified: false,
        is_moving: true,
        waits_for: vec![node],
    };
    let progress = wire::CompactionProgress {
        total: 4,
        done: 3,
        failed: 2,
        first_error: Some(name()),
        reclaimed_bytes: 5,
        finished: true,
    };
    let rotated = TokenKeys { current: TokenKey::new(2, [4; 16]), previous: Some(keys().current) };
    let corpus = [
        encode_control(&wire::TableChange { name: name(), expected: Some(Hlc::MAX), settings: Some(settings) }),
        encode_control(&wire::TableAdminCheck { name: name(), starts_drop: true }),
        encode_control(&wire::RejoinReply { spec: cluster_spec(), remembers_disk: true, metadata: vec![1] }),
        encode_control(&wire::RekeyRequest { expected: keys(), keys: rotated }),
        encode_control(&wire::ReachRequest { targets: vec![target], timeout }),
        encode_control(&wire::RecordBackupRequest::new("s3://b", "id", wire::BackupQuality::default(), timeout)),
        encode_control(&wire::NodeMoves { layout: LayoutId::new(1, 2), copies: vec![copy] }),
        encode_control(&[wire::CompactRequest::Start, wire::CompactRequest::Progress]),
        encode_control(&progress),
        encode_control(&PurgeReport {
            members: 2,
            wall_time: WallTime::from_millis(3),
            disturbed: true,
            has_lost_disk: true,
        }),
        encode_control(&wire::NodeDetails {
            settings: vec![(name(), name())],
            round_trips: vec![(name(), timeout)],
            buckets: [(name(), quorate_protocol::merkle::Usage { items: 1, live_items: 1, bytes: 2 })].into(),
        }),
    ];
    assert_pinned("administration", &corpus.map(Vec::from));
}

fn node_status() -> NodeStatus {
    let (node, time) = (NodeId::new(1), WallTime::from_millis(2));
    let peer = wire::PeerStatus {
        node,
        name: "n2".to_owned(),
        address: "[::1]:7400".parse().unwrap(),
        connected: true,
        error: Some("error".to_owned()),
        liveness: "alive".to_owned(),
    };
    let status = PurgeStatus {
        state: PurgeState { cut: Hlc::MAX, ..PurgeState::default() },
        epochs_to_go: 3,
        blocked_by: vec![(node, PurgeBlocker::Requests)],
        slowest_clock: Some((node, time)),
        excused: ExcusedMembers::default().next(&[node]),
        has_lost_disk: true,
    };
    let (purge_after, horizon_age) = (Duration::from_secs(4), Some(Duration::from_secs(5)));
    let backup = wire::BackupStatus {
        repository: "s3://b".to_owned(),
        id: "id".to_owned(),
        quality: wire::BackupQuality::default(),
        started: time,
        age_ms: 6,
    };
    NodeStatus {
        node,
        name: "n1".to_owned(),
        version: "1.0.0".to_owned(),
        cluster: Some(ClusterId::new(7)),
        layout: Some(LayoutId::new(8, 9)),
        role: "member".to_owned(),
        partitions: 10,
        partitions_total: 11,
        shards: 12,
        durability: "sync".to_owned(),
        unverified: true,
        disk_level: "normal".to_owned(),
        disk_free: 13,
        disk_reserve: 14,
        stored_bytes: 15,
        live_bytes: 16,
        obsolete_bytes: 17,
        hints: 18,
        hint_bytes: 19,
        key_hints: 20,
        repair_age_ms: Some(21),
        unrepaired_partitions: 22,
        clock_skew_ms: -23,
        uptime_s: 24,
        generation: BootGeneration::new(25),
        peers: vec![peer],
        resolve_errors: vec!["unknown".to_owned()],
        s3_plain_http: false,
        purge: Some(wire::PurgeSummary { admitted: true, purge_after, horizon_age, status }),
        backups: Some(vec![backup]),
        formats: wire::NodeFormats { supported: FormatLevel::LATEST, cluster: ClusterFormats::default() },
        majority_loss_partitions: 26,
        settings: NodeSettings {
            effective: Some(ClusterSettings::default().effective(3)),
            compared: vec![("request_timeout".to_owned(), "2s".to_owned())],
            control_port: 7400,
        },
        health: wire::NodeHealth {
            certificate_expires_in: Some(Duration::from_secs(27)),
            expiring_credentials: Some(wire::ExpiringCredentials { count: 28, first_expires_in: purge_after }),
            down_for: vec![(node, Duration::from_secs(29))],
            feed: Some(wire::FeedUsage { bytes: 30, bytes_max: 31, retained: purge_after, retention: purge_after }),
            chunks: Some(wire::ChunkUsage { files: 32, bytes: 33, ..wire::ChunkUsage::default() }),
            rejected_peers: vec![wire::RejectedPeer {
                node,
                reason: wire::RejectionReason::Protocol,
                addresses: vec![([10, 0, 0, 34], 35).into()],
                accepted: None,
            }],
            ..wire::NodeHealth::default()
        },
    }
}
