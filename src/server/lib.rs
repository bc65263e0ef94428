//! The server: real clocks, threads, sockets and disks around the machines of `protocol`.
//!
//! | module | noun |
//! |---|---|
//! | [`node`], `node_error` | a node from its first port to its last flush; why it did not start, or ended |
//! | `shard_thread`, `driver`, `inbox`, `links` | a shard: thread, turns, queue in, lanes out |
//! | `control`, `members`, `state`, `reach` | the control endpoint, who is let in, what is shared, who is reached |
//! | `entrance`, `greetings`, `places`, `refusals` | how connections come in, how many, and who is told of the rest |
//! | `admission`, `allowance`, `pace`, `space`, `descriptors` | what there may be too much of |
//! | `report`, `process` | what a shard and the process tell operators |
//! | `slow`, `strays` | slow requests, and hints that did not go home, in the log |
//! | `standings`, `gossip` | the membership machine and its datagrams |
//! | `items`, `sweeper`, `object_tally` | what data models stand on here; chunks of objects that nobody needs |
//! | `member_walls`, `walls` | whether this node's wall clock is that of most members |
//! | `lives` | what tells a node's disk from a new one, an older copy and a clone |
//! | [`http`], `door`, `door_thread` | the HTTP door, the node behind it, and their thread |
//! | `s3`, [`access`] | the S3 door, and who may use it |
//! | [`run`], [`dev`] | `quorate server` and `quorate dev` |
//! | [`phase`], [`reload`] | what a node is busy with; what it takes from a changed configuration |
//! | `supervision`, `notify`, `progress` | what systemd is told |
//! | `watchdog`, `pulse` | whether everything in the process answers |
//!
//! A request never changes thread between its lane and the memtable, except when it came over HTTP or to the wrong
//! shard.

mod api;
mod clock;
pub mod cluster;
mod entropy;
mod error;
mod limits;
pub mod metrics;
pub mod node;
mod s3;
mod shard;
mod state;
mod systemd;
