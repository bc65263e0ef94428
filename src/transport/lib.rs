//! Frames between processes: QUIC endpoints, mutual TLS, lanes.
//!
//! A QUIC stream for each request would cost 17-26 us of CPU a round trip; frames that follow each other on a stream
//! that stays open cost 5 us, because many of them share a packet, a system call and an encryption. So everything here
//! is about long-lived streams, called lanes, and about letting frames gather on them without a timer:
//!
//! ```text
//!   shard, control thread, client
//!      |  try_send: never waits, a full lane fails at once            ^  on_frame: a plain call
//!      v                                                             |
//!   queue of a lane --- writer: all that waits, one write ---> QUIC ---> reader: chunks, cut into frames
//!    (4 MiB)                                                           (stands still while its gate is shut)
//! ```
//!
//! The connecting side opens the lanes and asks; the accepting side answers each frame on the lane that it came by. Two
//! nodes that both ask each other have two connections. The first frame of each direction, on the first lane, is a
//! hello.
//!
//! | module | noun |
//! |---|---|
//! | [`settings`] | numbers of QUIC, each with its reason |
//! | [`endpoint`], `port` | how a UDP port is opened; how it is read and written |
//! | [`closing`] | why a connection ended, in words for an operator |
//! | [`gate`] | back-pressure on readers |
//! | [`lane`] | a queue, its writer, its reader |
//! | `intake` | a client's frame that is not whole yet |
//! | [`accounts`] | what each name holds of what all share |
//! | [`purse`] | what many lanes may hold together |
//! | [`greeting`] | TLS, belief and hello: what makes a connection a session |
//! | [`session`], `session_error` | a connection whose peer is known; why there is none |
//! | [`service`] | the answering side of a session |
//! | [`conversation`] | the asking side of a session |
//! | [`link`] | an asking side that comes back by itself |
//! | `call` | requests in flight, and their answers |
//! | `caller` | calls over one session |
//! | [`tally`] | counts for metrics |
//! | [`tenure`] | how long a session may last |
//!
//! Nothing here spawns a task: every part is returned as one future, and whoever calls decides on which thread it
//! lives. The futures are `Send` when the callbacks are. One session is one task, whatever it has of lanes (`bundle`
//! polls only those of its parts that were awakened).
//!
//! *Caveats.* Nothing here knows the roster or any key: a policy and the frame's receiver do. A frame that was accepted
//! by a lane may never arrive: when the connection ends, what was on its way is unknown, and the asker is told so.

mod backoff;
pub mod backpressure;
mod bundle;
pub mod client_quota;
pub mod client_session;
pub mod close_code;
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
pub use endpoint::{BindError, NodeSecret, bind};
pub use frame_stream::{FrameSender, SendError, StreamClass};
pub use handshake::{AuthPolicy, accept, connect};
pub use link::{ConnectOptions, Link, LinkOptions, LinkOwner, LinkStatus};
pub use memory_budget::MemoryBudget;
pub use rpc::{CallError, PendingCall, PendingCalls};
pub use rpc_client::RpcClient;
pub use server_session::{RequestHandler, failure_frame};
pub use session::{Peer, Session, SessionBudgets, SessionError, SessionOptions};
pub use settings::{ConnectionPurpose, SegmentationOffload, client_config, server_config};
pub use stats::{QuicStats, TransportStats};

#[cfg(test)]
mod tests;
