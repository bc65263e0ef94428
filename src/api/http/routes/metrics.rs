//! The `/metrics` route, which names only the tables, buckets and quotas that its client may see.
//!
//! The other series are *folded* into those with the name `(other)`, so that sums and alerts work without a grant:
//!
//! - Counters and sizes are added up. The rejections of rate quotas have the name `principal:(other)`.
//! - The limit and the usage are those of the fullest storage quota, because a sum would hide a full one.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use axum::http::request::Parts;
use bytes::Bytes;
use quorate_pki::Role;
use quorate_protocol::access::{QuotaSubject, Resource};

use crate::access::{self, ListenerKind, may_see_quota};
use crate::state::AppState;

const OTHER: &str = "(other)";
const PRINCIPAL_PREFIX: &str = "principal:";
const QUOTA_LIMIT: &str = "quorate_quota_limit";
const QUOTA_USAGE: &str = "quorate_quota_usage";

/// A label whose value is a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameLabel {
    Table,
    Bucket,
    Quota,
}

/// A line of the page that has a [`NameLabel`].
#[derive(Debug, Clone, Copy)]
struct NamedSample<'a> {
    metric: &'a str,
    label: NameLabel,
    name: &'a str,
    /// The parts of the series before and after the name.
    before: &'a str,
    after: &'a str,
    value: f64,
}

impl<'a> NamedSample<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (series, value) = line.trim_end().rsplit_once(' ').filter(|_| !line.starts_with('#'))?;
        let (metric, _) = series.split_once('{')?;
        let labels = [(NameLabel::Table, "table=\""), (NameLabel::Bucket, "bucket=\""), (NameLabel::Quota, "quota=\"")];
        let (label, start) =
            labels.into_iter().find_map(|(label, text)| Some((label, series.find(text)? + text.len())))?;
        let (before, rest) = series.split_at(start);
        let (name, after) = rest.split_at(rest.find('"')?);
        Some(Self { metric, label, name, before, after, value: value.parse().unwrap_or_default() })
    }

    fn is_visible(&self, state: &AppState, principal: &Role) -> bool {
        let may_read = |resource| state.backend.may_read(principal, resource);
        let is_dynamodb = [self.before, self.after].iter().any(|labels| labels.contains("api=\"dynamodb\""));
        match self.label {
            NameLabel::Table if is_dynamodb => may_read(Resource::DynamoDb(self.name)),
            NameLabel::Table => may_read(Resource::Table(self.name.as_bytes())),
            NameLabel::Bucket => may_read(Resource::Bucket(self.name)),
            NameLabel::Quota => {
                self.name.parse::<QuotaSubject>().is_ok_and(|subject| may_see_quota(state, principal, &subject))
            }
        }
    }

    fn is_rate_quota(&self) -> bool {
        self.label == NameLabel::Quota && self.name.starts_with(PRINCIPAL_PREFIX)
    }

    /// Returns the series into which this one is folded.
    fn folded_series(&self) -> String {
        [self.before, if self.is_rate_quota() { PRINCIPAL_PREFIX } else { "" }, OTHER, self.after].concat()
    }
}

/// Returns the metrics page for the client of a request.
pub(crate) fn page(state: &AppState, parts: &Parts) -> Bytes {
    let page = state.monitor.metrics();
    let principal = match &state.kind {
        ListenerKind::Plain { default_principal: Some(_), .. } | ListenerKind::Plain { is_exposed: true, .. } => {
            return page;
        }
        // Monitoring must continue while the node cannot check a token. The node counts and logs an invalid one.
        ListenerKind::Plain { .. } => access::authenticate(state, parts).ok(),
        ListenerKind::Data => access::client_identity(parts).and_then(access::principal).ok().cloned(),
    };
    if principal.as_ref().is_some_and(|principal| state.backend.may_read(principal, Resource::Metrics)) {
        return page;
    }
    let is_visible =
        |sample: &NamedSample<'_>| principal.as_ref().is_some_and(|principal| sample.is_visible(state, principal));
    fold(&String::from_utf8_lossy(&page), is_visible).into()
}

/// Returns `page` with only the names that `is_visible` accepts.
fn fold(page: &str, is_visible: impl Fn(&NamedSample<'_>) -> bool) -> String {
    let hidden = |line| NamedSample::parse(line).filter(|sample| sample.name == OTHER || !is_visible(sample));
    let fullest = fullest_quota(page.lines().filter(|line| line.starts_with("quorate_quota_")).filter_map(hidden));
    let mut result = String::with_capacity(page.len());
    let mut sums = BTreeMap::<String, f64>::new();
    for line in page.split_inclusive('\n') {
        match hidden(line) {
            Some(sample) if matches!(sample.metric, QUOTA_LIMIT | QUOTA_USAGE) && Some(sample.name) != fullest => {}
            Some(sample) => *sums.entry(sample.folded_series()).or_default() += sample.value,
            None => {
                // The series of one metric must precede the comments of the next.
                if line.starts_with('#') {
                    write_sums(&mut result, &mut sums);
                }
                result.push_str(line);
            }
        }
    }
    write_sums(&mut result, &mut sums);
    result
}

fn write_sums(page: &mut String, sums: &mut BTreeMap<String, f64>) {
    for (series, sum) in std::mem::take(sums) {
        writeln!(page, "{series} {sum}").expect("a string accepts any text");
    }
}

/// Returns the name of the storage quota with the highest ratio of usage to limit. As in the alert, a limit of 0 does
/// not count.
fn fullest_quota<'a>(samples: impl Iterator<Item = NamedSample<'a>>) -> Option<&'a str> {
    let storage: Vec<_> = samples.filter(|sample| !sample.is_rate_quota()).collect();
    let of = |metric| storage.iter().filter(move |sample| sample.metric == metric);
    let limits: BTreeMap<_, _> =
        of(QUOTA_LIMIT).filter(|limit| limit.value > 0.0).map(|limit| (limit.name, limit.value)).collect();
    let ratios = of(QUOTA_USAGE).filter_map(|usage| Some((usage.name, usage.value / limits.get(usage.name)?)));
    ratios.max_by(|one, other| one.1.total_cmp(&other.1)).map(|(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_series_keep_their_sums_and_the_fullest_quota() {
        let page = r#"# TYPE quorate_table_requests_total counter
quorate_table_requests_total{table="layoffs",operation="read"} 1
quorate_table_requests_total{table="own",operation="read"} 2
quorate_table_requests_total{table="(other)",operation="read"} 4
quorate_table_requests_total{bucket="merger",operation="read",api="s3"} 8
# TYPE quorate_quota_limit gauge
quorate_quota_limit{quota="bucket:merger"} 9000
quorate_quota_limit{quota="table:frozen"} 0
quorate_quota_limit{quota="table:layoffs"} 100
quorate_quota_limit{quota="table:own"} 10
quorate_quota_limit{quota="principal:ann"} 1
# TYPE quorate_quota_usage gauge
quorate_quota_usage{quota="bucket:merger"} 500
quorate_quota_usage{quota="table:frozen"} 7
quorate_quota_usage{quota="table:layoffs"} 95
quorate_quota_usage{quota="table:own"} 20
quorate_quota_usage{quota="principal:ann"} 50
# TYPE quorate_quota_rejections_total counter
quorate_quota_rejections_total{quota="table:layoffs"} 1
quorate_quota_rejections_total{quota="principal:ann"} 2
quorate_quota_rejections_total{quota="principal:bob"} 4
"#;
        let expected = r#"# TYPE quorate_table_requests_total counter
quorate_table_requests_total{table="own",operation="read"} 2
quorate_table_requests_total{bucket="(other)",operation="read",api="s3"} 8
quorate_table_requests_total{table="(other)",operation="read"} 5
# TYPE quorate_quota_limit gauge
quorate_quota_limit{quota="table:own"} 10
quorate_quota_limit{quota="(other)"} 100
# TYPE quorate_quota_usage gauge
quorate_quota_usage{quota="table:own"} 20
quorate_quota_usage{quota="(other)"} 95
# TYPE quorate_quota_rejections_total counter
quorate_quota_rejections_total{quota="(other)"} 1
quorate_quota_rejections_total{quota="principal:(other)"} 6
"#;
        assert_eq!(fold(page, |sample| sample.name.ends_with("own")), expected);
    }
}
