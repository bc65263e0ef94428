//! The HTTP door: the cluster for whoever has `curl` and no Quorate client.
//!
//! ```text
//!   PUT | GET | HEAD | DELETE  /v1/kv/{table}/{key}[/{sort}]    an item; the three parts are percent-encoded bytes
//!   GET | HEAD                 /v1/range/{table}/{key}         the items of one key, by their sort keys
//!   GET | HEAD                 /v1/keys/{table}                the keys of a table, in the order of their hashes
//!   PUT | PATCH | GET | HEAD   /v1/record/{table}/{key}[/{sort}]  an item with attributes, each changed by itself
//!   GET | HEAD | DELETE        /v1/row/{table}/{key}[/{family}]   a key's cells, by family and column
//!   PUT | GET | HEAD | DELETE  /v1/cell/{table}/{key}/{family}/{column}   one column, with its versions
//!   POST | GET | HEAD          /v1/values/{table}/{key}                   the many values of a key
//!   POST                       /v1/batch                       up to 100 reads and writes, each with its own answer
//!   GET | HEAD                 /v1/cluster/status               this node, its cluster, who has how many partitions
//!   GET | HEAD                 /v1/openapi.json                 all of this, for programs
//!   GET | HEAD                 /healthz  /readyz  /metrics      alive, able to serve, numbers
//! ```
//!
//! The door knows neither shards nor storage. It turns a request into the very message that a QUIC client would send,
//! hands it to a [`Backend`], and turns the answer into HTTP:
//!
//! ```text
//!   socket -> connection -> router -> guard (Host, Origin, token) -> path, parameters, body -> item -> Door::ask
//!                                                                                 reply or refusal <-
//! ```
//!
//! It is one end of the end-to-end checksum (design, rule 5): it makes the checksum before a value leaves for the
//! shards, and verifies every version before a byte of it is shown.
//!
//! Who may come in (design, section 8). The Host must be a configured name, or a web page could rebind its own name to
//! this address. A request that a browser sends for another site's page is refused. Data is closed unless it is opened
//! in one of four ways ([`DataAccess`]). Nothing here changes the cluster itself.
//!
//! Invariants: every queue, buffer and wait has a named bound; no input panics; a failed write's answer carries its
//! write id, so that it can be retried as the same write.
//!
//! A connection behind TLS ends with its client's certificate, and when the door's own credentials are renewed.
//!
//! *Caveats.* A value is read whole before it is sent on, and shown whole: 8 MiB is the most that a node can be
//! configured for.

mod auth;
mod bare;
mod body;
mod config;
mod error;
mod identity;
mod item_store;
mod limits;
mod listener;
mod log_limit;
pub mod openapi;
mod parameter_names;
mod parameters;
mod path;
mod reply;
mod response;
mod router;
mod routes;
mod state;
mod stats;
mod system;
mod token;

pub use bare::s3_error;
pub use config::{DataAccess, HttpTimeouts, ListenerConfig, TlsSource, tls_config};
pub use identity::ClientIdentity;
pub use limits::{CONNECTIONS_MAX, HEADER_BYTES_MAX, LISTENERS_MAX};
pub use listener::bind_error::BindError;
pub use listener::memory_budget::{HttpMemoryBudget, MemoryCharge, REPLY_BYTES_TOTAL_MAX, VALUE_BYTES_TOTAL_MAX};
pub use listener::unix_socket::SOCKET_MODE;
pub use listener::{Listeners, bind};
pub use routes::status::NodeCondition;
pub use state::Backend;
pub use stats::{HttpCounters, HttpStats, RouteStats};
pub use token::TokenError;

#[cfg(test)]
mod tests;
