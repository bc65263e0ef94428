//! The lines below the status table: the format level, the purge horizon, the feed logs and the last backups.
//!
//! A line in the style `Warn` is also a finding. Commands are in backticks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::formats::{ClusterFormats, GatedFix};
use quorate_protocol::wire::ViewReply;

use crate::cell::TextStyle;
use crate::condition::{LastBackup, PurgeCondition};
use crate::findings::backup_finding;
use crate::member_status::MemberStatus;
use crate::units;

/// Threshold for the warning in `quorate status` that purging is late, as a multiple of the tombstone retention time
/// `purge_after`.
///
/// The warning appears when the age of the purge horizon exceeds this threshold. A single restart raises that age to
/// about 2.3 times `purge_after`.
const HORIZON_LATE_FACTOR: u64 = 3;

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
    let reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    let conditions = reports.filter_map(|status| Some((PurgeCondition::of(status)?, status.uptime_s)));
    let (purge, uptime_s) = conditions.max_by_key(|(purge, uptime_s)| (purge.admitted, purge.epoch, *uptime_s))?;
    let age = |millis| units::age(Duration::from_millis(millis));
    let horizon = purge.horizon_age_ms.map_or_else(|| "none yet".to_owned(), |millis| format!("{} old", age(millis)));
    // A member can also keep a cluster from ever getting its first horizon.
    let blocked_ms = (!purge.blocked_by.is_empty()).then(|| uptime_s.saturating_mul(1_000));
    let age_ms = purge.horizon_age_ms.or(blocked_ms);
    let is_late = age_ms.is_some_and(|millis| millis / HORIZON_LATE_FACTOR > purge.purge_after_ms);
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

/// Returns the status line with the disk use of the feed logs and the time that they reach back.
#[must_use]
pub fn feed_line(members: &[MemberStatus]) -> Option<(TextStyle, String)> {
    let reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    let logs = reports.filter_map(|status| Some((status.name.as_str(), status.health.feed?)));
    let (off, on): (Vec<_>, Vec<_>) = logs.partition(|(_, feed)| feed.bytes_max == 0);
    let mut parts = Vec::new();
    if let Some((name, largest)) = on.iter().max_by_key(|(_, feed)| feed.bytes) {
        let total = units::bytes(on.iter().fold(0, |sum, (_, feed)| feed.bytes.saturating_add(sum)));
        let [bytes, bytes_max] = [largest.bytes, largest.bytes_max].map(units::bytes);
        parts.push(format!("{total} in all, with {bytes} of {bytes_max} on {name}"));
    }
    if let Some((name, shortest)) = on.iter().filter(|(_, feed)| feed.bytes > 0).min_by_key(|(_, feed)| feed.retained) {
        let [retained, retention] = [shortest.retained, shortest.retention].map(units::age);
        parts.push(format!("the shortest reach back {retained} of {retention} on {name}"));
    }
    if !off.is_empty() {
        parts.push(format!("turned off on {}", off.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ")));
    }
    (!parts.is_empty()).then(|| (TextStyle::Dim, format!("feed logs: {}", parts.join("; "))))
}

/// Returns the status line with the number and size of the chunk files, and the least room for more. There is none if
/// no member has chunk files or a separate file system for them.
#[must_use]
pub fn chunk_line(members: &[MemberStatus]) -> Option<(TextStyle, String)> {
    let reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    let all: Vec<_> = reports.filter_map(|status| Some((&status.name, status.health.chunks.as_ref()?))).collect();
    all.iter().find(|(_, chunks)| chunks.files > 0 || chunks.separate_file_system.is_some())?;
    let files = all.iter().fold(0, |sum, (_, chunks)| chunks.files.saturating_add(sum));
    let bytes = units::bytes(all.iter().fold(0, |sum, (_, chunks)| chunks.bytes.saturating_add(sum)));
    let (free, name) = all.iter().map(|(name, chunks)| (chunks.free, name)).min()?;
    let inodes = all.iter().filter_map(|(name, chunks)| Some((chunks.inodes?.free, name))).min();
    let inodes = inodes.map_or_default(|(free, name)| format!(", {free} inodes on {name}"));
    let free = units::bytes(free);
    Some((TextStyle::Dim, format!("chunk files: {files} with {bytes} in all; least free: {free} on {name}{inodes}")))
}

/// Returns the highest format levels that any member reports, or `None` if no member responds.
#[must_use]
pub fn cluster_formats(members: &[MemberStatus]) -> Option<ClusterFormats> {
    let reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    reports.filter(|status| status.cluster.is_some()).map(|status| status.formats.cluster).reduce(ClusterFormats::join)
}

/// Returns whether a member supports a format level that the cluster has not enabled.
#[must_use]
pub fn is_upgrading(members: &[MemberStatus]) -> bool {
    let mut reports = members.iter().filter_map(|member| member.status.as_ref().ok());
    cluster_formats(members).is_some_and(|formats| reports.any(|status| status.formats.supported > formats.enabled()))
}

/// Returns the status line that shows the format level and, during an upgrade, the next step.
#[must_use]
pub fn format_line(members: &[MemberStatus]) -> Option<(TextStyle, String)> {
    let formats = cluster_formats(members)?;
    let reports = || members.iter().filter_map(|member| member.status.as_ref().ok());
    let latest = reports().map(|status| status.formats.supported).max()?;
    let mut parts = vec![format!("format level: {}", formats.enabled())];
    let outdated = reports().filter(|status| status.formats.supported < latest);
    let outdated: Vec<_> = outdated.map(|status| status.name.as_str()).collect();
    if !outdated.is_empty() {
        parts.push(format!("upgrade {} for level {latest}", outdated.join(", ")));
    }
    if formats.enabled() < formats.prepared() {
        parts.push(format!("level {} is only prepared: repeat `quorate cluster enable-formats`", formats.prepared()));
    } else if formats.enabled() < latest {
        parts.push("once no rollback is needed, run `quorate cluster enable-formats`".to_owned());
    }
    let is_incomplete = formats.prepared() == latest && parts.len() > 1;
    Some((if is_incomplete { TextStyle::Warn } else { TextStyle::Dim }, parts.join("; ")))
}

/// Returns the fixes that the cluster does not apply yet, because it has not enabled their format level.
#[must_use]
pub fn waiting_fixes(members: &[MemberStatus]) -> Vec<GatedFix> {
    cluster_formats(members).into_iter().flat_map(ClusterFormats::waiting_fixes).collect()
}

/// Returns the status line that lists the [`waiting_fixes`], if there are any.
#[must_use]
pub fn waiting_fixes_line(members: &[MemberStatus]) -> Option<(TextStyle, String)> {
    let fixes = waiting_fixes(members);
    let level = fixes.iter().map(|fix| fix.level()).max()?;
    let rules = fixes.iter().map(|fix| fix.rule()).collect::<Vec<_>>();
    Some((TextStyle::Warn, format!("fixes that wait for format level {level}: {}", rules.join("; "))))
}

/// Returns the newest backup of each repository that any node reports, or `None` if no node has read them.
#[must_use]
pub fn last_backups(members: &[MemberStatus]) -> Option<Vec<LastBackup>> {
    let mut reports = members.iter().filter_map(|member| member.status.as_ref().ok()?.backups.as_ref()).peekable();
    reports.peek()?;
    let mut backups = reports.flatten().collect::<Vec<_>>();
    let mut seen = BTreeSet::new();
    backups.sort_by_key(|backup| Reverse(backup.started));
    Some(backups.into_iter().filter(|backup| seen.insert(&backup.repository)).cloned().map(LastBackup::from).collect())
}

/// Describes the last verified backup of each repository.
#[must_use]
pub fn backup_lines(members: &[MemberStatus]) -> Vec<(TextStyle, String)> {
    let line = |style, text: &str| (style, format!("last verified backup: {text}"));
    let describe = |backup: &LastBackup| {
        let LastBackup { repository, id, age_ms, corrupt, .. } = backup;
        if *corrupt {
            return line(TextStyle::Warn, &format!("none; {id} in {repository} is corrupt; create a new backup"));
        }
        let age = Duration::from_millis(*age_ms);
        let style = if backup_finding(backup, members).is_some() { TextStyle::Warn } else { TextStyle::Dim };
        let flaws = backup.flaws().map_or_default(|flaws| format!(", {flaws}"));
        line(style, &format!("{} old ({id} in {repository}){flaws}", units::age(age)))
    };
    match last_backups(members).as_deref() {
        None => vec![line(TextStyle::Dim, "unknown")],
        Some([]) => vec![line(TextStyle::Dim, "none; see `quorate backup --help`")],
        Some(backups) => backups.iter().map(describe).collect(),
    }
}

/// Returns the UDP ports that the responding nodes need: the control port, and one for each shard.
#[must_use]
pub fn ports_line(members: &[MemberStatus]) -> Option<(TextStyle, String)> {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        let Ok(status) = &member.status else { continue };
        let first = member.address.port();
        nodes.entry((first, first.saturating_add(status.shards))).or_default().push(member.label());
    }
    let ranges = nodes.iter().map(|((first, last), names)| match nodes.len() {
        1 => format!("UDP ports {first} to {last}"),
        _ => format!("UDP ports {first} to {last} on {}", names.join(", ")),
    });
    (!nodes.is_empty())
        .then(|| (TextStyle::Dim, format!("must be reachable: {}", ranges.collect::<Vec<_>>().join("; "))))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::purge::{PurgeBlocker, PurgeStatus};
    use quorate_protocol::settings::{ClusterSettings, NodeSettings};
    use quorate_protocol::types::{NodeId, WallTime};
    use quorate_protocol::wire::{BackupQuality, BackupStatus, FeedUsage, NodeHealth, NodeStatus, PurgeSummary};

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
    fn feed_line_names_the_largest_and_the_shortest_logs() {
        let hours = |count: u64| Duration::from_secs(count * 3_600);
        let node = |n, bytes, bytes_max, retained| {
            let feed = Some(FeedUsage { bytes, bytes_max, retained: hours(retained), retention: hours(12) });
            let health = NodeHealth { feed, ..NodeHealth::default() };
            member(n, Ok(NodeStatus { name: format!("n{n}"), health, ..status() }))
        };
        let members = [node(1, 200, 900, 5), node(2, 100, 900, 3), node(3, 0, 900, 0), node(4, 0, 0, 0)];
        let expected = "feed logs: 300 B in all, with 200 B of 900 B on n1; the shortest reach back 3h of 12h on n2; \
            turned off on n4";
        assert_eq!(feed_line(&members).unwrap().1, expected);
        assert_eq!(feed_line(&[member(1, Ok(status()))]), None);
    }

    #[test]
    fn backup_lines_show_the_newest_report_of_each_repository() {
        let backup = |repository: &str, hours: u64| BackupStatus {
            repository: repository.to_owned(),
            id: "b".to_owned(),
            quality: BackupQuality { is_snapshot: true, ..BackupQuality::default() },
            started: WallTime::from_millis((100 - hours) * 3_600_000),
            age_ms: hours * 3_600_000,
        };
        let reports = [None, Some(vec![]), Some(vec![backup("/x", 25), backup("/y", 72)]), Some(vec![backup("/x", 1)])];
        let effective = Some(ClusterSettings::default().effective(3));
        let settings = NodeSettings { effective, ..NodeSettings::default() };
        let node = |backups| member(1, Ok(NodeStatus { backups, settings: settings.clone(), ..status() }));
        let members = reports.map(node);
        assert!(backup_lines(&members[..1])[0].1.ends_with("unknown"));
        assert!(backup_lines(&members[..2])[0].1.contains("none"));
        let expected = [(TextStyle::Dim, "1h old (b in /x)"), (TextStyle::Warn, "3d old (b in /y)")];
        assert_eq!(
            backup_lines(&members),
            expected.map(|(style, end)| (style, format!("last verified backup: {end}")))
        );

        for (is_snapshot, is_incomplete, hours, style, end) in [
            (true, false, 1, TextStyle::Dim, "(b in /x)"),
            (true, false, 2, TextStyle::Warn, "(b in /x)"),
            (true, true, 1, TextStyle::Warn, "(b in /x), incomplete"),
            (false, false, 1, TextStyle::Warn, "(b in /x), not a snapshot"),
        ] {
            let quality = BackupQuality { is_snapshot, is_incomplete, is_corrupt: false };
            let line = backup_lines(&[node(Some(vec![BackupStatus { quality, ..backup("/x", hours) }]))]).remove(0);
            assert!(line.0 == style && line.1.ends_with(end), "{line:?}");
        }
    }
}
