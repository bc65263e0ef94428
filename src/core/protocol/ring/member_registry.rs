//! The grow-only registry of all current and former members.
//!
//! The registry is the merge of every [`Roster`] that an administrator has committed, so nodes converge regardless of
//! the order of updates. A registered node may communicate with members, whether or not it owns partitions, until it is
//! removed. A removed node never returns, because its disk may hold values that were deleted since: I11 (removal is
//! permanent).

use core::fmt;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::roster::validate_member;
use super::{LayoutId, Member, Roster, RosterError};
use crate::types::{HostPort, NodeId};

/// The grow-only set of all nodes that have ever been cluster members, with a record of which were removed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemberRegistry {
    /// Each node's name, zone, weight and address, from the newest layout that listed the node.
    members: BTreeMap<NodeId, (LayoutId, Member)>,
    removed: BTreeMap<NodeId, Removal>,
    /// The address generation and the address of each member that has changed its address. A merge copies the address
    /// into `members`, so that a layout planned with an earlier address cannot bring that address back.
    announced: BTreeMap<NodeId, (u64, HostPort)>,
}

/// The record of a node's permanent removal from the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The party that declared the removal.
    pub by: RemovedBy,
    /// Whether an administrator accepted the loss of writes that only this node had, so that its partitions need not
    /// wait for it.
    pub accept_loss: bool,
}

/// The party that removed a node from the cluster: an administrator or the node itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RemovedBy {
    /// The named administrator declared the node dead. It may have held the only copy of some writes.
    Admin(String),
    /// The node left the cluster after handing over all of its data. If an administrator also declared it dead, a merge
    /// keeps this variant, because nothing was lost.
    Itself,
}

impl fmt::Display for RemovedBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admin(name) => write!(f, "administrator {name} declared it dead"),
            Self::Itself => f.write_str("it handed over its data and left"),
        }
    }
}

/// An error from decoding a member registry that came from a peer or from disk. No state has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// The registry has an unknown format version, probably from a newer release.
    #[error("member registry format version {0} is not supported; upgrade quorate")]
    Format(u8),
    /// The bytes cannot be decoded as a member registry.
    #[error("cannot decode the member registry: the record is malformed")]
    Malformed,
    /// A member has an invalid name, zone or weight.
    #[error(transparent)]
    Member(#[from] RosterError),
}

/// The format version, stored in the first byte of an encoded registry.
const FORMAT: u8 = 1;
/// Maximum length in bytes of an administrator's name, which matches the limit for names in certificates.
const ADMIN_BYTES_MAX: usize = 64;

impl MemberRegistry {
    /// Returns the registry with the member list `roster` merged in. `layout` is the ID of the partition layout that
    /// the list belongs to. Existing entries from older layouts are replaced.
    #[must_use]
    pub fn with_roster(self, layout: LayoutId, roster: &Roster) -> Self {
        let members = roster.members().iter().map(|member| (member.id, (layout, member.clone()))).collect();
        self.join(Self { members, ..Self::default() })
    }

    /// Returns the registry with `node` marked as removed.
    #[must_use]
    pub fn with_removal(self, node: NodeId, removal: Removal) -> Self {
        self.join(Self { removed: BTreeMap::from([(node, removal)]), ..Self::default() })
    }

    /// Returns the registry with `address` as the next generation of the address of `node`.
    #[must_use]
    pub fn with_address(self, node: NodeId, address: HostPort) -> Self {
        let generation = self.announced.get(&node).map_or(1, |(generation, _)| generation.saturating_add(1));
        self.join(Self { announced: BTreeMap::from([(node, (generation, address))]), ..Self::default() })
    }

    /// Merges two registries, keeping the newest entry and address of each member and all removals.
    #[must_use]
    pub fn join(mut self, other: Self) -> Self {
        for (node, theirs) in other.members {
            match self.members.get_mut(&node) {
                Some(ours) if *ours >= theirs => {}
                Some(ours) => *ours = theirs,
                None => drop(self.members.insert(node, theirs)),
            }
        }
        for (node, theirs) in other.removed {
            match self.removed.get_mut(&node) {
                Some(ours) => {
                    ours.accept_loss |= theirs.accept_loss;
                    ours.by = ours.by.clone().max(theirs.by);
                }
                None => drop(self.removed.insert(node, theirs)),
            }
        }
        for (node, theirs) in other.announced {
            if self.announced.get(&node).is_none_or(|ours| *ours < theirs) {
                self.announced.insert(node, theirs);
            }
        }
        for (node, (_, address)) in &self.announced {
            if let Some((_, member)) = self.members.get_mut(node) {
                member.address.clone_from(address);
            }
        }
        self
    }

    /// Returns the members that have not been removed, in ID order. After concurrent changes by two administrators, two
    /// members can have the same name.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let is_active = |member: &&Member| !self.removed.contains_key(&member.id);
        self.all_members().filter(is_active)
    }

    /// Returns the members that `layout` has not written off. A rule that needs all members, or a share of them, counts
    /// only these, because the others own nothing and may never return.
    pub fn counted_members<'a>(&'a self, layout: &'a super::Layout) -> impl Iterator<Item = &'a Member> {
        self.members().filter(|member| !layout.is_written_off(member.id))
    }

    /// Returns all current and removed members, in ID order.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().map(|(_, member)| member)
    }

    /// Returns the entry of `node`, even if the node was removed.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node).map(|(_, member)| member)
    }

    /// Returns whether `node` was added and has not been removed.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.members.contains_key(&node) && !self.removed.contains_key(&node)
    }

    /// Returns a hash of all removals, or 0 if there are none.
    #[must_use]
    pub fn removals_digest(&self) -> u64 {
        match self.removed.is_empty() {
            true => 0,
            false => xxh3_64(&postcard::to_vec(&self.removed).expect("removals are always serializable")),
        }
    }

    /// Returns a hash of all changed addresses and their generations, or 0 if there are none.
    pub(super) fn addresses_digest(&self) -> u64 {
        match self.announced.is_empty() {
            true => 0,
            false => xxh3_64(&postcard::to_vec(&self.announced).expect("addresses are always serializable")),
        }
    }

    /// Returns the removal record of `node`, or `None` if it has not been removed.
    #[must_use]
    pub fn removal(&self, node: NodeId) -> Option<&Removal> {
        self.removed.get(&node)
    }

    /// Returns the removal records of all removed nodes.
    pub fn removals(&self) -> impl Iterator<Item = &Removal> {
        self.removed.values()
    }

    /// Returns a hash of the entire registry.
    #[must_use]
    pub fn digest(&self) -> u64 {
        xxh3_64(&self.to_record())
    }

    /// Encodes the registry for storage or transmission.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        postcard::to_vec(&(FORMAT, self)).expect("a member registry is always serializable")
    }

    /// Decodes and validates a registry that [`MemberRegistry::to_record`] encoded. Only the record's length limits the
    /// number of nodes, because entries are never deleted.
    pub fn from_record(record: &[u8]) -> Result<Self, RegistryError> {
        match record.first() {
            Some(&FORMAT) => {}
            Some(&other) => return Err(RegistryError::Format(other)),
            None => return Err(RegistryError::Malformed),
        }
        let (_, registry) = postcard::from_bytes_exact::<(u8, Self)>(record).map_err(|_| RegistryError::Malformed)?;
        let is_named =
            |removal: &Removal| !matches!(&removal.by, RemovedBy::Admin(name) if name.len() > ADMIN_BYTES_MAX);
        let is_own = |(node, (_, member)): (&NodeId, &(LayoutId, Member))| {
            *node == member.id && registry.announced.get(node).is_none_or(|(_, address)| *address == member.address)
        };
        if !registry.removed.values().all(is_named) || !registry.members.iter().all(is_own) {
            return Err(RegistryError::Malformed);
        }
        registry.members.values().try_for_each(|(_, member)| validate_member(member))?;
        Ok(registry)
    }
}

#[cfg(test)]
mod tests;
