//! The shell of `protocol::lives`: its records on the disk, its questions on the control links, its verdict for the
//! shards and for the log.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_protocol::epoch::{Doubt, Found, Lives, LivesOutput, Record, Records, Verification};
use quorate_protocol::types::{Instant, NodeId};
use quorate_protocol::wire::{Frame, Header, Kind, Vouch, encode_control};
use quorate_storage::{Boot, MetaError, Store};
use quorate_transport::Class;

use crate::error::NodeError;
use crate::state::NodeShared;

/// The name of a record.
pub(crate) const fn name_of(record: Record) -> &'static str {
    match record {
        Record::Verification => "verification",
        Record::Line => "lives",
        Record::Members => "members-lives",
    }
}

/// Finds out what the directory is, and notes what follows from it before anything is acknowledged.
pub(crate) fn begin(
    (store, boot): (&mut Store, Boot),
    (now, process): (Instant, u64),
    accept_loss: bool,
) -> Result<Lives, NodeError> {
    let meta = store.meta();
    let record = |record| meta.record(name_of(record));
    let records = Records {
        verification: record(Record::Verification)?,
        line: record(Record::Line)?,
        members: record(Record::Members)?,
    };
    let Boot { clean, same_kernel_boot, unsynced, moved, durability_before: durability, .. } = boot;
    let found = Found { process, clean, same_kernel_boot, unsynced, moved, durability, accept_loss };
    let bad = |error: quorate_protocol::wire::WireError| NodeError::Creation(error.to_string());
    let mut lives = Lives::begin(now, &found, &records).map_err(bad)?;
    let before = Verification::from_record(records.verification.as_deref());
    match (before, lives.verification()) {
        (_, Verification::Verified) => {
            tracing::warn!("--accept-loss: acknowledged writes may be missing here, and its answers count again");
        }
        (Verification::Lost, Verification::Lost) => tracing::error!(
            "this node may have lost acknowledged writes: its answers add data but do not count toward R until it was \
             compared with all other owners; start it once with --accept-loss to take the loss into account"
        ),
        (_, _) => {}
    }
    for output in lives.drain() {
        match output {
            LivesOutput::Keep(record, bytes) => meta.put_record(name_of(record), &bytes)?,
            // It has no links yet.
            LivesOutput::Ask(..) => {}
            LivesOutput::Stand(verification, doubt) => tell(verification, doubt.as_ref()),
        }
    }
    store.settle_boot()?;
    Ok(lives)
}

/// Does what the machine says, in its order. Records are fsynced on another thread: this one answers the members'
/// probes, and a slow disk would have them call the node unreachable.
pub(crate) async fn carry_out(lives: &mut Lives, store: &Store, shared: &NodeShared) -> Result<(), MetaError> {
    let mut kept = Vec::new();
    for output in lives.drain() {
        match output {
            LivesOutput::Keep(record, bytes) => kept.push((name_of(record), bytes)),
            LivesOutput::Ask(node, vouch) => {
                keep(store, std::mem::take(&mut kept)).await?;
                ask(shared, node, &vouch);
            }
            LivesOutput::Stand(verification, doubt) => {
                keep(store, std::mem::take(&mut kept)).await?;
                tell(verification, doubt.as_ref());
                shared.set_verification(verification);
            }
        }
    }
    keep(store, kept).await?;
    shared.life_renewals.store(lives.renewals(), Ordering::Relaxed);
    Ok(())
}

pub(crate) async fn keep(store: &Store, records: Vec<(&'static str, Bytes)>) -> Result<(), MetaError> {
    if records.is_empty() {
        return Ok(());
    }
    let keeper = store.keeper();
    let kept = tokio::task::spawn_blocking(|| keeper.put_records(records)).await;
    kept.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()))
}

fn tell(verification: Verification, doubt: Option<&Doubt>) {
    match (verification, doubt) {
        (_, Some(doubt)) => {
            tracing::error!("{doubt}: until its copies are restored its answers do not count toward R");
        }
        (Verification::Verified, None) => tracing::info!("this node's answers count toward R"),
        (_, None) => {}
    }
}

/// Asks a member what it remembers of this node's disk. It is asked again when it does not answer.
fn ask(shared: &NodeShared, node: NodeId, vouch: &Vouch) {
    let layout = shared.view().map(|view| view.layout.id()).unwrap_or_default();
    let frame = Frame::new(Header::new(Kind::Vouch, 1, 5_000, layout), encode_control(vouch)).to_bytes();
    let link = shared.links().get(&node).cloned();
    if let Some(Err(error)) = link.map(|link| link.send(Class::Normal, frame)) {
        tracing::debug!(member = %node, %error, "not asked what it remembers of this disk");
    }
}
