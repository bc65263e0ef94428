//! Communication between members: control RPCs, gossip, authorization, disk epochs, clock skew and access keys.

pub(crate) mod authorize;
pub(crate) mod clock_skew;
pub(crate) mod epoch;
pub(crate) mod gossip;
pub mod key_sync;
pub(crate) mod membership;
pub(crate) mod peer_clocks;
pub(crate) mod rpc;
