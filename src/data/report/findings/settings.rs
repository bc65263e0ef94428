//! Findings about settings: quorums that do not overlap, and values that differ between nodes.

use quorate_protocol::wire::NodeStatus;

use super::{Finding, FindingKind, Observation, Placement};
use crate::member_status::MemberStatus;
use crate::settings::{ComparedSetting, compare};

pub(super) fn check(observation: &Observation<'_>, found: &mut Vec<Finding>) {
    let is_planned =
        |status: &NodeStatus| observation.planned.is_some_and(|planned| planned.layout.nodes().contains(&status.node));
    let is_member = |member| !observation.is_outsider(member) && observation.serving(member).is_some();
    let nodes = observation.responding().filter(|&(member, status)| is_member(member) || is_planned(status));
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by_key(|(_, status)| &status.name);
    found.extend(observation.placement().and_then(|placement| overlap(placement, &nodes)));
    let compared = compare(nodes.iter().map(|&(member, status)| (name(member, status), status)));
    for setting in compared.into_iter().filter(ComparedSetting::differs) {
        found.push(Finding::new(FindingKind::SettingsDiffer, format!("{} is {setting}", setting.name)));
    }
}

fn name<'a>(member: &'a MemberStatus, status: &'a NodeStatus) -> &'a str {
    member.name.as_deref().unwrap_or(&status.name)
}

/// Checks the lowest R against the lowest W, because a read and a write can have different coordinators.
fn overlap(placement: Placement<'_>, nodes: &[(&MemberStatus, &NodeStatus)]) -> Option<Finding> {
    let replicas = placement.layout.parameters().replicas;
    // A node that knows another replication factor reports the majorities of that one.
    let reported = || nodes.iter().filter_map(|(_, status)| status.settings.effective);
    let effective = || reported().filter(|settings| settings.replicas() == replicas);
    let r = effective().map(|effective| effective.read_quorum()).fold(placement.read_quorum, u8::min);
    let w = effective().map(|effective| effective.write_quorum()).fold(placement.write_quorum, u8::min);
    if r.saturating_add(w) > replicas {
        return None;
    }
    let summary = format!("the default quorums do not overlap: R = {r} and W = {w}, with {replicas} replicas");
    Some(Finding::new(FindingKind::QuorumsDoNotOverlap, summary))
}
