//! Static checks of the files in `grafana/`. Every panel is documented and queries existing metrics, every metric has a
//! use, and every alert has a runbook with a command.
//!
//! The `prometheus` module tests the expressions against a real Prometheus.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_report::findings::FindingKind;
use quorate_server::metrics::{MetricKind, catalog};
use serde_json::Value as Json;

/// The names of the dashboards, in reading order.
const DASHBOARDS: [&str; 3] = ["cluster", "node", "quorum"];
/// The Grafana unit IDs that panels may use.
const UNITS: [&str; 7] = ["short", "s", "bytes", "Bps", "percentunit", "reqps", "cps"];

/// Returns the path of a file or directory in `grafana/`.
pub(crate) fn grafana(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("grafana").join(name)
}

pub(crate) fn read(name: &str) -> String {
    let path = grafana(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Reads and parses the dashboard `name`.
pub(crate) fn dashboard(name: &str) -> Json {
    let text = read(&format!("dashboards/{name}.json"));
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{name}.json is not valid JSON: {error}"))
}

/// Returns all dashboards with their names.
pub(crate) fn dashboards() -> Vec<(&'static str, Json)> {
    DASHBOARDS.iter().map(|name| (*name, dashboard(name))).collect()
}

/// Returns a dashboard's panels, including those in collapsed rows but not the rows themselves.
pub(crate) fn panels(dashboard: &Json) -> Vec<&Json> {
    let panels = dashboard["panels"].as_array().expect("a dashboard has panels");
    let nested = panels.iter().filter_map(|row| row["panels"].as_array()).flatten();
    panels.iter().chain(nested).filter(|panel| panel["type"] != "row").collect()
}

/// Returns a panel's title, or an empty string if it has none.
pub(crate) fn title(panel: &Json) -> &str {
    panel["title"].as_str().unwrap_or_default()
}

/// Returns the query expressions of a panel.
pub(crate) fn expressions(panel: &Json) -> Vec<&str> {
    let targets = panel["targets"].as_array().map_or_default(Vec::as_slice);
    targets.iter().filter_map(|target| target["expr"].as_str()).collect()
}

/// Returns the names of the `quorate_*` and `process_*` metrics in a query expression.
pub(crate) fn metrics_in(expression: &str) -> BTreeSet<&str> {
    let needles = expression.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'));
    needles.filter(|needle| needle.starts_with("quorate_") || needle.starts_with("process_")).collect()
}

/// Returns the name of the catalog metric to which the time series `name` belongs.
fn catalog_entry(name: &str) -> Option<&'static str> {
    let of = |metric: &quorate_server::metrics::Metric| {
        let part = |suffix| name.strip_suffix(suffix) == Some(metric.name);
        match metric.kind {
            MetricKind::Histogram => part("_bucket") || part("_sum") || part("_count"),
            MetricKind::Summary => part("_sum") || part("_count"),
            MetricKind::Counter | MetricKind::Gauge => metric.name == name,
        }
    };
    catalog().find(of).map(|metric| metric.name)
}

/// Returns the lines of the rule files that can be part of an expression, omitting names, labels and annotations.
fn rule_lines() -> Vec<String> {
    let lines = |name| read(name).lines().map(str::trim).map(str::to_owned).collect::<Vec<_>>();
    let annotations = ["summary:", "description:", "runbook:", "#", "- alert:", "- name:", "labels:"];
    let all = lines("rules.yml").into_iter().chain(lines("alerts.yml"));
    all.filter(|line| !annotations.iter().any(|prefix| line.starts_with(prefix))).collect()
}

#[test]
fn every_panel_names_metrics_that_exist() {
    for (file, dashboard) in dashboards() {
        for panel in panels(&dashboard) {
            for name in expressions(panel).into_iter().flat_map(metrics_in) {
                assert!(catalog_entry(name).is_some(), "{file}.json, {:?}: unknown metric {name}", title(panel));
            }
        }
    }
}

#[test]
fn every_metric_is_used_by_a_panel_alert_page_or_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    // The generated list and the cases of the alerts only repeat names.
    let excluded = ["src/docs/reference/metrics.md", "grafana/tests"].map(|path| root.join(path));
    let mut pending =
        Vec::from(["grafana", "src/docs", "src/python/tests", "tests/bench", "tests/it"].map(|path| root.join(path)));
    let mut used = BTreeSet::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
            pending.extend(entries.filter(|path| !excluded.contains(path)));
        } else {
            let bytes = fs::read(&path).unwrap();
            used.extend(metrics_in(&String::from_utf8_lossy(&bytes)).into_iter().filter_map(catalog_entry));
        }
    }
    let unused: Vec<_> = catalog().map(|metric| metric.name).filter(|name| !used.contains(name)).collect();
    assert!(unused.is_empty(), "delete these metrics, which nothing uses: {unused:?}");
}

#[test]
fn unknown_metric_in_an_expression_is_detected() {
    let names = |expression| metrics_in(expression).into_iter().map(catalog_entry).collect::<Vec<_>>();
    assert_eq!(names("rate(quorate_no_such_total{cluster=\"$cluster\"}[5m])"), [None]);
    assert_eq!(names("rate(quorate_fsync_seconds{node=~\"n1\"}[5m])"), [None], "a histogram needs a suffix");
    assert_eq!(names("sum by (le) (quorate_fsync_seconds_bucket)"), [Some("quorate_fsync_seconds")]);
}

#[test]
fn every_rule_names_metrics_that_exist() {
    let lines = rule_lines();
    let named: BTreeSet<&str> = lines.iter().flat_map(|line| metrics_in(line)).collect();
    assert!(named.len() > 10, "failed to parse the rules: {named:?}");
    for name in named {
        assert!(catalog_entry(name).is_some(), "a rule uses the unknown metric {name}");
    }
}

#[test]
fn every_panel_has_a_unit_description_and_selectable_data_source() {
    for (file, dashboard) in dashboards() {
        let mut titles = BTreeSet::new();
        for panel in panels(&dashboard) {
            let location = format!("{file}.json, {:?}", title(panel));
            assert!(
                !title(panel).is_empty() && titles.insert(title(panel).to_owned() + &panel["type"].to_string()),
                "{location}: empty or duplicate title"
            );
            let description = panel["description"].as_str().unwrap_or_default();
            assert!(
                description.len() > 20 && description.ends_with('.'),
                "{location}: the description must explain the panel in full sentences: {description:?}"
            );
            let unit = panel["fieldConfig"]["defaults"]["unit"].as_str().unwrap_or_default();
            assert!(UNITS.contains(&unit), "{location}: unknown unit {unit:?}; expected one of {UNITS:?}");
            let targets = panel["targets"].as_array().cloned().unwrap_or_default();
            assert!(!targets.is_empty(), "{location} has no query");
            assert_eq!(panel["datasource"]["uid"], "${datasource}", "{location}: the data source is hard-coded");
            for target in &targets {
                assert!(target["datasource"].is_null(), "{location}: a query must use the data source of its panel");
                let expression = target["expr"].as_str().expect("a query has an expression");
                // Alerts cover the whole cluster.
                let is_cluster_wide = expression.contains("ALERTS{");
                let chosen = expression.contains("cluster=\"$cluster\"")
                    && (is_cluster_wide || expression.contains("node=~\"$node\""));
                assert!(chosen, "{location}: {expression} ignores the cluster or node variable");
                check_unit(&location, column_unit(panel, target).unwrap_or(unit), expression);
            }
        }
    }
}

/// Returns the unit that a table panel sets for the column of the query `target`, if it overrides the panel's unit.
fn column_unit<'a>(panel: &'a Json, target: &Json) -> Option<&'a str> {
    let field = format!("Value #{}", target["refId"].as_str()?);
    let mut transformations = panel["transformations"].as_array()?.iter();
    let column = transformations.find_map(|step| step["options"]["renameByName"].get(&field))?;
    let mut overrides = panel["fieldConfig"]["overrides"].as_array()?.iter();
    let properties = overrides.find(|entry| entry["matcher"]["options"] == *column)?["properties"].as_array()?;
    properties.iter().find(|property| property["id"] == "unit")?["value"].as_str()
}

/// Asserts that a metric in seconds or bytes is not displayed as a plain number, unless the expression is a ratio or a
/// count.
fn check_unit(location: &str, unit: &str, expression: &str) {
    let derived = expression.contains('/') || expression.contains("_count{") || expression.contains("count(");
    if derived || !matches!(unit, "short" | "cps" | "reqps") {
        return;
    }
    let plain = metrics_in(expression).into_iter().filter_map(catalog_entry).find(|name| {
        let rate_of_time = expression.contains("process_cpu_seconds_total");
        !rate_of_time && (name.ends_with("_seconds") || name.contains("_bytes"))
    });
    assert_eq!(plain, None, "{location}: shown as {unit}");
}

#[test]
fn every_dashboard_links_to_the_others_and_uses_its_variables() {
    for (file, dashboard) in dashboards() {
        let links: Vec<_> = dashboard["links"].as_array().unwrap().iter().map(|link| &link["url"]).collect();
        for other in DASHBOARDS.iter().filter(|other| **other != file) {
            assert!(links.contains(&&Json::from(format!("/d/quorate-{other}"))), "{file}.json has no link to {other}");
        }
        let variables = dashboard["templating"]["list"].as_array().cloned().unwrap_or_default();
        let names: Vec<&str> = variables.iter().filter_map(|variable| variable["name"].as_str()).collect();
        assert!(names.starts_with(&["datasource", "cluster", "node"]), "{file}.json: {names:?}");
        let text = dashboard["panels"].to_string();
        for name in names.iter().filter(|name| **name != "datasource") {
            assert!(text.contains(&format!("${name}")), "{file}.json: the variable {name} is unused");
        }
        assert_eq!(dashboard["uid"], format!("quorate-{file}"), "links between dashboards depend on the UID");
    }
}

#[test]
fn panels_fit_the_grid_and_do_not_overlap() {
    for (file, dashboard) in dashboards() {
        // The panels of a collapsed row have a grid of their own.
        let top_level = dashboard["panels"].as_array().expect("a dashboard has panels");
        let grids = top_level.iter().filter_map(|row| row["panels"].as_array()).chain([top_level]).enumerate();
        let mut taken = BTreeSet::new();
        for (grid, panel) in grids.flat_map(|(grid, panels)| panels.iter().map(move |panel| (grid, panel))) {
            let number = |name: &str| panel["gridPos"][name].as_u64().expect("a panel has a grid position");
            let (x, y, w, h) = (number("x"), number("y"), number("w"), number("h"));
            assert!(x + w <= 24, "{file}.json, {:?} extends beyond the grid", title(panel));
            for cell in (y..y + h).flat_map(|row| (x..x + w).map(move |column| (row, column))) {
                assert!(taken.insert((grid, cell)), "{file}.json, {:?} overlaps another panel", title(panel));
            }
        }
    }
}

/// Returns the name and the YAML lines of each alert.
fn alerts() -> Vec<(String, Vec<String>)> {
    let mut found: Vec<(String, Vec<String>)> = Vec::new();
    for line in read("alerts.yml").lines().map(str::trim) {
        match line.strip_prefix("- alert: ") {
            Some(name) => found.push((name.to_owned(), Vec::new())),
            None => {
                if let Some((_, lines)) = found.last_mut() {
                    lines.push(line.to_owned());
                }
            }
        }
    }
    found
}

#[test]
fn every_alert_has_a_runbook_command_and_a_test() {
    let cases = read("tests/alerts.yml");
    let alerts = alerts();
    assert!(alerts.len() > 10, "failed to parse the alerts: {alerts:?}");
    // Shared annotations are defined by a YAML anchor at the first alert that uses them.
    let shared = read("alerts.yml");
    for (alert, lines) in alerts {
        let refers = lines.iter().find_map(|line| line.strip_prefix("annotations: *"));
        let runbook = match refers {
            Some(anchor) => {
                let from = shared.split(&format!("annotations: &{anchor}")).nth(1);
                from.and_then(|rest| rest.lines().find_map(|line| line.trim().strip_prefix("runbook: ")))
                    .map(str::to_owned)
            }
            None => lines.iter().find_map(|line| line.strip_prefix("runbook: ")).map(str::to_owned),
        };
        let runbook = runbook.unwrap_or_else(|| panic!("{alert} has no runbook"));
        assert!(runbook.matches('`').count() >= 2, "{alert}: the runbook names no command: {runbook}");
        assert!(lines.iter().any(|line| line.starts_with("labels: { severity: ")), "{alert} has no severity");
        assert!(cases.contains(&format!("alertname: {alert}\n")), "{alert} has no case in grafana/tests/alerts.yml");
        let fires = format!("alertname: {alert}\n    exp_alerts:\n");
        assert!(cases.contains(&fires), "{alert}: no case in which it fires");
    }
}

#[test]
fn finding_alerts_link_every_kind_to_its_procedure() {
    let alerts = read("alerts.yml");
    let (before, _) = alerts.split_once("#{{ $labels.kind }}").expect("the alerts link by kind");
    let page = read(&format!("../{}", before.rsplit(' ').next().unwrap()));
    for kind in FindingKind::ALL {
        let heading = format!("`{}`\n", kind.as_str());
        let section = page.split("\n## ").find(|section| section.starts_with(&heading));
        // `tests/tidy.rs` checks that the page and the heading of each procedure exist.
        let link = format!("(../operate/{})", kind.advice().procedure);
        assert!(section.is_some_and(|section| section.contains(&link)), "{kind:?} has no section with {link}");
    }
}

#[test]
fn legend_names_the_quantile_of_its_query() {
    let labels = [("0.5", "p50"), ("0.99", "p99"), ("0.999", "p99.9")];
    for (file, dashboard) in dashboards() {
        for panel in panels(&dashboard).into_iter().filter(|panel| panel["type"] != "table") {
            for target in panel["targets"].as_array().unwrap() {
                let Some((_, rest)) = target["expr"].as_str().unwrap().split_once("histogram_quantile(") else {
                    continue;
                };
                let (_, label) = labels.iter().find(|(quantile, _)| rest.split(',').next() == Some(quantile)).unwrap();
                let caption = format!("{} {}", title(panel), target["legendFormat"].as_str().unwrap_or_default());
                assert!(caption.split(' ').any(|word| word == *label), "{file}.json: {caption:?} shows {label}");
            }
        }
    }
}

/// Grafana truncates a longer title on a tile that is an eighth of a laptop screen wide.
#[test]
fn stat_tiles_fit_one_row_without_truncated_titles() {
    for (file, dashboard) in dashboards() {
        let tiles: Vec<_> = panels(&dashboard).into_iter().filter(|panel| panel["type"] == "stat").map(title).collect();
        assert!(tiles.len() <= 8 && tiles.iter().all(|title| title.len() <= 14), "{file}.json: {tiles:?}");
    }
}

#[test]
fn first_dashboard_fits_one_screen_with_quorum_latency_and_version_counts() {
    /// The number of grid rows that are visible at a height of 1080 pixels.
    const SCREEN_ROWS: u64 = 22;
    let dashboard = dashboard("cluster");
    let bottom = |panel: &Json| ["y", "h"].iter().map(|field| panel["gridPos"][field].as_u64().unwrap()).sum::<u64>();
    let panels = panels(&dashboard);
    assert!(panels.iter().all(|panel| bottom(panel) <= SCREEN_ROWS) && panels.len() <= 16);
    let metrics: BTreeSet<_> =
        panels.into_iter().flat_map(expressions).flat_map(metrics_in).filter_map(catalog_entry).collect();
    assert!(metrics.contains("quorate_quorum_seconds") && metrics.contains("quorate_read_versions"), "{metrics:?}");
}
