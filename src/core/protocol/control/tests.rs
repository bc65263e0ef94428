//! Tests of the order of outputs, and of the rules that no run of the simulator is sure to reach.

use super::*;
use crate::purge::{PurgeEpoch, ShardProgress};
use crate::ring::{Layout, LayoutNode, MemberRegistry, RingParameters, Roster};
use crate::settings::{ClusterSettings, Setting, SettingsChange};
use crate::types::{Durability, WallTime};
use crate::wire::{CopyRole, CreateRequest, DiskEpoch, EpochCheckReply, decode_control, encode_control};

const ME: NodeId = NodeId::new(1);
const PEER: NodeId = NodeId::new(2);
const VERIFIED: ControlReport =
    ControlReport { is_unverified: false, has_majority_loss: false, has_left: false, has_feed_readers: false };

/// A node of a cluster of three, with a driver that only stores the records.
struct Node {
    control: Control,
    records: ControlRecords,
    now: Now,
}

fn config() -> ControlConfig {
    let disk = DiskStatus {
        process: 7,
        clean_shutdown: true,
        same_kernel_boot: true,
        fsync_failed: false,
        moved: false,
        durability: Durability::Sync,
        accept_loss: false,
    };
    ControlConfig {
        me: ME,
        cluster: ClusterId::new(1),
        advertise: Roster::sample([1]).members()[0].address.clone(),
        supported_level: FormatLevel::LATEST,
        disk,
        hooks: Hooks::default(),
    }
}

fn new_cluster(level: FormatLevel) -> Bootstrap {
    let parameters = RingParameters { partitions: 8, replicas: 3, hash_seed: 1 };
    let spec = ClusterSpec::initial(ClusterId::new(1), Roster::sample(1..4), parameters, [7; 16]).unwrap();
    let layout = Layout::initial(&spec.roster, parameters).unwrap().to_record();
    Bootstrap::new(CreateRequest { spec, level, layout }).unwrap()
}

/// Returns `metadata` with a layout of these nodes.
fn with_nodes(metadata: &ClusterMetadata, nodes: &[u16], leaving: &[NodeId]) -> ClusterMetadata {
    let node = |id: &u16| LayoutNode { node: NodeId::new((*id).into()), zone: String::new(), weight: 1 };
    let layout = metadata.layout().next(nodes.iter().map(node).collect(), leaving.to_vec(), "ann").unwrap();
    let registry = MemberRegistry::default().with_roster(layout.id(), &Roster::sample(nodes.iter().copied()));
    metadata.next(registry, layout).unwrap()
}

impl Node {
    fn open(records: ControlRecords) -> Result<Self, RecordError> {
        let now = Now { instant: Instant::default(), wall_time: WallTime::from_millis(1) };
        let mut control = Control::new(now, config(), &records)?;
        control.start(now);
        Ok(Self { control, records, now })
    }

    fn member() -> Self {
        let mut node = Self::open(ControlRecords::new()).unwrap();
        node.control.join(node.now, new_cluster(FormatLevel::LATEST)).unwrap();
        node.outputs();
        node
    }

    fn outputs(&mut self) -> Vec<ControlOutput> {
        let outputs: Vec<_> = std::iter::from_fn(|| self.control.next_output()).collect();
        for output in &outputs {
            match output {
                ControlOutput::Persist(records) => self.records.extend(records.iter().cloned()),
                ControlOutput::Publish(snapshot) => {
                    let published = snapshot.metadata.iter().map(|metadata| metadata.to_record());
                    assert!(published.into_iter().all(|record| self.records[&ControlRecord::Metadata] == record));
                }
                _ => {}
            }
        }
        outputs
    }

    /// Lets a second pass, and returns the round of the reports that the node then requests.
    fn tick(&mut self) -> Option<ReportRound> {
        self.now.instant = self.now.instant.after(Duration::from_secs(1));
        self.control.handle_tick(self.now, 0);
        self.outputs().into_iter().find_map(|output| match output {
            ControlOutput::RequestReports(round) => Some(round),
            _ => None,
        })
    }

    /// Drains the node, which then removes itself or closes its feed logs.
    fn drain(&mut self, has_feed_readers: bool) -> Vec<ControlOutput> {
        let metadata = self.control.metadata().unwrap();
        self.control.change_layout(self.now, metadata.layout().id(), &with_nodes(&metadata, &[2, 3], &[ME])).unwrap();
        let round = self.tick().unwrap();
        self.control.handle_reports(self.now, round, &[ControlReport { has_left: true, has_feed_readers, ..VERIFIED }]);
        self.outputs()
    }

    fn is_removed(&self) -> bool {
        self.control.metadata().unwrap().registry().removal(ME).is_some()
    }
}

#[test]
fn joining_node_stores_its_verification_and_unknown_replica_configs_before_the_spec() {
    let Bootstrap { spec, metadata, .. } = new_cluster(FormatLevel::LATEST);
    let metadata = with_nodes(&metadata, &[1, 2, 3, 4], &[]);
    let mut node = Node::open(ControlRecords::new()).unwrap();
    node.control.join(node.now, Bootstrap::joining(&spec, metadata.clone())).unwrap();
    let mut writes = Vec::new();
    for output in node.outputs() {
        match output {
            ControlOutput::Persist(records) => writes.extend(records.iter().map(|(record, _)| record.as_str())),
            ControlOutput::RaiseFormat(_) => writes.push("FORMAT"),
            ControlOutput::StoreReplicaConfigs(configs) => {
                assert!(configs.iter().all(|(_, config)| !config.is_known() && !config.owners().contains(&ME)));
                writes.push("configs");
            }
            _ => {}
        }
    }
    assert_eq!(writes, ["verification", "FORMAT", "configs", "cluster-metadata", "cluster-spec", "rejoin-sources"]);

    let restarted = Node::open(node.records).unwrap().control;
    assert_eq!(*restarted.metadata().unwrap(), metadata);
    assert_eq!(restarted.spec().unwrap().roster.members().len(), 4);
}

#[test]
fn missing_malformed_or_newer_metadata_is_refused() {
    let error = |metadata: Option<Vec<u8>>| {
        let mut records = Node::member().records;
        records.remove(&ControlRecord::Metadata);
        records.extend(metadata.map(|record| (ControlRecord::Metadata, record.into())));
        Node::open(records).err().unwrap().to_string()
    };
    assert!(error(None).contains("missing"));
    assert!(error(Some(b"\x04bad".to_vec())).contains("malformed"));
    let newer = new_cluster(FormatLevel::NEXT).metadata.to_record();
    assert_eq!(error(Some(newer)), "the node is too old for format level 6; upgrade it");
}

#[test]
fn report_from_before_a_loss_does_not_verify_the_node() {
    let mut node = Node::member();
    let before = node.tick().unwrap();
    let unknown = vec![DiskEpoch { process: 1, counter: 0 }];
    let reply = EpochCheckReply { unknown, absent: Vec::new(), inherited: Vec::new() };
    node.control.handle_epoch_check_reply(node.now, PEER, &reply);
    node.control.handle_reports(node.now, before, &[VERIFIED]);
    assert_eq!(node.control.snapshot.verification, Verification::Lost);

    let after = node.tick().unwrap();
    node.control.handle_reports(node.now, after, &[VERIFIED]);
    assert_eq!(node.control.snapshot.verification, Verification::Verified);
}

/// The server's shards publish their reports only a few times per second.
#[test]
fn majority_loss_in_the_verifying_report_outweighs_older_reports() {
    let mut node = Node::member();
    for has_majority_loss in [true, false] {
        let round = node.tick().unwrap();
        node.control.handle_reports(node.now, round, &[ControlReport { has_majority_loss, ..VERIFIED }]);
        let progress = ShardProgress { epoch: PurgeEpoch::FIRST, blocker: None, disturbances: 0 };
        node.control.handle_purge_progress(node.now, &[progress], &[VERIFIED]);
        node.outputs();
        node.control.handle_link_up(node.now, PEER);
        let [ControlOutput::Send(PEER, ControlMessage::PurgeGossip(gossip))] = &node.outputs()[..] else { panic!() };
        assert_eq!(gossip.verified, !has_majority_loss);
    }
}

#[test]
fn drained_node_sends_its_removal_at_once_and_offers_it_again_after_a_crash() {
    let mut node = Node::member();
    let outputs = node.drain(false);
    assert!(node.is_removed());
    assert!(outputs.iter().any(|output| matches!(output, ControlOutput::Send(PEER, ControlMessage::Metadata(_)))));

    let outputs = Node::open(node.records).unwrap().outputs();
    let Some(ControlOutput::Stop(StopReason::Removed { metadata, recipients, .. })) = outputs.last() else { panic!() };
    assert!(metadata.registry().removal(ME).is_some() && recipients.len() == 2);
}

#[test]
fn i52_quarantined_node_offers_its_removal_only_to_its_sources() {
    let mut node = Node::member();
    node.drain(false);
    node.records.insert(ControlRecord::Sources, encode_control(&Sources::from([(PEER, 0.into())])));
    let outputs = Node::open(node.records).unwrap().outputs();
    let Some(ControlOutput::Stop(StopReason::Removed { recipients, .. })) = outputs.last() else { panic!() };
    assert_eq!(recipients, &[PEER]);
}

#[test]
fn shards_get_the_purge_state_before_the_view_is_published() {
    let outputs = Node::open(Node::member().records).unwrap().outputs();
    let purge =
        outputs.iter().position(|output| matches!(output, ControlOutput::TellShards(ShardUpdate::Purge(Some(_)))));
    let view =
        outputs.iter().position(|output| matches!(output, ControlOutput::Publish(snapshot) if snapshot.view.is_some()));
    assert!(purge.unwrap() < view.unwrap());
}

#[test]
fn slow_start_of_the_shards_does_not_shorten_the_suspension_of_the_policy() {
    let mut node = Node::open(Node::member().records).unwrap();
    node.now.instant = node.now.instant.after(Duration::from_secs(60));
    for _ in 0..5 {
        node.tick();
        assert!(node.control.snapshot.policy.is_suspended);
    }
    node.tick();
    assert!(!node.control.snapshot.policy.is_suspended);
}

#[test]
fn removed_node_stops_although_a_later_layout_omits_it() {
    let mut node = Node::member();
    node.drain(false);
    let later = with_nodes(&node.control.metadata().unwrap(), &[2, 3], &[]);
    node.control.handle_metadata_reply(node.now, PEER, &later);
    node.tick();
    assert!(node.control.has_stopped);
}

#[test]
fn departure_cannot_be_canceled_once_the_feed_is_closed_even_after_a_restart() {
    let mut node = Node::member();
    node.drain(true);
    let mut node = Node::open(node.records).unwrap();
    assert!(!node.is_removed());
    node.control.handle_metadata(node.now, &with_nodes(&node.control.metadata().unwrap(), &[1, 2, 3], &[]));
    assert!(node.is_removed());
}

#[test]
fn setting_is_refused_until_its_format_level_is_enabled() {
    for (level, setting, is_stored) in [
        (FormatLevel::OLDEST, Setting::ImplicitTables, true),
        (FormatLevel::OLDEST, Setting::PublicAccess, false),
        (FormatLevel::LATEST, Setting::PublicAccess, true),
    ] {
        let mut node = Node::open(ControlRecords::new()).unwrap();
        node.control.join(node.now, new_cluster(level)).unwrap();
        let settings = ClusterSettings::default().change(&[(setting, 1)].into(), node.now.wall_time).unwrap();
        let result = node.control.change_settings(node.now, &SettingsChange { settings, allowed: Vec::new() });
        assert_eq!(result.is_ok(), is_stored, "{setting}: {result:?}");
        assert_eq!(node.control.metadata().unwrap().settings().values().contains_key(&setting), is_stored);
    }
}

#[test]
fn copy_role_is_encoded_as_its_name() {
    for role in CopyRole::ALL {
        assert_eq!(encode_control(&role), encode_control(&role.as_str().to_owned()));
        assert_eq!(decode_control(&encode_control(&role), "role"), Ok(role));
    }
    assert_eq!(decode_control(&encode_control(&"witness"), "role"), Ok(CopyRole::Unknown));
}
