//! Describes the bodies of control requests as actions. Each function returns `None` for a body that it cannot decode.
//!
//! Several bodies contain secrets, so a description names its fields one by one and never formats a whole message.

use quorate_model::json::format_time;
use quorate_pki::time::format_issue_time;
use quorate_protocol::access::{AccessPolicy, Credential, CredentialKind, Issuer, Quotas, TrustRule, Verifier};
use quorate_protocol::formats::FormatPhase;
use quorate_protocol::ring::{ClusterMetadata, Member, TableSettings};
use quorate_protocol::settings::{ClusterSettings, Consequence, SettingsChange};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{
    CompactRequest, CreateRequest, JoinRequest, LayoutChange, RecordBackupRequest, RekeyRequest, TableAdminCheck,
    TableChange, decode_control,
};

use super::frames::Verdict;
use super::{ADMIN_TARGET_BYTES_MAX, Action};

/// The number of entries above which a policy change is recorded in groups. A restore can change tens of thousands,
/// which would overflow the audit queue.
const UNGROUPED_ENTRIES_MAX: usize = 256;
/// The text between the targets of a group.
const GROUP_SEPARATOR: &str = ", ";

pub(super) fn create(body: &[u8]) -> Option<Vec<Action>> {
    let CreateRequest { spec, .. } = decode_control(body, "create").ok()?;
    let members: Vec<_> = spec.roster.members().iter().map(member).collect();
    let tables = spec.tables.iter().map(|record| {
        table(&record.name, Some(TableSettings { conflicts: record.policy, ..TableSettings::default() }))
    });
    let create = Action::new("cluster.create", format!("layout {}, {}", spec.layout, members.join(", ")));
    Some([create].into_iter().chain(tables).collect())
}

pub(super) fn join(body: &[u8], ours: Option<&ClusterMetadata>) -> Option<Vec<Action>> {
    let JoinRequest { metadata, .. } = decode_control(body, "join").ok()?;
    let theirs = ClusterMetadata::from_record(&metadata).ok()?;
    Some(match ours {
        None => vec![Action::new("cluster.join", format!("layout {}", theirs.layout().id()))],
        // A member treats the request as a change.
        Some(ours) => metadata_changes(ours, &theirs),
    })
}

pub(super) fn change(body: &[u8], ours: Option<&ClusterMetadata>) -> Option<Vec<Action>> {
    let LayoutChange { metadata, .. } = decode_control(body, "change").ok()?;
    Some(metadata_changes(ours?, &ClusterMetadata::from_record(&metadata).ok()?))
}

pub(super) fn rekey(body: &[u8]) -> Option<Vec<Action>> {
    let RekeyRequest { keys, .. } = decode_control(body, "rekey").ok()?;
    let accepted = keys.previous.map_or_default(|key| format!(", accept key {}", key.id()));
    Some(vec![Action::new("cluster.rotate_tokens", format!("sign with key {}{accepted}", keys.current.id()))])
}

pub(super) fn enable_formats(body: &[u8]) -> Option<Vec<Action>> {
    Some(vec![format_phase(decode_control(body, "format phase").ok()?)])
}

pub(super) fn compact(body: &[u8]) -> Option<Vec<Action>> {
    Some(match decode_control(body, "compact").ok()? {
        CompactRequest::Start => vec![Action::new("node.compact", "-")],
        CompactRequest::Progress => Vec::new(),
    })
}

pub(super) fn record_backup(body: &[u8]) -> Option<Vec<Action>> {
    let RecordBackupRequest { repository, id, quality, .. } = decode_control(body, "backup").ok()?;
    let flags = [
        (quality.is_snapshot, " (snapshot)"),
        (quality.is_incomplete, " (incomplete)"),
        (quality.is_corrupt, " (corrupt)"),
    ];
    let labels: String = flags.into_iter().filter_map(|(is_set, label)| is_set.then_some(label)).collect();
    Some(vec![Action::new("backup.record", format!("{id}{labels} {repository}"))])
}

pub(super) fn change_table(body: &[u8]) -> Option<Vec<Action>> {
    let change: TableChange = decode_control(body, "table change").ok()?;
    Some(vec![table(&change.name, change.settings)])
}

pub(super) fn check_table_admin(body: &[u8], verdict: Verdict) -> Option<Vec<Action>> {
    let TableAdminCheck { name, starts_drop } = decode_control(body, "table check").ok()?;
    Some(match (starts_drop, verdict) {
        (true, _) => vec![Action::new("table.drop.start", name)],
        (false, Verdict::Denied) => vec![Action::new("table.change", name)],
        (false, Verdict::Permitted) => Vec::new(),
    })
}

pub(super) fn change_access(body: &[u8], ours: Option<&ClusterMetadata>) -> Option<Vec<Action>> {
    Some(grouped(policy_entries(&AccessPolicy::from_record(body).ok()?, ours.map(ClusterMetadata::access))))
}

pub(super) fn change_quotas(body: &[u8]) -> Option<Vec<Action>> {
    let quotas: Quotas = decode_control(body, "quotas").ok()?;
    let actions = quotas.entries().map(|(subject, limit)| match limit {
        Some(limit) => Action::new("quota.set", format!("{subject} {}={limit}", subject.unit())),
        None => Action::new("quota.remove", subject.to_string()),
    });
    Some(grouped(actions.collect()))
}

pub(super) fn change_settings(body: &[u8]) -> Option<Vec<Action>> {
    let SettingsChange { settings, allowed } = decode_control(body, "settings").ok()?;
    Some(cluster_settings(&settings, &allowed).into_iter().collect())
}

fn cluster_settings(settings: &ClusterSettings, allowed: &[Consequence]) -> Option<Action> {
    let values = settings.values().into_iter().map(|(setting, value)| format!("{setting}={}", setting.format(value)));
    let words: Vec<_> = values.chain(allowed.iter().map(Consequence::to_string)).collect();
    (!settings.is_empty()).then(|| Action::new("cluster.set", words.join(" ")))
}

/// Combines the entries of a large change, as far as their escaped targets fit in one that is not truncated.
pub(super) fn grouped(mut entries: Vec<Action>) -> Vec<Action> {
    if entries.len() <= UNGROUPED_ENTRIES_MAX {
        return entries;
    }
    entries.sort();
    let mut groups: Vec<Action> = Vec::new();
    let mut room = 0;
    for entry in entries {
        let bytes = entry.target.escape_default().count() + GROUP_SEPARATOR.len();
        if let Some(group) = groups.last_mut().filter(|group| group.name == entry.name && bytes <= room) {
            group.target.extend([GROUP_SEPARATOR, entry.target.as_str()]);
        } else {
            groups.push(entry);
            room = ADMIN_TARGET_BYTES_MAX;
        }
        room = room.saturating_sub(bytes);
    }
    groups
}

/// Returns what merging `theirs` would change. The result is empty on a member that already has the change.
fn metadata_changes(ours: &ClusterMetadata, theirs: &ClusterMetadata) -> Vec<Action> {
    let merged = ours.clone().join(theirs.clone());
    let mut actions = Vec::new();
    let mut changes = Vec::new();
    for new in merged.registry().all_members() {
        let old_removal = ours.registry().removal(new.id);
        let removal = merged.registry().removal(new.id);
        if removal.is_some_and(|removal| removal.accept_loss) && !old_removal.is_some_and(|removal| removal.accept_loss)
        {
            actions.push(Action::new("cluster.accept_loss", &new.name));
        }
        let verb = match (has_share(ours, new.id), has_share(theirs, new.id)) {
            _ if removal.is_some() && old_removal.is_none() => "remove",
            (false, true) => "add",
            (true, false) => "drain",
            _ if ours.registry().member(new.id) != Some(new) => "set",
            _ => continue,
        };
        changes.push(format!(", {verb} {}", member(new)));
    }
    if theirs.layout().parameters() != ours.layout().parameters() {
        changes.push(format!(", replicas {}", theirs.layout().parameters().replicas));
    }
    if theirs.layout().is_paused() != ours.layout().is_paused() {
        changes.push(if theirs.layout().is_paused() { ", pause" } else { ", resume" }.to_owned());
    }
    if !changes.is_empty() || theirs.layout().id() != ours.layout().id() {
        let target = format!("layout {}{}", theirs.layout().id(), changes.concat());
        actions.insert(0, Action::new("cluster.change", target));
    }
    // The CLI changes no tables with this request, but another client could.
    let tables = merged.tables().entries().filter(|(name, entry)| ours.tables().entry(name) != Some(entry));
    actions.extend(tables.map(|(name, entry)| table(name, entry.settings)));
    actions.extend(cluster_settings(&ours.settings().missing(theirs.settings()), &[]));
    if merged.formats().enabled() != ours.formats().enabled() {
        actions.push(format_phase(FormatPhase::Enable(merged.formats().enabled())));
    } else if merged.formats() != ours.formats() {
        actions.push(format_phase(FormatPhase::Prepare(merged.formats().prepared())));
    }
    if !theirs.access().is_empty() {
        // The node refuses such a request.
        actions.push(Action::new("access.change", "-"));
    }
    actions
}

fn format_phase(phase: FormatPhase) -> Action {
    let target = match phase {
        FormatPhase::Prepare(level) => format!("prepare level {level}"),
        FormatPhase::Enable(level) => format!("enable level {level}"),
    };
    Action::new("cluster.enable_formats", target)
}

fn has_share(metadata: &ClusterMetadata, node: NodeId) -> bool {
    metadata.layout().nodes().contains(&node)
}

fn member(Member { name, address, zone, weight, .. }: &Member) -> String {
    let zone = if zone.is_empty() { String::new() } else { format!(" zone={zone}") };
    format!("{name}={address}{zone} weight={weight}")
}

pub(crate) fn table(name: &str, settings: Option<TableSettings>) -> Action {
    let Some(settings) = settings else { return Action::new("table.drop", name) };
    let ttl = settings.ttl().map_or_default(|ttl| format!(" ttl={}", humantime::format_duration(ttl)));
    let versions = settings.versions.map_or_default(|versions| format!(" versions={versions}"));
    let quorum = settings.quorum.map_or_default(|quorum| format!(" quorum={}", quorum.as_str()));
    Action::new("table.set", format!("{name} conflicts={}{quorum}{ttl}{versions}", settings.conflicts.as_str()))
}

/// Returns one action per entry of `change`, so that the length limit of a target cannot hide any.
pub(super) fn policy_entries(change: &AccessPolicy, current: Option<&AccessPolicy>) -> Vec<Action> {
    let grants = change.grant_entries().map(|(principal, pattern, level)| match level {
        Some(level) => Action::new("access.grant", format!("{principal} {level} {}", field(pattern))),
        None => Action::new("access.revoke", format!("{principal} {}", field(pattern))),
    });
    let certificates = change.revoked_certificates().iter().map(|(identity, cutoff)| {
        Action::new("access.cert.revoke", format!("{identity} issued_before={}", format_issue_time(cutoff)))
    });
    let credentials = change.credential_entries().map(|(id, credential)| {
        let (add, revoke) = match CredentialKind::of_id(id) {
            CredentialKind::Token => ("access.token.add", "access.token.revoke"),
            CredentialKind::Key => ("access.key.add", "access.key.revoke"),
            CredentialKind::Issuer => ("access.issuer.add", "access.issuer.revoke"),
            CredentialKind::Trust => ("access.trust.add", "access.trust.revoke"),
        };
        if let Some(credential) = credential {
            return Action::new(add, credential_target(id, credential));
        }
        // A revocation has only the ID, and no command shows what a revoked issuer or rule was.
        let Some(revoked) = current.and_then(|policy| policy.credential(id)) else { return Action::new(revoke, id) };
        match &revoked.verifier {
            Verifier::Issuer(issuer) if change.issuer(&issuer.url).is_some() => {
                Action::new(revoke, credential_target(id, revoked) + " (replaced)")
            }
            Verifier::Issuer(_) | Verifier::Trust { .. } => Action::new(revoke, credential_target(id, revoked)),
            Verifier::Token { .. } | Verifier::Key(_) | Verifier::ExpiringKey { .. } => Action::new(revoke, id),
        }
    });
    grants.chain(certificates).chain(credentials).collect()
}

fn credential_target(id: &str, credential: &Credential) -> String {
    let principal = &credential.principal;
    match &credential.verifier {
        Verifier::Issuer(Issuer { url, keys }) => format!("{} {id} keys={}", field(url), field(keys)),
        Verifier::Trust { rule: TrustRule { issuer, audience, subject }, .. } => {
            format!("{principal} {id} issuer={} audience={} subject={}", field(issuer), field(audience), field(subject))
        }
        Verifier::Token { .. } | Verifier::Key(_) | Verifier::ExpiringKey { .. } => {
            let expires = credential.expires().map_or_default(|time| format!(" expires={}", format_time(time)));
            format!("{principal} {id}{expires}")
        }
    }
}

/// Quotes a user's text if it could pass for several fields or entries. The log escapes the whole target later.
fn field(value: &impl ToString) -> String {
    let text = value.to_string();
    if text.contains([' ', '"']) { format!("{text:?}") } else { text }
}
