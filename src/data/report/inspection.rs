//! Formats each node's copy of an item as table rows, notes or JSON.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_model::json::format_time;
use quorate_protocol::register::{Ballot, ProposalId};
use quorate_protocol::replica::inspection::{InspectedReplica, Inspection, ReplicaContents, ReplicaLag, ReplicaReport};
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version::{Dot, Siblings, Version};
use serde_json::{Value as Json, json};

use crate::cell::{TableCell, TableColumn, TextStyle};
use crate::units;

/// The maximum number of dots, the `(actor, counter)` IDs of writes, that `key inspect` prints per list in text output.
/// A version vector may have thousands.
const LISTED_DOTS_MAX: usize = 6;

/// The columns of [`replica_row`].
pub const NODE_COLUMNS: [TableColumn; 6] = [
    TableColumn::text("NODE", 0),
    TableColumn::text("ROLE", 2),
    TableColumn::text("STATE", 0),
    TableColumn::number("VERSIONS", 1),
    TableColumn::number("BYTES", 1),
    TableColumn::number("NEWEST", 3),
];

/// The columns of [`version_row`].
pub const VERSION_COLUMNS: [TableColumn; 6] = [
    TableColumn::text("VERSION", 0),
    TableColumn::text("KIND", 2),
    TableColumn::number("BYTES", 1),
    TableColumn::number("AGE", 0),
    TableColumn::text("WRITTEN", 3),
    TableColumn::text("WRITE ID", 4),
];

/// The state of one node's copy of an item, compared with the other replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplicaState {
    UpToDate,
    Behind,
    Absent,
    Unreadable,
    NoResponse,
    HasHints,
    NoHints,
}

impl ReplicaState {
    fn classify(replica: &InspectedReplica, behind: Option<&ReplicaLag>) -> Self {
        match (&replica.report, replica.primary) {
            (Err(_), _) => Self::NoResponse,
            (Ok(ReplicaReport { contents: ReplicaContents::Unreadable(_), .. }), _) => Self::Unreadable,
            (Ok(ReplicaReport { contents: ReplicaContents::Item(..), .. }), false) => Self::HasHints,
            (Ok(ReplicaReport { contents: ReplicaContents::Absent, .. }), false) => Self::NoHints,
            (Ok(_), true) if behind.is_some_and(ReplicaLag::is_behind) => Self::Behind,
            (Ok(ReplicaReport { contents: ReplicaContents::Absent, .. }), true) => Self::Absent,
            (Ok(ReplicaReport { contents: ReplicaContents::Item(..), .. }), true) => Self::UpToDate,
        }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::UpToDate => "up_to_date",
            Self::Behind => "behind",
            Self::Absent => "absent",
            Self::Unreadable => "unreadable",
            Self::NoResponse => "no_response",
            Self::HasHints => "has_hints",
            Self::NoHints => "no_hints",
        }
    }

    const fn style(self) -> TextStyle {
        match self {
            Self::UpToDate => TextStyle::Good,
            Self::Behind | Self::HasHints => TextStyle::Warn,
            Self::Absent | Self::NoHints => TextStyle::Dim,
            Self::Unreadable | Self::NoResponse => TextStyle::Bad,
        }
    }
}

/// Formats the proposal and the promise in a copy of a linearizable item.
#[must_use]
pub fn acceptor_lines(item: &Siblings) -> Vec<String> {
    let ProposalId { ballot, counter } = item.proposal_id();
    let proposal = match item.versions().first() {
        _ if item.register().is_none() => return Vec::new(),
        Some(version) => {
            format!("ballot {}, counter {counter}, revision {}", format_ballot(ballot), version.hlc.to_bits())
        }
        None => "none".to_owned(),
    };
    let state = if item.is_at_rest() { "at rest" } else { "no proposal with this ballot has arrived" };
    vec![format!("proposal: {proposal}"), format!("promise:  ballot {} ({state})", format_ballot(item.promised()))]
}

fn acceptor_json(item: &Siblings) -> Option<Json> {
    let receipts = item.register()?.receipts().entries().len();
    let ProposalId { ballot, counter } = item.proposal_id();
    let proposal = item.versions().first().map(|version| {
        json!({ "ballot": format_ballot(ballot), "counter": counter, "revision": version.hlc.to_bits().to_string() })
    });
    let promise = format_ballot(item.promised());
    Some(json!({ "proposal": proposal, "promise": promise, "at_rest": item.is_at_rest(), "receipts": receipts }))
}

fn format_ballot(ballot: Ballot) -> String {
    format!("{}/{}", ballot.number.to_bits(), ballot.proposer)
}

/// Formats the preference list, as in `n2, n1, n3; fallbacks n4, n5`.
#[must_use]
pub fn preference_list(inspection: &Inspection) -> String {
    let names = |primary: bool| {
        let matching = inspection.replicas.iter().filter(move |replica| replica.primary == primary);
        matching.map(|replica| replica.name.clone()).collect::<Vec<_>>()
    };
    let mut fallbacks = names(false);
    if !inspection.not_queried.is_empty() {
        fallbacks.push(format!("and {} more (not queried)", inspection.not_queried.len()));
    }
    match fallbacks.is_empty() {
        true => names(true).join(", "),
        false => format!("{}; fallbacks {}", names(true).join(", "), fallbacks.join(", ")),
    }
}

/// Formats the state of one node's copy, compared with the merge of all copies.
#[must_use]
pub fn replica_row(replica: &InspectedReplica, merged: &Siblings, now: WallTime) -> Vec<TableCell> {
    let state = ReplicaState::classify(replica, replica.lag(merged).as_ref());
    let unverified = replica.report.as_ref().is_ok_and(|report| report.unverified);
    let label = state.as_str().replace('_', " ");
    let state = match unverified {
        true => TableCell::styled(format!("{label}, unverified"), TextStyle::Warn),
        false => TableCell::styled(label, state.style()),
    };
    let role = if replica.primary { "owner" } else { "fallback" };
    let mut cells = vec![TableCell::new(replica.name.clone()), TableCell::new(role), state];
    match &replica.report {
        Ok(ReplicaReport { contents: ReplicaContents::Item(item, lengths), .. }) => {
            let newest = item.versions().iter().map(|version| version.write_time().wall_time()).max();
            let age = newest.map_or_else(TableCell::none, |at| TableCell::new(ago(at, now)));
            let bytes = units::bytes(lengths.iter().sum::<usize>() as u64);
            cells.extend([TableCell::new(item.versions().len().to_string()), TableCell::new(bytes), age]);
        }
        Ok(_) | Err(_) => cells.extend([TableCell::none(), TableCell::none(), TableCell::none()]),
    }
    cells
}

/// Returns each distinct copy of the item, with the nodes that store it and its value sizes.
#[must_use]
pub fn distinct_copies(inspection: &Inspection) -> Vec<(Vec<&str>, &Siblings, &[usize])> {
    let mut groups: Vec<(Vec<&str>, &Siblings, &[usize])> = Vec::new();
    for replica in &inspection.replicas {
        let Ok(ReplicaReport { contents: ReplicaContents::Item(item, lengths), .. }) = &replica.report else {
            continue;
        };
        match groups.iter_mut().find(|(_, other, _)| *other == item) {
            Some((names, _, _)) => names.push(&replica.name),
            None => groups.push((vec![&replica.name], item, lengths)),
        }
    }
    groups
}

/// Formats the metadata of a version whose value has `bytes` bytes.
#[must_use]
pub fn version_row(version: &Version, bytes: usize, now: WallTime) -> Vec<TableCell> {
    let at = version.write_time().wall_time();
    let kind = match version.is_live(now) {
        true => TableCell::new(kind(version, now)),
        false => TableCell::styled(kind(version, now), TextStyle::Warn),
    };
    let bytes = if version.tombstone { TableCell::none() } else { TableCell::new(units::bytes(bytes as u64)) };
    vec![
        TableCell::new(version.dot.to_string()),
        kind,
        bytes,
        TableCell::new(ago(at, now)),
        TableCell::new(format_time(at)),
        TableCell::new(version.origin.write_id.to_string()),
    ]
}

/// Describes a version as a value or a tombstone, including any expiry.
#[must_use]
pub fn kind(version: &Version, now: WallTime) -> String {
    match (version.tombstone, version.lifetime.expires_at.time()) {
        (true, _) => "tombstone".to_owned(),
        (false, None) => "value".to_owned(),
        (false, Some(expiry)) if expiry <= now => format!("value, expired {}", ago(expiry, now)),
        (false, Some(expiry)) => format!("value, expires in {}", units::age(elapsed(now, expiry))),
    }
}

/// Returns an explanation for a replica that is unresponsive, unreadable or behind.
#[must_use]
pub fn replica_note(replica: &InspectedReplica, merged: &Siblings) -> Option<String> {
    let name = &replica.name;
    match &replica.report {
        Err(reason) => return Some(format!("{name} is not responding: {reason}")),
        Ok(ReplicaReport { contents: ReplicaContents::Unreadable(reason), .. }) => {
            return Some(format!("{name} cannot read its copy: {reason}"));
        }
        Ok(_) => {}
    }
    let ReplicaLag { missing, replaced, stale_expiries, stale_vector } = replica.lag(merged)?;
    let mut parts = Vec::new();
    if !missing.is_empty() {
        parts.push(format!("is missing {}", format_dots(&missing)));
    }
    if !replaced.is_empty() {
        parts.push(format!("still has {}, replaced elsewhere", format_dots(&replaced)));
    }
    if !stale_expiries.is_empty() {
        parts.push(format!("has missed a touch of {}", format_dots(&stale_expiries)));
    }
    if stale_vector {
        parts.push("has the same versions but an older version vector".to_owned());
    }
    (!parts.is_empty()).then(|| format!("{name} is behind: it {}", parts.join("; it ")))
}

/// Lists the first few dots, and counts the others.
#[must_use]
pub fn format_dots(dots: &[Dot]) -> String {
    let formatted: Vec<String> = dots.iter().take(LISTED_DOTS_MAX).map(ToString::to_string).collect();
    match dots.len().saturating_sub(LISTED_DOTS_MAX) {
        0 => formatted.join(", "),
        more => format!("{} and {more} more", formatted.join(", ")),
    }
}

fn elapsed(at: WallTime, now: WallTime) -> Duration {
    Duration::from_millis(now.as_millis().saturating_sub(at.as_millis()))
}

/// Formats a past time, as in `3m ago`.
#[must_use]
pub fn ago(at: WallTime, now: WallTime) -> String {
    format!("{} ago", units::age(elapsed(at, now)))
}

/// Builds the output of `key inspect --json`. A key that is not UTF-8 appears only as base64.
#[must_use]
pub fn to_json(address: &Address, inspection: &Inspection, now: WallTime) -> Json {
    let text = |bytes: &[u8]| std::str::from_utf8(bytes).ok().map(str::to_owned);
    let merged = inspection.join();
    json!({
        "table": address.table().as_str(),
        "key": text(address.key()),
        "key_base64": STANDARD.encode(address.key()),
        "sort": text(address.sort()),
        "sort_base64": STANDARD.encode(address.sort()),
        "hash": format!("{:016x}", inspection.hash.to_bits()),
        "partition": inspection.partition.as_u16(),
        "replicas": inspection.replicas.iter().map(|replica| replica_json(replica, &merged, now)).collect::<Vec<_>>(),
        "not_queried": inspection.not_queried,
    })
}

fn replica_json(replica: &InspectedReplica, merged: &Siblings, now: WallTime) -> Json {
    let behind = replica.lag(merged);
    let to_strings = |dots: &[Dot]| dots.iter().map(ToString::to_string).collect::<Vec<_>>();
    let (item, lengths) = match &replica.report {
        Ok(ReplicaReport { contents: ReplicaContents::Item(item, lengths), .. }) => (Some(item), lengths.as_slice()),
        Ok(_) | Err(_) => (None, &[][..]),
    };
    let error = match &replica.report {
        Err(reason) | Ok(ReplicaReport { contents: ReplicaContents::Unreadable(reason), .. }) => Some(reason),
        Ok(_) => None,
    };
    let version = |(version, bytes): (&Version, &usize)| {
        json!({
            "dot": version.dot.to_string(),
            "tombstone": version.tombstone,
            "bytes": bytes,
            "written_at": format_time(version.write_time().wall_time()),
            "age_ms": u64::try_from(elapsed(version.write_time().wall_time(), now).as_millis()).unwrap_or(u64::MAX),
            "write_id": version.origin.write_id.to_string(),
            "expires_at": version.lifetime.expires_at.time().map(format_time),
        })
    };
    json!({
        "node": replica.node.to_string(),
        "name": replica.name,
        "role": if replica.primary { "owner" } else { "fallback" },
        "state": ReplicaState::classify(replica, behind.as_ref()).as_str(),
        "error": error,
        "unverified": replica.report.as_ref().is_ok_and(|report| report.unverified),
        "versions": item.map(|item| item.versions().iter().zip(lengths).map(version).collect::<Vec<_>>()),
        "version_vector": item.map(|item| item.vector().iter().map(|dot| dot.to_string()).collect::<Vec<_>>()),
        "acceptor": item.and_then(acceptor_json),
        "missing": behind.as_ref().map(|behind| to_strings(&behind.missing)),
        "replaced": behind.as_ref().map(|behind| to_strings(&behind.replaced)),
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::types::Expiry;
    use quorate_protocol::version::CausalContext;

    use super::*;
    use crate::test_util::{NOW, add_version, address, inspection};

    #[test]
    fn version_kind_includes_the_expiry() {
        let mut item = Siblings::default();
        add_version(&mut item, 4, &CausalContext::default(), false);
        let mut version = item.versions()[0].clone();
        let mut kind = |millis| {
            version.lifetime.expires_at = Expiry::from_millis(millis).unwrap();
            super::kind(&version, NOW)
        };
        let now = NOW.as_millis();
        assert_eq!(
            [0, now + 90_000, now - 59_000].map(&mut kind),
            ["value", "value, expires in 1m", "value, expired 59s ago"]
        );
    }

    #[test]
    fn json_includes_states_versions_and_missing_dots() {
        let json = to_json(&address(), &inspection(), NOW);
        let states: Vec<_> = json["replicas"].as_array().unwrap().iter().map(|replica| &replica["state"]).collect();
        assert_eq!(states, ["up_to_date", "behind", "no_response", "has_hints", "no_hints"]);
        let first = &json["replicas"][0];
        assert_eq!((&first["versions"][0]["bytes"], &first["versions"][1]["tombstone"]), (&json!(12), &json!(true)));
        assert_eq!(first["versions"][0]["age_ms"], 180_000);
        assert_eq!(json["replicas"][1]["missing"], json!(["0000000000000007:5"]));
        assert_eq!((&json["partition"], &json["key"]), (&json!(15), &json!("alice")));
        assert_eq!(json["replicas"][2]["error"], "there is no connection");
    }
}
