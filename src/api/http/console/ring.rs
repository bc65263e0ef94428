//! The ring as SVG: one sector per partition and one circle per replica, grouped and colored by owner.

use std::collections::BTreeSet;
use std::f64::consts::TAU;

use askama::Template;
use quorate_protocol::ring::{Layout, Roster};
use quorate_protocol::types::NodeId;
use quorate_report::progress::ChangeProgress;

use super::page::Cell;
use super::query::Link;

/// Maximum number of sectors. Narrower ones would blur, so a larger ring is sampled evenly.
const SECTORS_MAX: usize = 128;
/// The number of node colors in the style sheet.
const COLORS: usize = 12;
const OUTER_RADIUS: f64 = 100.0;
/// The combined width of all circles.
const BAND_WIDTH: f64 = 48.0;
/// The space between neighboring arcs.
const GAP: f64 = 1.2;

/// The picture of a layout, with its legend.
#[derive(Template)]
#[template(path = "ring.html")]
pub(super) struct Ring {
    partitions: usize,
    has_moves: bool,
    has_unresponsive: bool,
    /// The outline of the first sector's arc in each circle, from the outside in.
    outlines: Vec<String>,
    sectors: Vec<Sector>,
    legend: Vec<Cell>,
}

struct Sector {
    degrees: f64,
    title: String,
    /// The CSS classes of each replica.
    classes: Vec<String>,
}

impl Ring {
    pub(super) fn new(layout: &Layout, roster: &Roster, progress: &ChangeProgress) -> Self {
        let mut partitions: Vec<_> = layout.partitions().collect();
        let count = partitions.len().min(SECTORS_MAX);
        partitions.sort_by_key(|partition| layout.owner_indices(*partition));
        let moving: BTreeSet<_> = progress.pending.iter().map(|pending| (pending.partition, pending.to)).collect();
        let sectors = partitions.iter().step_by(partitions.len() / count).enumerate().map(|(index, &partition)| {
            let names: Vec<_> = layout.owners(partition).map(|node| roster.name_of(node)).collect();
            let classes = layout.owners(partition).map(|node| {
                let down = if progress.unresponsive.contains(&node) { " down" } else { "" };
                color(roster, node) + down + if moving.contains(&(partition, node)) { " moving" } else { "" }
            });
            let title = format!("{partition}: {}", names.join(", "));
            Sector { degrees: 360.0 * index as f64 / count as f64, title, classes: classes.collect() }
        });
        let mut nodes = layout.nodes().to_vec();
        nodes.extend(roster.members().iter().map(|member| member.id).filter(|node| layout.is_out(*node)));
        let label = |node| match layout.is_out(node) {
            true => Cell::new(format!("{} is out", roster.name_of(node))),
            false => node_cell(roster, node),
        };
        nodes.sort_by_cached_key(|node| roster.name_of(*node));
        let width = BAND_WIDTH / layout.replica_set_size() as f64;
        let radii = (0..layout.replica_set_size()).map(|circle| OUTER_RADIUS - width * circle as f64);
        Self {
            partitions: partitions.len(),
            has_moves: !moving.is_empty(),
            has_unresponsive: !progress.unresponsive.is_empty(),
            outlines: radii.map(|outer| outline(outer, outer - width + GAP, count)).collect(),
            sectors: sectors.collect(),
            legend: nodes.into_iter().map(label).collect(),
        }
    }
}

/// Returns the SVG path of the first of `count` arcs between two radii, clockwise from the top.
fn outline(outer: f64, inner: f64, count: usize) -> String {
    let end = |radius: f64| {
        let (sin, cos) = (TAU / count as f64 - GAP / radius).sin_cos();
        format!("{:.1} {:.1}", radius * sin, -radius * cos)
    };
    let large = u8::from(count == 1);
    format!(
        "M0 -{outer:.1}A{outer:.1} {outer:.1} 0 {large} 1 {}L{}A{inner:.1} {inner:.1} 0 {large} 0 0 -{inner:.1}Z",
        end(outer),
        end(inner)
    )
}

/// Returns the CSS class for the color of a node, which follows the order of the names.
fn color(roster: &Roster, node: NodeId) -> String {
    let name = roster.name_of(node);
    format!("c{}", roster.members().iter().filter(|member| member.name < name).count() % COLORS)
}

/// Returns a link to the page of a node, marked with the node's color in the ring.
pub(super) fn node_cell(roster: &Roster, node: NodeId) -> Cell {
    let name = roster.name_of(node);
    Cell::new(&name).with_class("node").with_class(&color(roster, node)).with_link(Link::to("node").with("name", &name))
}
