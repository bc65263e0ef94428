//! One request's decision, as a value (Dynamo 4.5; the shape is that of `riak_kv`'s get and put cores).
//!
//! A decision is told one replica's answer at a time (`add_result`), says whether it knows enough (`enough`), then
//! what to tell the client (`response`) and what is left to do (`final_action`). It has no timer, no socket and no
//! storage; the shard around it waits and sends. Replicas are *slots*: positions in the partition's list of owners.
//!
//! ```text
//!   Get  Wait --R answers, equal--> Reply        Put  Wait --W copies--> Reply
//!        Wait --R answers, differ-> Store, then Reply  Wait --too many unknown--> Fail
//!        Wait --too many unknown--> Fail
//! ```

mod get;
mod put;
mod quorums;

pub use get::{GetFinalAction, GetResponse, ReadQuorum, ReplicaRead};
pub use put::{AckedCopy, CopyHolder, PutResponse, ReplicaAck, WriteQuorum};
pub use quorums::{JointQuorum, QuorumStatus, SLOTS_MAX, Slot, SlotSet};

#[cfg(test)]
mod tests;
