//! Formats the frames and writes that `quorate-sim --seed N --trace` prints for a failing seed.
//!
//! Each line names its nodes and, if it has them, its partition and item, so that the trace can be filtered with grep.
//! A reply has the correlation ID of its request.

use quorate_protocol::replica::{ItemKey, KeyKind, Mutation};
use quorate_protocol::ring::{ReplicaConfig, ReplicaSet};
use quorate_protocol::types::Strictness;
use quorate_protocol::version::Siblings;
use quorate_protocol::wire::{
    Failure, Frame, Kind, MergeRequest, OfferRequest, PrepareRequest, ReadRequest, Vote, decode_control,
};

use crate::workload::sessions::OperationKind;

/// Describes a disk write for the simulation log. Covers writes of items, hints and a partition's replica sets, and
/// returns `None` for derived data.
pub(crate) fn format_write(Mutation { partition, key, value }: &Mutation) -> Option<String> {
    let record = value.clone().unwrap_or_default();
    let copy = || Siblings::decode(&record).map_or_else(|_| "nothing".to_owned(), |item| format_item(&item));
    let description = match *key.first()? {
        kind if kind == KeyKind::Item as u8 => format!("{:?} {}", ItemKey::from_bytes(key.clone())?.parts()?.1, copy()),
        kind if kind == KeyKind::Hint as u8 => {
            let (hint, item) = ItemKey::from_hint_bytes(key.clone())?.hint_parts()?;
            format!("{:?} {} for n{} of epoch {}", item.parts()?.1, copy(), hint.target.as_u128(), hint.epoch)
        }
        kind if kind == KeyKind::ReplicaConfig as u8 => {
            let format_replica_set = |replica_set: &ReplicaSet| {
                let owners: Vec<u128> = replica_set.owners().iter().map(|owner| owner.as_u128()).collect();
                format!(" {owners:?} of {}", replica_set.layout())
            };
            format!(
                "owners{}",
                ReplicaConfig::from_record(&record).ok()?.replica_sets().map(format_replica_set).collect::<String>()
            )
        }
        _ => return None,
    };
    Some(format!("{partition} {description}"))
}

/// Describes an attempt of a client's operation, if that is a write.
pub(crate) fn format_attempt(
    id: u64,
    attempt: u32,
    node: u16,
    strictness: Strictness,
    operation: &OperationKind,
) -> Option<String> {
    let OperationKind::Put { mode, write_id, .. } = operation else { return None };
    Some(format!("operation {id} sends attempt {attempt} to n{}: {strictness:?} {mode:?} {write_id}", node + 1))
}

/// Returns a one-line summary of a frame.
pub(crate) fn format_frame(frame: &Frame) -> String {
    let Some(kind) = frame.kind() else { return "garbage".to_owned() };
    let body = frame.body.clone();
    let description = match kind {
        Kind::Merge | Kind::Accept => MergeRequest::decode(body).ok().and_then(|MergeRequest { address, record }| {
            Some(format!("{address:?} {}", format_item(&Siblings::decode(&record).ok()?)))
        }),
        Kind::Offer => OfferRequest::decode(body).ok().and_then(|OfferRequest { address, record, .. }| {
            Some(format!("{address:?} {}", format_item(&Siblings::decode(&record).ok()?)))
        }),
        Kind::Prepare => {
            PrepareRequest::decode(body).ok().map(|request| format!("{:?} {:?}", request.address, request.ballot))
        }
        Kind::Vote => Vote::decode(body).ok().map(|vote| format!("granted: {}", vote.granted)),
        Kind::Read => ReadRequest::decode(body).ok().map(|read| format!("{:?}", read.address)),
        Kind::Error => decode_control::<Failure>(&body, "error").ok().map(|failure| failure.message),
        _ => None,
    };
    format!("#{:x} {kind:?} {}", frame.header.correlation, description.unwrap_or_default())
}

pub(crate) fn format_item(item: &Siblings) -> String {
    let versions = item.versions().iter().map(|version| {
        let kind = if version.tombstone { "delete" } else { "value" };
        let expiry = version.lifetime.expires_at.time().map_or_default(|end| format!(" until {}", end.as_millis()));
        let touches = match version.lifetime.is_touched() {
            true => format!(" (touch {})", version.lifetime.touched_at.to_bits()),
            false => String::new(),
        };
        format!("{kind} {} of {} at {}{expiry}{touches}", version.dot, version.origin.write_id, version.hlc.to_bits())
    });
    if item.register().is_some() {
        let ballots =
            format!("ballot {:x}, promised {:x}", item.proposal_id().ballot.to_bits(), item.promised().to_bits());
        return versions.chain([ballots]).collect::<Vec<_>>().join(", ");
    }
    let receipts = item.receipts().entries().iter().map(|receipt| match receipt.covered_at {
        Some(time) => format!("receipt {} closed at {}", receipt.dot, time.to_bits()),
        None => format!("receipt {}", receipt.dot),
    });
    versions.chain(receipts).chain([format!("version vector {:?}", item.vector())]).collect::<Vec<_>>().join(", ")
}
