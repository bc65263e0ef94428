//! Everybody who was ever a member. Only grows, so nodes that hear the same, in whatever order, end with the same.
//!
//! A [`Roster`] is the list that an administrator gives; the register is what remains of all of them. Who is in it may
//! talk to members, whether it owns anything or not, until it is gone. That is for ever: what a node that is gone still
//! has on its disk is of the past, and may have been deleted since.

use core::fmt;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::roster::validate_member;
use super::{LayoutId, Member, Roster, RosterError};
use crate::types::NodeId;

/// The members, and those who are gone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemberRegistry {
    /// Name, zone, weight and address are those of the greatest layout that named the node.
    members: BTreeMap<NodeId, (LayoutId, Member)>,
    removed: BTreeMap<NodeId, Removal>,
}

/// Why a node is no member any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Who said so.
    pub by: RemovedBy,
    /// What only this node had may be lost: its partitions need not wait for it.
    pub accept_loss: bool,
}

/// Whose word it is that a node is gone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RemovedBy {
    /// An administrator's, by name: the node is dead, and may have had something that nobody else has.
    Admin(String),
    /// Its own: it has given everything away. Greater than an administrator's, for it leaves nothing to fear.
    Itself,
}

impl fmt::Display for RemovedBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admin(name) => write!(f, "administrator {name} gave it up as dead"),
            Self::Itself => f.write_str("it has given away what it held, and left"),
        }
    }
}

/// Bytes that are no register. Whose fault: the peer's, or the disk's. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// A later program wrote them.
    #[error("the register of members has format {0}, which this program does not know: it needs a newer one")]
    Format(u8),
    /// They cannot be read.
    #[error("the register of members is malformed")]
    Malformed,
    /// A member that none can be.
    #[error(transparent)]
    Member(#[from] RosterError),
}

/// The record's first byte.
const FORMAT: u8 = 1;
/// Longest name of an administrator, bytes: that of a certificate.
const ADMIN_BYTES_MAX: usize = 64;

impl MemberRegistry {
    /// Adds the members that a layout came with, or what it says anew of them.
    #[must_use]
    pub fn with_roster(self, layout: LayoutId, roster: &Roster) -> Self {
        let members = roster.members().iter().map(|member| (member.id, (layout, member.clone()))).collect();
        self.join(Self { members, removed: BTreeMap::new() })
    }

    /// With one member gone.
    #[must_use]
    pub fn with_removal(self, node: NodeId, removal: Removal) -> Self {
        self.join(Self { members: BTreeMap::new(), removed: BTreeMap::from([(node, removal)]) })
    }

    /// What both know together.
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
        self
    }

    /// Who may talk now, by rising id. Two administrators who did not know of each other may have given two nodes one
    /// name.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let is_active = |member: &&Member| !self.removed.contains_key(&member.id);
        self.all_members().filter(is_active)
    }

    /// Everybody who was ever a member, by rising id.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().map(|(_, member)| member)
    }

    /// What is known of a node, gone or not.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node).map(|(_, member)| member)
    }

    /// Names those who are gone; 0 while nobody is.
    #[must_use]
    pub fn removals_digest(&self) -> u64 {
        match self.removed.is_empty() {
            true => 0,
            false => {
                xxh3_64(&postcard::to_allocvec(&self.removed).expect("postcard can write every type of a register"))
            }
        }
    }

    /// Whether and why a node is gone.
    #[must_use]
    pub fn removal(&self, node: NodeId) -> Option<&Removal> {
        self.removed.get(&node)
    }

    /// How each of those who are gone went.
    pub fn removals(&self) -> impl Iterator<Item = &Removal> {
        self.removed.values()
    }

    /// Names the register: equal ones have the same.
    #[must_use]
    pub fn digest(&self) -> u64 {
        xxh3_64(&self.to_record())
    }

    /// The register as bytes, for the node's own records and for frames.
    #[must_use]
    pub fn to_record(&self) -> Vec<u8> {
        postcard::to_allocvec(&(FORMAT, self)).expect("postcard can write every type of a register")
    }

    /// Reads [`MemberRegistry::to_record`]. The number of nodes has no bound but the record's length: nobody is ever
    /// taken out.
    pub fn from_record(record: &[u8]) -> Result<Self, RegistryError> {
        match record.first() {
            Some(&FORMAT) => {}
            Some(&other) => return Err(RegistryError::Format(other)),
            None => return Err(RegistryError::Malformed),
        }
        let read = postcard::take_from_bytes::<(u8, Self)>(record).map_err(|_| RegistryError::Malformed)?;
        let ((_, registry), []) = read else { return Err(RegistryError::Malformed) };
        let is_named =
            |removal: &Removal| !matches!(&removal.by, RemovedBy::Admin(name) if name.len() > ADMIN_BYTES_MAX);
        let is_own = |(node, (_, member)): (&NodeId, &(LayoutId, Member))| *node == member.id;
        if !registry.removed.values().all(is_named) || !registry.members.iter().all(is_own) {
            return Err(RegistryError::Malformed);
        }
        registry.members.values().try_for_each(|(_, member)| validate_member(member))?;
        Ok(registry)
    }
}

#[cfg(test)]
mod tests;
