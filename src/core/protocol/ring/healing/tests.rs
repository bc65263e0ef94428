use super::*;
use crate::purge::{ExcusedMembers, WRITE_OFF_EPOCHS};
use crate::ring::{ClusterMetadata, MemberRegistry, RingParameters, Roster, Scatter};

const WAIT: Duration = Duration::from_mins(15);
const DISK: DiskUsage = DiskUsage { used: 3_000, free: 7_000, reserve: 100, share_percent: 100 };
const FULL_DISK: DiskUsage = DiskUsage { used: 8_800, free: 1_200, ..DISK };

/// Returns a healthy cluster with a node for each character of `zones`. A space is a node without a zone.
fn cluster(zones: &str, replicas: u8) -> HealingInput {
    let member = |(id, zone): (u16, char)| Member { zone: zone.to_string().trim().to_owned(), ..Member::sample(id) };
    let members: Vec<_> = (1..).zip(zones.chars()).map(member).collect();
    let parameters = RingParameters { partitions: 64, replicas, hash_seed: 1 };
    let layout = Layout::initial(&Roster::new(members.clone()).unwrap(), parameters).unwrap();
    HealingInput {
        layout,
        members,
        reports: BTreeMap::new(),
        heal_after: Some(WAIT),
        // No node is excused, so that the only decisions are those on owners.
        write_quorum: 1,
        now: WallTime::default(),
    }
    .with_down(&[])
}

impl HealingInput {
    /// Replaces the reports with those of a cluster at rest, in which the nodes `down` are due.
    fn with_down(mut self, down: &[u128]) -> Self {
        let report = |node| HealingReport {
            layout: self.layout.id(),
            down_for: down.iter().map(|id| (NodeId::new(*id), WAIT)).collect(),
            serving_for: Some(Duration::MAX),
            copies: self.layout.owned_by(node).map(|partition| (partition, 100)).collect(),
            disks: vec![DISK],
            ..HealingReport::default()
        };
        let up = self.members.iter().filter(|member| !down.contains(&member.id.as_u128()));
        self.reports = up.map(|member| (member.id, report(member.id))).collect();
        self
    }

    fn with_report(&self, id: u128, edit: impl FnOnce(&mut HealingReport)) -> Self {
        let mut edited = self.clone();
        edit(edited.reports.get_mut(&NodeId::new(id)).unwrap());
        edited
    }

    /// Returns the second of two decisions that are `time` apart.
    fn after(&self, time: Duration) -> Result<Option<Layout>, HealingGuard> {
        let mut history = PollHistory::default();
        self.decide(&mut history, Instant::default())?;
        self.decide(&mut history, Instant::default().after(time))
    }

    fn committed(self, time: Duration) -> Self {
        Self { layout: self.after(time).unwrap().unwrap(), ..self }.with_down(&[])
    }

    /// Commits the decision, and returns the reports from just after it, when no partition has moved yet.
    fn rebuilding(&self) -> Self {
        let next = Self { layout: self.after(WAIT).unwrap().unwrap(), ..self.clone() };
        let mut reports = Self { layout: self.layout.clone(), ..next.clone() }.with_down(&[]).reports;
        for (node, report) in &mut reports {
            let moving = self.layout.partitions().filter(|at| self.layout.owners(*at).ne(next.layout.owners(*at)));
            report.current_sets = moving.map(|at| (at, self.layout.owners(at).collect())).collect();
            report
                .copies
                .extend(next.layout.owned_by(*node).filter(|at| !self.layout.is_owner(*at, *node)).map(|at| (at, 0)));
            report.layout = next.layout.id();
            report.is_moving = true;
        }
        Self { reports, ..next }
    }

    fn with_failed_disk(&self, id: u128, time: Duration) -> Self {
        self.with_report(id, |report| {
            report.disk_failed_for = Some(time);
            report.serving_for = None;
        })
    }

    fn with_disk(&self, id: u128, disk: DiskUsage) -> Self {
        self.with_report(id, |report| report.disks = vec![disk])
    }

    fn owned_by(&self, id: u128) -> BTreeSet<PartitionId> {
        self.layout.owned_by(NodeId::new(id)).collect()
    }

    /// Returns the stage to which the next decision moves the out node `id`, if there is a decision.
    fn next_stage_of(&self, id: u128) -> Option<OutStage> {
        Some(self.after(WAIT).ok()??.healing().out.get(&NodeId::new(id))?.stage)
    }

    fn out(&self) -> Vec<u128> {
        self.layout.healing().out.keys().map(|node| node.as_u128()).collect()
    }
}

fn five_with_one_out() -> HealingInput {
    cluster("     ", 3).with_down(&[5]).committed(Duration::ZERO)
}

#[test]
fn node_goes_out_once_a_majority_has_waited_and_none_reaches_it() {
    let due = cluster("     ", 3).with_down(&[5]);
    let restart = |report: &mut HealingReport| report.down_for = [(NodeId::new(5), WAIT / 2)].into();
    assert_eq!(due.with_report(1, |report| report.down_for.clear()).after(WAIT), Ok(None));
    assert_eq!(due.with_report(1, restart).with_report(2, restart).after(WAIT), Ok(None));
    assert_eq!(due.with_report(1, restart).committed(WAIT).out(), [5]);
    assert_eq!(cluster("        ", 3).with_down(&[2, 7]).committed(WAIT).out(), [2, 7]);
}

#[test]
fn node_goes_out_for_a_lasting_disk_failure_but_for_no_other_fault() {
    let healthy = cluster("     ", 3);
    assert_eq!(healthy.with_report(1, |report| report.serving_for = None).after(2 * WAIT), Ok(None));
    assert_eq!(healthy.with_disk(1, DiskUsage { free: 0, ..DISK }).after(2 * WAIT), Ok(None));
    assert_eq!(healthy.with_failed_disk(1, WAIT / 2).after(2 * WAIT), Ok(None));
    let hung = healthy.with_failed_disk(1, WAIT);
    assert_eq!(hung.with_failed_disk(2, Duration::ZERO).after(WAIT), Err(HealingGuard::TooManyAbsent(2)));
    assert_eq!(hung.committed(WAIT).layout.healing().out[&NodeId::new(1)].cause, DownCause::Disk);
}

#[test]
fn node_without_shard_links_in_either_direction_goes_out_unless_it_is_stalled() {
    let healthy = cluster("     ", 3);
    let cut =
        |input: HealingInput, id| input.with_report(id, |report| report.failed_shard_links = [NodeId::new(1)].into());
    let outbound = healthy.with_report(1, |report| report.failed_shard_links = [2, 3, 4].map(NodeId::new).into());
    assert_eq!([2, 3].into_iter().fold(healthy.clone(), cut).after(WAIT), Ok(None));
    for unlinked in [[2, 3, 4].into_iter().fold(healthy, cut), outbound] {
        assert_eq!(unlinked.after(WAIT / 2), Ok(None));
        for stalled in [1, 2] {
            assert_eq!(unlinked.with_report(stalled, |report| report.serving_for = None).after(WAIT), Ok(None));
        }
        let layout = unlinked.after(WAIT).unwrap().unwrap();
        assert_eq!(layout.healing().out[&NodeId::new(1)].cause, DownCause::ShardLinks);
        assert!(HealingInput { layout, ..unlinked }.ready().is_empty());
    }
}

#[test]
fn out_node_with_a_hung_disk_blocks_neither_a_rebuild_nor_a_return() {
    let hang = |input: HealingInput| {
        input.with_failed_disk(1, WAIT).with_report(1, |report| {
            report.layout = LayoutId::default();
            report.is_moving = true;
        })
    };
    let first = hang(cluster("        ", 3)).committed(WAIT);
    let second = hang(first.with_down(&[8])).committed(WAIT);
    assert_eq!(second.out(), [1, 8]);
    assert_eq!(hang(second).committed(WAIT).out(), [1]);
}

#[test]
fn wait_restarts_after_a_wide_outage_but_not_after_a_missed_poll() {
    for zones in ["aabbcc", "aabbbccc"] {
        let late = cluster(zones, 3).with_down(&[1]);
        let is_due_after = |first: &HealingInput, time| {
            let mut history = PollHistory::default();
            drop(first.decide(&mut history, Instant::default()));
            late.decide(&mut history, Instant::default().after(time)).unwrap().is_some()
        };
        let lost_zone = late.clone().with_down(&[1, 2]);
        assert!(!is_due_after(&lost_zone, WAIT / 2) && is_due_after(&lost_zone, WAIT));
        let mut missed = late.clone();
        missed.reports.retain(|node, _| node.as_u128() > 3);
        assert!(is_due_after(&missed, WAIT / 2));
    }
}

#[test]
fn receivers_get_no_more_than_fits_and_the_forecast_agrees() {
    let with_room = |copies: u64| DiskUsage { used: 8_000 - 100 * copies, free: 2_000 + 100 * copies, ..DISK };
    for zones in ["       ", "aaabbbccc"] {
        let before = cluster(zones, 3).with_down(&[1]);
        let unready = before.with_report(2, |report| report.serving_for = None);
        let tight = before.with_disk(2, with_room(2)).with_disk(4, FULL_DISK);
        for (input, gained) in [(before.with_disk(2, FULL_DISK), 0), (unready, 0), (tight, 2)] {
            assert_eq!(input.forecast(&input.down()), Ok(()));
            let after = input.committed(WAIT);
            assert_eq!(after.owned_by(2).difference(&before.owned_by(2)).count(), gained, "{zones}");
            if zones.starts_with('a') {
                assert_eq!(after.owned_by(2).len() + after.owned_by(3).len(), 64, "zone a has one copy of each");
            }
            let even = after.committed(WAIT);
            assert!(even.owned_by(2).len().abs_diff(even.owned_by(3).len()) <= 1, "the return evens out the shares");
        }
    }
    let no_plan = cluster("aaabbbccc", 3).with_down(&[1]).with_disk(2, with_room(9)).with_disk(3, with_room(9));
    assert!(matches!(no_plan.after(WAIT), Err(HealingGuard::DiskSpace(_))));
    assert!(matches!(no_plan.forecast(&no_plan.down()), Err(HealingGuard::DiskSpace(_))));
}

#[test]
fn receiver_that_fills_up_is_relieved_a_limited_number_of_times() {
    let before = cluster("aaabbbccc", 3);
    let mut input = before.clone().with_down(&[1]).rebuilding();
    input.reports.remove(&NodeId::new(1));
    assert_eq!(input.after(WAIT), Ok(None));
    assert_eq!(input.with_disk(2, FULL_DISK).with_disk(3, FULL_DISK).after(WAIT), Ok(None));
    for full in [2, 3].into_iter().cycle().take(DIVERSIONS_MAX.into()) {
        input.layout = input.with_disk(full, FULL_DISK).after(WAIT).unwrap().unwrap();
        assert_eq!(input.owned_by(full), before.owned_by(full));
        assert_eq!(input.with_disk(full, FULL_DISK).after(WAIT), Ok(None));
    }
    assert_eq!(input.with_disk(2, FULL_DISK).after(WAIT), Ok(None));
}

#[test]
fn first_return_with_the_old_data_cancels_the_rebuild_at_once() {
    let before = cluster("     ", 3);
    let rebuilding = before.clone().with_down(&[5]).rebuilding();
    assert_eq!(rebuilding.with_report(5, |report| report.has_lost_data = true).after(WAIT), Ok(None));
    assert_eq!(rebuilding.with_failed_disk(5, Duration::ZERO).after(WAIT), Ok(None));
    let back = rebuilding.committed(Duration::ZERO);
    assert!(back.layout.is_automatic() && back.out().is_empty());
    assert!(back.layout.partitions().all(|at| back.layout.owners(at).eq(before.layout.owners(at))));
    assert_eq!(back.with_down(&[5]).rebuilding().after(4 * WAIT), Ok(None));
}

#[test]
fn flapping_node_goes_out_only_if_it_is_mostly_down() {
    // Returns the minute of the first decision. The node itself polls while it is up.
    let out_at = |up: u64, down: u64| {
        let mut history = PollHistory::default();
        let mut input = cluster("     ", 3).with_down(&[1]);
        (1..600).filter(|minute| (minute - 1) % (up + down) >= up).find(|minute| {
            let down_for = Duration::from_mins((minute - 1) % (up + down) + 1 - up);
            input.reports.values_mut().for_each(|report| report.down_for = [(NodeId::new(1), down_for)].into());
            history.interrupt();
            input.decide(&mut history, Instant::default().after(Duration::from_mins(*minute))).unwrap().is_some()
        })
    };
    assert_eq!(out_at(1, 10), Some(18));
    assert_eq!(out_at(10, 10), None);
    assert_eq!(out_at(60, 14), None);
}

/// A narrow layout gives six nodes two fixed replica sets. Even shares after a death would take 44 moves for 32 copies.
#[test]
fn healing_moves_few_copies_beyond_the_missing_ones() {
    for zones in ["      ", "         "] {
        let mut input = cluster(zones, 3);
        let roster = Roster::new(input.members.clone()).unwrap();
        input.layout = Layout::initial_with(&roster, input.layout.parameters(), Scatter::Narrow).unwrap();
        let before = input.layout.clone();
        let after = input.with_down(&[1]).committed(WAIT).layout;
        let gained =
            |node: &NodeId| after.owned_by(*node).filter(|partition| !before.is_owner(*partition, *node)).count();
        let moved: usize = after.nodes().iter().map(gained).sum();
        assert!(moved * 10 <= before.owned_by(NodeId::new(1)).count() * 11, "{moved} copies move");
        let largest = after.nodes().iter().map(|node| after.owned_by(*node).count()).max().unwrap();
        assert!(largest * after.nodes().len() * 10 <= 64 * 3 * 12, "a node has {largest} copies");
    }
}

#[test]
fn each_guard_blocks_the_decision_and_the_forecast() {
    let pairs = cluster("aabbcc", 3).with_down(&[1]);
    let with_disk = |disk| pairs.with_report(2, |report| report.disks.push(disk));
    let receiver = NodeId::new(2);
    for (input, guard) in [
        (cluster("    ", 2).with_down(&[1]), HealingGuard::TooFewReplicas),
        (cluster("     ", 5).with_down(&[1]), HealingGuard::TooFewNodes),
        (cluster("aabbcc", 3).with_down(&[1, 2]), HealingGuard::TooManyAbsent(2)),
        (five_with_one_out().with_down(&[4, 5]), HealingGuard::TooManyAbsent(2)),
        (cluster("abbcc", 3).with_down(&[1]), HealingGuard::Zones),
        (cluster("aabbbc", 5).with_down(&[1]), HealingGuard::Zones),
        (with_disk(DiskUsage { used: 5_000, free: 5_000, ..DISK }), HealingGuard::DiskSpace(receiver)),
        (with_disk(DiskUsage { reserve: 4_000, ..DISK }), HealingGuard::DiskSpace(receiver)),
        (pairs.with_report(2, |report| report.disks.clear()), HealingGuard::UnknownDisk(receiver)),
        (HealingInput { layout: pairs.layout.with_pause(true, "ann").unwrap(), ..pairs.clone() }, HealingGuard::Paused),
    ] {
        assert_eq!(input.after(WAIT), Err(guard.clone()));
        assert_eq!(input.forecast(&input.down()), Err(guard));
    }
    let receiving = pairs.with_report(2, |report| report.copies.clear());
    assert_eq!(receiving.check_down(), Err(HealingGuard::DiskSpace(receiver)), "moves in progress count");
    let not_yet_due = HealingInput { heal_after: Some(WAIT * 100), ..receiving };
    assert_eq!(not_yet_due.check_down(), Err(HealingGuard::DiskSpace(receiver)), "a flapping node is never due");
    assert_eq!(cluster("      ", 3).with_down(&[1, 2, 3]).after(WAIT), Ok(None), "a half decides nothing");
    assert_eq!(pairs.committed(WAIT).out(), [1]);
}

#[test]
fn ready_node_returns_at_rest_with_room_and_waits_longer_each_time() {
    let out = five_with_one_out();
    assert_eq!(out.after(WAIT / 2), Ok(None));
    assert_eq!(out.with_report(1, |report| report.is_moving = true).after(WAIT), Ok(None));
    assert_eq!(out.with_report(5, |report| report.serving_for = Some(WAIT / 2)).after(WAIT), Ok(None));
    let small = out.with_report(5, |report| report.disks[0].free = 4_000);
    assert_eq!(small.after(WAIT), Err(HealingGuard::DiskSpace(NodeId::new(5))));

    let again = out.committed(WAIT).with_down(&[5]).committed(WAIT);
    assert_eq!(again.after(WAIT), Ok(None));
    assert!(again.clone().committed(2 * WAIT).layout.owned_by(NodeId::new(5)).count() >= 38);
    assert_eq!(HealingInput { now: WallTime::from_millis(86_400_000), ..again }.committed(WAIT).out(), []);
}

#[test]
fn ready_node_returns_at_once_if_that_lets_another_go_out() {
    let stalled = five_with_one_out().with_down(&[4]).with_report(1, |report| report.is_moving = true);
    assert_eq!(stalled.committed(Duration::ZERO).out(), [4]);
}

#[test]
fn removed_node_leaves_the_layout_and_never_returns() {
    let mut named = cluster("     ", 3);
    named.members.pop();
    let healed = named.with_down(&[]).committed(Duration::ZERO);
    assert!(healed.layout.nodes().len() == 4 && healed.out().is_empty());
    assert_eq!(healed.after(WAIT), Ok(None));
}

#[test]
fn administrator_beats_automatic_layouts_and_keeps_nodes_out() {
    let out = five_with_one_out();
    let change = out.layout.next(out.layout.layout_nodes().to_vec(), Vec::new(), "ann").unwrap();
    assert!(change.is_child_of(out.layout.id()) && change.is_out(NodeId::new(5)));
    let rival = out.committed(WAIT).with_down(&[4]).committed(WAIT).layout;
    assert!(rival.id().to_string().starts_with("1.3-") && change.id().to_string().starts_with("2-"));
    assert_eq!(rival.join(change.clone()), change);
}

#[test]
fn out_nodes_are_encoded_in_the_metadata() {
    let first = cluster("     ", 3);
    let metadata = ClusterMetadata::initial(&Roster::new(first.members).unwrap(), first.layout).unwrap();
    let metadata = metadata.next(MemberRegistry::default(), five_with_one_out().layout).unwrap();
    assert_eq!(ClusterMetadata::from_record(&metadata.to_record()).as_ref(), Ok(&metadata));
}

#[test]
fn out_node_is_excused_only_at_rest_while_all_others_have_their_copies() {
    let out = HealingInput { write_quorum: 2, ..five_with_one_out() };
    let dead = out.clone().with_down(&[5]);
    assert_eq!(dead.next_stage_of(5), Some(OutStage::Excused));
    assert_eq!(out.with_failed_disk(5, WAIT).next_stage_of(5), Some(OutStage::Excused));
    for blocked in [
        HealingInput { write_quorum: 1, ..dead.clone() },
        HealingInput { heal_after: None, ..dead.clone() },
        dead.with_report(1, |report| report.is_moving = true),
        dead.with_report(1, |report| report.purge.has_lost_disk = true),
        dead.with_failed_disk(1, Duration::ZERO),
        out.with_down(&[4, 5]),
    ] {
        assert_eq!(blocked.next_stage_of(5), None);
    }
}

#[test]
fn excused_node_is_awaited_again_once_a_majority_sees_that_it_can_serve() {
    let back = HealingInput { write_quorum: 2, ..five_with_one_out() }.with_down(&[5]).committed(WAIT);
    let excused = back.with_report(5, |report| report.serving_for = None);
    assert_eq!(excused.next_stage_of(5), Some(OutStage::Awaited));
    assert_eq!(excused.clone().with_down(&[1, 2, 3]).next_stage_of(5), None);
    assert_eq!(excused.with_failed_disk(5, WAIT).next_stage_of(5), None);
    let unlinked = excused.with_report(5, |report| report.failed_shard_links = (1..5).map(NodeId::new).collect());
    assert_eq!(unlinked.next_stage_of(5), None);
}

/// Regression test: the node was written off although the operator had turned healing off.
#[test]
fn turning_healing_off_stops_a_write_off() {
    let excused = HealingInput { write_quorum: 2, ..five_with_one_out() }.with_down(&[5]).committed(WAIT);
    assert_eq!(HealingInput { heal_after: None, ..excused }.with_down(&[5]).next_stage_of(5), Some(OutStage::Awaited));
}

#[test]
fn excused_node_that_flaps_waits_longer_each_time_to_be_awaited_again() {
    let mut input = HealingInput { write_quorum: 2, ..five_with_one_out() };
    input = input.with_down(&[5]).committed(WAIT).committed(Duration::ZERO);
    for wait in [WAIT, 2 * WAIT] {
        input = input.with_down(&[5]).committed(WAIT).with_report(5, |report| report.serving_for = None);
        assert_eq!(input.after(wait / 2), Ok(None));
        input = input.committed(wait);
        assert_eq!(input.layout.excused().count(), 0);
    }
}

#[test]
fn six_nodes_heal_a_further_death_after_each_write_off() {
    let mut input = HealingInput { write_quorum: 2, ..cluster("      ", 3) };
    let mut dead = Vec::new();
    for id in [6, 5, 4] {
        let step = |input: HealingInput, dead: &[u128], missed| {
            let mut input = input.with_down(dead);
            for report in input.reports.values_mut() {
                let skipped: Vec<_> = dead.iter().copied().map(NodeId::new).collect();
                let earlier = &skipped[..skipped.len() - 1];
                let list = (0..WRITE_OFF_EPOCHS).fold(ExcusedMembers::default(), |list, _| list.next(earlier));
                report.purge.excused = (0..missed).fold(list, |list, _| list.next(&skipped));
            }
            input.committed(WAIT)
        };
        dead.push(id);
        input = step(step(input, &dead, 0), &dead, 0);
        assert!(input.layout.excused().any(|node| node == NodeId::new(id)));
        assert!(input.clone().with_down(&[&dead[..], &[1]].concat()).check_down().is_err());
        input = step(input, &dead, WRITE_OFF_EPOCHS);
        assert!(input.layout.is_written_off(NodeId::new(id)));
    }
    assert_eq!(input.layout.nodes().len(), 3);
}
