//! The state that the drivers publish, and the handles through which the other parts of a node read it.
//!
//! | Module | Contents |
//! |---|---|
//! | `local` | `LocalNode`: the identity, configuration and clock of this node |
//! | `cluster` | `ClusterState`: the latest snapshot of the control thread |
//! | `format_gate` | Refusal of the sessions that the format level rules out |
//! | `inboxes`, `inbox` | `ShardInboxes`: the input queue of each shard, drained once per turn |
//! | `shard_report` | The status of a shard, on request or from a cache |
//! | `disks`, `disk_space` | `Disks`: free space, and the statistics of the storage engine |

pub(crate) mod cluster;
pub(crate) mod disk_space;
pub(crate) mod disks;
pub(crate) mod format_gate;
pub(crate) mod inbox;
pub(crate) mod inboxes;
pub(crate) mod local;
pub(crate) mod shard_report;
