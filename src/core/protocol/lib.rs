//! The deterministic core of Quorate: data types, wire formats and protocol state machines.
//!
//! Nothing in this crate reads a clock, opens a socket or a file, starts a thread or requests entropy. Time is an
//! argument, randomness comes from a seed, and every effect is returned as data for the caller to execute. The server
//! and the simulator can therefore run the same code.
//!
//! The `quorate-shard` crate contains the replication state machines. They build on [`version`], [`ring`] and [`wire`],
//! and everything builds on [`types`].
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | [`types`] | Addresses, IDs, times, quorums and their limits |
//! | [`version`] | Dots, version vectors, siblings and contexts (Dynamo 4.4) |
//! | [`register`] | Ballots, conditions and receipts of linearizable items (`CASPaxos`) |
//! | [`ring`] | Partitions, layouts, the roster, cluster metadata and ownership (Dynamo 4.2) |
//! | [`wire`] | Frames and the encoding of messages |
//! | [`access`] | Principals, grants and credentials, and the access that a request needs |
//! | [`formats`] | Format levels, and the rules for enabling one |
//! | [`settings`] | The cluster settings: default quorums and limits |
//! | [`view`] | An immutable snapshot of roster, layout, keys and defaults |
//! | [`latency`] | Ranking of peers by latency, and the timing and budget of hedges |
//! | [`replica`] | One node's copy of a partition, and the storage interface |
//! | [`merkle`] | The Merkle tree of a partition (Dynamo 4.7) |
//! | [`membership`] | Failure detection by SWIM with Lifeguard, and clock skew detection |
//! | [`epoch`] | Detection of data directories that were rolled back, cloned or replaced |
//! | [`purge`] | Purge epochs, and the horizon below which tombstones are removed |
//! | [`control`] | The decisions of a node as a whole: joining, healing, discarding its data and leaving |
//! | [`timeline`] | The steps of a request, and the attribution of its time to them |
//! | `macros` | The conversions of newtypes, and enums with named variants |
//! | `test_util` | Sample values for tests (feature `test-util`) |

#[macro_use]
mod macros;

pub mod access;
pub mod control;
pub mod epoch;
pub mod formats;
pub mod latency;
pub mod membership;
pub mod merkle;
pub mod purge;
pub mod register;
pub mod replica;
pub mod ring;
pub mod settings;
pub mod timeline;
pub mod types;
pub mod version;
pub mod view;
pub mod wire;

#[cfg(any(test, feature = "test-util"))]
mod test_util;

/// Whether this build contains injected bugs. The feature of the same name in `quorate-shard` implies it.
pub const FAULT_INJECTION: bool = cfg!(feature = "fault-injection");
