//! Tests of the findings that depend on long times, large clusters or moves. `tests/it/findings.rs` has the others.

use quorate_protocol::access::AccessPolicy;
use quorate_protocol::ring::{DownCause, Member, OutNode, OutStage, RingParameters};
use quorate_protocol::settings::{ClusterSettings, Setting};
use quorate_protocol::types::{PartitionId, WallTime};
use quorate_protocol::wire::{
    ClientCertificate, CopyRole, PartitionCopy, PeerStatus, RejectedPeer, RejectionReason, decode_control,
    encode_control,
};

use super::*;
use crate::test_util::{member, owned_copy, peer, report, status, with_last_node_out};

/// A cluster of 64 partitions in which every member responds, until a test changes its report.
struct Sample {
    roster: Roster,
    layout: Layout,
    quorum: u8,
    members: Vec<MemberStatus>,
    reports: BTreeMap<NodeId, MemberReport>,
}

impl Sample {
    /// Creates one node for each character of `zones`, where `-` is no zone.
    fn new(zones: &str, replicas: u8) -> Self {
        let listed = |(n, zone): (u16, char)| Member { zone: zone.to_string().replace('-', ""), ..Member::sample(n) };
        let roster = Roster::new((1..).zip(zones.chars()).map(listed).collect()).unwrap();
        let parameters = RingParameters { partitions: 64, replicas, hash_seed: 1 };
        let layout = Layout::initial(&roster, parameters).unwrap();
        let mut members = Vec::new();
        let mut reports = BTreeMap::new();
        for Member { id, name, .. } in roster.members() {
            reports.insert(*id, report(&layout, *id));
            let status = NodeStatus { node: *id, name: name.clone(), ..status() };
            members.push(member(id.as_u128(), Ok(status)));
        }
        Self { roster, layout, quorum: replicas / 2 + 1, members, reports }
    }

    fn status(&mut self, node: usize) -> &mut NodeStatus {
        self.members[node - 1].status.as_mut().unwrap()
    }

    fn copies(&mut self, node: u128) -> &mut Vec<PartitionCopy> {
        &mut self.reports.get_mut(&NodeId::new(node)).unwrap().moves.as_mut().unwrap().copies
    }

    /// Lets all nodes report the default settings, which turn healing on.
    fn with_settings(mut self) -> Self {
        let effective = ClusterSettings::default().effective(self.layout.parameters().replicas);
        (1..=self.members.len()).for_each(|node| self.status(node).settings.effective = Some(effective));
        self
    }

    fn stop(&mut self, node: usize) {
        self.members[node - 1].status = Err("timed out".to_owned());
        self.reports.remove(&self.members[node - 1].node.unwrap());
    }

    fn observation(&self) -> Observation<'_> {
        let placement = Placement { layout: &self.layout, read_quorum: self.quorum, write_quorum: self.quorum };
        let cluster = Some((&self.roster, placement));
        Observation { cluster, ..Observation::new(&self.members, &self.reports) }
    }

    fn can_stop(&self, nodes: &[u128]) -> bool {
        stop_obstacles(&self.observation(), &nodes.iter().copied().map(NodeId::new).collect::<Vec<_>>()).is_empty()
    }

    fn findings(&self, kind: FindingKind) -> Vec<Finding> {
        findings(&self.observation()).into_iter().filter(|finding| finding.kind == kind).collect()
    }

    fn severity(&self, kind: FindingKind) -> Option<Severity> {
        self.findings(kind).first().map(|finding| finding.severity)
    }

    fn summaries(&self, kind: FindingKind) -> Vec<String> {
        self.findings(kind).into_iter().map(|finding| finding.summary).collect()
    }
}

#[test]
fn clock_skew_is_a_warning_after_one_minute_and_critical_after_five() {
    let mut sample = Sample::new("---", 3);
    for (seconds, expected) in [(37, None), (-120, Some(Severity::Warning)), (301, Some(Severity::Critical))] {
        sample.status(1).clock_skew_ms = seconds * 1_000;
        assert_eq!(sample.severity(FindingKind::ClockSkew), expected);
    }
}

#[test]
fn tolerance_counts_the_nodes_and_zones_that_may_fail() {
    for (zones, replicas, survived, fatal_zones) in [
        ("---", 3, "1 node; no zones are set", 0),
        ("aaa", 3, "1 node, but not of zone a, which has all nodes", 0),
        ("aabb", 3, "1 node, but not of zone a or b", 2),
        ("aab", 3, "1 node or of zone b, but not of zone a", 1),
        ("aabbcc", 3, "1 node or any 1 zone (a, b, c)", 0),
        ("ab-", 3, "1 node or any 1 zone (a, b); no zone is set for 1 node", 0),
        ("aabbc", 5, "2 nodes or any 1 zone (a, b, c)", 0),
        ("abcde", 5, "2 nodes or any 2 zones (a, b, c, d, e)", 0),
        ("a----", 5, "2 nodes or any 1 zone (a); no zone is set for 4 nodes", 0),
        ("abcdefghi", 3, "1 node or any 1 zone (a, b, c, d, e, f, g, h, ...)", 0),
    ] {
        let sample = Sample::new(zones, replicas);
        let expected = format!("the layout survives the loss of any {survived}");
        assert_eq!(sample.summaries(FindingKind::FailureTolerance), [expected]);
        assert_eq!(sample.findings(FindingKind::ZoneFailureNotSurvived).len(), fatal_zones, "{zones}");
    }
    for sample in [Sample::new("ab", 3), Sample::new("abc", 2), Sample { quorum: 3, ..Sample::new("abc", 3) }] {
        assert_eq!(sample.findings(FindingKind::NodeFailureNotSurvived).len(), 1);
        assert_eq!(sample.findings(FindingKind::FailureTolerance), []);
    }
}

#[test]
fn tolerance_is_not_claimed_while_a_node_is_down() {
    let mut sample = Sample::new("abc", 3);
    sample.stop(2);
    assert!(sample.summaries(FindingKind::FailureTolerance)[0].starts_with("once all nodes are up, the layout"));
}

#[test]
fn lost_zone_costs_the_partitions_that_were_predicted() {
    let mut sample = Sample::new("aabb", 3);
    let predicted = sample.summaries(FindingKind::ZoneFailureNotSurvived).remove(0);
    let count = predicted.strip_prefix("the loss of zone a would leave ").unwrap().split(' ').next().unwrap();
    sample.stop(1);
    assert_eq!(sample.findings(FindingKind::NoQuorum), []);
    sample.stop(2);
    let expected =
        format!("data is unavailable in {count} of 64 partitions: no read quorum, no write quorum, no majority");
    assert_eq!(sample.summaries(FindingKind::NoQuorum), [expected]);
}

#[test]
fn lost_zone_names_the_requests_that_survive() {
    for (zones, replicas, ending) in [
        ("aabb", 4, "; only gets of ordinary tables, sloppy puts and strict puts survive"),
        ("aab", 3, "; no request with the default quorums survives"),
    ] {
        let sample = Sample { quorum: 2, ..Sample::new(zones, replicas) };
        let summary = sample.summaries(FindingKind::ZoneFailureNotSurvived).remove(0);
        assert!(summary.ends_with(ending), "{summary}");
    }
}

#[test]
fn zone_cannot_be_lost_until_its_partitions_have_moved() {
    let mut sample = Sample::new("aabc", 3);
    let lost = |sample: &Sample| sample.summaries(FindingKind::ZoneFailureNotSurvived);
    assert_eq!(lost(&sample), [""; 0]);
    // One partition of n1 is still on n2 as well.
    sample.copies(1)[0].is_moving = true;
    let copy = sample.copies(1)[0].clone();
    sample.copies(2).push(copy);
    let expected = "the loss of zone a would leave 1 of 64 partitions without a quorum; only sloppy puts survive";
    assert_eq!(lost(&sample), [expected]);
    assert!(sample.summaries(FindingKind::FailureTolerance)[0].starts_with("after rebalancing, the layout survives"));
}

#[test]
fn unverified_copy_counts_only_toward_writes() {
    let mut sample = Sample::new("---", 3);
    sample.stop(3);
    sample.copies(2)[0].unverified = true;
    let expected = "data is unavailable in 1 of 64 partitions: no read quorum, no majority";
    assert_eq!(sample.summaries(FindingKind::NoQuorum), [expected]);
}

#[test]
fn members_that_only_the_observer_cannot_reach_keep_their_quorums() {
    let mut sample = Sample::new("---", 3);
    sample.status(1).peers = vec![peer(2, "alive"), peer(3, "alive")];
    sample.stop(2);
    sample.stop(3);
    assert_eq!(sample.findings(FindingKind::NoQuorum), []);
    assert_eq!(sample.findings(FindingKind::NodeDown).len(), 2);
}

#[test]
fn owners_count_only_for_the_members_that_reach_them() {
    let mut sample = Sample::new("---", 3);
    let cut = |node| PeerStatus { connected: false, ..peer(node, "alive") };
    let counts =
        |sample: &Sample| [FindingKind::NoQuorum, FindingKind::NodeIsolated].map(|kind| sample.findings(kind).len());
    sample.status(1).peers = vec![cut(2)];
    assert_eq!(counts(&sample), [0, 0]);
    sample.status(1).peers = vec![cut(2), peer(3, "unreachable")];
    let expected = "n1 lacks a quorum in 64 of 64 partitions, because it cannot reach n2, n3";
    assert_eq!(sample.summaries(FindingKind::NodeIsolated), [expected]);
    assert_eq!(counts(&sample), [0, 1]);
    sample.status(2).peers = vec![cut(1), cut(3)];
    sample.status(3).peers = vec![cut(1), cut(2)];
    assert_eq!(counts(&sample), [1, 3]);
    // The links to a node that has just started or joined are not held against the others either.
    sample.status(3).health.member_for = Some(CONNECT_GRACE / 2);
    assert_eq!(counts(&sample), [0, 0]);
    sample.stop(3);
    assert_eq!(counts(&sample), [1, 2]);
}

/// One owner is all of a cluster that grows from one node, but too few if it is what remains of three.
#[test]
fn moving_partition_needs_a_quorum_of_its_current_replica_set() {
    let mut sample = Sample::new("---", 3);
    for (node, role) in [(1, CopyRole::Owner), (2, CopyRole::Learner), (3, CopyRole::Learner)] {
        for copy in sample.copies(node) {
            copy.role = role;
            copy.is_moving = true;
        }
    }
    for (size, expected) in [(1, 0), (3, 1)] {
        let owners: Vec<_> = (1..=size).map(NodeId::new).collect();
        let sets = sample.copies(1).iter().map(|copy| (copy.partition, vec![owners.clone()])).collect();
        sample.status(1).health.replicas.moving_sets = sets;
        assert_eq!(sample.findings(FindingKind::NoQuorum).len(), expected);
    }
}

#[test]
fn removal_is_the_last_remedy_and_only_after_an_hour() {
    let mut sample = Sample::new("---", 3);
    sample.stop(3);
    for (seconds, age, position) in [(10, "10s", None), (3_599, "59m", None), (3_600, "1h", Some(2))] {
        // n1 has restarted meanwhile.
        sample.status(1).health.down_for = vec![(NodeId::new(3), Duration::from_secs(1))];
        sample.status(2).health.down_for = vec![(NodeId::new(3), Duration::from_secs(seconds))];
        let finding = sample.findings(FindingKind::NodeDown).remove(0);
        assert!(finding.summary.contains(&format!("(down for {age})")), "{finding:?}");
        assert_eq!(finding.remedies.iter().position(|remedy| remedy.contains("--dead")), position);
    }
}

const PARTITION: PartitionId = PartitionId::new(0);

/// The faults after which n3 does not count toward some quorum.
const FAULTS: &[fn(&mut Sample)] = &[
    |sample| sample.stop(3),
    |sample| sample.status(3).cluster = None,
    |sample| sample.copies(3).clear(),
    |sample| sample.copies(3)[0].unverified = true,
    |sample| sample.status(3).disk_level = "emergency".to_owned(),
    |sample| sample.status(3).health.replicas.is_stopping = true,
    |sample| sample.status(3).health.replicas.corrupt_partitions = [PARTITION].into(),
    |sample| sample.status(3).health.replicas.recovering_partitions = [PARTITION].into(),
    |sample| sample.status(3).health.replicas.majority_losses = [PARTITION].into(),
    |sample| (1..=2).for_each(|node| sample.status(node).peers.push(peer(3, "suspect"))),
];

#[test]
fn only_the_faulty_one_of_three_nodes_can_stop() {
    for (index, fault) in FAULTS.iter().enumerate() {
        let mut sample = Sample::new("---", 3);
        fault(&mut sample);
        assert_eq!([1, 2, 3].map(|node| sample.can_stop(&[node])), [false, false, true], "fault {index}");
    }
}

#[test]
fn stop_check_follows_zones_quorums_and_moving_replica_sets() {
    let mut sample = Sample::new("aabbcc", 3);
    assert!(sample.can_stop(&[1, 2]) && !sample.can_stop(&[1, 2, 3]));
    sample.status(5).health.replicas.moving_sets = [(PARTITION, vec![[1, 2, 5].map(NodeId::new).into()])].into();
    assert!(!sample.can_stop(&[1, 2]) && sample.can_stop(&[3, 4]));
    assert!(!Sample { quorum: 3, ..Sample::new("---", 3) }.can_stop(&[1]));
    assert!(!Sample { quorum: 1, ..Sample::new("---", 3) }.can_stop(&[1, 2]));
    assert!(!Sample::new("-", 1).can_stop(&[1]));
    let mut sample = Sample::new("---", 3);
    (1..=2).for_each(|node| sample.status(node).health.replicas.majority_losses = [PARTITION].into());
    assert!(sample.can_stop(&[1]) && !sample.can_stop(&[1, 2]) && !sample.can_stop(&[3]));
}

/// Returns whether a remedy tells the operator to take a node or its data away.
fn is_disruptive(remedy: &str) -> bool {
    let negated = ["no restart", "not restart", "a restart", "is restarting", "stop no", "can-stop", "#stopping"];
    let remedy = negated.iter().fold(remedy.to_owned(), |text, words| text.replace(words, ""));
    let verbs = ["stop", "restart", "reboot", "kill", "upgrade", "empty", "wipe", "--remove", "replace the disk"];
    verbs.iter().any(|verb| remedy.contains(verb))
}

#[test]
fn no_kind_has_a_fixed_remedy_that_stops_a_node_unchecked() {
    for remedy in FindingKind::ALL.iter().flat_map(|kind| kind.advice().remedies) {
        assert!(!is_disruptive(remedy) || remedy.contains("`quorate cluster can-stop"), "use `with_stop`: {remedy}");
    }
}

#[test]
fn remedies_together_stop_no_more_nodes_than_the_quorums_allow() {
    let causes: [fn(&mut Sample, usize); 3] = [
        |sample, node| sample.status(node).majority_loss_partitions = 1,
        |sample, node| {
            sample.status(3).peers.push(peer(node as u128, "unreachable"));
            sample.status(3).health.failed_shard_links.push(NodeId::new(node as u128));
        },
        |sample, node| {
            sample.stop(node);
            sample.status(3).health.down_for.push((NodeId::new(node as u128), Duration::from_hours(2)));
        },
    ];
    let stops = |sample: &Sample| {
        findings(&sample.observation())
            .iter()
            .flat_map(|finding| &finding.remedies)
            .filter(|remedy| is_disruptive(remedy))
            .count()
    };
    for first in causes {
        for second in causes {
            let mut sample = Sample::new("---", 3);
            first(&mut sample, 1);
            assert_eq!(stops(&sample), 1);
            second(&mut sample, 2);
            assert!(stops(&sample) <= 1);
            sample.copies(3)[0].unverified = true;
            assert_eq!(stops(&sample), 0);
        }
    }
}

#[test]
fn lost_items_are_critical_and_corrupt_files_need_no_restart() {
    let mut sample = Sample::new("---", 3);
    sample.status(1).health.corrupt_column_families = 1;
    assert!(!sample.findings(FindingKind::DatabaseCorrupt)[0].remedies.iter().any(|remedy| is_disruptive(remedy)));
    sample.status(1).health.replicas.corrupt_partitions = [PARTITION].into();
    assert!(!sample.findings(FindingKind::DatabaseCorrupt)[0].remedies.iter().any(|remedy| is_disruptive(remedy)));
    assert_eq!(sample.findings(FindingKind::DataLoss), []);
    sample.status(1).health.replicas.lost_items = 1;
    sample.status(2).health.replicas.lost_partitions = [PARTITION].into();
    let severities: Vec<_> = sample.findings(FindingKind::DataLoss).iter().map(|finding| finding.severity).collect();
    assert_eq!(severities, [Severity::Critical; 2]);
}

#[test]
fn cluster_create_is_advised_only_if_no_node_can_be_rejoining() {
    let empty = |has_seeds| {
        let mut status = NodeStatus { cluster: None, ..status() };
        status.health.has_seeds = has_seeds;
        member(1, Ok(status))
    };
    let advises_create = |members: &[MemberStatus]| {
        format!("{:?}", findings(&Observation::new(members, &BTreeMap::new()))).contains("cluster create")
    };
    assert!(advises_create(&[empty(false)]));
    assert!(!advises_create(&[empty(true)]));
    assert!(!advises_create(&[empty(false), member(2, Err("timed out".to_owned()))]));
    let mut sample = Sample::new("---", 3);
    sample.members[0] = empty(false);
    assert!(sample.findings(FindingKind::NodeDown)[0].remedies[0].contains("`seeds`"));
    assert_eq!(sample.findings(FindingKind::NodeWaiting), []);
}

#[test]
fn certificate_becomes_a_warning_and_then_critical() {
    let mut sample = Sample::new("---", 3);
    for (days, severity) in [(30, None), (29, Some(Severity::Warning)), (6, Some(Severity::Critical))] {
        sample.status(2).health.certificate_expires_in = Some(Duration::from_hours(24 * days));
        assert_eq!(sample.severity(FindingKind::NodeCertificateExpiring), severity);
    }
}

#[test]
fn client_certificate_is_reported_until_any_node_sees_a_later_one() {
    let seen = |pseudonym, days: u64, minutes| ClientCertificate {
        pseudonym,
        name: None,
        expires_in: Duration::from_hours(24 * days),
        age: Duration::from_mins(minutes),
    };
    let mut sample = Sample::new("---", 3);
    sample.status(1).health.client_certificates = vec![seen(1, 3, 5)];
    for (other, expected) in
        [(seen(2, 90, 0), 1), (seen(1, 3, 0), 1), (seen(1, 90, 0), 0), (seen(1, 90, 5), 0), (seen(1, 90, 9), 1)]
    {
        sample.status(2).health.client_certificates = vec![other];
        let summaries = sample.summaries(FindingKind::ClientCertificateExpiring);
        assert_eq!(summaries, vec!["a client certificate that is in use expires in 3d"; expected]);
    }
}

#[test]
fn expired_distant_and_permanent_credentials_are_not_reported() {
    let day = |days: u64| WallTime::from_millis(days * 86_400_000);
    let token = |(hash, expires): (u8, Option<u64>)| {
        let hash = quorate_protocol::access::TokenHash::new([hash; 32]);
        AccessPolicy::new_token("app".parse().unwrap(), hash, day(0), expires.map(day))
    };
    let policy = (0..).zip([None, Some(10), Some(11), Some(24)]).map(token).reduce(AccessPolicy::join).unwrap();
    let left: Vec<_> = expiring_credentials(&policy, day(10)).map(|(_, _, left)| left).collect();
    assert_eq!(left, [Duration::from_hours(24)]);
}

#[test]
fn disagreeing_peer_is_reported_and_broken_links_are_bounded() {
    let mut sample = Sample::new(&"-".repeat(20), 3);
    sample.status(1).peers = vec![PeerStatus { error: Some("other layout".to_owned()), ..peer(2, "alive") }];
    for node in 2..=20 {
        sample.status(node).peers = (1..=20).map(|other| peer(other, "unreachable")).collect();
    }
    assert_eq!(sample.summaries(FindingKind::MetadataMismatch), ["n1 disagrees with n2 (127.0.0.1:1): other layout"]);
    let links = sample.findings(FindingKind::LinkDown);
    assert!((19..=19 * 4).contains(&links.len()), "{}", links.len());
    assert_eq!(groups(&links).iter().map(|group| group.summaries.len()).collect::<Vec<_>>(), [9]);
}

#[test]
fn lowest_quorums_of_all_members_must_overlap() {
    let mut sample = Sample::new("-----", 5);
    let none = ClusterSettings::default();
    (1..=5).for_each(|node| sample.status(node).settings.effective = Some(none.effective(5)));
    assert_eq!(sample.findings(FindingKind::QuorumsDoNotOverlap), []);
    // Each node's own quorums overlap.
    let stored = none.change(&[(Setting::ReadQuorum, 2), (Setting::WriteQuorum, 4)].into(), WallTime::default());
    sample.status(1).settings.effective = Some(stored.unwrap().effective(5));
    let expected = "the default quorums do not overlap: R = 2 and W = 3, with 5 replicas";
    assert_eq!(sample.summaries(FindingKind::QuorumsDoNotOverlap), [expected]);
}

#[test]
fn kind_travels_by_its_name() {
    for kind in FindingKind::ALL {
        assert_eq!(encode_control(kind), encode_control(&kind.as_str()));
        assert_eq!(decode_control::<FindingKind>(&encode_control(kind), "kind").unwrap(), *kind);
    }
    assert!(decode_control::<FindingKind>(&encode_control(&"later"), "kind").is_err());
}

#[test]
fn partition_is_skewed_only_if_it_is_large_and_far_above_the_median() {
    for (others, largest, expected) in [(1, 900, 0), (1_000, 3_000, 0), (100, 2_000, 1)] {
        let mut sample = Sample::new("---", 3);
        sample.copies(1).iter_mut().for_each(|copy| copy.bytes = others << 20);
        sample.copies(2)[7].bytes = largest << 20;
        let summaries = sample.summaries(FindingKind::PartitionSkew);
        assert_eq!(summaries.len(), expected, "{summaries:?}");
        assert!(summaries.iter().all(|summary| summary.starts_with("partition p0007 ")), "{summaries:?}");
    }
}

#[test]
fn disk_is_slow_relative_to_the_others_unless_all_are_very_slow() {
    for (millis, expected) in [([1, 1, 20], 0), ([30, 30, 60], 0), ([2, 2, 40], 1), ([300, 300, 300], 3)] {
        let mut sample = Sample::new("---", 3);
        for (node, millis) in (1..).zip(millis) {
            sample.status(node).health.performance.fsync_time = Some(Duration::from_millis(millis));
        }
        assert_eq!(sample.findings(FindingKind::SlowDisk).len(), expected, "{millis:?}");
    }
}

#[test]
fn broken_links_of_an_out_node_prevent_a_stop_only_while_it_is_in_a_replica_set() {
    let mut sample = Sample::new("-----", 3);
    let first = sample.layout.clone();
    let out = NodeId::new(5);
    sample.layout = with_last_node_out(&first, OutNode::new(0, 0, DownCause::ShardLinks));
    for node in 1..5 {
        *sample.copies(node) = sample.layout.owned_by(NodeId::new(node)).map(owned_copy).collect();
    }
    sample.status(5).peers = (1..5).map(|node| peer(node, "unreachable")).collect();
    assert!(sample.can_stop(&[1]));
    let partition = first.owned_by(out).next().unwrap();
    sample.status(2).health.replicas.moving_sets.insert(partition, vec![first.owners(partition).collect()]);
    assert!(!sample.can_stop(&[1]));
}

#[test]
fn stale_seeds_name_their_node() {
    let mut sample = Sample::new("---", 3);
    sample.status(2).health.has_stale_seeds = true;
    assert_eq!(sample.summaries(FindingKind::StaleSeeds), ["no seed of n2 is the address of another member"]);
}

#[test]
fn out_node_is_critical_only_after_three_days_or_if_its_rebuild_is_blocked() {
    let mut sample = Sample::new("-----", 3).with_settings();
    let first = sample.layout.clone();
    let dead = NodeId::new(5);
    let copies = first.owned_by(dead).count() as u64;
    sample.layout = with_last_node_out(&first, OutNode::new(0, copies, DownCause::Disk));
    sample.status(5).health.disk_failed_for = Some(Duration::ZERO);
    assert_eq!(
        sample.summaries(FindingKind::NodeOut),
        [format!(
            "n5 is out since 1970-01-01 00:00 UTC, because its data disk hung or failed; 0 of {copies} copies rebuilt; \
             purging waits for it until nothing moves"
        )]
    );
    sample.stop(5);
    assert_eq!(sample.findings(FindingKind::Healing).len(), 1);
    assert!(findings(&sample.observation()).iter().all(|finding| finding.severity < Severity::Critical));

    for node in 1..5 {
        assert_eq!(sample.findings(FindingKind::Healing).len(), 1);
        sample.status(node).health.moves_idle_for = Duration::from_mins(1);
    }
    assert_eq!(sample.findings(FindingKind::Healing), []);
    assert!(sample.summaries(FindingKind::HealingBlocked)[0].contains("nothing has moved for"));

    sample.status(1).health.replicas.corrupt_partitions.extend(first.owned_by(dead));
    assert!(sample.findings(FindingKind::HealingBlocked)[0].remedies[1].contains("--remove n5 --dead"));
    let partition = first.owned_by(dead).next().unwrap();
    for node in 1..5 {
        let replicas = &mut sample.status(node).health.replicas;
        replicas.moving_sets.insert(partition, vec![first.owners(partition).collect()]);
        replicas.recovering_partitions.insert(partition);
    }
    assert!(sample.findings(FindingKind::HealingBlocked)[0].remedies[0].contains("with their old disks"));
    (1..5).for_each(|node| sample.status(node).health.reported_at_ms = 3 * 86_400_000);
    assert_eq!(sample.findings(FindingKind::NodeOut)[0].severity, Severity::Critical);
}

#[test]
fn rejected_peers_are_merged_and_bounded_with_clones_first() {
    let mut sample = Sample::new("---", 3);
    let rejected = |node, reason| RejectedPeer {
        node: NodeId::new(node),
        reason,
        addresses: vec![([10, 0, 0, 9], 7400).into()],
        accepted: None,
    };
    for node in 1..=2 {
        let removed = (100..130).map(|node| rejected(node, RejectionReason::Removed));
        sample.status(node).health.rejected_peers = removed.chain([rejected(3, RejectionReason::Clone)]).collect();
        sample.status(node).health.unlisted_rejections = 4;
    }
    let found = sample.findings(FindingKind::PeerRejected);
    let severities: Vec<_> = found.iter().map(|finding| finding.severity).collect();
    assert_eq!(severities, [&[Severity::Critical][..], &[Severity::Warning; 16]].concat());
    assert!(found[0].summary.contains("of n3, at 10.0.0.9:7400 (rejected by n1, n2)"), "{found:?}");
    assert_eq!(found[16].summary, "the members report 15 more rejected peers, and had no room to record 8 attempts");
}

#[test]
fn out_node_that_only_a_person_can_write_off_pages_after_an_hour_with_the_command() {
    let node_out = |stage, minutes: u64| {
        let mut sample = Sample::new("------", 3).with_settings();
        sample.layout =
            with_last_node_out(&sample.layout, OutNode { stage, ..OutNode::new(0, 0, DownCause::Unreachable) });
        (1..5).for_each(|node| sample.status(node).health.reported_at_ms = minutes * 60_000);
        sample.stop(5);
        sample.stop(6);
        sample.findings(FindingKind::NodeOut).remove(0)
    };
    let blocked = node_out(OutStage::Excused, 60);
    assert!(blocked.summary.contains("purging waits for it: n5 is absent too"), "{blocked:?}");
    assert_eq!(blocked.severity, Severity::Critical);
    assert!(blocked.remedies.iter().any(|remedy| remedy.contains("--remove n6 --dead --accept-loss")), "{blocked:?}");
    assert_eq!(node_out(OutStage::Excused, 59).severity, Severity::Warning);
    assert_eq!(node_out(OutStage::WrittenOff, 1_000_000).severity, Severity::Warning);
}
