//! Tests of the `top` table and sparklines at various terminal widths.

use quorate_protocol::types::ClusterId;

use super::super::watch::tests::{node_samples, rates};
use super::*;

/// Returns three nodes: n1 is busy, n2 is lightly loaded, and n3 does not respond.
fn nodes() -> Vec<NodeSamples> {
    let busy = (1..=80).map(|second| Some(rates(second * 50, u64::from(second % 7 + 1)))).collect();
    let less = (1..=80).map(|second| (second != 79).then(|| rates(100, 2))).collect();
    vec![node_samples(1, busy), node_samples(2, less), node_samples(3, vec![None; 4])]
}

fn frame(width: Option<usize>, glyphs: Glyphs) -> Vec<String> {
    let cluster = ClusterSamples { id: ClusterId::new(0xabcd << 112), nodes: nodes() };
    TopFrame { width, colors: Colors::NONE, glyphs, interval: Duration::from_secs(1) }.render(&cluster)
}

#[test]
fn every_node_has_a_row_with_its_rates() {
    let lines = frame(None, Glyphs::None);
    assert!(
        lines[0].starts_with("2 of 3 nodes responding  4.1k gets/s  0 puts/s  0 failed/s  cluster abcd0000"),
        "{lines:?}"
    );
    let cells = |at: usize| lines[at].split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect::<Vec<_>>();
    assert_eq!(cells(2), COLUMNS.map(|column| column.header));
    assert_eq!(cells(3), ["n1", "alive", "4.0k", "310 us", "4.0 ms", "0", "-", "-", "0", "2", "4", "0", "6s"]);
    assert_eq!(cells(5)[..3], ["n3", "no response", "-"]);
    assert_eq!(lines.len(), 6, "a plain frame has no sparklines: {lines:?}");
}

#[test]
fn no_line_is_wider_than_the_terminal() {
    for width in [20, 30, 45, 60, 79, 100, 140, 200] {
        for line in frame(Some(width), Glyphs::Blocks) {
            assert!(line.chars().count() <= width, "{width}: {line:?}");
        }
    }
    let wide = frame(Some(160), Glyphs::Blocks);
    assert!(
        wide.iter().any(|line| line.contains("REQUESTS/S, last 51s") && line.contains("P99, last 51s")),
        "{wide:?}"
    );
    let narrow = frame(Some(60), Glyphs::Blocks);
    assert!(narrow.iter().any(|line| line.starts_with("P99, last")), "{narrow:?}");
}

#[test]
fn sparklines_share_a_scale_and_show_gaps() {
    let lines = frame(Some(160), Glyphs::Ascii);
    let header = lines.iter().position(|line| line.starts_with("REQUESTS/S")).unwrap();
    let drawn = |at: usize| lines[header + at].chars().skip(4).take(51).collect::<String>();
    let (busy, less, unresponsive) = (drawn(1), drawn(2), drawn(3));
    assert!(busy.contains("***") && busy.trim_end().ends_with('#'), "{busy:?}");
    assert!(
        less.trim().starts_with("...") && less.trim_end().ends_with(". ."),
        "a failed poll must leave a gap: {less:?}"
    );
    assert_eq!(unresponsive.trim(), "");
    assert!(lines[header + 1].contains("4.0k max     4.0k"), "{lines:?}");
}
