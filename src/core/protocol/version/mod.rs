//! Item versions and causality tracking with dotted version vector sets (Dynamo 4.4).
//!
//! Start with `siblings.rs`, which has [`Version`], the rule of dominance, the merge and the write. Its refinements are
//! retries ([`WriteOrigin`], [`Receipts`]), expiry ([`Lifetime`]) and last-writer-wins ([`ConflictFlags`]).
//!
//! The join is commutative, associative and idempotent, except that it also drops the extra versions of a write that
//! was executed twice (see [`Receipts`]). Replicas still converge, because a dropped dot enters the vector.
//!
//! A missing record does not imply a delete. A delete is a version without a value, a *tombstone*, which is ordinary
//! data until the purge horizon has passed it ([`Siblings::purge`], `crate::purge`).

mod causal_context;
mod conflict_flags;
mod context_token;
mod dot;
#[cfg(feature = "fault-injection")]
mod join_bug;
mod key_rotation;
mod lifetime;
mod origin;
mod purge;
mod receipts;
mod record;
mod register;
mod siblings;
mod single_value;
mod vector;
mod visible_item;

pub use causal_context::{CausalContext, ContextTimes};
pub use conflict_flags::ConflictFlags;
pub use context_token::{ContextError, TokenKey, TokenKeys, TokenSigner};
pub use dot::Dot;
#[cfg(feature = "fault-injection")]
pub use join_bug::JoinBug;
pub use key_rotation::KeyRotation;
pub use lifetime::{LastTouch, Lifetime};
pub use origin::{OriginKind, RequestFingerprint, WriteOrigin, checksum};
pub use purge::DueTimes;
pub use receipts::{EvictedReceipts, Receipt, Receipts};
pub use record::{Dots, ItemHeader, RecordError, has_no_live_value};
pub(crate) use record::{FORMAT, verify_header, without_values};
pub use register::{RegisterHeader, Tombstone, TombstoneSummary};
pub use siblings::{Siblings, Version};
pub use single_value::SingleValue;
pub use vector::{VectorEntry, VersionVector};
pub use visible_item::VisibleItem;

pub use crate::types::ConflictPolicy;

#[cfg(test)]
mod tests;
