//! The charts of request rates, errors and latency, summed over the samples that each node keeps.
//!
//! A node loses its samples when it restarts, and has none to give while it is down. The charts mark the times at which
//! a node is missing from the sum, and a note names it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{ClientInterface, DynamoDbCounts, NodeActivity, RequestCounts, SAMPLES_MAX};
use quorate_report::member_status::MemberStatus;
use quorate_report::units;

use super::chart::{Chart, Series, axis_minutes};
use super::page::{Element, Panel};

/// The number of newest samples behind a current value, which a single sample would make flicker at low rates.
const CURRENT_SAMPLES: usize = 3;
/// Maximum number of nodes that a list names.
const NAMES_MAX: usize = 4;
/// The names and CSS classes of the series in the requests chart, followed by those in the charts of errors and of
/// transactions.
const RATES: [(&str, &str); 8] = [
    ("QUIC", "s1"),
    ("HTTP", "s2"),
    ("S3", "s3"),
    ("DynamoDB", "s5"),
    ("Failed or overloaded", "bad"),
    ("Invalid or denied", "s4"),
    ("Committed", "s1"),
    ("Conflicts", "s3"),
];

/// The sum of the nodes' samples of the same age.
#[derive(Clone, Default)]
struct Point {
    nodes: usize,
    counts: RequestCounts,
    dynamodb: DynamoDbCounts,
    /// The requests per second for each of [`RATES`]. Each node's count is divided by the length of its own interval.
    rates: [f64; RATES.len()],
}

/// Returns the count for each of [`RATES`].
fn rate_counts(counts: &RequestCounts, dynamodb: DynamoDbCounts) -> [u64; RATES.len()] {
    let requests = |interface| counts.requests(interface);
    [
        requests(ClientInterface::Quic),
        requests(ClientInterface::Http),
        requests(ClientInterface::S3),
        requests(ClientInterface::DynamoDb),
        counts.failed(),
        counts.invalid(),
        dynamodb.commits,
        dynamodb.conflicts,
    ]
}

/// The summed samples of some members, newest first.
struct History {
    points: Vec<Point>,
    is_partial: Vec<bool>,
}

impl History {
    fn new(members: &[MemberStatus], activity: &BTreeMap<NodeId, NodeActivity>) -> Self {
        let mut points = vec![Point::default(); SAMPLES_MAX];
        for activity in members.iter().filter_map(|member| activity.get(&member.node?)) {
            for (point, sample) in points.iter_mut().zip(&activity.samples).filter(|(_, sample)| sample.duration_ms > 0)
            {
                point.nodes += 1;
                point.counts.merge(&sample.counts);
                point.dynamodb = point.dynamodb.combine(sample.dynamodb, u64::saturating_add);
                for (rate, count) in point.rates.iter_mut().zip(rate_counts(&sample.counts, sample.dynamodb)) {
                    *rate += count as f64 * 1e3 / f64::from(sample.duration_ms);
                }
            }
        }
        let oldest = points.iter().rposition(|point| point.nodes > 0);
        points.truncate(oldest.map_or(0, |oldest| oldest + 1));
        // Nodes that start together can differ by one sample, so the oldest point is never marked.
        let is_partial = points.iter().take(oldest.unwrap_or(0)).map(|point| point.nodes < members.len()).collect();
        Self { points, is_partial }
    }

    fn current(&self) -> impl Iterator<Item = &Point> {
        self.points.iter().take(CURRENT_SAMPLES).filter(|point| point.nodes > 0)
    }

    /// Returns the current sum of these rates, or `None` if there is no sample yet.
    fn current_rate(&self, rates: std::ops::Range<usize>) -> Option<f64> {
        let sum: f64 = self.current().flat_map(|point| &point.rates[rates.clone()]).sum();
        self.current().next().map(|_| sum / self.current().count() as f64)
    }

    /// Returns a chart in which these rates are stacked.
    fn rate_chart(&self, title: &'static str, rates: std::ops::Range<usize>) -> Chart {
        let text = |rate: Option<f64>| rate.map_or_else(|| "-".to_owned(), units::count);
        let series = rates.clone().map(|index| {
            // A series without requests stays at zero instead of tracing the one below it.
            let is_used = self.points.iter().any(|point| point.rates[index] > 0.0);
            let stack = if is_used { rates.start..index + 1 } else { 0..0 };
            let height = |point: &Point| (point.nodes > 0).then(|| point.rates[stack.clone()].iter().sum());
            let (name, class) = RATES[index];
            let current = text(self.current_rate(index..index + 1));
            Series { name, class, current, values: self.points.iter().map(height).collect() }
        });
        let totals = rate_counts(&merged(&self.points), merged_dynamodb(&self.points));
        let total = totals[rates.clone()].iter().copied().fold(0, u64::saturating_add);
        let minutes = axis_minutes(self.points.len());
        Chart {
            title,
            minutes,
            current: text(self.current_rate(rates.clone())),
            tone: "",
            unit: "per second".to_owned(),
            summary: format!("{} in {minutes} min", units::count(total as f64)),
            series: series.collect(),
            format: |rate| format!("{}/s", units::count(rate).replace(".0", "")),
            is_partial: self.is_partial.clone(),
        }
    }

    fn error_chart(&self) -> Chart {
        let mut chart = self.rate_chart("Errors", 4..6);
        if let (Some(errors), Some(requests)) = (self.current_rate(4..6), self.current_rate(0..4))
            && errors > 0.0
        {
            let share = 100.0 * errors / requests;
            let share = if share < 0.1 { "under 0.1".to_owned() } else { units::count(share) };
            chart.unit = format!("per second, {share}% of requests");
            chart.tone = if self.current().any(|point| point.counts.failed() > 0) { "bad" } else { "" };
        }
        chart
    }

    fn latency_chart(&self) -> Chart {
        let text = |counts: &RequestCounts, percent| counts.percentile(percent).map_or("-".to_owned(), units::latency);
        let current = merged(self.current());
        let series = [("p50", "s1", 50), ("p99", "s3", 99)].map(|(name, class, percent)| {
            let micros = |point: &Point| Some(point.counts.percentile(percent)?.as_secs_f64() * 1e6);
            Series { name, class, current: text(&current, percent), values: self.points.iter().map(micros).collect() }
        });
        let overall = merged(&self.points).percentile(99).map(units::latency);
        let minutes = axis_minutes(self.points.len());
        Chart {
            title: "Latency",
            minutes,
            current: text(&current, 99),
            tone: "",
            unit: "99th percentile".to_owned(),
            summary: overall.map_or_default(|time| format!("p99 of {time} in {minutes} min")),
            series: series.into(),
            format: |micros| units::latency(Duration::from_secs_f64(micros / 1e6)).replace(".0", ""),
            is_partial: self.is_partial.clone(),
        }
    }

    fn stream_lag_chart(&self) -> Chart {
        let mean = |counts: DynamoDbCounts| counts.stream_lag_millis.checked_div(counts.stream_reads);
        let text = |counts| mean(counts).map_or("-".to_owned(), |millis| format_lag(millis as f64));
        let current = text(merged_dynamodb(self.current()));
        let values = self.points.iter().map(|point| mean(point.dynamodb).map(|millis| millis as f64)).collect();
        let minutes = axis_minutes(self.points.len());
        Chart {
            title: "Stream lag",
            minutes,
            series: vec![Series { name: "Mean", class: "s5", current: current.clone(), values }],
            current,
            tone: "",
            unit: "from a write to its consumer".to_owned(),
            summary: format!("mean of {} in {minutes} min", text(merged_dynamodb(&self.points))),
            format: |millis| format_lag(millis).replace(".0", ""),
            is_partial: self.is_partial.clone(),
        }
    }

    /// Returns a sentence about the members that are missing from any point, if there are such.
    fn note(&self, members: &[MemberStatus], activity: &BTreeMap<NodeId, NodeActivity>) -> Option<String> {
        let mut missing = BTreeMap::<String, Vec<String>>::new();
        for member in members {
            let samples = member.node.and_then(|node| activity.get(&node)).map(|activity| &activity.samples);
            let reason = match (&member.status, samples) {
                (Err(_), _) => "down or unreachable".to_owned(),
                (Ok(_), None) => "no reply".to_owned(),
                (Ok(status), Some(samples)) if samples.len() < self.is_partial.len() => {
                    format!("started {} ago", units::age(Duration::from_secs(status.uptime_s)))
                }
                (Ok(_), Some(samples)) if samples.iter().any(|sample| sample.duration_ms == 0) => "paused".to_owned(),
                (Ok(_), Some(_)) => continue,
            };
            missing.entry(reason).or_default().push(member.label());
        }
        let count: usize = missing.values().map(Vec::len).sum();
        let list = match missing.len() {
            0 => return None,
            1..=NAMES_MAX => {
                let groups = missing.iter().map(|(reason, names)| format!("{} ({reason})", name_list(names)));
                groups.collect::<Vec<_>>().join("; ")
            }
            _ => format!("{count} nodes that were down or have restarted"),
        };
        Some(format!("The marked times lack the requests that clients sent to {list}."))
    }
}

fn merged<'a>(points: impl IntoIterator<Item = &'a Point>) -> RequestCounts {
    let mut counts = RequestCounts::default();
    points.into_iter().for_each(|point| counts.merge(&point.counts));
    counts
}

fn merged_dynamodb<'a>(points: impl IntoIterator<Item = &'a Point>) -> DynamoDbCounts {
    points.into_iter().fold(DynamoDbCounts::default(), |sum, point| sum.combine(point.dynamodb, u64::saturating_add))
}

fn format_lag(millis: f64) -> String {
    let lag = Duration::from_secs_f64(millis / 1e3);
    if lag < Duration::from_secs(60) { units::latency(lag) } else { units::age(lag) }
}

/// Joins the first few names, and counts the rest.
pub(super) fn name_list(names: &[String]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Returns the charts of the requests that clients sent to `members`.
pub(super) fn panel(members: &[MemberStatus], activity: &BTreeMap<NodeId, NodeActivity>) -> Panel {
    let history = History::new(members, activity);
    let charts = [history.rate_chart("Requests", 0..4), history.error_chart(), history.latency_chart()];
    let dynamodb = merged_dynamodb(&history.points);
    let transactions =
        (dynamodb.commits > 0 || dynamodb.conflicts > 0).then(|| history.rate_chart("Transactions", 6..8));
    let stream_lag = (dynamodb.stream_reads > 0).then(|| history.stream_lag_chart());
    let mut elements: Vec<_> = charts.into_iter().chain(transactions).chain(stream_lag).map(Element::Chart).collect();
    elements.extend(history.note(members, activity).map(|text| Element::note(&text)));
    Panel::new("", elements).with_class("bare charts")
}

#[cfg(test)]
mod tests {
    use quorate_protocol::wire::{RequestOutcome, RequestSample};
    use quorate_report::test_util::{member, status};

    use super::*;

    /// Returns `samples` equal samples with `requests` requests each.
    fn activity(samples: usize, duration_ms: u32, requests: usize, latency: Duration) -> NodeActivity {
        let mut counts = RequestCounts::default();
        (0..requests).for_each(|_| counts.record(ClientInterface::Http, RequestOutcome::Served(latency)));
        NodeActivity {
            samples: vec![RequestSample { duration_ms, counts, ..RequestSample::default() }; samples],
            ..NodeActivity::default()
        }
    }

    #[test]
    fn rates_are_summed_and_percentiles_are_merged() {
        let members = [member(1, Ok(status())), member(2, Ok(status()))];
        let busy = activity(10, 5_000, 1_000, Duration::from_millis(1));
        let slow = activity(11, 6_000, 6, Duration::from_secs(1));
        let activity = BTreeMap::from([(NodeId::new(1), busy), (NodeId::new(2), slow)]);
        let history = History::new(&members, &activity);
        assert_eq!(history.rate_chart("", 0..4).current, "201");
        assert_eq!(history.latency_chart().current, "998 us");
        assert_eq!(history.is_partial, [false; 10]);
        assert_eq!(history.note(&members, &activity), None);
    }

    #[test]
    fn conflicts_and_stream_lag_are_charted_only_where_they_occur() {
        let members = [member(1, Ok(status())), member(2, Ok(status()))];
        let html = |counts: [DynamoDbCounts; 2]| {
            let nodes = [1, 2].map(NodeId::new).into_iter().zip(counts).map(|(node, dynamodb)| {
                let samples = vec![RequestSample { duration_ms: 5_000, dynamodb, ..RequestSample::default() }];
                (node, NodeActivity { samples, ..NodeActivity::default() })
            });
            panel(&members, &nodes.collect()).to_string()
        };
        let counts = |conflicts, stream_reads, stream_lag_millis| DynamoDbCounts {
            commits: 0,
            conflicts,
            stream_reads,
            stream_lag_millis,
        };
        let busy = html([counts(600, 1, 100), counts(15, 3, 900)]);
        let idle = html([DynamoDbCounts::default(); 2]);
        for part in ["Conflicts", ">123<", "Stream lag", "250 ms"] {
            assert!(busy.contains(part) && !idle.contains(part), "{part}: {busy}");
        }
        assert!(html([counts(u64::MAX, 1, u64::MAX); 2]).contains("Stream lag"));
    }

    #[test]
    fn missing_nodes_are_marked_and_named() {
        let members = [1, 2, 3, 4].map(|n| member(n, if n == 4 { Err(String::new()) } else { Ok(status()) }));
        let oversized = activity(2 * SAMPLES_MAX, 5_000, 5, Duration::MAX);
        let restarted = activity(2, 5_000, 5, Duration::ZERO);
        let activity = BTreeMap::from([(NodeId::new(1), oversized), (NodeId::new(2), restarted)]);
        assert_eq!(History::new(&members[..2], &activity).is_partial[..4], [false, false, true, true]);
        let history = History::new(&members, &activity);
        assert_eq!(history.is_partial, [true; SAMPLES_MAX - 1]);
        let html = panel(&members, &activity).to_string();
        for part in ["n2 (started ", "n3 (no", "n4 (down", "class=\"partial\" d=\"M0 200h179\""] {
            assert!(html.contains(part), "{part}: {html}");
        }
    }
}
