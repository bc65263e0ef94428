//! The problems of a cluster, and the state of its tombstone purging and backups. Commands are in backticks.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::formats::{ClusterFormats, FormatLevel};
use quorate_protocol::types::limits::HLC_AHEAD_MAX;
use quorate_protocol::types::{HostPort, plural};
use quorate_protocol::wire::{NodeStatus, ViewReply};

use crate::cell::TextStyle;
use crate::condition::{LastBackup, PurgeCondition};
use crate::member_status::MemberStatus;
use crate::units;

/// Threshold for the warning in `quorate status` that purging is late, as a multiple of the tombstone retention time
/// `purge_after`.
///
/// The warning appears when the age of the purge horizon exceeds this threshold. A single restart raises that age to
/// about 2.3 times `purge_after`.
const HORIZON_LATE_FACTOR: u64 = 3;
/// The age from which a backup is highlighted. It equals the threshold of the alert `QuorateBackupTooOld`.
pub const BACKUP_LATE_AGE: Duration = Duration::from_hours(26);

/// Returns whether a queried address should count as a cluster member. The client profile may still list a member that
/// was removed.
#[must_use]
pub fn is_member(member: &MemberStatus, view: Option<&ViewReply>) -> bool {
    // For an unresponsive address, `node` is set only if the roster lists it.
    member.status.is_ok() || member.node.is_some() || view.is_none()
}

/// Returns the status line that shows how far the purge horizon has advanced and what holds it back. The line is based
/// on the report of the member that is furthest ahead.
#[must_use]
pub fn horizon_line(members: &[MemberStatus]) -> Option<(TextStyle, String)> {
    let conditions = members.iter().filter_map(|member| PurgeCondition::of(member.status.as_ref().ok()?));
    let purge = conditions.max_by_key(|purge| (purge.admitted, purge.epoch))?;
    let age = |millis| units::age(Duration::from_millis(millis));
    let horizon = purge.horizon_age_ms.map_or_else(|| "none yet".to_owned(), |millis| format!("{} old", age(millis)));
    let is_late = purge.horizon_age_ms.is_some_and(|millis| millis / HORIZON_LATE_FACTOR > purge.purge_after_ms);
    let blockers: Vec<_> = purge.blocked_by.iter().map(|blocker| blocker.message.as_str()).collect();
    let cause = match &purge.slowest_clock {
        _ if !blockers.is_empty() => format!("; held back because {}", blockers.join(", ")),
        _ if is_late && purge.epochs_to_go > 1 => {
            format!("; delayed for {} more epochs by a restart, repair or layout change", purge.epochs_to_go)
        }
        Some(node) if is_late => format!("; catching up, unless the clock of {node} is behind"),
        _ => String::new(),
    };
    let style = if is_late { TextStyle::Warn } else { TextStyle::Dim };
    Some((style, format!("purge horizon: {horizon} (purge_after {}){cause}", age(purge.purge_after_ms))))
}

/// Returns the highest format levels that any member reports, or `None` if no member responds.
#[must_use]
pub fn cluster_formats(members: &[MemberStatus]) -> Option<ClusterFormats> {
    let reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    reports.filter(|status| status.cluster.is_some()).map(|status| status.formats.cluster).reduce(ClusterFormats::join)
}

/// Returns the status line that shows the format level and, during an upgrade, the next step.
#[must_use]
pub fn format_line(members: &[MemberStatus]) -> Option<(TextStyle, String)> {
    let formats = cluster_formats(members)?;
    let latest = FormatLevel::LATEST;
    let mut parts = vec![format!("format level: {} (quorate {})", formats.enabled(), formats.enabled().release())];
    let reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    let outdated: Vec<_> = reports.filter(|it| it.formats.supported < latest).map(|it| it.name.as_str()).collect();
    if !outdated.is_empty() {
        parts.push(format!("upgrade {} to quorate {}", outdated.join(", "), latest.release()));
    }
    if formats.enabled() < formats.prepared() {
        parts.push(format!("level {} is only prepared: repeat `quorate cluster enable-formats`", formats.prepared()));
    } else if formats.enabled() < latest {
        parts.push("once no rollback is needed, run `quorate cluster enable-formats`".to_owned());
    }
    let is_incomplete = formats.prepared() == latest && parts.len() > 1;
    Some((if is_incomplete { TextStyle::Warn } else { TextStyle::Dim }, parts.join("; ")))
}

/// Returns the newest backup of each repository that any node reports, or `None` if no node has read them.
#[must_use]
pub fn last_backups(members: &[MemberStatus]) -> Option<Vec<LastBackup>> {
    let mut reports = members.iter().filter_map(|member| member.status.as_ref().ok()?.backups.as_ref()).peekable();
    reports.peek()?;
    let (mut backups, mut seen) = (reports.flatten().collect::<Vec<_>>(), BTreeSet::new());
    backups.sort_by_key(|backup| Reverse(backup.started));
    Some(backups.into_iter().filter(|backup| seen.insert(&backup.repository)).cloned().map(LastBackup::from).collect())
}

/// Describes the last verified backup of each repository.
#[must_use]
pub fn backup_lines(members: &[MemberStatus]) -> Vec<(TextStyle, String)> {
    let line = |style, text: &str| (style, format!("last verified backup: {text}"));
    let describe = |LastBackup { repository, id, age_ms, corrupt }: &LastBackup| {
        if *corrupt {
            return line(TextStyle::Warn, &format!("none; {id} in {repository} is corrupt; create a new backup"));
        }
        let age = Duration::from_millis(*age_ms);
        let style = if age > BACKUP_LATE_AGE { TextStyle::Warn } else { TextStyle::Dim };
        line(style, &format!("{} old ({id} in {repository})", units::age(age)))
    };
    match last_backups(members).as_deref() {
        None => vec![line(TextStyle::Dim, "unknown")],
        Some([]) => vec![line(TextStyle::Dim, "none; see `quorate backup --help`")],
        Some(backups) => backups.iter().map(describe).collect(),
    }
}

/// Returns the warnings below the status table, such as broken connections and full disks.
#[must_use]
pub fn problems(view: Option<&ViewReply>, members: &[MemberStatus]) -> Vec<(TextStyle, String)> {
    let mut messages = Vec::new();
    for member in members {
        match &member.status {
            Err(reason) if !is_member(member, view) => {
                let text =
                    format!("the profile lists {}, which is no longer a member's address: {reason}", member.address);
                messages.push((TextStyle::Dim, text));
            }
            Ok(status) => add_node_problems(status, &member.address, &mut messages),
            Err(reason) => {
                let (name, address) = (member.label(), &member.address);
                messages.push((TextStyle::Bad, format!("{name} ({address}) is not responding: {reason}")));
            }
        }
    }
    messages
}

fn add_node_problems(status: &NodeStatus, address: &HostPort, messages: &mut Vec<(TextStyle, String)>) {
    let name = &status.name;
    for peer in status.peers.iter().filter(|peer| !peer.connected) {
        let reason = peer.error.as_deref().unwrap_or("not connected yet");
        messages.push((TextStyle::Bad, format!("{name} cannot reach {} ({}): {reason}", peer.name, peer.address)));
    }
    messages.extend(status.resolve_errors.iter().map(|error| (TextStyle::Warn, format!("{name} {error}"))));
    // The failure detector can consider a peer suspect or unreachable while its connection is still open.
    for peer in status.peers.iter().filter(|peer| peer.connected && !matches!(&*peer.liveness, "" | "alive")) {
        let text = format!("{name} reports {} ({}) as {}", peer.name, peer.address, peer.liveness);
        messages.push((TextStyle::Bad, text));
    }
    if !matches!(&*status.disk_level, "" | "normal") {
        let (free, reserve) = (units::bytes(status.disk_free), units::bytes(status.disk_reserve));
        let text =
            format!("the disk of {name} is nearly full ({free} free, {reserve} reserved); the node rejects new values");
        messages.push((TextStyle::Bad, text));
    }
    if status.purge.as_ref().is_some_and(|purge| !purge.admitted) {
        let text = format!(
            "{name} has an empty or restored data directory: it rejects requests until it reaches a member that kept \
             its disk, or all members"
        );
        messages.push((TextStyle::Bad, text));
    }
    if status.s3_plain_http {
        messages.push((TextStyle::Warn, format!("{name} serves the S3 API to other hosts without TLS")));
    }
    if status.unverified {
        let text = format!(
            "{name} may be missing acknowledged writes: it does not count toward read quorums until anti-entropy \
             with all other owners has completed"
        );
        messages.push((TextStyle::Warn, text));
    }
    if status.majority_loss_partitions > 0 {
        let text = format!(
            "{name} and other owners have lost data, a majority in {}: all tables may lack acknowledged writes there, \
             and linearizable items are unavailable until you run `quorate cluster accept-loss`",
            plural(status.majority_loss_partitions as usize, "partition")
        );
        messages.push((TextStyle::Bad, text));
    }
    let error = Duration::from_millis(status.clock_skew_ms.unsigned_abs());
    if error > HLC_AHEAD_MAX {
        let direction = if status.clock_skew_ms > 0 { "ahead of" } else { "behind" };
        let text = format!(
            "the clock of {name} is {} {direction} most members; until it is corrected, other owners coordinate \
             writes to last-writer-wins tables and requests with a TTL",
            units::age(error)
        );
        messages.push((TextStyle::Bad, text));
    }
    for peer in status.peers.iter().filter(|peer| peer.connected) {
        let Some(difference) = &peer.error else { continue };
        messages
            .push((TextStyle::Bad, format!("{name} disagrees with {} ({}): {difference}", peer.name, peer.address)));
    }
    if status.cluster.is_none() {
        let text = format!(
            "{name} ({address}) is waiting for `quorate cluster create` or `quorate cluster change --add`, or \
             to rejoin through its seeds"
        );
        messages.push((TextStyle::Good, text));
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::purge::{PurgeBlocker, PurgeStatus};
    use quorate_protocol::types::{NodeId, WallTime};
    use quorate_protocol::wire::{BackupStatus, PurgeSummary};

    use super::*;
    use crate::test_util::{member, peer, status};

    #[test]
    fn horizon_line_gives_the_age_and_the_cause_of_a_delay() {
        let line = |hours: u64, epochs_to_go, blocked_by| {
            let purge = Some(PurgeSummary {
                admitted: true,
                purge_after: Duration::from_secs(3_600),
                horizon_age: Some(Duration::from_secs(hours * 3_600)),
                status: PurgeStatus { epochs_to_go, blocked_by, ..PurgeStatus::default() },
            });
            horizon_line(&[member(1, Ok(NodeStatus { purge, peers: vec![peer(3, "alive")], ..status() }))]).unwrap().1
        };
        assert!(!line(1, 1, Vec::new()).contains(';'));
        assert!(!line(2, 7, Vec::new()).contains(';'));
        assert!(line(5, 7, Vec::new()).contains("; delayed for 7 more epochs"));
        let stalled = line(5, 1, vec![(NodeId::new(3), PurgeBlocker::Unreachable)]);
        assert!(stalled.starts_with("purge horizon: 5h old") && stalled.ends_with("n3 is unreachable"), "{stalled}");
    }

    #[test]
    fn backup_lines_show_the_newest_report_of_each_repository() {
        let backup = |repository: &str, hours: u64| BackupStatus {
            repository: repository.to_owned(),
            id: "b".to_owned(),
            started: WallTime::from_millis((100 - hours) * 3_600_000),
            age_ms: hours * 3_600_000,
        };
        let reports = [None, Some(vec![]), Some(vec![backup("/x", 25), backup("/y", 72)]), Some(vec![backup("/x", 2)])];
        let members = reports.map(|backups| member(1, Ok(NodeStatus { backups, ..status() })));
        assert!(backup_lines(&members[..1])[0].1.ends_with("unknown"));
        assert!(backup_lines(&members[..2])[0].1.contains("none"));
        let expected = [(TextStyle::Dim, "2h old (b in /x)"), (TextStyle::Warn, "3d old (b in /y)")];
        assert_eq!(
            backup_lines(&members),
            expected.map(|(style, end)| (style, format!("last verified backup: {end}")))
        );
    }
}
