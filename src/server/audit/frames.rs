//! Derives administrative actions from QUIC frames.

use std::sync::Arc;

use quorate_model::objects::BucketConfig;
use quorate_pki::Role;
use quorate_protocol::access::{Resource, TableOperation};
use quorate_protocol::register::Change;
use quorate_protocol::types::{AUDIT_TABLE, BUCKET_CONFIGS_TABLE, BUCKETS_TABLE, DYNAMODB_CATALOG_TABLE};
use quorate_protocol::wire::{Frame, Kind, UpdateReply, UpdateRequest, decode_control};
use quorate_transport::{FrameSender, Peer};
use tokio::sync::oneshot;

use super::{Action, AuditOutcome, Auditor, PendingActions, describe};
use crate::reply::map_reply;

/// The largest control request that is decoded for a sender other than an administrator, which bounds the cost of a
/// denial. Every request that such a sender can be permitted is smaller.
const CLIENT_BODY_BYTES_MAX: usize = 4_096;
/// The action of a client that changes the definition of a DynamoDB table directly, as a restore does.
const CATALOG_WRITE: &str = "dynamodb.write_catalog";

/// The result of the access check of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Permitted,
    Denied,
}

/// Starts the actions of a permitted request, if it has any. Requests from members only pass on what another node has
/// recorded.
pub(crate) fn start(auditor: &Arc<Auditor>, peer: &Peer, frame: &Frame) -> Option<PendingActions> {
    if peer.node().is_some() { None } else { pending(auditor, peer, frame, Verdict::Permitted) }
}

/// Records a denied request if it is administrative.
pub(crate) fn record_denied(auditor: &Arc<Auditor>, peer: &Peer, frame: &Frame) {
    if let Some(pending) = pending(auditor, peer, frame, Verdict::Denied) {
        pending.finish(AuditOutcome::Denied, None);
    }
}

fn pending(auditor: &Arc<Auditor>, peer: &Peer, frame: &Frame, verdict: Verdict) -> Option<PendingActions> {
    let role = &peer.identity().role;
    let actions = actions(auditor, role, frame, verdict).filter(|actions| !actions.is_empty())?;
    let source = peer.connection().remote_address().ip().to_canonical();
    Some(PendingActions::start(auditor.clone(), role, source.to_string(), actions))
}

/// Returns the actions that a frame requests. The match has no wildcard, so that every new kind must be classified.
#[expect(clippy::too_many_lines, reason = "the match names every kind")]
fn actions(auditor: &Auditor, role: &Role, frame: &Frame, verdict: Verdict) -> Option<Vec<Action>> {
    let is_decoded = matches!(role, Role::Admin(_)) || frame.body.len() <= CLIENT_BODY_BYTES_MAX;
    let body: &[u8] = if is_decoded { &frame.body } else { &[] };
    let is_denied = verdict == Verdict::Denied;
    let (name, described) = match frame.kind()? {
        Kind::Create => ("cluster.create", describe::create(body)),
        // A description copies the cluster metadata, which is too much work for a sender without rights.
        Kind::Join if is_denied => ("cluster.join", None),
        Kind::Change if is_denied => ("cluster.change", None),
        Kind::Join => ("cluster.join", describe::join(body, auditor.cluster.metadata().as_deref())),
        Kind::Change => ("cluster.change", describe::change(body, auditor.cluster.metadata().as_deref())),
        Kind::Rekey => ("cluster.rotate_tokens", describe::rekey(body)),
        Kind::EnableFormats => ("cluster.enable_formats", describe::enable_formats(body)),
        Kind::AcceptLoss => ("cluster.accept_loss", Some(vec![Action::new("cluster.accept_loss", "lost data")])),
        Kind::ChangeQuotas => ("quota.change", describe::change_quotas(body)),
        Kind::ChangeSettings => ("cluster.set", describe::change_settings(body)),
        Kind::Compact => ("node.compact", describe::compact(body)),
        Kind::RecordBackup => ("backup.record", describe::record_backup(body)),
        Kind::ChangeTable => ("table.change", describe::change_table(body)),
        Kind::ChangeAccess => ("access.change", describe::change_access(body, auditor.cluster.metadata().as_deref())),
        Kind::Update if writes_to(frame, BUCKETS_TABLE) => ("bucket.change", bucket_actions(frame)),
        Kind::Update if writes_to(frame, BUCKET_CONFIGS_TABLE) => ("bucket.configure", config_actions(frame, verdict)),
        Kind::Update if writes_to(frame, DYNAMODB_CATALOG_TABLE) => (CATALOG_WRITE, catalog_actions(frame)),
        Kind::Put | Kind::Update if is_denied && writes_to(frame, AUDIT_TABLE) => ("audit.write", None),
        Kind::CheckTableAdmin => ("table.change", describe::check_table_admin(body, verdict)),
        // These change nothing, but they are the first request of a command that would.
        Kind::State | Kind::Metadata if is_denied => ("cluster.read_secrets", None),
        Kind::Hello
        | Kind::Error
        | Kind::Ping
        | Kind::Pong
        | Kind::EpochCheck
        | Kind::EpochCheckReply
        | Kind::PurgeGossip
        | Kind::Members
        | Kind::MembersReply
        | Kind::Moves
        | Kind::MovesReply
        | Kind::LostItems
        | Kind::LostItemsReply
        | Kind::Tables
        | Kind::TablesReply
        | Kind::Created
        | Kind::State
        | Kind::StateReply
        | Kind::Status
        | Kind::StatusReply
        | Kind::View
        | Kind::ViewReply
        | Kind::Stats
        | Kind::StatsReply
        | Kind::Metadata
        | Kind::MetadataReply
        | Kind::Get
        | Kind::GetReply
        | Kind::Put
        | Kind::PutReply
        | Kind::Scan
        | Kind::ScanReply
        | Kind::Inspect
        | Kind::InspectReply
        | Kind::Range
        | Kind::RangeReply
        | Kind::Usage
        | Kind::Changes
        | Kind::ChangesReply
        | Kind::UsageReply
        | Kind::Findings
        | Kind::FindingsReply
        | Kind::Traces
        | Kind::TracesReply
        | Kind::HotKeys
        | Kind::HotKeysReply
        | Kind::TableList
        | Kind::TableListReply
        | Kind::Timings
        | Kind::Snapshot
        | Kind::SnapshotReply
        | Kind::Hold
        | Kind::HoldReply
        | Kind::QuotaUsage
        | Kind::QuotaUsageReply
        | Kind::Update
        | Kind::UpdateReply
        | Kind::Read
        | Kind::ReadReply
        | Kind::Merge
        | Kind::MergeReply
        | Kind::Hint
        | Kind::HintReply
        | Kind::Witness
        | Kind::WitnessReply
        | Kind::Probe
        | Kind::RangeDigest
        | Kind::RangeDigestReply
        | Kind::Compare
        | Kind::CompareReply
        | Kind::Diff
        | Kind::DiffReply
        | Kind::Offer
        | Kind::PreRead
        | Kind::PreReadReply
        | Kind::ReplicaConfig
        | Kind::ReplicaConfigReply
        | Kind::Page
        | Kind::PageReply
        | Kind::Peek
        | Kind::Prepare
        | Kind::Accept
        | Kind::Wait
        | Kind::Guess
        | Kind::EmptyPartitions
        | Kind::EmptyPartitionsReply
        | Kind::Vote
        | Kind::CompactReply
        | Kind::Reach
        | Kind::ReachReply
        | Kind::BulkRepair
        | Kind::Details
        | Kind::DetailsReply
        | Kind::Activity
        | Kind::ActivityReply
        | Kind::Rejoin
        | Kind::RejoinReply => return None,
    };
    Some(described.unwrap_or_else(|| vec![Action::new(name, "-")]))
}

fn writes_to(frame: &Frame, table: &str) -> bool {
    // Puts and updates start with an address, as reads do.
    let access = TableOperation::Read.required_access(&frame.body);
    matches!(access, Some((Resource::Table(name), _)) if name == table.as_bytes())
}

/// Describes a write to a bucket's record. A restore runs the object store itself, and sends only item requests.
fn bucket_actions(frame: &Frame) -> Option<Vec<Action>> {
    let request = UpdateRequest::decode(frame.body.clone()).ok()?;
    let name = match request.change {
        // A delete first marks the record with an expiry.
        Change::Put { expires_at, .. } if expires_at.time().is_some() => "bucket.delete.start",
        Change::Put { .. } | Change::Add { .. } => "bucket.create",
        Change::Delete => "bucket.delete",
        Change::Resolve => return Some(Vec::new()),
    };
    Some(vec![Action::new(name, String::from_utf8_lossy(request.address.key()))])
}

/// Describes a write to a bucket's configuration.
fn config_actions(frame: &Frame, verdict: Verdict) -> Option<Vec<Action>> {
    let request = UpdateRequest::decode(frame.body.clone()).ok()?;
    let config = match request.change {
        Change::Resolve => return Some(Vec::new()),
        Change::Put { value, .. } if verdict == Verdict::Permitted => {
            BucketConfig::decode(&value).ok().map(|decoded| decoded.1)
        }
        Change::Put { .. } | Change::Add { .. } => None,
        Change::Delete => Some(BucketConfig::default()),
    };
    let summary = config.map_or_default(|config| format!(" {config}"));
    Some(vec![Action::new("bucket.configure", format!("{}{summary}", String::from_utf8_lossy(request.address.sort())))])
}

/// Describes a write to the catalog of the DynamoDB API, in which the key of an item is the name of its table.
fn catalog_actions(frame: &Frame) -> Option<Vec<Action>> {
    let request = UpdateRequest::decode(frame.body.clone()).ok()?;
    let action = || Action::new(CATALOG_WRITE, String::from_utf8_lossy(request.address.key()));
    Some(if matches!(request.change, Change::Resolve) { Vec::new() } else { vec![action()] })
}

/// Returns a channel that records the outcome in a shard's reply to an `Update`, and passes the reply on to `sender`.
pub(crate) fn update_recorder(pending: PendingActions, sender: &FrameSender) -> oneshot::Sender<Frame> {
    map_reply(sender, move |reply| {
        if reply.kind() == Some(Kind::UpdateReply) {
            match UpdateReply::decode(reply.body.clone()) {
                Ok(UpdateReply::Decided(decision)) if decision.outcome.is_applied() => {
                    pending.finish(AuditOutcome::Ok, None);
                }
                Ok(_) => pending.discard(),
                Err(_) => pending.finish(AuditOutcome::Unknown, None),
            }
        } else if let Ok(failure) = decode_control(&reply.body, "error") {
            pending.fail(&failure);
        }
        reply.to_bytes()
    })
}
