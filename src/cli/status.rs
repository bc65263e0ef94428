//! `quorate status`: shows each node's report on itself and its peers.

use std::time::Duration;

use clap::Args;
use quorate_client::{AdminClient, ClientError, ClientOptions};
use quorate_protocol::formats::ClusterFormats;
use quorate_protocol::ring::Roster;
use quorate_protocol::types::{HostPort, plural};
use quorate_protocol::wire::{NodeStatus, PeerStatus, ViewReply};
use quorate_report::condition::NodeCondition;
use quorate_report::findings::{
    backup_lines, cluster_formats, format_line, horizon_line, is_member, last_backups, problems,
};
use quorate_report::member_status::{COLUMNS, MemberLiveness, MemberStatus, member_row};
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;

use super::connection::{Connector, block_on};
use super::exit_code::CommandOutcome;
use super::output;
use super::output::{Colors, TextStyle};
use super::request::parse_timeout;
use super::text_table::TextTable;

/// The default timeout of the status request to each node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Show the health of every node.
///
/// Queries every member, and every node in the profile, for its own status and for the liveness of its peers: alive,
/// suspect or unreachable. REPAIR AGE is the time since anti-entropy last confirmed all partitions of a node, or the
/// number of partitions that it has not confirmed yet.
///
/// STORED is the size of a node's items on disk, and OBSOLETE estimates how much of it compaction would free. LIVE is
/// the size of the current data before compression. The age of the last verified backup counts from its start.
///
/// Some columns are hidden on a narrow terminal; --json includes everything. The exit code is 1 if no node responds, or
/// if a majority of the owners of a partition has lost data.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Timeout for each node, such as 500ms. Default: 2s.
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    timeout: Option<Duration>,
}

/// Runs `quorate status`.
///
/// # Errors
/// Fails if the client profile cannot be loaded.
pub(crate) fn run(args: &StatusArgs, connector: &Connector) -> anyhow::Result<CommandOutcome> {
    let options = connector.options(None)?;
    let timeout = args.timeout.unwrap_or(NODE_TIMEOUT);
    let (view, rows) = block_on(async { Ok(query_cluster(&options, timeout).await) })?;
    if args.json {
        output::print_json(&to_json(view.as_ref(), &rows))?;
    } else {
        output::print(to_text(view.as_ref(), &rows, output::terminal_width(), Colors::for_stdout()).as_bytes())?;
    }
    let responding = rows.iter().any(|row| row.status.is_ok());
    let has_loss = rows.iter().any(|row| row.status.as_ref().is_ok_and(|it| it.majority_loss_partitions > 0));
    Ok(if responding && !has_loss { CommandOutcome::Success } else { CommandOutcome::Failed })
}

/// Fetches the member list and the status of every node. The seed nodes in the client's configuration are queried
/// first, and their replies reveal the remaining members.
async fn query_cluster(options: &ClientOptions, timeout: Duration) -> (Option<ViewReply>, Vec<MemberStatus>) {
    let mut rows = Vec::new();
    let mut view = None;
    for (row, node_view) in query_nodes(options, options.nodes.clone(), timeout).await {
        rows.push(row);
        view = view.or(node_view);
    }
    if let Some(view) = &view {
        // A seed may have answered at another address than the one in the roster.
        let unanswered =
            view.roster.members().iter().filter(|member| rows.iter().all(|row| row.node != Some(member.id)));
        let members = unanswered.map(|member| member.address.clone());
        let rest = members.filter(|address| !options.nodes.contains(address)).collect();
        rows.extend(query_nodes(options, rest, timeout).await.into_iter().map(|(row, _)| row));
        rows = one_row_per_member(&view.roster, rows);
    }
    rows.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
    (view, rows)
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

async fn query_nodes(
    options: &ClientOptions,
    addresses: Vec<HostPort>,
    timeout: Duration,
) -> Vec<(MemberStatus, Option<ViewReply>)> {
    let mut tasks = JoinSet::new();
    for address in addresses {
        let credentials = options.credentials.clone();
        tasks.spawn(async move {
            let request = async {
                let control = AdminClient::connect(&credentials, &address, timeout).await?;
                let status = control.status().await?;
                // A node that has not joined a cluster has no view.
                let view = control.view().await.ok();
                control.close().await;
                Ok::<_, ClientError>((status, view))
            };
            let (status, view) = match request.await {
                Ok((status, view)) => (Ok(status), view),
                Err(ClientError::Session { source, .. }) => (Err(source.to_string()), None),
                Err(error) => (Err(error.to_string()), None),
            };
            let reported = status.as_ref().ok();
            let (name, node) = (reported.map(|status| status.name.clone()), reported.map(|status| status.node));
            (MemberStatus { name, node, address, zone: String::new(), status }, view)
        });
    }
    tasks.join_all().await
}

fn to_text(view: Option<&ViewReply>, members: &[MemberStatus], width: Option<usize>, colors: Colors) -> String {
    let mut lines = Vec::new();
    if let Some(view) = view {
        lines.extend(header_lines(view, members, width, colors));
        lines.push(String::new());
    }
    let visible = members.iter().filter(|member| is_member(member, view));
    let table = TextTable::new(&COLUMNS, visible.map(|member| member_row(member, members)).collect());
    let zones = members.iter().any(|member| !member.zone.is_empty());
    let table = if zones { table } else { table.without_column("ZONE") };
    let (table, omitted) = table.render(width, colors);
    lines.extend(table);
    if !omitted.is_empty() {
        let text = format!("hidden columns: {}; widen the terminal or use --json", omitted.join(", ").to_lowercase());
        lines.extend(wrap(&text, width).iter().map(|line| colors.paint(TextStyle::Dim, line)));
    }
    let summary = format_line(members).into_iter().chain(horizon_line(members)).chain(backup_lines(members));
    for (style, text) in summary.chain(problems(view, members)) {
        lines.extend(wrap(&text, width).iter().map(|line| colors.paint(style, line)));
    }
    lines.join("\n") + "\n"
}

/// Returns the cluster summary above the status table, wrapped to `width`.
fn header_lines(view: &ViewReply, members: &[MemberStatus], width: Option<usize>, colors: Colors) -> Vec<String> {
    let (partitions, replicas) = (view.parameters.partitions, view.parameters.replicas);
    let (r, w) = (view.read_quorum, view.write_quorum);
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
    for word in text.split(' ') {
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
    use quorate_protocol::ring::{Layout, Member, RingParameters};
    use quorate_protocol::types::{ClusterId, NodeId};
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

    #[test]
    fn table_shows_state_size_and_repair_age_of_every_node() {
        let text = to_text(Some(&view()), &members(), None, Colors::NONE);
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
        assert!(text.contains("\nn1 cannot reach n3 (127.0.0.1:1): not connected yet\n"), "{text}");
        assert!(text.ends_with("\nn3 (127.0.0.1:1) is not responding: timed out\n"), "{text}");
    }

    #[test]
    fn output_fits_the_terminal_and_keeps_essential_columns() {
        for width in [40, 60, 80, 100, 150] {
            let text = to_text(Some(&view()), &members(), Some(width), Colors::NONE);
            for line in text.lines() {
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
        let text = to_text(None, &members, None, Colors::NONE);
        assert!(text.contains("\nthe clock of n2 is 2d behind most members; until it is corrected"), "{text}");
        assert!(text.contains("\nthe clock of n3 is 3h ahead of most members"), "{text}");
        assert!(!text.contains("the clock of n1"), "{text}");
    }

    #[test]
    fn plain_http_on_the_s3_listener_is_reported() {
        for s3_plain_http in [false, true] {
            let members = [member(1, Ok(NodeStatus { s3_plain_http, ..status() }))];
            assert_eq!(to_text(None, &members, None, Colors::NONE).contains("without TLS"), s3_plain_http);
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
        let text = to_text(None, &one, None, Colors::NONE);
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
