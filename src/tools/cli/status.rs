//! `quorate status`: shows each node's report on itself and its peers.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quorate_client::{AdminClient, ClientError, ClientOptions, OutNodes, PolicySession};
use quorate_pki::{CertTime, Credentials, Role};
use quorate_protocol::formats::{ClusterFormats, GatedFix};
use quorate_protocol::ring::{Layout, Member, Roster};
use quorate_protocol::types::{HostPort, NodeId, plural};
use quorate_protocol::wire::{NodeStatus, PeerStatus, ViewReply};
use quorate_report::condition::NodeCondition;
use quorate_report::escape::escape_line;
use quorate_report::findings::{
    Finding, Observation, Placement, Severity, expiring_credentials, findings, groups, zone_losses,
};
use quorate_report::member_report::MemberReport;
use quorate_report::member_status::{COLUMNS, MemberLiveness, MemberStatus, member_row};
use quorate_report::status_lines::{
    backup_lines, chunk_line, cluster_formats, feed_line, format_line, horizon_line, is_member, is_upgrading,
    last_backups, ports_line, waiting_fixes, waiting_fixes_line,
};
use serde_json::{Value as Json, json};

use super::connection::{Connector, block_on};
use super::exit_code::CommandOutcome;
use super::output;
use super::output::{Colors, TextStyle};
use super::request::parse_timeout;
use super::text_table::TextTable;

/// The default timeout of the status request to each node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Show the health of the cluster and of every node.
///
/// The findings below the table say which failures the cluster survives and what is wrong with it. Each has a severity
/// (info, warning or critical), its effect on users, and remedies, the safest first.
///
/// Queries every member, and every node in the profile, for its own status and for the liveness of its peers: alive,
/// suspect or unreachable. REPAIR AGE is the time since anti-entropy last confirmed all partitions of a node, or the
/// number of partitions that it has not confirmed yet.
///
/// STORED is the size of a node's items on disk, and OBSOLETE (with --verbose) estimates how much of it compaction
/// would free. LIVE is the size of the current data before compression. The age of the last verified backup counts from
/// its snapshot, or else from its start.
///
/// Some columns are hidden on a narrow terminal; --json includes everything. The exit code is 1 if no node responds, or
/// if a majority of the owners of a partition has lost data. With --check, it is also 1 on any critical finding.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Also show the format level, the purge horizon, the feed logs, the chunk files, the ports and all columns.
    #[arg(long, short, conflicts_with = "json")]
    verbose: bool,
    /// Exit with 1 if there is a critical finding, such as a node that is down or data without a quorum.
    #[arg(long)]
    check: bool,
    /// Timeout for each node, such as 500ms. Default: 2s.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// Runs `quorate status`.
pub(crate) fn run(args: &StatusArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = connector.options(None)?;
    let timeout = args.timeout.unwrap_or(NODE_TIMEOUT);
    let Survey { ring, rows, reports, credential_names } =
        block_on(async { Ok(query_cluster(&options, timeout).await) })?;
    let observation = Observation {
        cluster: ring.as_ref().map(|(view, layout)| (&view.roster, Placement::of_reply(view, layout))),
        own_certificate_expires_in: Some(expires_in(&options.credentials)),
        credential_names: &credential_names,
        profile: &options.nodes,
        ..Observation::new(&rows, &reports)
    };
    let found = findings(&observation);
    let view = ring.as_ref().map(|(view, _)| view);
    if args.json {
        let mut json = to_json(view, &rows);
        json["findings"] = json!(found);
        json["zones"] = json!(zone_losses(&observation));
        output::print_json(&json)?;
    } else {
        let width = output::terminal_width();
        let colors = Colors::for_stdout();
        let detail = if args.verbose { Detail::Verbose } else { Detail::Brief };
        let text = to_text(view, &rows, detail, width, colors);
        output::print(format!("{text}\n{}", findings_text(&found, width, colors)).as_bytes())?;
    }
    let responding = rows.iter().any(|row| row.status.is_ok());
    let has_loss = rows.iter().any(|row| row.status.as_ref().is_ok_and(|status| status.majority_loss_partitions > 0));
    let fails_check = args.check && found.iter().any(|finding| finding.severity == Severity::Critical);
    Ok(if responding && !has_loss && !fails_check { CommandOutcome::Success } else { CommandOutcome::Failed })
}

/// Returns the time until a command's own certificate expires.
pub(super) fn expires_in(credentials: &Credentials) -> Duration {
    credentials.not_after().remaining(CertTime::now())
}

/// The replies of the queried nodes.
#[derive(Default)]
pub(super) struct Survey {
    /// The members and the layout, according to most of the nodes in the profile.
    pub(super) ring: Option<(ViewReply, Layout)>,
    pub(super) rows: Vec<MemberStatus>,
    pub(super) reports: BTreeMap<NodeId, MemberReport>,
    /// The tokens and S3 keys that expire soon. Only an administrator learns them.
    credential_names: Vec<String>,
}

/// The replies of one node.
struct NodeReplies {
    status: NodeStatus,
    ring: Option<(ViewReply, Layout)>,
    report: MemberReport,
}

/// An address, with the result of querying it.
type QueriedNode<'a> = (&'a HostPort, Result<NodeReplies, ClientError>);

/// Fetches the member list and the status of every node. The seed nodes in the client's configuration are queried
/// first, and their replies reveal the remaining members.
pub(super) async fn query_cluster(options: &ClientOptions, timeout: Duration) -> Survey {
    let mut survey = Survey::default();
    survey.record(query_seeds(options, timeout).await);
    if let Some((ViewReply { roster, .. }, layout)) = survey.ring.clone() {
        let out = &OutNodes::new(&layout, survey.rows.iter().flat_map(|row| &row.status));
        // A seed may have answered at another address than the one in the roster.
        let is_new = |member: &&Member| {
            survey.rows.iter().all(|row| row.node != Some(member.id) && row.address != member.address)
        };
        let queries = roster.members().iter().filter(is_new).map(|Member { id, address, .. }| async move {
            (address, query_node(out.dial(*id, AdminClient::connect(&options.credentials, address, timeout))).await)
        });
        let replies = join_all(queries).await;
        survey.record(replies);
        survey.rows = one_row_per_member(&roster, survey.rows);
    }
    survey.rows.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
    survey.credential_names = credential_names(&options.credentials, &survey.rows, timeout).await.unwrap_or_default();
    survey
}

/// Queries the nodes in the profile. If an out node is absent, the slow ones are left out, because any address may be
/// its own. Those that are members are then queried at their advertised addresses.
async fn query_seeds(options: &ClientOptions, timeout: Duration) -> Vec<QueriedNode<'_>> {
    let query = |address| async move {
        (address, query_node(AdminClient::connect(&options.credentials, address, timeout)).await)
    };
    let mut pending: FuturesUnordered<_> = options.nodes.iter().map(query).collect();
    let mut queried = Vec::new();
    while let Some((address, replies)) = pending.next().await {
        let has_absent_node = matches!(&replies, Ok(NodeReplies { status, ring: Some((_, layout)), .. })
            if !OutNodes::new(layout, [status]).absent().is_empty());
        queried.push((address, replies));
        if has_absent_node {
            break;
        }
    }
    queried.extend(pending.take_until(tokio::time::sleep(OutNodes::ABSENT_TIMEOUT)).collect::<Vec<_>>().await);
    queried
}

/// Returns the tokens and S3 keys that expire soon, if there are any and the caller may read the access policy.
async fn credential_names(credentials: &Credentials, rows: &[MemberStatus], timeout: Duration) -> Option<Vec<String>> {
    let Role::Admin(_) = credentials.identity().role else { return None };
    let row =
        rows.iter().find(|row| row.status.as_ref().is_ok_and(|status| status.health.expiring_credentials.is_some()))?;
    let control = AdminClient::connect(credentials, &row.address, timeout).await.ok()?;
    let session = PolicySession::open(control).await.ok()?;
    let expiring = expiring_credentials(session.policy(), session.now());
    let names = expiring.map(|(id, credential, _)| format!("{id} of {}", credential.principal)).collect();
    session.close().await;
    Some(names)
}

/// Matches the rows of the queried addresses to the members, and keeps those of other nodes. A member can answer at
/// several addresses, including the last known address of another member.
fn one_row_per_member(roster: &Roster, mut queried: Vec<MemberStatus>) -> Vec<MemberStatus> {
    let mut rows = Vec::new();
    for member in roster.members() {
        let is_own = |row: &mut MemberStatus| row.node.map_or(row.address == member.address, |node| node == member.id);
        let best = queried.extract_if(.., is_own).max_by_key(|row| (row.status.is_ok(), row.address == member.address));
        let taken = || (None, member.address.clone(), Err("another node has this address".to_owned()));
        let (name, address, status) = best.map_or_else(taken, |row| (row.name, row.address, row.status));
        let name = name.or_else(|| Some(member.name.clone()));
        rows.push(MemberStatus { name, node: Some(member.id), address, zone: member.zone.clone(), status });
    }
    rows.extend(queried);
    rows
}

impl Survey {
    fn record(&mut self, queried: Vec<QueriedNode<'_>>) {
        let mut rings = Vec::new();
        for (address, replies) in queried {
            let address = address.clone();
            let reason = match replies {
                Ok(NodeReplies { status, ring, report }) => {
                    rings.extend(ring);
                    self.reports.insert(status.node, report);
                    self.rows.push(MemberStatus::of_reporter(status, address));
                    continue;
                }
                Err(ClientError::Session { source, .. }) => source.to_string(),
                Err(error) => error.to_string(),
            };
            self.rows.push(MemberStatus { name: None, node: None, address, zone: String::new(), status: Err(reason) });
        }
        // A node with the data directory of another cluster must not make the members look foreign. Neither must a
        // quarantined node, which only repeats what its seed has claimed.
        let confirmed = || self.reports.values().filter(|report| report.rejoin_source.is_none());
        let support = |layout: &Layout| confirmed().filter(|other| other.is_same_cluster(layout)).count();
        let best = rings.into_iter().max_by_key(|(_, layout)| (support(layout), layout.id()));
        self.ring = self.ring.take().or(best);
    }
}

async fn query_node(
    connect: impl Future<Output = Result<AdminClient, ClientError>>,
) -> Result<NodeReplies, ClientError> {
    let control = connect.await?;
    let status = control.status().await?;
    let (moves, ring) = tokio::join!(control.moves(), control.ring());
    // A node that has not joined a cluster has no ring.
    let ring = ring.ok();
    let rejoin_source = control.hello().rejoin_sources.first().copied();
    control.close().await;
    let report = MemberReport {
        status: None,
        moves: moves.ok(),
        parameters: ring.as_ref().map(|(view, _)| view.parameters),
        rejoin_source,
    };
    Ok(NodeReplies { status, ring, report })
}

/// Formats findings for `status` and for the plans of `cluster create` and `cluster change`.
pub(super) fn findings_text(findings: &[Finding], width: Option<usize>, colors: Colors) -> String {
    let mut lines = Vec::new();
    for group in groups(findings) {
        let Finding { kind, severity, effect, remedies, .. } = group.first;
        for summary in &group.summaries {
            let text = format!("{} ({}): {summary}", severity.as_str(), kind.as_str());
            lines.extend(wrap(&text, width).iter().map(|line| colors.paint(severity.style(), line)));
        }
        let remedies = (1..).zip(remedies).map(|(number, remedy): (u32, _)| format!("remedy {number}: {remedy}"));
        // A healthy cluster has findings of this severity too, and its status should be short.
        let effect = (*severity != Severity::Info).then(|| format!("effect: {effect}"));
        for text in effect.into_iter().chain(remedies) {
            lines
                .extend(wrap(&text, width.map(|width| width.saturating_sub(2))).iter().map(|line| format!("  {line}")));
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

/// The amount of internals that the text shows. A problem with any of them is a finding either way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detail {
    Brief,
    Verbose,
}

fn to_text(
    view: Option<&ViewReply>,
    members: &[MemberStatus],
    detail: Detail,
    width: Option<usize>,
    colors: Colors,
) -> String {
    let mut lines = Vec::new();
    if let Some(view) = view {
        lines.extend(header_lines(view, members, width, colors));
        lines.push(String::new());
    }
    let visible = members.iter().filter(|member| is_member(member, view));
    let table = TextTable::new(&COLUMNS, visible.map(|member| member_row(member, members)).collect());
    let zones = members.iter().any(|member| !member.zone.is_empty());
    let table = if zones { table } else { table.without_column("ZONE") };
    let hidden: &[&str] = if detail == Detail::Brief { &["OBSOLETE", "SHARDS"] } else { &[] };
    let (table, omitted) = hidden.iter().copied().fold(table, TextTable::without_column).render(width, colors);
    lines.extend(table);
    if !omitted.is_empty() {
        let text = format!("hidden columns: {}; widen the terminal or use --json", omitted.join(", ").to_lowercase());
        lines.extend(wrap(&text, width).iter().map(|line| colors.paint(TextStyle::Dim, line)));
    }
    let mut summary = Vec::new();
    // An upgrade has steps that only this line names.
    if detail == Detail::Verbose || is_upgrading(members) {
        summary.extend(format_line(members));
    }
    summary.extend(waiting_fixes_line(members));
    if detail == Detail::Verbose {
        summary.extend([horizon_line, feed_line, chunk_line, ports_line].iter().filter_map(|line| line(members)));
    }
    summary.extend(backup_lines(members));
    for (style, text) in summary {
        lines.extend(wrap(&text, width).iter().map(|line| colors.paint(style, line)));
    }
    lines.join("\n") + "\n"
}

/// Returns the cluster summary above the status table, wrapped to `width`.
fn header_lines(view: &ViewReply, members: &[MemberStatus], width: Option<usize>, colors: Colors) -> Vec<String> {
    let partitions = view.parameters.partitions;
    let replicas = view.parameters.replicas;
    let r = view.read_quorum;
    let w = view.write_quorum;
    let parts = [
        format!("cluster {}", view.cluster),
        format!("layout {}", view.layout),
        format!("{}, {}, r={r} w={w}", plural(partitions, "partition"), plural(replicas, "replica")),
    ];
    let mut lines: Vec<String> = Vec::new();
    for part in parts {
        match lines.last_mut() {
            Some(line) if line.len() + 2 + part.len() <= width.unwrap_or(usize::MAX) => {
                line.extend(["  ", &part]);
            }
            _ => lines.push(part),
        }
    }
    let count = members.iter().filter(|member| is_member(member, Some(view))).count();
    let responding = members.iter().filter(|member| member.status.is_ok()).count();
    let style = match count - responding {
        0 => TextStyle::Good,
        _ if responding == 0 => TextStyle::Bad,
        _ => TextStyle::Warn,
    };
    lines.push(colors.paint(style, &format!("{responding} of {} responding", plural(count, "node"))));
    lines
}

/// Wraps text at word boundaries to `width` columns and indents the continuation lines.
fn wrap(text: &str, width: Option<usize>) -> Vec<String> {
    let limit = width.unwrap_or(usize::MAX);
    let mut lines: Vec<String> = Vec::new();
    for word in escape_line(text.as_bytes()).split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= limit => {
                line.extend([" ", word]);
            }
            Some(_) => lines.push(format!("  {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Builds the output of `status --json`. IDs are hexadecimal strings.
fn to_json(view: Option<&ViewReply>, rows: &[MemberStatus]) -> Json {
    let nodes = rows.iter().map(|row| {
        let mut node = json!({
            "node": row.node.map(|node| node.to_string()),
            "name": row.name,
            "address": row.address.to_string(),
            "zone": row.zone,
            "reachable": row.status.is_ok(),
            "state": row.state(rows).text,
            "liveness": row.liveness(rows).map(MemberLiveness::as_str),
            "down_for_ms": row.down_for(rows).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
        });
        let details = match &row.status {
            Ok(status) => status_json(status),
            Err(reason) => json!({ "error": reason }),
        };
        if let (Some(node), Json::Object(details)) = (node.as_object_mut(), details) {
            node.extend(details);
        }
        node
    });
    json!({
        "cluster": view.map(|view| view.cluster.to_string()),
        "layout": view.map(|view| view.layout.to_string()),
        "partitions": view.map(|view| view.parameters.partitions),
        "replicas": view.map(|view| view.parameters.replicas),
        "read_quorum": view.map(|view| view.read_quorum),
        "write_quorum": view.map(|view| view.write_quorum),
        "format_level": cluster_formats(rows).map(ClusterFormats::enabled),
        "waiting_fixes": waiting_fixes(rows).into_iter().map(GatedFix::rule).collect::<Vec<_>>(),
        "backups": last_backups(rows),
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

fn status_json(status: &NodeStatus) -> Json {
    let peer = |peer: &PeerStatus| {
        json!({
            "node": peer.node.to_string(),
            "name": peer.name,
            "address": peer.address.to_string(),
            "connected": peer.connected,
            "error": peer.error,
            "liveness": peer.liveness,
        })
    };
    let mut json = json!(NodeCondition::from(status.clone()));
    json["layout"] = json!(status.layout.map(|layout| layout.to_string()));
    json["partitions_total"] = json!(status.partitions_total);
    json["format_levels"] = json!({
        "supported": status.formats.supported,
        "prepared": status.formats.cluster.prepared(),
        "enabled": status.formats.cluster.enabled(),
    });
    json["peers"] = status.peers.iter().map(peer).collect();
    json
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ring::{Member, RingParameters};
    use quorate_protocol::types::ClusterId;
    use quorate_report::test_util::{member, peer, status};

    use super::*;

    fn view() -> ViewReply {
        let listed = |n: u16| Member {
            id: NodeId::new(u128::from(n)),
            name: format!("n{n}"),
            zone: "a".to_owned(),
            weight: 1,
            address: ([127, 0, 0, 1], 7400 + n).into(),
        };
        let roster = Roster::new((1..=3).map(listed).collect()).unwrap();
        let parameters = RingParameters { partitions: 64, replicas: 3, hash_seed: 1 };
        let layout = Layout::initial(&roster, parameters).unwrap().id();
        ViewReply { cluster: ClusterId::new(7), roster, parameters, layout, read_quorum: 2, write_quorum: 2 }
    }

    /// Returns three members: n1 and n2 respond and report n3 as unreachable, and n2 stores hints.
    fn members() -> Vec<MemberStatus> {
        let own = |name: &str, hints| NodeStatus {
            name: name.to_owned(),
            hints,
            hint_bytes: hints * 400,
            peers: vec![peer(3, "unreachable")],
            ..status()
        };
        vec![
            MemberStatus { zone: "a".to_owned(), ..member(1, Ok(own("n1", 0))) },
            member(2, Ok(NodeStatus { repair_age_ms: None, unrepaired_partitions: 3, ..own("n2", 12) })),
            member(3, Err("timed out".to_owned())),
        ]
    }

    fn text_of_findings(members: &[MemberStatus], width: Option<usize>) -> String {
        findings_text(&findings(&Observation::new(members, &BTreeMap::new())), width, Colors::NONE)
    }

    #[test]
    fn finding_has_severity_kind_effect_and_numbered_remedies() {
        let text = text_of_findings(&members(), None);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "critical (node_down): n3 (127.0.0.1:1) is not responding: timed out");
        assert!(lines[1].starts_with("  effect: ") && lines[2].starts_with("  remedy 1: "), "{text}");
    }

    #[test]
    fn table_shows_state_size_and_repair_age_of_every_node() {
        let text = to_text(Some(&view()), &members(), Detail::Verbose, None, Colors::NONE);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[1], "2 of 3 nodes responding");
        let columns = |line: &str| {
            line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).map(str::to_owned).collect::<Vec<_>>()
        };
        let headers = COLUMNS.map(|column| column.header.to_owned()).to_vec();
        assert_eq!(columns(lines[3]), headers, "{text}");
        let row = [
            "n1",
            "a",
            "alive",
            "64/64",
            "1.2 GiB",
            "1.0 GiB",
            "3.0 MiB",
            "0",
            "6s",
            "2h",
            "0/1",
            "0.1.0",
            "sync",
            "1",
            "127.0.0.1:1",
        ];
        assert_eq!(columns(lines[4]), row, "{text}");
        assert!(lines[5].contains("12 (4.7 KiB)") && lines[5].contains("3 unrepaired"), "{text}");
        assert_eq!(columns(lines[6])[2], "unreachable");
    }

    #[test]
    fn output_fits_the_terminal_and_keeps_essential_columns() {
        for width in [40, 60, 80, 100, 150] {
            let text = to_text(Some(&view()), &members(), Detail::Verbose, Some(width), Colors::NONE);
            for line in text.lines().chain(text_of_findings(&members(), Some(width)).lines()) {
                // A single word, such as an ID, cannot be wrapped.
                let has_spaces = line.trim().contains(' ');
                assert!(!has_spaces || line.chars().count() <= width, "{width}: {line:?}\n{text}");
            }
            assert!(text.contains("NODE") && text.contains("STATE") && text.contains("unreachable"), "{width}\n{text}");
            let has_notice = text.contains("hidden columns") && text.contains("address");
            assert_eq!(has_notice, width < 150, "{width}\n{text}");
        }
    }

    #[test]
    fn clock_skew_warning_names_the_node() {
        let hours =
            |name: &str, hours: i64| NodeStatus { name: name.to_owned(), clock_skew_ms: hours * 3_600_000, ..status() };
        let members = [member(1, Ok(hours("n1", 0))), member(2, Ok(hours("n2", -48))), member(3, Ok(hours("n3", 3)))];
        let text = text_of_findings(&members, None);
        assert!(text.contains("the clock of n2 is 2d behind most members"), "{text}");
        assert!(text.contains("the clock of n3 is 3h ahead of most members"), "{text}");
        assert!(!text.contains("the clock of n1"), "{text}");
    }

    #[test]
    fn plain_http_on_the_s3_listener_is_reported() {
        for s3_plain_http in [false, true] {
            let members = [member(1, Ok(NodeStatus { s3_plain_http, ..status() }))];
            assert_eq!(text_of_findings(&members, None).contains("without TLS"), s3_plain_http);
            assert_eq!(to_json(None, &members)["nodes"][0]["s3_plain_http"], s3_plain_http);
        }
    }

    #[test]
    fn member_whose_address_another_member_took_is_not_responding() {
        let n1_at = |port| MemberStatus { address: ([127, 0, 0, 1], port).into(), ..member(1, Ok(status())) };
        let rows = one_row_per_member(&view().roster, vec![n1_at(7401), n1_at(7402), member(3, Ok(status()))]);
        let rows: Vec<_> = rows.iter().map(|row| (row.address.port(), row.status.is_ok())).collect();
        assert_eq!(rows, [(7401, true), (7402, false), (1, true)]);
    }

    #[test]
    fn zone_column_is_hidden_without_zones() {
        let one = [member(1, Ok(status()))];
        let text = to_text(None, &one, Detail::Verbose, None, Colors::NONE);
        assert!(!text.contains("ZONE") && text.contains("NODE  STATE"), "{text}");
    }

    #[test]
    fn json_includes_state_hints_and_repair_age() {
        let json = to_json(Some(&view()), &members());
        let nodes = json["nodes"].as_array().unwrap();
        assert_eq!((&nodes[0]["state"], &nodes[0]["reachable"]), (&json!("alive"), &json!(true)));
        assert_eq!((&nodes[2]["state"], &nodes[2]["liveness"]), (&json!("unreachable"), &json!("unreachable")));
        assert_eq!((&nodes[1]["hints"], &nodes[1]["hint_bytes"]), (&json!(12), &json!(4800)));
        assert_eq!((&nodes[0]["repair_age_ms"], &nodes[1]["repair_age_ms"]), (&json!(6000), &Json::Null));
        assert_eq!(
            (&nodes[1]["unrepaired_partitions"], &nodes[0]["stored_bytes"]),
            (&json!(3), &json!(1_288_490_189_u64))
        );
        assert_eq!(nodes[2]["error"], "timed out");
    }
}
