//! End-to-end transport tests over loopback QUIC with mutual TLS.

mod backlog;
mod fixture;
mod frame_stream;
mod handshake;
mod key_exchange;
mod links;
mod partial_frame;
mod relay;
mod rpc_client;
mod server_session;
mod session_lifetime;
mod udp_socket;
