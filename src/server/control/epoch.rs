//! The I/O driver of [`EpochTracker`], which detects a data directory that may have lost writes. It persists the
//! tracker's records, sends its epoch checks, and passes the result to the shards and the log.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_protocol::epoch::{
    DiskStatus, EpochOutput, EpochRecordKind, EpochRecords, EpochTracker, UnverifiedReason, Verification,
};
use quorate_protocol::types::Instant;
use quorate_protocol::wire::{Kind, encode_control};
use quorate_storage::{BootInfo, MetaError, Store};

use crate::cluster::context::ControlContext;
use crate::error::NodeError;

/// Returns the storage key for one part of the disk rollback detector's persistent state. The keys are part of the disk
/// format.
pub(crate) const fn record_name(record: EpochRecordKind) -> &'static str {
    match record {
        EpochRecordKind::Verification => "verification",
        EpochRecordKind::History => "disk-epochs",
        EpochRecordKind::Members => "peer-disk-epochs",
        EpochRecordKind::MemberHistories => "peer-disk-histories",
    }
}

/// Loads the disk rollback detector's state, determines whether the data directory may have lost writes, and persists
/// the result. Must run before the node acknowledges any write.
pub(crate) fn open(
    (store, boot): (&Store, BootInfo),
    (now, process): (Instant, u64),
    accept_loss: bool,
) -> Result<EpochTracker, NodeError> {
    let meta = store.meta();
    let record = |record| meta.record(record_name(record));
    let records = EpochRecords {
        verification: record(EpochRecordKind::Verification)?,
        history: record(EpochRecordKind::History)?,
        members: record(EpochRecordKind::Members)?,
        member_histories: record(EpochRecordKind::MemberHistories)?,
    };
    let BootInfo { clean, same_kernel_boot, unsynced, moved, previous_durability: durability, .. } = boot;
    let status = DiskStatus {
        process,
        clean_shutdown: clean,
        same_kernel_boot,
        fsync_failed: unsynced,
        moved,
        durability,
        accept_loss,
    };
    let invalid = |error: quorate_protocol::wire::WireError| NodeError::InvalidMetadata(error.to_string());
    let mut epochs = EpochTracker::new(now, &status, &records).map_err(invalid)?;
    let before = Verification::from_record(records.verification.as_deref());
    match (before, epochs.verification()) {
        (_, Verification::Verified) => {
            tracing::warn!(
                "--accept-loss: this node counts toward read quorums again, although acknowledged writes may be \
                 missing"
            );
        }
        (Verification::Lost | Verification::Unsynced, _) => tracing::error!(
            "this node may have lost acknowledged writes; it does not count toward read quorums until anti-entropy \
             has compared it with all other owners; keep it running, and see \
             src/docs/operate/runbook.md#unverified-node"
        ),
        (_, _) => {}
    }
    for output in epochs.drain() {
        match output {
            EpochOutput::Persist(record, bytes) => meta.put_record(record_name(record), &bytes)?,
            // There are no control links yet.
            EpochOutput::SendCheck(..) => {}
            EpochOutput::SetVerification(verification, reason) => log_verification(verification, reason.as_ref()),
        }
    }
    Ok(epochs)
}

/// Executes the actions that the disk rollback detector requested, in order. The rollback detector's state is fsynced
/// on a blocking thread, so that a slow disk cannot delay replies to liveness probes.
pub(crate) async fn handle_outputs(
    epochs: &mut EpochTracker,
    store: &Store,
    cx: &ControlContext,
) -> Result<(), MetaError> {
    let mut pending = Vec::new();
    for output in epochs.drain() {
        match output {
            EpochOutput::Persist(record, bytes) => pending.push((record_name(record), bytes)),
            EpochOutput::SendCheck(node, check) => {
                persist_records(store, std::mem::take(&mut pending)).await?;
                // The tracker resends an unanswered check.
                cx.peers.send_request(node, (Kind::EpochCheck, 1), encode_control(&check));
            }
            EpochOutput::SetVerification(verification, reason) => {
                persist_records(store, std::mem::take(&mut pending)).await?;
                log_verification(verification, reason.as_ref());
                super::publish::set_verification(cx, verification);
            }
        }
    }
    persist_records(store, pending).await?;
    cx.cluster.disk_epoch_updates.store(epochs.renewals(), Ordering::Relaxed);
    Ok(())
}

pub(crate) async fn persist_records(store: &Store, records: Vec<(&'static str, Bytes)>) -> Result<(), MetaError> {
    if records.is_empty() {
        return Ok(());
    }
    let writer = store.meta_writer();
    let result = tokio::task::spawn_blocking(|| writer.put_records(records)).await;
    result.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()))
}

fn log_verification(verification: Verification, reason: Option<&UnverifiedReason>) {
    match (verification, reason) {
        (_, Some(reason)) => {
            tracing::error!(
                "{reason}; this node does not count toward read quorums until anti-entropy has repaired it"
            );
        }
        (Verification::Verified, None) => tracing::info!("this node is verified and counts toward read quorums"),
        (_, None) => {}
    }
}
