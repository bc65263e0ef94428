//! The reports on a node and its cluster, which are built from what the other parts have published.
//!
//! | Module | Contents |
//! |---|---|
//! | this one | The node's status, details, moves and statistics |
//! | `readiness` | The conditions of `/readyz` |
//! | `findings` | The latest findings of the cluster |
//! | `member_queries` | Read-only requests to any member, including this node |
//! | `queries` | The traces and hot keys of all members |
//! | `handles` | The bundle of handles from which the reports are built |

pub(crate) mod findings;
pub(crate) mod handles;
pub(crate) mod member_queries;
pub(crate) mod queries;
pub(crate) mod readiness;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_frontend::ClientHandshake;
use quorate_model::objects::{BucketName, BucketUsage};
use quorate_pki::{CertTime, Role};
use quorate_protocol::epoch::Verification;
use quorate_protocol::merkle::Usage;
use quorate_protocol::ring::Member;
use quorate_protocol::settings::{NodeSettings, Setting};
use quorate_protocol::types::{HostPort, NodeId};
use quorate_protocol::view::View;
use quorate_protocol::wire::{
    ChunkUsage, ClientCertificate, ExpiringCredentials, FeedUsage, LISTED_BUCKETS_MAX, NodeDetails, NodeFormats,
    NodeHealth, NodeMoves, NodeStatsReply, NodeStatus, PartitionCopy, PeerStatus, ReplicaHealth,
};
use quorate_report::findings::expiring_credentials;
use quorate_shard::DiskLevel;
use quorate_transport::Link;

use self::handles::NodeHandles;
use crate::peers::membership::{Gossip, state_name};
use crate::peers::reachability::LinkFailure;
use crate::state::disk_space::DiskMeasurement;

/// The settings that the web console shows without authentication. None is a path or a private address, and none can
/// change while the node runs.
const PUBLIC_SETTINGS: &[&str] = &[
    "advertise",
    "shards",
    "durability",
    "interval",
    "request_timeout",
    "drain_time",
    "s3.tls",
    "s3.transfer_memory",
    "dynamodb.tls",
    "dynamodb.region",
    "dynamodb.account",
    "storage.memory",
    "storage.block_cache",
    "storage.item_cache",
    "storage.write_buffers",
    "storage.read_threads",
    "storage.compaction_threads",
    "storage.hint_bytes_max",
    "storage.disk_reserve",
    "storage.stream_bytes_max",
    "storage.encrypted",
    "feed.retention",
    "feed.bytes_max",
];

/// The name under which the details of a node have the URL of its HTTP API.
pub(crate) const URL_SETTING: &str = "url";

impl NodeHandles {
    /// Returns whether this node has just started and still lacks the access policy of a member that it reaches.
    pub(crate) fn is_fetching_access_policy(&self) -> bool {
        let reachable = || self.peers.links().values().filter(|link| link.is_up()).count();
        !self.access.is_synchronized() && self.cluster.snapshot().policy.merged < reachable()
    }

    /// Returns the total number of requests and replies rejected because of overload.
    pub(crate) fn rejected(&self) -> u64 {
        let budgets = self.limits.budgets.replies.rejected() + self.limits.budgets.partial_frames.rejected();
        self.limits.admission.rejected() + budgets + self.measurements.http.rejected().load(Ordering::Relaxed)
    }

    /// Returns this node's status, as every principal may see it.
    pub(crate) fn status(&self) -> NodeStatus {
        self.status_for(None)
    }

    /// Returns this node's status, which names its clients if `reader` is an administrator.
    pub(crate) fn status_for(&self, reader: Option<&Role>) -> NodeStatus {
        let view = self.cluster.view();
        let DiskMeasurement { level, space, .. } = self.disks.data.last();
        let summary = self.replica_summary();
        // Until every shard has reported, use the number of partitions that the layout assigns to this node.
        let planned = || view.as_ref().map_or(0, |view| view.layout.owned_by(self.local.id).count());
        let partitions = summary.partitions.unwrap_or_else(planned);
        let majority_losses: usize =
            self.inboxes.cached_reports().map(|(_, report)| report.replicas.majority_losses.len()).sum();
        NodeStatus {
            node: self.local.id,
            name: self.local.config.name.clone(),
            version: self.local.build.version.to_owned(),
            cluster: view.as_ref().map(|view| view.cluster),
            layout: view.as_ref().map(|view| view.layout.id()),
            role: if view.is_some() { "member" } else { "waiting" }.to_owned(),
            partitions: u32::try_from(partitions).unwrap_or(u32::MAX),
            partitions_total: view.as_ref().map_or(0, |view| view.layout.parameters().partitions),
            shards: self.local.config.shard_count(),
            durability: self.local.config.durability.as_str().to_owned(),
            settings: NodeSettings {
                effective: self.cluster.metadata().map(|metadata| metadata.effective_settings()),
                compared: self.local.config.compared(),
                control_port: self.local.config.advertise.port(),
            },
            unverified: self.cluster.verification() != Verification::Verified,
            majority_loss_partitions: u32::try_from(majority_losses).unwrap_or(u32::MAX),
            health: self.health(reader),
            disk_level: level.as_str().to_owned(),
            disk_free: space.free,
            disk_reserve: space.reserve,
            stored_bytes: self.disks.storage_stats.item_bytes(),
            live_bytes: self.inboxes.cached_reports().map(|(_, report)| report.live_bytes).sum(),
            obsolete_bytes: self.disks.storage_stats.obsolete_bytes(),
            hints: summary.hints,
            hint_bytes: summary.hint_bytes,
            key_hints: summary.key_hints,
            repair_age_ms: summary.in_sync.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            unrepaired_partitions: summary.unrepaired_partitions,
            clock_skew_ms: self.peers.clocks.offset_ms(self.local.clock.now()),
            uptime_s: self.local.clock.uptime().as_secs(),
            generation: self.local.generation,
            formats: NodeFormats {
                supported: self.local.build.format_level,
                cluster: self.cluster.metadata().map_or_default(|metadata| metadata.formats()),
            },
            peers: view.map_or_default(|view| self.peers(&view)),
            s3_plain_http: self.local.config.s3.as_ref().is_some_and(|s3| s3.tls.exposes_plain_http(s3.listen)),
            resolve_errors: self.peers.resolve_errors(),
            backups: self.backups.status(self.peers.corrected_time()),
            purge: self.cluster.snapshot().purge.clone(),
        }
    }

    fn recent_clients(&self, reader: Option<&Role>) -> Vec<ClientCertificate> {
        let Some(view) = self.cluster.view() else { return Vec::new() };
        let now = std::time::Instant::now();
        let report = |(role, handshake): (Role, ClientHandshake)| {
            let name = role.to_string();
            ClientCertificate {
                pseudonym: view.token_keys.current.pseudonym(&name),
                name: matches!(reader, Some(Role::Admin(_))).then_some(name),
                expires_in: handshake.not_after.remaining(CertTime::now()),
                age: now.saturating_duration_since(handshake.at),
            }
        };
        self.certificates.clients.recent(now).into_iter().map(report).collect()
    }

    fn health(&self, reader: Option<&Role>) -> NodeHealth {
        let s3 = *self.certificates.s3.borrow();
        let dynamodb = *self.certificates.dynamodb.borrow();
        let credentials = self.certificates.credentials.current();
        let until = |time: CertTime| time.remaining(CertTime::now());
        let now = self.peers.corrected_time();
        let expiring_credentials = self.cluster.metadata().and_then(|metadata| {
            let left: Vec<_> = expiring_credentials(metadata.access(), now).map(|(_, _, left)| left).collect();
            let count = u32::try_from(left.len()).unwrap_or(u32::MAX);
            Some(ExpiringCredentials { count, first_expires_in: left.into_iter().min()? })
        });
        let health = self.health.state();
        let links = self.peers.links();
        let failed =
            links.iter().filter(|(node, link)| link.is_up() && self.peers.reachability.failure(**node).is_some());
        NodeHealth {
            certificate_expires_in: Some(until(credentials.not_after())),
            ca_expires_in: Some(until(credentials.authority_not_after())),
            certificate_reload_failing: self.certificates.reload.is_failing()
                || s3.iter().chain(&dynamodb).any(|listener| listener.is_reload_failing),
            expiring_credentials,
            down_for: self.peers.gossip().map_or_default(Gossip::down_for),
            faults: health.faults,
            disk_failed_for: health.disk_failed_for,
            moves_idle_for: health.moves_idle_for,
            performance: self.measurements.performance.lock().clone(),
            has_seeds: !self.local.config.seeds.is_empty(),
            has_stale_seeds: self.has_stale_seeds(),
            disk_used: self.disks.data.last().used,
            reported_at_ms: now.as_millis(),
            rejected_peers: self.peers.rejected.report(std::time::Instant::now()),
            unlisted_rejections: self.peers.rejected.unlisted(std::time::Instant::now()),
            failed_shard_links: failed.map(|(node, _)| *node).collect(),
            derived_shards: self.local.derived_shards,
            s3_certificate_expires_in: s3.and_then(|listener| listener.not_after).map(until),
            dynamodb_certificate_expires_in: dynamodb.and_then(|listener| listener.not_after).map(until),
            dynamodb_plain_http: self
                .local
                .config
                .dynamodb
                .as_ref()
                .is_some_and(|dynamodb| dynamodb.tls.exposes_plain_http(dynamodb.listen)),
            client_certificates: self.recent_clients(reader),
            feed: self.feed_usage(),
            replicas: self.replica_health(),
            chunks: self.chunk_usage(),
            corrupt_column_families: self.disks.storage_stats.snapshot().corrupt,
            member_for: Some(self.readiness.connecting_for(self.local.clock.instant())),
        }
    }

    /// Returns whether no seed can lead to another member. A name that is not a member's may resolve to any of them.
    fn has_stale_seeds(&self) -> bool {
        let Some(view) = self.cluster.view() else { return false };
        let others = || view.registry.counted_members(&view.layout).filter(|member| member.id != self.local.id);
        let is_useful = |seed: &HostPort| {
            let may_be =
                |member: &Member| member.address == *seed || seed.ip().is_none() || member.address.ip().is_none();
            *seed != self.local.config.advertise && others().any(may_be)
        };
        !self.local.config.seeds.is_empty()
            && others().next().is_some()
            && !self.local.config.seeds.iter().any(is_useful)
    }

    /// Returns the URL at which clients on other hosts reach the HTTP API, if it has a TLS listener.
    fn https_url(&self) -> Option<String> {
        let listen = self.local.config.http.data.listen?;
        let advertise = &self.local.config.advertise;
        let is_own_address = !listen.ip().is_unspecified() && listen.ip() != self.local.config.listen.ip();
        Some(format!("https://{}", if is_own_address { listen.into() } else { advertise.with_port(listen.port()) }))
    }

    pub(crate) fn replica_health(&self) -> ReplicaHealth {
        let is_stopping = self.readiness.drain_flag().load(Ordering::Relaxed);
        let empty = ReplicaHealth { is_stopping, ..ReplicaHealth::default() };
        self.inboxes.cached_reports().fold(empty, |all, (_, report)| all.with_shard(&report.replicas))
    }

    fn chunk_usage(&self) -> Option<ChunkUsage> {
        let DiskMeasurement { level, space, used, inodes } = self.disks.chunks.last();
        let stats = self.disks.storage_stats.chunks();
        Some(ChunkUsage {
            files: stats.files,
            bytes: stats.bytes,
            separate_file_system: self.disks.chunk_file_system.clone(),
            is_full: level > DiskLevel::Normal,
            used: used?,
            free: space.free,
            reserve: space.reserve,
            inodes,
            stalled_for: stats.stalled_for,
            last_error_age: stats.last_error_age,
        })
    }

    fn feed_usage(&self) -> Option<FeedUsage> {
        self.cluster.view()?;
        let now = self.local.clock.instant();
        let logs = || self.inboxes.cached_reports().map(|(_, report)| report).filter(|report| report.feed.bytes > 0);
        Some(FeedUsage {
            bytes: logs().map(|report| report.feed.bytes).sum(),
            bytes_max: self.local.config.feed.bytes_max.as_bytes(),
            retained: logs().map(|report| report.feed.retained + now.since(report.at)).min().unwrap_or_default(),
            retention: self.local.config.feed.retention,
        })
    }

    fn replica_summary(&self) -> ReplicaSummary {
        let now = self.local.clock.instant();
        let mut summary = ReplicaSummary { in_sync: Some(Duration::ZERO), ..ReplicaSummary::default() };
        let mut partitions = 0;
        let mut reports = 0;
        for (_, report) in self.inboxes.cached_reports() {
            reports += 1;
            summary.hints += report.hints;
            summary.hint_bytes += report.hint_bytes;
            summary.key_hints += report.key_hints;
            for (_, since) in &report.in_sync {
                partitions += 1;
                summary.unrepaired_partitions += u32::from(since.is_none());
                let age = since.map(|since| now.since(since));
                summary.in_sync = summary.in_sync.zip(age).map(|(oldest, age)| oldest.max(age));
            }
        }
        summary.in_sync = summary.in_sync.filter(|_| partitions > 0);
        summary.partitions = (reports == self.inboxes.len()).then_some(partitions);
        summary
    }

    /// Returns the size, replica role and rebalancing state of each partition on this node.
    pub(crate) fn moves(&self) -> NodeMoves {
        let sizes: BTreeMap<_, _> = self.disks.storage_stats.snapshot().partitions.into_iter().collect();
        let copies = self.inboxes.cached_reports().flat_map(|(_, report)| report.copies.clone());
        let with_size = |copy: PartitionCopy| PartitionCopy {
            bytes: sizes.get(&copy.partition).copied().unwrap_or_default(),
            ..copy
        };
        let mut replicas: Vec<_> = copies.map(with_size).collect();
        replicas.sort_by_key(|replica| replica.partition);
        NodeMoves { layout: self.cluster.layout_id(), copies: replicas }
    }

    /// Returns the latest published statistics of each shard.
    pub(crate) fn counts(&self) -> NodeStatsReply {
        NodeStatsReply { shards: self.inboxes.cached_reports().map(|(shard, report)| report.counts(shard)).collect() }
    }

    /// Returns the name and round-trip time of each peer to which this node has an open gossip connection.
    fn round_trips(&self, view: Option<&View>) -> Vec<(String, Duration)> {
        let links = self.peers.links();
        let peers = links.iter().filter_map(|(node, link)| Some((*node, link.peer()?)));
        let name = |node| view.map_or_default(|view| view.roster.name_of(node));
        peers.map(|(node, peer)| (name(node), peer.connection().rtt())).collect()
    }

    /// Returns the settings and round-trip times for this node's page in the web console.
    pub(crate) fn details(&self) -> NodeDetails {
        let settings = self.local.config.effective().into_iter().filter(|(name, _)| PUBLIC_SETTINGS.contains(name));
        let cluster = self.cluster.metadata().map(|metadata| metadata.effective_settings());
        let cluster =
            cluster.iter().flat_map(|effective| Setting::ALL.map(|key| (key.as_str(), key.format(effective.get(key)))));
        let url = self.https_url().map(|url| (URL_SETTING, url));
        NodeDetails {
            settings: cluster.chain(settings).chain(url).map(|(name, value)| (name.to_owned(), value)).collect(),
            round_trips: self.round_trips(self.cluster.view().as_deref()),
            buckets: self.measured_buckets(),
        }
    }

    fn measured_buckets(&self) -> BTreeMap<String, Usage> {
        let entry = |(name, &BucketUsage { objects, bytes }): (&BucketName, &BucketUsage)| {
            (name.to_string(), Usage { items: objects, live_items: objects, bytes })
        };
        let usage = self.measurements.bucket_usage.lock();
        usage.iter().take(LISTED_BUCKETS_MAX).map(entry).collect()
    }

    /// Explains why the shards are not connected to a member whose control link is up.
    fn describe_shard_links(&self, member: NodeId) -> String {
        match self.peers.reachability.failure(member) {
            Some(LinkFailure { shard, address, error }) => {
                let port = self.local.shard_address(shard).port();
                format!("the control link is up, but the shard link from port {port} to {address} is down: {error}")
            }
            None => "the control link is up, but the shard links are still connecting".to_owned(),
        }
    }

    fn peers(&self, view: &View) -> Vec<PeerStatus> {
        let links = self.peers.links();
        let others = view.roster.members().iter().filter(|member| member.id != self.local.id);
        let status = |member: &Member| {
            let link = links.get(&member.id).map(Link::status);
            let control_up = link.as_ref().is_some_and(|link| link.up);
            let connected = control_up && self.peers.reachability.is_fully_connected(member.id, self.inboxes.len());
            let error = match control_up {
                true => Some(self.describe_shard_links(member.id)),
                false if !view.registry.is_member(member.id) => {
                    Some("it was removed, but the layout still lists it; run `quorate cluster change`".to_owned())
                }
                false => link.and_then(|link| link.last_error),
            };
            PeerStatus {
                node: member.id,
                name: member.name.clone(),
                address: member.address.clone(),
                connected,
                error: match connected {
                    true => self.peers.gossip().and_then(|gossip| gossip.describe_mismatch(member.id)),
                    false => error,
                },
                liveness: self
                    .peers
                    .gossip()
                    .and_then(|gossip| gossip.member_state(member.id))
                    .map_or("", state_name)
                    .to_owned(),
            }
        };
        others.map(status).collect()
    }
}

/// The hint backlog and anti-entropy status of a node, aggregated over its shards.
#[derive(Debug, Default)]
struct ReplicaSummary {
    hints: u64,
    hint_bytes: u64,
    key_hints: u64,
    /// The longest time since any partition last matched all its other replicas, or `None` if unknown for any
    /// partition.
    in_sync: Option<Duration>,
    unrepaired_partitions: u32,
    /// The number of partitions on this node, or `None` until every shard has reported.
    partitions: Option<usize>,
}
