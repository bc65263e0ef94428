//! The page of one member: its findings, links, largest partitions and settings.

use std::cmp::Reverse;

use quorate_protocol::ring::Roster;
use quorate_protocol::types::plural;
use quorate_protocol::wire::{CopyRole, NodeDetails, NodeMoves, NodeStatus};
use quorate_report::cell::{TableCell, TableColumn, TextStyle};
use quorate_report::member_status::{COLUMNS, hints_cell, member_row, repair_age_cell};
use quorate_report::units;

use super::page::{Cell, Element, Page, Panel, Tile};
use super::query::Link;
use super::ring::node_cell;
use super::snapshot::Snapshot;
use super::{activity, uninitialized};
use crate::error::{ApiError, ErrorCode};

/// The number of partitions listed, which is enough to reveal an oversized key.
const LARGEST_PARTITIONS: usize = 6;

pub(super) fn page(snapshot: &Snapshot, name: &str) -> Result<Page, ApiError> {
    let (view, _) = snapshot.cluster.as_ref().ok_or_else(uninitialized)?;
    let unknown = || ApiError::new(ErrorCode::NoSuchPath, "no member has this name; the cluster page lists them");
    let member = snapshot.members.iter().find(|member| member.label() == name).ok_or_else(unknown)?;
    let node = member.node.ok_or_else(unknown)?;
    let findings: Vec<_> = snapshot.findings().iter().filter(|finding| finding.node == member.name).cloned().collect();
    let mut panels = vec![Panel::new("", Element::findings(&findings)).with_class("bare findings")];
    let cells = COLUMNS.iter().zip(member_row(member, &snapshot.members)).filter(|(_, cell)| cell.text != "-");
    let facts = cells.map(|(column, cell)| (column.header.to_lowercase(), cell.into()));
    let facts = Panel::new("Status", vec![Element::Facts(facts.collect())]).with_class("half");
    let moves = snapshot.reports.get(&node).and_then(|report| report.moves.as_ref());
    if let (Ok(status), Some(moves), Some(details)) = (&member.status, moves, snapshot.details.get(&node)) {
        let settings = details.settings.iter().map(|(name, value)| (name.clone(), Cell::data(value)));
        panels.extend([
            Panel::new("", vec![tiles(status)]).with_class("bare"),
            activity::panel(std::slice::from_ref(member), &snapshot.activity),
            Panel::new("Links", vec![links(&view.roster, status, details)]).with_class("half"),
            Panel::new("Largest partitions", vec![partitions(moves)]).with_class("half"),
            facts,
            Panel::new("Configuration", vec![Element::Facts(settings.collect())]).with_class("half"),
        ]);
    } else {
        panels.push(facts);
    }
    Ok(Page::new("Cluster", name, &format!("node {node}"), &panels).with_parent("Cluster", Link::to("")))
}

fn tiles(status: &NodeStatus) -> Element {
    let size = |bytes| Cell::new(units::bytes(bytes));
    let mut tiles = vec![
        Tile::new("Stored", size(status.stored_bytes), &format!("{} live", units::bytes(status.live_bytes))),
        Tile::new("Free disk", size(status.disk_free), &format!("{} reserved", units::bytes(status.disk_reserve))),
        Tile::new("Hints", hints_cell(status), "waiting for delivery"),
        Tile::new("Repair age", repair_age_cell(status), "since all replicas matched"),
    ];
    tiles.extend(status.health.chunks.as_ref().map(|chunks| {
        let detail = format!("in {}, with {} free", plural(chunks.files, "file"), units::bytes(chunks.free));
        Tile::new("Chunks", size(chunks.bytes), &detail)
    }));
    tiles.extend(status.health.feed.map(|feed| match feed.bytes_max {
        0 => Tile::new("Feed logs", Cell::new("off"), "feed.bytes_max is 0"),
        max => {
            let detail = format!("of {}, reaching back {}", units::bytes(max), units::age(feed.retained));
            Tile::new("Feed logs", size(feed.bytes), &detail)
        }
    }));
    Element::Tiles(tiles)
}

fn links(roster: &Roster, status: &NodeStatus, details: &NodeDetails) -> Element {
    let columns = [
        TableColumn::text("PEER", 0),
        TableColumn::text("LINK", 0),
        TableColumn::text("GOSSIP", 2),
        TableColumn::text("ADDRESS", 3),
        TableColumn::number("ROUND TRIP", 0),
    ];
    let mut peers: Vec<_> = status.peers.iter().collect();
    peers.sort_by_key(|peer| &peer.name);
    let rows = peers.into_iter().map(|peer| {
        let (state, style) = if peer.connected { ("up", TextStyle::Good) } else { ("down", TextStyle::Bad) };
        let round_trip = details.round_trips.iter().find(|(name, _)| *name == peer.name);
        vec![
            node_cell(roster, peer.node),
            Cell::from(TableCell::styled(state, style)).with_class("badge"),
            Cell::new(&peer.liveness),
            Cell::new(&peer.address),
            round_trip.map_or_else(TableCell::none, |(_, time)| TableCell::new(units::latency(*time))).into(),
        ]
    });
    Element::table(&columns, rows)
}

fn partitions(moves: &NodeMoves) -> Element {
    let columns = [TableColumn::text("PARTITION", 0), TableColumn::text("ROLE", 0), TableColumn::number("SIZE", 0)];
    let mut copies: Vec<_> = moves.copies.iter().filter(|copy| copy.role != CopyRole::NotOwner).collect();
    copies.sort_by_key(|copy| Reverse(copy.bytes));
    let rows = copies.into_iter().take(LARGEST_PARTITIONS).map(|copy| {
        let role = format!("{}{}", copy.role.as_str(), if copy.is_moving { ", moving" } else { "" });
        vec![Cell::new(copy.partition), Cell::new(role), Cell::new(units::bytes(copy.bytes))]
    });
    Element::table(&columns, rows)
}
