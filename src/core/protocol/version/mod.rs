//! Item versions and causality tracking with dotted version vector sets (Dynamo 4.4).
//!
//! An item is a set of concurrent versions, each identified by a [`Dot`], and a [`VersionVector`] of the writes that
//! they replaced. Two clients that read the same state and then write create two siblings. A client that reads both and
//! then writes replaces them:
//!
//! ```text
//!   read {}            A: put "x"      -> vector {}            versions a1 "x"
//!   read {}            B: put "y"      -> vector {}            versions a1 "x", b1 "y"
//!   read {a:1, b:1}    A: put "z"      -> vector {a:1, b:1}    versions a2 "z"
//! ```
//!
//! The join is commutative, associative and idempotent, except that it also drops the extra versions of a write that
//! was executed twice (see [`Receipts`]). Replicas still converge, because a dropped dot enters the vector.
//!
//! A missing record does not imply a delete. A delete is a version without a value, a *tombstone*, which is ordinary
//! data until the purge horizon has passed it ([`Siblings::purge`], `crate::purge`).
//!
//! Only the expiry of a version can change ([`Siblings::touch`]), so a known dot does not imply a known version.
//!
//! A table may change from siblings to last-writer-wins and back. Each version keeps the policy under which it was
//! written ([`Version::policy`]), so a join does not depend on the table's current setting.

mod causal_context;
mod context_token;
mod dot;
mod fingerprint;
#[cfg(feature = "fault-injection")]
mod join_bug;
mod key_rotation;
mod purge;
mod receipts;
mod record;
mod register;
mod siblings;
mod single_value;
mod vector;

pub use causal_context::CausalContext;
pub use context_token::{ContextError, TokenKey, TokenKeys, TokenSigner};
pub use dot::Dot;
pub use fingerprint::RequestFingerprint;
#[cfg(feature = "fault-injection")]
pub use join_bug::JoinBug;
pub use key_rotation::KeyRotation;
pub use purge::DueTimes;
pub use receipts::{EvictedReceipts, Receipt, Receipts};
pub(crate) use record::{FORMAT, verify_header};
pub use record::{ItemHeader, RecordError, has_no_live_value};
pub use register::{RegisterHeader, Tombstone};
pub use siblings::{Siblings, Version, VisibleItem, checksum};
pub use single_value::SingleValue;
pub use vector::{VectorEntry, VersionVector};

pub use crate::types::ConflictPolicy;

#[cfg(test)]
mod tests;
