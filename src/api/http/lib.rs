//! The HTTP API, for programs such as `curl` that do not use a Quorate client.
//!
//! ```text
//!   GET HEAD PUT DELETE  /v1/kv/{table}/{key}[/{sort}]             one item; the segments are percent-encoded bytes
//!   POST                 /v1/kv/{table}/{key}[/{sort}]             an addition or a resolve in a .cas table
//!   PATCH                /v1/kv/{table}/{key}[/{sort}]             a touch, which changes only the expiry
//!   GET HEAD DELETE      /v1/range/{table}/{key}                   the items of one key, in sort key order
//!   GET HEAD             /v1/keys/{table}                          the keys of a table, in key or hash order
//!   GET HEAD             /v1/scan/{table}  /v1/rows/{table}        its items with their values, and its rows
//!   GET                  /v1/watch/{table}                         the changes of a table, as server-sent events
//!   GET HEAD PUT PATCH   /v1/record/{table}/{key}[/{sort}]         an item with individually updatable attributes
//!   GET HEAD DELETE      /v1/row/{table}/{key}[/{family}]          the cells of a key, by family and column
//!   GET HEAD PUT DELETE  /v1/cell/{table}/{key}/{family}/{column}  one column with its versions
//!   GET HEAD POST        /v1/values/{table}/{key}                  the set of values of a key
//!   POST                 /v1/batch                                 up to 100 reads and writes, each with its result
//!   GET HEAD             /v1/tables                                the tables with their settings and sizes
//!   GET HEAD PUT PATCH   /v1/tables/{table}                        the settings of a table; DELETE drops it
//!   GET HEAD             /v1/cluster/status                        this node, its cluster, and partitions per node
//!   GET HEAD             /v1/openapi.json                          the OpenAPI description of these routes
//!   GET HEAD             /healthz  /readyz  /metrics               liveness, readiness and Prometheus metrics
//!   GET HEAD             /console                                  the web console
//! ```
//!
//! This crate does not depend on shards or storage. It converts an HTTP request into the message that a QUIC client
//! would send, passes it to a [`quorate_frontend::ShardClient`], and converts the result into an HTTP response:
//!
//! ```text
//!   listener -> router -> origin -> access -> path, parameters, body -> routes -> ShardClient
//!                                                                         reply or error <-
//! ```
//!
//! # Access control
//!
//! - The `Host` header must be a configured name. This prevents DNS rebinding attacks.
//! - Cross-site requests from browsers are rejected.
//! - A request for data needs a bearer token or a client certificate whose principal has a grant on the table.
//! - Changes of a table's settings need `admin` on the table. No route changes members, grants or credentials.
//! - A TLS connection is closed when the client certificate expires and when the listener's credentials are renewed.
//!
//! # Invariants
//!
//! - The API is one end of I5 (checksums are end to end). It computes the checksum of a value before passing the value
//!   to a shard, and verifies every version before sending any of its bytes.
//! - Every queue, buffer and wait has a named limit, and no input causes a panic.
//! - If a failed write may take effect, the response contains its ID, so that the client can retry the same write.
//!
//! # Limitations
//!
//! Values are not streamed: they are buffered completely in both directions. The configurable maximum is 8 MiB.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | `config` | Configuration and binding of the listeners |
//! | `router`, `routes` | Request dispatch, the route table and the handlers |
//! | `console` | The web console |
//! | `state` | The [`Monitor`] trait and the state that handlers share |
//! | `origin`, `access` | Host and origin checks, credentials and grants |
//! | `target` | Escaped paths, and the detection of rewritten ones |
//! | `path` | Parsing of item addresses |
//! | `parameter_names`, `parameters` | Names and values of query parameters and custom headers |
//! | `preconditions` | `If-Match` and `If-None-Match` |
//! | `reply`, `error`, `response` | Success responses, error responses, and their common bodies and headers |
//! | [`openapi`] | The `OpenAPI` 3.1 description |

mod access;
mod config;
mod console;
mod error;
pub mod openapi;
mod origin;
mod parameter_names;
mod parameters;
mod path;
mod preconditions;
mod reply;
mod response;
mod router;
mod routes;
mod state;
mod table_list;
mod target;

pub use config::{ListenerConfig, tls_config};
pub use state::{MemberQuery, Monitor};
pub use table_list::TableLister;

#[cfg(test)]
mod tests;
