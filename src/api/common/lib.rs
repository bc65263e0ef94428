//! The parts that all front ends share. A front end is a crate that serves one API over HTTP.
//!
//! ```text
//!   Listener --> Router (a front end) --> data model --> NodeItemStore --> ShardClient --> Backend (the node)
//! ```
//!
//! A front end reaches the node only through [`Backend`], so its handlers can be tested without shards or storage. It
//! owns its error format, caches and background tasks. [`Backend`] and [`Router`] are trait objects, so the connection
//! code is compiled once here, and the handlers once in their own crate.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `backend` | The interfaces to the node, one for each job |
//! | `request_queue` | The wait and the refusal of requests for linearizable data on an overloaded node |
//! | `shard_client` | Requests to the node's shards, with their checks and retries |
//! | `item_store` | The `ItemStore` on which the data models run inside a node |
//! | `listener`, `limits` | Sockets, TLS, connections, worker threads, and their memory budgets, limits and timeouts |
//! | [`body`] | Reading of request bodies within size and time limits |
//! | `header_case` | The spelling of header names in responses |
//! | `task` | Spawning of tasks behind a trait object, and their supervision |
//! | `poll_counter` | The progress of a thread, for the health check |
//! | `identity` | The client identity, to which quotas apply |
//! | [`sigv4`] | Verification of AWS Signature Version 4 |
//! | [`access`] | Sessions and their policies, and the decision about a signed request |
//! | `client_certificates` | The client certificates that are in use |
//! | `storage_meter` | The usage of a table or bucket that has a storage quota |
//! | [`audit`] | Administrative actions in progress |
//! | [`request_record`] | The record of each request, for logs, traces and metrics |
//! | `stats`, `log_limit` | Per-route stats, and rate-limited log lines |
//! | [`system`] | Operating system entropy |
//! | `fake_node` | An in-memory node for tests, with the feature `test-util` |

pub mod access;
pub mod audit;
mod backend;
pub mod body;
mod client_certificates;
#[cfg(any(test, feature = "test-util"))]
pub mod fake_node;
mod header_case;
mod identity;
mod item_store;
mod limits;
mod listener;
mod log_limit;
mod poll_counter;
mod request_queue;
pub mod request_record;
mod shard_client;
pub mod sigv4;
mod stats;
mod storage_meter;
pub mod system;
mod task;

pub use backend::{
    AuditSink, Authenticator, Authorizer, Backend, ClusterView, JobHost, ListenerResources, NodeClock, PendingReply,
    QuotaMeters, RequestSink, RequestSubmitter, ShardReply, ShardRequest,
};
pub use client_certificates::{ClientCertificates, ClientHandshake};
pub use header_case::use_standard_header_case;
pub use identity::{ClientIdentity, HttpPeer};
pub use item_store::{NodeItemStore, StoreAccounting};
pub use limits::{CONNECTIONS_MAX, HEADER_BYTES_MAX, HttpTimeouts};
pub use listener::bind_error::BindError;
pub use listener::body_budget::BodyBudget;
pub use listener::connection::{LINGER, Listener};
pub use listener::memory_budget::{HttpMemoryBudget, NodeMemory};
pub use listener::tls::{CertificateStatus, tls_source};
pub use listener::workers::{Worker, WorkerThreads, Workers};
pub use listener::{BoundSocket, ListenerOptions, Router, Service, TlsSource};
pub use log_limit::RateLimitedLog;
pub use poll_counter::PollCounter;
pub use quorate_config::memory_plan::BufferKind;
pub use quorate_transport::memory_budget::{MemoryCharge, Priority};
pub use request_queue::RequestQueue;
pub use shard_client::{RetryPolicy, ShardClient};
pub use stats::{HttpCounters, HttpStats, RouteStats};
pub use storage_meter::{StorageMeter, StorageReservation};
pub use task::{LostTask, spawn, spawn_permanent, spawn_restarting, spawn_transient};
