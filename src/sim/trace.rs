//! The whole story of a run, for whoever has to find out why a seed fails: `quorate sim --seed N --trace`.
//!
//! Each line names its nodes, and its partition and item where it has one, so that grep cuts out what matters. An
//! answer has the number of its question.

use quorate_protocol::replica::{ItemKey, KeyKind, Mutation, PartitionClock};
use quorate_protocol::ring::{Crew, Holding};
use quorate_protocol::version::{Siblings, Version};
use quorate_protocol::wire::{
    ConfirmReply, Failure, Frame, Kind, MergeReply, MergeRequest, ReadRequest, decode_control,
};

/// What a node writes, unless it only follows from other writes.
pub(crate) fn of_write(Mutation { partition, key, value }: &Mutation) -> Option<String> {
    let record = value.clone().unwrap_or_default();
    let copy = || Siblings::decode(&record).map_or_else(|_| "nothing".to_owned(), |item| of_item(&item));
    let what = match *key.first()? {
        kind if kind == KeyKind::Item as u8 => format!("{:?} {}", ItemKey::from_bytes(key.clone())?.parts()?.1, copy()),
        kind if kind == KeyKind::Hint as u8 => {
            let (home, _, item) = ItemKey::from_hint_bytes(key.clone())?.hint_parts()?;
            format!("{:?} {} for n{}", item.parts()?.1, copy(), home.as_u128())
        }
        kind if kind == KeyKind::Holding as u8 => {
            let crew = |crew: &Crew| {
                let owners: Vec<u128> = crew.owners().iter().map(|owner| owner.as_u128()).collect();
                format!(" {owners:?} of {}", crew.layout())
            };
            format!("owners{}", Holding::from_record(&record).ok()?.live().map(crew).collect::<String>())
        }
        kind if kind == KeyKind::Clock as u8 => format!("{:?}", PartitionClock::from_record(&record).ok()?.0),
        _ => return None,
    };
    Some(format!("{partition} {what}"))
}

/// What a frame says, in short.
pub(crate) fn of_frame(frame: &Frame) -> String {
    let Some(kind) = frame.kind() else { return "garbage".to_owned() };
    let body = frame.body.clone();
    let what = match kind {
        Kind::Merge => MergeRequest::decode(body).ok().and_then(|MergeRequest { address, record }| {
            Some(format!("{address:?} {}", of_item(&Siblings::decode(&record).ok()?)))
        }),
        Kind::MergeReply => MergeReply::decode(body).ok().map(|reply| format!("{:?}", reply.refused)),
        Kind::Read => ReadRequest::decode(body).ok().map(|read| format!("{:?}", read.address)),
        Kind::ConfirmReply => ConfirmReply::decode(body).ok().map(|reply| format!("{reply:?}")),
        Kind::Error => decode_control::<Failure>(&body, "error").ok().map(|failure| failure.message),
        _ => None,
    };
    format!("#{:x} {kind:?} {}", frame.header.correlation, what.unwrap_or_default())
}

fn of_item(item: &Siblings) -> String {
    let of = |version: &Version| {
        format!("{} {} of {}, ", if version.tombstone { "delete" } else { "value" }, version.dot, version.write_id)
    };
    format!("{}past {:?}", item.versions().iter().map(of).collect::<String>(), item.vector())
}
