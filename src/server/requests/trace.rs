//! The form in which operators see a record: with the names of nodes and steps, as a trace or as a line of the log.

use std::time::Duration;

use quorate_frontend::access::SessionOrigin;
use quorate_frontend::request_record::{Outcome, RequestRecord, kind_name};
use quorate_protocol::access::ClaimText;
use quorate_protocol::ring::partition_of;
use quorate_protocol::timeline::{Component, Span};
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{Kind, RequestTrace, Step, TraceSpan};

use super::RequestLog;
use super::retained::RecordClass;

/// The number of causes that a trace names.
const CAUSES_MAX: usize = 4;

pub(super) fn describe(log: &RequestLog, record: &RequestRecord) -> RequestTrace {
    let view = log.cluster.view();
    let label = |(step, peer): Component| {
        let name = view.as_ref().zip(peer).map(|(view, peer)| view.name_of(peer));
        step_label(step, name.as_ref().unwrap_or(&log.local.config.name))
    };
    // Each request to a shard was added when it ended.
    let mut groups: Vec<_> = record.timeline.spans.chunk_by(|_, next| next.depth > 0).collect();
    groups.sort_by_key(|group| group.first().map(|span| span.start));
    let to_row = |span: &Span| TraceSpan {
        depth: span.depth,
        label: label(span.component),
        start: span.start.since(record.started),
        duration: span.duration(),
        is_unfinished: span.is_unfinished,
    };
    let age = u64::try_from(log.local.clock.instant().since(record.started).as_millis()).unwrap_or(u64::MAX);
    let key = record.timeline.key.zip(view.as_ref());
    RequestTrace {
        id: record.id,
        node: log.local.config.name.clone(),
        time: WallTime::from_millis(log.peers.corrected_time().as_millis().saturating_sub(age)),
        elapsed: record.elapsed,
        api: record.interface.as_str().to_owned(),
        principal: record.client.to_string(),
        operation: [record.method, record.operation].join(" ").trim_start().to_owned(),
        resource: record.resources().to_owned(),
        outcome: record.outcome_name().to_owned(),
        is_error: record.outcome != Outcome::Served,
        reason: record.reason().to_owned(),
        bytes_in: record.bytes_in,
        bytes_out: record.bytes_out,
        traceparent: record.traceparent.as_deref().map(str::to_owned),
        key: key.map(|(hash, view)| (hash.to_bits(), partition_of(hash, view.layout.partition_bits()))),
        causes: record.causes().into_iter().take(CAUSES_MAX).map(|(cause, time)| (label(cause), time)).collect(),
        spans: groups.into_iter().flatten().map(to_row).collect(),
        omitted: record.omitted,
    }
}

/// Returns the name of a step, as the section "Slow requests" of the runbook explains it.
fn step_label(step: Step, node: &str) -> String {
    match step {
        Step::Client => "client".to_owned(),
        Step::FrontEnd => format!("processing on {node}"),
        Step::Request(kind) => Kind::from_u8(kind).map_or("request", kind_name).to_owned(),
        Step::RetryDelay => "retry delay".to_owned(),
        Step::ShardQueue => format!("shard queue on {node}"),
        Step::ItemQueue => "contended item".to_owned(),
        Step::DiskRead => format!("disk read on {node}"),
        Step::DiskWrite => format!("disk write on {node}"),
        Step::Commit => format!("blocked commit on {node}"),
        Step::Replica => format!("replica {node}"),
        Step::Coordinator => format!("coordinator {node}"),
        Step::SilentShard => format!("hung shard on {node}"),
        Step::Pause => format!("pause of {node}"),
    }
}

/// Logs a request that was slow, failed or was refused.
pub(super) fn log(trace: &RequestTrace, session: Option<&SessionOrigin>, class: RecordClass, suppressed: u64) {
    let millis = |time: Duration| (time.as_secs_f64() * 10_000.0).round() / 10.0;
    let text = |text: &'_ str| (!text.is_empty()).then(|| text.to_owned());
    let resource = |is_wanted: bool| if is_wanted { text(&trace.resource) } else { None };
    let causes: Vec<_> = trace.causes.iter().map(|(cause, time)| format!("{cause} {} ms", millis(*time))).collect();
    let waited_for = (class == RecordClass::Slow).then(|| causes.join(", "));
    macro_rules! line {
        ($level:ident, $message:literal) => {
            tracing::$level!(
                request = %trace.id,
                api = trace.api,
                operation = trace.operation,
                table = resource(trace.api != "s3"),
                bucket = resource(trace.api == "s3"),
                principal = trace.principal,
                parent = session.map(|session| &*session.parent),
                session = session.map(|session| session.name.as_str()),
                subject = session.and_then(|session| session.subject.as_ref()).map(ClaimText::as_str),
                outcome = trace.outcome,
                reason = text(&trace.reason),
                elapsed_ms = millis(trace.elapsed),
                waited_for,
                hash = trace.key.map(|(hash, _)| format!("{hash:016x}")),
                partition = trace.key.map(|(_, partition)| partition.as_u16()),
                bytes_in = trace.bytes_in,
                bytes_out = trace.bytes_out,
                traceparent = trace.traceparent,
                suppressed = (suppressed > 0).then_some(suppressed),
                $message
            )
        };
    }
    match class {
        RecordClass::Slow | RecordClass::Ordinary => line!(warn, "slow request"),
        RecordClass::Failed => line!(warn, "failed request"),
        RecordClass::Refused => line!(info, "refused request"),
    }
}
