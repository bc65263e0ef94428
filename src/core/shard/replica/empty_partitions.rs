//! The search for the partitions that have no item of a table, which a listing can then skip.
//!
//! The coordinator asks every shard in the cluster once, instead of the owners of each partition. A partition is empty
//! if the quorum of a scan reports that under the same replica configuration (H1). A scan at that time would thus have
//! returned nothing: I20 (scans hide no writes).
//!
//! The reply may omit any partition, which the caller then scans. It omits those that are being moved, and does not
//! wait for as many nodes as every quorum can spare.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::types::{Instant, PartitionId, TableName};
use quorate_protocol::view::PeerIndex;
use quorate_protocol::wire::{
    EmptyCopies, Failure, FailureCode, Frame, Header, Kind, ScanQuorum, ScanRequest, decode_control, encode_control,
};

use super::scan::scan_quorum;
use crate::env::{Correlation, InjectedBug, Output, ShardEnv, Source, deadline_of, decode_failure, remaining_ms};
use crate::local::ShardContext;

/// The longest wait for replies. It covers two round trips between continents.
const WAIT_MAX: Duration = Duration::from_millis(600);
/// The number of copies about which a shard's searches may ask at a time. Their reports take up to 8 MiB.
const COPIES_MAX: usize = 1 << 18;
/// The number of bits of a request's ID that hold the number of the shard that is asked.
const SHARD_BITS: u32 = u16::BITS;

/// The state machine that coordinates and answers searches for empty partitions.
#[derive(Debug, Default)]
pub(crate) struct EmptyPartitions {
    searches: BTreeMap<u64, Search>,
    last_id: u64,
}

#[derive(Debug)]
struct Search {
    id: u64,
    source: Source,
    correlation: u64,
    request: ScanRequest,
    ends_at: Instant,
    /// The shards of each node that have yet to reply.
    awaited: BTreeMap<PeerIndex, BTreeSet<u16>>,
    /// The number of further nodes that every quorum can do without.
    spare_nodes: usize,
    reports: Vec<(PartitionId, ScanQuorum, PeerIndex)>,
}

impl EmptyPartitions {
    /// Starts a search, or answers the coordinator of one. Without `use_quorum`, only this node's copies count.
    pub(crate) fn accept(&mut self, cx: &mut ShardContext<'_>, source: Source, frame: Frame) -> Result<(), Failure> {
        let request = ScanRequest::decode(frame.body.clone()).map_err(|error| decode_failure(&error))?;
        let table = TableName::new(request.table.clone());
        let table = table.map_err(|error| Failure::new(FailureCode::BadInput, error.to_string()))?;
        if request.limit != 0 || !request.after.is_empty() {
            return Err(Failure::new(FailureCode::BadInput, "a search for empty partitions has no limit or cursor"));
        }
        let header = frame.header;
        if header.forwarded() {
            if cx.env_mut().route_to_shard(source, request.partition, frame)?.is_some() {
                let body = encode_control(&empty_copies(cx, &table, &request));
                let header = cx.env().response_header(Kind::EmptyPartitionsReply, header.correlation);
                cx.env_mut().reply(source, Frame::new(header, body).to_bytes());
            }
            return Ok(());
        }
        let now = cx.now().instant;
        let env = cx.env();
        let replicas = usize::from(env.view.replicas());
        let mut nodes = vec![env.view.my_index()];
        let mut spare_nodes = 0;
        if request.use_quorum {
            let (up, down): (Vec<_>, Vec<_>) = env.view.counted_others().partition(|peer| env.peers.is_up(*peer));
            spare_nodes = replicas.saturating_sub(scan_quorum(env, &request).of(replicas) + down.len());
            nodes.extend(up);
        }
        let copies = self.searches.len() * replicas * env.view.layout.parameters().partitions as usize;
        if copies >= COPIES_MAX {
            nodes.clear();
        }
        self.last_id += 1;
        let mut search = Search {
            id: self.last_id,
            source,
            correlation: header.correlation,
            request,
            ends_at: now.after(WAIT_MAX.min(deadline_of(source, &header).since(now) / 4)),
            awaited: BTreeMap::new(),
            spare_nodes,
            reports: Vec::new(),
        };
        for peer in nodes {
            search.ask(cx, peer, 0);
        }
        self.advance(cx.env_mut(), search);
        Ok(())
    }

    /// Handles the reply of a shard. `frame` is `None` if none will arrive.
    pub(crate) fn handle_response(
        &mut self,
        cx: &mut ShardContext<'_>,
        peer: PeerIndex,
        id: u64,
        frame: Option<&Frame>,
    ) {
        let Some(mut search) = self.searches.remove(&(id >> SHARD_BITS)) else { return };
        let shard = u16::try_from(id % (1 << SHARD_BITS)).expect("the remainder has 16 bits");
        if search.awaited.get_mut(&peer).is_some_and(|shards| shards.remove(&shard)) {
            search.record(cx, peer, shard, frame);
            search.awaited.retain(|_, shards| !shards.is_empty());
        }
        self.advance(cx.env_mut(), search);
    }

    fn advance(&mut self, env: &mut ShardEnv, search: Search) {
        if search.awaited.len() <= search.spare_nodes {
            search.finish(env);
        } else {
            self.searches.insert(search.id, search);
        }
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.searches.values().map(|search| search.ends_at).min()
    }

    /// Ends the searches that have waited long enough.
    pub(crate) fn handle_tick(&mut self, cx: &mut ShardContext<'_>) {
        let now = cx.now().instant;
        for (_, search) in self.searches.extract_if(.., |_, search| search.ends_at <= now) {
            search.finish(cx.env_mut());
        }
    }
}

impl Search {
    fn ask(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, shard: u16) {
        self.awaited.entry(peer).or_default().insert(shard);
        // Shard `s` has partition `s`.
        let partition = PartitionId::new(shard);
        let correlation = Correlation::empty_partitions(self.id << SHARD_BITS | u64::from(shard));
        let budget = remaining_ms(cx.now(), self.ends_at);
        let env = cx.env_mut();
        let header = Header::new(Kind::EmptyPartitions, correlation, budget, env.view.layout.id());
        let header = header.with_purge_epoch(env.purge.epoch).as_forwarded();
        let bytes = Frame::encode(header, &ScanRequest { partition, ..self.request.clone() });
        env.outbox.push(Output::Send { peer, partition, correlation, bytes });
    }

    fn record(&mut self, cx: &mut ShardContext<'_>, peer: PeerIndex, shard: u16, frame: Option<&Frame>) {
        let is_valid = |frame: &&Frame| {
            frame.kind() == Some(Kind::EmptyPartitionsReply) && cx.env().accepts_epoch(frame.header.purge_epoch)
        };
        let Some(Ok(EmptyCopies { shards, partitions: copies })) =
            frame.filter(is_valid).map(|frame| decode_control(&frame.body, "copies"))
        else {
            self.spare_nodes = self.spare_nodes.saturating_sub(1);
            return;
        };
        let partitions = cx.env().view.layout.parameters().partitions as usize;
        let reports = copies
            .into_iter()
            .flat_map(|(quorum, empty)| empty.into_iter().map(move |partition| (partition, quorum, peer)));
        self.reports.extend(reports.take(partitions));
        if shard == 0 {
            for other in (0..shards).take(partitions).skip(1) {
                self.ask(cx, peer, other);
            }
        }
    }

    fn finish(mut self, env: &mut ShardEnv) {
        if env.has_bug(InjectedBug::EmptyWithoutQuorum) {
            self.request.use_quorum = false;
        }
        self.reports.sort();
        self.reports.dedup();
        let mut empty = Vec::new();
        for reports in self.reports.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1)) {
            let (partition, quorum, _) = reports[0];
            if !self.request.use_quorum || reports.len() >= quorum.required.into() {
                empty.push(partition);
            }
        }
        let header = env.response_header(Kind::EmptyPartitionsReply, self.correlation);
        env.reply(self.source, Frame::new(header, encode_control(&empty)).to_bytes());
    }
}

fn empty_copies(cx: &ShardContext<'_>, table: &TableName, request: &ScanRequest) -> EmptyCopies {
    let env = cx.env();
    let quorum = scan_quorum(env, request);
    let describe = |partition| {
        let mut sets = env.replica_config(partition).replica_sets();
        let owners = sets.next()?.owners();
        let is_stable_owner = sets.next().is_none() && owners.contains(&env.view.me) && env.owns(partition);
        let is_complete = !env.is_catching_up(partition)
            && !cx.is_table_unverified(partition, table.as_bytes())
            && !cx.is_unchecked(partition);
        let required = u8::try_from(quorum.of(owners.len())).ok()?;
        let quorum = ScanQuorum { config: env.config_id(partition), required };
        (is_stable_owner && is_complete && cx.lacks_table(partition, table)).then_some((quorum, partition))
    };
    let mut reply = EmptyCopies { shards: env.config.shards, partitions: BTreeMap::new() };
    for (quorum, partition) in cx.local().partitions().filter_map(describe) {
        reply.partitions.entry(quorum).or_default().push(partition);
    }
    reply
}
