//! Transport of frames between processes over QUIC with mutual TLS.
//!
//! A QUIC stream per request would cost 17-26 us of CPU per round trip. Consecutive frames on a long-lived stream cost
//! 5 us, because many of them share one packet, one system call and one encryption. This crate therefore uses
//! long-lived streams, and batches frames without a timer: the writer sends everything that is queued in one write.
//!
//! ```text
//!   shard, control thread or client
//!      |  try_send: never blocks, fails if the queue is full       ^  on_frame: a direct call
//!      v                                                           |
//!   bounded send queue --> writer: one write --> QUIC --> reader: splits chunks into frames;
//!                                                         pauses while its ReadGate is closed
//! ```
//!
//! The connecting side opens the streams and sends requests. The accepting side responds on the same streams, by
//! size. Two nodes that send requests to each other therefore have two connections. In each direction, the first
//! frame on the first stream is a hello message.
//!
//! This crate spawns no tasks. Each component is returned as one future, and the caller chooses its thread. The futures
//! are `Send` if the callbacks are. A session is one task regardless of its number of streams.
//!
//! # Limitations
//!
//! - This crate knows neither the roster nor any keys. Decisions that need them are left to the [`AuthPolicy`] and the
//!   receiver of a frame.
//! - A queued frame may never arrive. When a connection closes, the outcome of the requests in flight is unknown, and
//!   the requester is notified of that.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | [`settings`] | QUIC parameters, with the reason for each value |
//! | `congestion` | Cubic with an initial window that suits the path, and measurements of the link |
//! | [`endpoint`], `udp_socket` | Binding of UDP ports, and socket I/O |
//! | [`dial`] | Host name lookups, and attempts on each IP address of a host |
//! | [`handshake`] | TLS, authorization and the hello exchange, which turn a connection into a session |
//! | [`session`], `session_error` | A connection with an authenticated peer, and its errors |
//! | [`server_session`], [`client_session`] | The responding and the requesting side of a session |
//! | [`session_lifetime`] | Limits on the duration of a session |
//! | [`close_code`] | Connection close codes, with descriptions for operators |
//! | [`link`], `backoff` | A client session that reconnects automatically, and its retry delays |
//! | `rpc`, `rpc_client` | The table of requests in flight, and calls over one session |
//! | [`frame_stream`] | A stream of frames: send queue, writers, reader and receive window |
//! | `partial_frame` | Memory and time limits for partially received client frames |
//! | [`backpressure`] | [`ReadGate`], which pauses readers |
//! | [`memory_budget`] | The memory budgets and pools of all APIs |
//! | [`client_quota`] | Per-client accounting of shared resources |
//! | [`stats`] | Counters for metrics |

mod backoff;
pub mod backpressure;
pub mod client_quota;
pub mod client_session;
pub mod close_code;
mod congestion;
pub mod dial;
pub mod endpoint;
pub mod frame_stream;
pub mod handshake;
pub mod link;
pub mod memory_budget;
mod partial_frame;
mod rpc;
mod rpc_client;
pub mod server_session;
pub mod session;
mod session_error;
pub mod session_lifetime;
pub mod settings;
pub mod stats;
mod udp_socket;

pub use backpressure::ReadGate;
pub use client_quota::ClientUsage;
pub use client_session::{ClientSession, SessionSenders};
pub use close_code::{CloseCode, describe_close};
pub use dial::{ATTEMPT_STAGGER, LOOKUP_TIMEOUT, first_success, resolve, try_each};
pub use endpoint::{BindError, NodeSecret, bind};
pub use frame_stream::{FrameSender, SEND_QUEUE_BYTES_MAX, SendError, StreamClass};
pub use handshake::{AuthPolicy, accept, connect};
pub use link::{ConnectOptions, Link, LinkOptions, LinkOwner, LinkStatus};
pub use memory_budget::MemoryBudget;
pub use rpc::{CallError, PendingCall, PendingCalls};
pub use rpc_client::RpcClient;
pub use server_session::{RequestHandler, failure_frame};
pub use session::{Peer, Session, SessionBudgets, SessionError, SessionOptions, WeakPeer};
pub use settings::{ConnectionPurpose, client_config, server_config};
pub use stats::{QuicStats, TransportStats};

#[cfg(test)]
mod tests;
