//! A shard's part in purging. `quorate_protocol::purge` describes the protocol, and its tracker runs once per node.
//!
//! - [`EpochConfirmation`] detects when the shard has done everything that the node's report for an epoch promises.
//! - [`Purger`] removes tombstones once the horizon has passed them, and the bytes of values once they have expired.
//!
//! The other rules are enforced on the data path: the minimum timestamp in `requests::write`, the age of hints in
//! `requests::operation`, and the frame fence in `dispatch`.

mod confirmation;
mod purger;

pub(crate) use confirmation::EpochConfirmation;
pub(crate) use purger::Purger;
