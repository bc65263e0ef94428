//! Quorum state machines for a single get or put (Dynamo 4.5), modeled on the get and put cores of `riak_kv`.
//!
//! The caller feeds in one replica's reply at a time (`add_result`) and checks the quorum (`status`). It then obtains
//! the client's response (`response`) and any follow-up work. Timers, networking and storage belong to the caller.
//! Replicas are identified by *slots*: positions in the partition's list of owners.
//!
//! ```text
//!   Get  Wait --R replies, equal---> Reply               Put  Wait --W acks------------> Reply
//!        Wait --R replies, differ--> Store, then Reply        Wait --too many unknown--> Fail
//!        Wait --too many unknown---> Fail
//! ```

mod get;
mod put;
mod quorums;

pub(crate) use get::{GetResponse, ReadQuorum, ReplicaRead};
pub(crate) use put::{AckedCopy, CopyHolder, PutResponse, ReplicaAck, WriteQuorum};
pub(crate) use quorums::{JointQuorum, QuorumStatus, SLOTS_MAX, SetQuorum, Slot, SlotSet};

#[cfg(test)]
mod tests;
