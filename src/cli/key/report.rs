//! Formats the result of `key inspect` as text or JSON.

use std::time::Duration;

use quorate_client::inspect::{InspectedReplica, Inspection, ReplicaContents, ReplicaLag, ReplicaReport};
use quorate_protocol::register::{Ballot, ProposalId};
use quorate_protocol::types::{Address, WallTime};
use quorate_protocol::version::{Dot, Siblings, Version};
use serde_json::{Value as Json, json};

use crate::cli::output::{Colors, TextStyle};
use crate::cli::text_table::{TableCell, TableColumn, TextTable};
use crate::cli::{output, units};

/// The maximum number of dots, the `(actor, counter)` IDs of writes, that `key inspect` prints per list in text output.
/// A version vector may have thousands.
const LISTED_DOTS_MAX: usize = 6;

const NODE_COLUMNS: [TableColumn; 6] = [
    TableColumn::text("NODE", 0),
    TableColumn::text("ROLE", 2),
    TableColumn::text("STATE", 0),
    TableColumn::number("VERSIONS", 1),
    TableColumn::number("BYTES", 1),
    TableColumn::number("NEWEST", 3),
];

const VERSION_COLUMNS: [TableColumn; 6] = [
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

/// Formats an item's placement, one row per node, and the versions of each distinct copy.
pub(super) fn to_text(
    address: &Address,
    inspection: &Inspection,
    partitions: u32,
    now: WallTime,
    width: Option<usize>,
    colors: Colors,
) -> String {
    let mut lines = vec![
        format!("item       {address:?}"),
        format!("hash       {:016x}", inspection.hash.to_bits()),
        format!("partition  {} of {partitions}", inspection.partition),
        format!("owners     {}", preference_list(inspection)),
        String::new(),
    ];
    let merged = inspection.join();
    let rows = inspection.replicas.iter().map(|replica| replica_row(replica, &merged, now)).collect();
    let (table, _) = TextTable::new(&NODE_COLUMNS, rows).render(width, colors);
    lines.extend(table);
    for (names, item, lengths) in distinct_copies(inspection) {
        lines.extend([String::new(), colors.paint(TextStyle::Bold, &format!("on {}", names.join(", ")))]);
        if !item.versions().is_empty() {
            let versions =
                item.versions().iter().zip(lengths).map(|(version, bytes)| version_row(version, *bytes, now));
            lines.extend(TextTable::new(&VERSION_COLUMNS, versions.collect()).render(width, colors).0);
        }
        lines.extend(acceptor_lines(item));
        let vector: Vec<Dot> = item.vector().iter().collect();
        if !vector.is_empty() {
            lines.push(format!("version vector: {}", format_dots(&vector)));
        }
    }
    let mut notes: Vec<String> =
        inspection.replicas.iter().filter_map(|replica| replica_note(replica, &merged)).collect();
    if address.table().is_linearizable() {
        notes.push("a copy holds a proposal that may not be chosen; `quorate get` shows the item's state".to_owned());
    }
    if !notes.is_empty() {
        lines.push(String::new());
        lines.append(&mut notes);
    }
    lines.join("\n") + "\n"
}

/// Formats the proposal and the promise in a copy of a linearizable item.
fn acceptor_lines(item: &Siblings) -> Vec<String> {
    let ProposalId { ballot, counter } = item.proposal_id();
    let proposal = match item.versions().first() {
        _ if item.register().is_none() => return Vec::new(),
        Some(it) => format!("ballot {}, counter {counter}, revision {}", format_ballot(ballot), it.hlc.to_bits()),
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
fn preference_list(inspection: &Inspection) -> String {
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

fn replica_row(replica: &InspectedReplica, merged: &Siblings, now: WallTime) -> Vec<TableCell> {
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
            let newest = item.versions().iter().map(|version| version.hlc.wall_time()).max();
            let age = newest.map_or_else(TableCell::none, |at| TableCell::new(ago(at, now)));
            let bytes = units::bytes(lengths.iter().sum::<usize>() as u64);
            cells.extend([TableCell::new(item.versions().len().to_string()), TableCell::new(bytes), age]);
        }
        Ok(_) | Err(_) => cells.extend([TableCell::none(), TableCell::none(), TableCell::none()]),
    }
    cells
}

/// Returns each distinct copy of the item, with the nodes that store it and its value sizes.
fn distinct_copies(inspection: &Inspection) -> Vec<(Vec<&str>, &Siblings, &[usize])> {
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

fn version_row(version: &Version, bytes: usize, now: WallTime) -> Vec<TableCell> {
    let at = version.hlc.wall_time();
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
        TableCell::new(output::format_time(at)),
        TableCell::new(version.write_id.to_string()),
    ]
}

/// Describes a version as a value or a tombstone, including any expiry.
fn kind(version: &Version, now: WallTime) -> String {
    match (version.tombstone, version.expires_at.time()) {
        (true, _) => "tombstone".to_owned(),
        (false, None) => "value".to_owned(),
        (false, Some(expiry)) if expiry <= now => format!("value, expired {}", ago(expiry, now)),
        (false, Some(expiry)) => format!("value, expires in {}", units::age(elapsed(now, expiry))),
    }
}

/// Returns an explanation for a replica that is unresponsive, unreadable or behind.
fn replica_note(replica: &InspectedReplica, merged: &Siblings) -> Option<String> {
    let name = &replica.name;
    match &replica.report {
        Err(reason) => return Some(format!("{name} is not responding: {reason}")),
        Ok(ReplicaReport { contents: ReplicaContents::Unreadable(reason), .. }) => {
            return Some(format!("{name} cannot read its copy: {reason}"));
        }
        Ok(_) => {}
    }
    let ReplicaLag { missing, replaced, stale_vector } = replica.lag(merged)?;
    let mut parts = Vec::new();
    if !missing.is_empty() {
        parts.push(format!("is missing {}", format_dots(&missing)));
    }
    if !replaced.is_empty() {
        parts.push(format!("still has {}, replaced elsewhere", format_dots(&replaced)));
    }
    if stale_vector {
        parts.push("has the same versions but an older version vector".to_owned());
    }
    (!parts.is_empty()).then(|| format!("{name} is behind: it {}", parts.join("; it ")))
}

fn format_dots(dots: &[Dot]) -> String {
    let formatted: Vec<String> = dots.iter().take(LISTED_DOTS_MAX).map(ToString::to_string).collect();
    match dots.len().saturating_sub(LISTED_DOTS_MAX) {
        0 => formatted.join(", "),
        more => format!("{} and {more} more", formatted.join(", ")),
    }
}

fn elapsed(at: WallTime, now: WallTime) -> Duration {
    Duration::from_millis(now.as_millis().saturating_sub(at.as_millis()))
}

fn ago(at: WallTime, now: WallTime) -> String {
    format!("{} ago", units::age(elapsed(at, now)))
}

/// Builds the output of `key inspect --json`. A key that is not UTF-8 appears only as base64.
pub(super) fn to_json(address: &Address, inspection: &Inspection, now: WallTime) -> Json {
    let text = |bytes: &[u8]| std::str::from_utf8(bytes).ok().map(str::to_owned);
    let merged = inspection.join();
    json!({
        "table": address.table().as_str(),
        "key": text(address.key()),
        "key_base64": output::base64(address.key()),
        "sort": text(address.sort()),
        "sort_base64": output::base64(address.sort()),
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
            "written_at": output::format_time(version.hlc.wall_time()),
            "age_ms": u64::try_from(elapsed(version.hlc.wall_time(), now).as_millis()).unwrap_or(u64::MAX),
            "write_id": version.write_id.to_string(),
            "expires_at": version.expires_at.time().map(output::format_time),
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
    use bytes::Bytes;
    use quorate_protocol::ring::KeyHash;
    use quorate_protocol::types::{ActorId, Expiry, Hlc, NodeId, PartitionId, WriteId};
    use quorate_protocol::version::{CausalContext, ConflictPolicy};

    use super::*;

    const NOW: WallTime = WallTime::from_millis(1_700_000_180_000);

    fn add_version(item: &mut Siblings, counter: u64, context: &CausalContext, tombstone: bool) {
        let version = Version {
            dot: Dot::new(ActorId::new(7), counter),
            hlc: Hlc::ZERO.tick(WallTime::from_millis(1_700_000_000_000)),
            write_id: WriteId::new(counter.into()),
            tombstone,
            expires_at: Expiry::NEVER,
            context_hash: 0,
            policy_flipped: false,
            replaceable: false,
            preserved_time: None,
            checksum: 0,
            value: Bytes::new(),
        };
        item.put(context, version, ConflictPolicy::Siblings);
    }

    fn replica(name: &str, primary: bool, response: Result<ReplicaContents, &str>) -> InspectedReplica {
        let report = |content| ReplicaReport { contents: content, unverified: false, hinted: !primary };
        let response = response.map(report).map_err(str::to_owned);
        InspectedReplica { node: NodeId::new(1), name: name.to_owned(), primary, report: response }
    }

    /// Returns an inspection in which n1 has two siblings, n2 only the first, n3 does not respond, and n4 stores a
    /// hint.
    fn inspection() -> Inspection {
        let mut first = Siblings::default();
        add_version(&mut first, 4, &CausalContext::default(), false);
        let mut both = first.clone();
        add_version(&mut both, 5, &CausalContext::default(), true);
        let replicas = vec![
            replica("n1", true, Ok(ReplicaContents::Item(both.clone(), vec![12, 0]))),
            replica("n2", true, Ok(ReplicaContents::Item(first, vec![12]))),
            replica("n3", true, Err("there is no connection")),
            replica("n4", false, Ok(ReplicaContents::Item(both, vec![12, 0]))),
            replica("n5", false, Ok(ReplicaContents::Absent)),
        ];
        let hash = KeyHash::from_bits(0x3f2a << 48);
        Inspection { hash, partition: PartitionId::new(15), replicas, not_queried: vec!["n6".to_owned()] }
    }

    fn address() -> Address {
        Address::new("carts".into(), "alice".into(), "".into()).unwrap()
    }

    #[test]
    fn text_shows_each_copy_and_the_lagging_replica() {
        let text = to_text(&address(), &inspection(), 64, NOW, None, Colors::NONE);
        let expected = "\
item       carts/alice
hash       3f2a000000000000
partition  p0015 of 64
owners     n1, n2, n3; fallbacks n4, n5, and 1 more (not queried)

NODE  ROLE      STATE        VERSIONS  BYTES  NEWEST
n1    owner     up to date          2   12 B  3m ago
n2    owner     behind              1   12 B  3m ago
n3    owner     no response         -      -       -
n4    fallback  has hints           2   12 B  3m ago
n5    fallback  no hints            -      -       -

on n1, n4
VERSION             KIND       BYTES     AGE  WRITTEN                   WRITE ID
0000000000000007:4  value       12 B  3m ago  2023-11-14T22:13:20.000Z  00000000000000000000000000000004
0000000000000007:5  tombstone      -  3m ago  2023-11-14T22:13:20.000Z  00000000000000000000000000000005

on n2
VERSION             KIND   BYTES     AGE  WRITTEN                   WRITE ID
0000000000000007:4  value   12 B  3m ago  2023-11-14T22:13:20.000Z  00000000000000000000000000000004

n2 is behind: it is missing 0000000000000007:5
n3 is not responding: there is no connection
";
        assert_eq!(text, expected);
    }

    #[test]
    fn version_kind_includes_the_expiry() {
        let mut item = Siblings::default();
        add_version(&mut item, 4, &CausalContext::default(), false);
        let mut version = item.versions()[0].clone();
        let mut kind = |millis| {
            version.expires_at = Expiry::from_millis(millis).unwrap();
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
