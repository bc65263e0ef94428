//! Data placement: maps a key to a partition, and a partition to its N owners.
//!
//! Partitions are equal ranges of the hash space, as in Dynamo (sections 4.2 and 6.2, strategy 3).
//!
//! ```text
//!   key --xxh3--> 64-bit hash --top bits--> partition --layout--> N owners, then fallbacks
//! ```
//!
//! A [`Layout`] is planned once and then stored and sent in full. Nodes and clients that receive one check that it is
//! valid and that its ID matches its content. [`Ownership`] moves each partition to the owners in the newest layout;
//! see `src/docs/internals/rebalancing.md`.

mod announcer;
mod balance;
mod hash;
mod healing;
mod layout;
mod layout_record;
mod member_registry;
mod metadata;
mod ownership;
mod partition_count;
mod plan;
mod preference;
mod replan;
mod replica_config;
mod roster;
mod share;
mod stop_check;
mod tables;

pub use announcer::AddressAnnouncer;
pub use hash::{KeyHash, partition_of};
pub use healing::{
    DiskUsage, DownCause, HealingGuard, HealingInput, HealingReport, HealingState, OutNode, OutStage, PollHistory,
};
pub use layout::{Layout, replan, replan_with_replicas};
pub use layout_record::{DEFAULT_WEIGHT, LayoutError, LayoutId, LayoutNode, RingParameters};
pub use member_registry::{MemberRegistry, RegistryError, Removal, RemovedBy};
pub use metadata::{ClusterMetadata, MetadataError};
pub use ownership::{Action, CatchUpStatus, Ownership, PeerView, ReplicaRole};
pub use partition_count::{is_too_coarse, partitions_for};
pub use plan::Scatter;
pub use preference::PreferenceList;
pub use replica_config::{ReplicaConfig, ReplicaConfigError, ReplicaSet};
pub use roster::{Member, Roster, RosterError};
pub use stop_check::{ReplicaState, can_stop};
pub(crate) use tables::ReservedNames;
pub use tables::{TableEntry, TableSettings, Tables, TablesError};

#[cfg(test)]
mod tests;
