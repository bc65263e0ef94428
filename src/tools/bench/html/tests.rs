//! Tests that HTML reports are well-formed, escaped and free of non-finite numbers.

use super::*;
use crate::fixtures;
use crate::report::{FaultEvent, LatencyDistribution, ProcessStats};

/// Asserts that tags are properly nested, attributes are quoted and all entities are known.
fn assert_well_formed(page: &str) {
    assert!(page.starts_with("<!DOCTYPE html>\n"), "no document type");
    let (mut open, mut rest) = (Vec::new(), page.strip_prefix("<!DOCTYPE html>").unwrap_or(page));
    while let Some((before, tail)) = rest.split_once('<') {
        assert_known_entities(before);
        let (tag, after) = tail.split_once('>').unwrap_or_else(|| panic!("a tag is not closed: {tail:.60}"));
        rest = after;
        if let Some(name) = tag.strip_prefix('/') {
            assert_eq!(open.pop(), Some(name.to_owned()), "</{name}> does not match the open tag");
            continue;
        }
        let name: String = tag.chars().take_while(char::is_ascii_alphanumeric).collect();
        assert!(!name.is_empty(), "<{tag}> has no name");
        let attributes = tag.get(name.len()..).unwrap_or_default().trim_end_matches('/');
        assert_eq!(attributes.matches('"').count() % 2, 0, "<{tag}>");
        for (at, piece) in attributes.split('"').enumerate() {
            match at % 2 {
                0 => {
                    assert!(piece.trim().is_empty() || piece.ends_with('='), "<{tag}> has an attribute without quotes");
                }
                _ => assert_known_entities(piece),
            }
        }
        if name == "style" {
            rest = after.split_once("</style>").expect("the style element is closed").1;
            continue;
        }
        assert!(!matches!(name.as_str(), "script" | "img" | "link" | "iframe" | "object"), "<{tag}> is not allowed");
        if !tag.ends_with('/') {
            open.push(name);
        }
    }
    assert_eq!(open, Vec::<String>::new(), "unclosed tags");
}

fn assert_known_entities(text: &str) {
    for (_, tail) in text.match_indices('&').map(|(at, _)| text.split_at(at)) {
        let known = ["&amp;", "&lt;", "&gt;", "&quot;", "&#39;"];
        assert!(known.iter().any(|name| tail.starts_with(name)), "unknown entity: {tail:.20}");
    }
}

/// Asserts that the page contains no NaN, infinity or external URL.
fn assert_finite_numbers(page: &str) {
    for word in ["NaN", "inf", "Infinity"] {
        assert!(!page.contains(word), "{word} in the page");
    }
    assert!(!page.contains("http:") && !page.contains("https:") && !page.contains("url("), "external URL");
}

#[test]
fn page_of_typical_runs_is_well_formed() {
    let mut run = fixtures::run("put 128 B, 64 in flight", &[20_000.0, 21_000.0, 19_000.0], &[4000.0, 4100.0, 3900.0]);
    run.settings.duration = std::time::Duration::from_secs(3);
    let report = fixtures::report(vec![run, fixtures::open_run(9000.0, 2500.0), fixtures::run_with_faults()]);
    let page = render(&report);
    assert_well_formed(&page);
    assert_finite_numbers(&page);
    for expected in [
        "Latency by percentile",
        "Second by second",
        "Microseconds by process",
        "kill n2 at 3 s",
        "360 x timeout",
        "from the actual send time",
    ] {
        assert!(page.contains(expected), "no {expected:?}");
    }
}

#[test]
fn untrusted_strings_in_report_are_escaped() {
    let hostile = "</text></svg><script>alert('1 & 2')</script>\"\0\u{202e}";
    let mut run = fixtures::run_with_faults();
    run.name = hostile.to_owned();
    run.warnings = vec![hostile.to_owned()];
    run.invalid = vec![hostile.to_owned()];
    run.events.push(FaultEvent { at: 2.0, description: hostile.to_owned() });
    run.processes.push(ProcessStats {
        name: hostile.to_owned(),
        is_server: true,
        cpu_us: 900_000,
        written_bytes: None,
        memory_bytes: 0,
        memory_peak_bytes: 0,
    });
    if let Some(all) = run.operations.get_mut("all") {
        all.errors.insert(hostile.to_owned(), 3);
    }
    let mut report = fixtures::report(vec![run]);
    report.command.push(hostile.to_owned());
    report.machine.cpu = hostile.to_owned();
    report.cluster.versions = vec![hostile.to_owned()];
    let page = render(&report);
    assert_well_formed(&page);
    assert_finite_numbers(&page);
    assert!(!page.contains("<script"), "untrusted markup was not escaped");
}

#[test]
fn empty_and_degenerate_runs_render_only_finite_numbers() {
    let empty = fixtures::run("empty", &[], &[]);
    let mut bare = empty.clone();
    bare.operations.clear();
    bare.processes.clear();
    bare.seconds = f64::NAN;
    let one = fixtures::run("one request", &[1.0], &[700.0]);
    let mut broken = fixtures::open_run(100.0, 1000.0);
    broken.seconds = 0.0;
    broken.events = vec![
        FaultEvent { at: f64::NAN, description: "kill n1".to_owned() },
        FaultEvent { at: f64::INFINITY, description: "restart n1".to_owned() },
        FaultEvent { at: -3.0, description: "stop n2".to_owned() },
    ];
    let mut zero = fixtures::run("zeroes", &[0.0; 4], &[0.0; 4]);
    if let Some(all) = zero.operations.get_mut("all") {
        all.latency = LatencyDistribution(vec![(0, 5)]);
        all.count = 5;
    }
    let report = fixtures::report(vec![empty, bare, one, broken, zero]);
    let page = render(&report);
    assert_well_formed(&page);
    assert_finite_numbers(&page);
    let page = render(&fixtures::report(Vec::new()));
    assert_well_formed(&page);
    assert!(page.contains("The report has no runs."));
}

#[test]
fn every_event_of_many_runs_is_drawn() {
    let mut run = fixtures::run_with_faults();
    run.events = (0..30).map(|n| FaultEvent { at: f64::from(n) / 3.0, description: format!("kill n{n}") }).collect();
    let page = render(&fixtures::report(vec![run; 25]));
    assert_well_formed(&page);
    assert_eq!(page.matches("class=\"event\" x1").count(), 30 * 25, "every event has its line");
}
