//! The roster: the list of cluster members, which only an administrator can change.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::MemberRegistry;
use super::layout_record::{WEIGHT_MAX, ZONE_BYTES_MAX};
use crate::types::limits::NODES_MAX;
use crate::types::{HostPort, NodeId};

/// The address that clients get for a removed node. Its domain never resolves (RFC 6761).
const REMOVED_ADDRESS: &str = "removed.invalid:7400";

/// A cluster member's ID, name, zone, weight and network address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The node's ID, which alone determines its identity.
    pub id: NodeId,
    /// The node's display name, such as `n1`.
    pub name: String,
    /// The node's failure zone, such as a rack or a site. If empty, the node forms a zone of its own.
    pub zone: String,
    /// The node's share of the data relative to other nodes, from 1 to 1,000,000.
    pub weight: u32,
    /// The UDP address of the node's control port.
    pub address: HostPort,
}

/// An error in the list of members that an administrator supplied. No state has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RosterError {
    /// The member list is empty.
    #[error("the member list is empty; specify at least one node")]
    Empty,
    /// The member list has more nodes than are supported.
    #[error("the member list has {0} nodes; the limit is {NODES_MAX}")]
    TooManyNodes(usize),
    /// Two members have the same node ID.
    #[error("duplicate node ID {id} ({first} and {second}); give each node its own certificate")]
    DuplicateId {
        /// The duplicate node ID.
        id: NodeId,
        /// The name of the first member with this ID.
        first: String,
        /// The name of the second member with this ID.
        second: String,
    },
    /// Two members have the same name.
    #[error("duplicate node name {0:?}; give each node a unique name")]
    DuplicateName(String),
    /// A node name is empty, is too long, or contains an invalid character.
    #[error("invalid node name {0:?}; use 1 to 32 characters from a-z, 0-9 and -")]
    Name(String),
    /// A member's zone name is too long.
    #[error("the zone name of node {0} is too long; the limit is 64 bytes")]
    Zone(String),
    /// A member's weight is zero or too large.
    #[error("invalid weight {weight} for node {name}; use 1 to 1000000")]
    Weight {
        /// The member's name.
        name: String,
        /// The invalid weight.
        weight: u32,
    },
}

/// The list of cluster members, sorted by ID, with unique IDs and names.
///
/// Addresses can repeat, because a node may start on the last known address of a member that is down.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "Vec<Member>", into = "Vec<Member>")]
pub struct Roster {
    members: Vec<Member>,
}

impl Roster {
    /// Validates `members` and sorts them by ID.
    pub fn new(mut members: Vec<Member>) -> Result<Self, RosterError> {
        if members.is_empty() {
            return Err(RosterError::Empty);
        }
        if members.len() > NODES_MAX {
            return Err(RosterError::TooManyNodes(members.len()));
        }
        members.iter().try_for_each(validate_member)?;
        reject_duplicates(&members)?;
        members.sort_by_key(|member| member.id);
        Ok(Self { members })
    }

    /// Creates the member list from members sorted by ID, appending part of the node ID to each duplicate name.
    /// Duplicates can result from concurrent changes by two administrators.
    pub(super) fn with_unique_names(mut members: Vec<Member>) -> Self {
        let mut names = BTreeSet::new();
        for member in &mut members {
            if !names.insert(member.name.clone()) {
                member.name = format!("{:.23}-{:.8}", member.name, member.id.to_string());
            }
        }
        Self { members }
    }

    /// Makes the removed nodes unreachable. They cannot be omitted, because clients reject a layout with unknown nodes.
    pub(crate) fn without_removed_addresses(mut self, registry: &MemberRegistry) -> Self {
        for member in self.members.iter_mut().filter(|member| registry.removal(member.id).is_some()) {
            member.address = REMOVED_ADDRESS.parse().expect("the address is valid");
        }
        self
    }

    /// Returns the members in ID order.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the member with the given ID, if there is one.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        let at = self.members.binary_search_by_key(&id, |member| member.id).ok()?;
        self.members.get(at)
    }

    /// Returns a hash of all members. Unlike a layout ID, it also covers names and addresses.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut bytes = Vec::with_capacity(self.members.len() * 64);
        let text = |bytes: &mut Vec<u8>, text: &str| {
            bytes.extend_from_slice(&u64::try_from(text.len()).unwrap_or(u64::MAX).to_be_bytes());
            bytes.extend_from_slice(text.as_bytes());
        };
        for member in &self.members {
            bytes.extend_from_slice(&member.id.as_u128().to_be_bytes());
            bytes.extend_from_slice(&member.weight.to_be_bytes());
            text(&mut bytes, &member.name);
            text(&mut bytes, &member.zone);
            text(&mut bytes, &member.address.to_string());
        }
        xxh3_64(&bytes)
    }

    /// Returns the name of a node, or its ID as text if it is not a member.
    #[must_use]
    pub fn name_of(&self, id: NodeId) -> String {
        self.member(id).map_or_else(|| id.to_string(), |member| member.name.clone())
    }
}

impl TryFrom<Vec<Member>> for Roster {
    type Error = RosterError;

    fn try_from(members: Vec<Member>) -> Result<Self, RosterError> {
        Self::new(members)
    }
}

impl From<Roster> for Vec<Member> {
    fn from(roster: Roster) -> Self {
        roster.members
    }
}

/// Checks that a member's name, zone and weight are within their limits.
pub(super) fn validate_member(member: &Member) -> Result<(), RosterError> {
    let allowed = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if member.name.is_empty() || member.name.len() > 32 || !member.name.bytes().all(allowed) {
        return Err(RosterError::Name(member.name.chars().take(64).collect()));
    }
    if member.zone.len() > ZONE_BYTES_MAX {
        return Err(RosterError::Zone(member.name.clone()));
    }
    if !(1..=WEIGHT_MAX).contains(&member.weight) {
        return Err(RosterError::Weight { name: member.name.clone(), weight: member.weight });
    }
    Ok(())
}

fn reject_duplicates(members: &[Member]) -> Result<(), RosterError> {
    let mut sorted: Vec<&Member> = members.iter().collect();
    sorted.sort_by_key(|member| member.id);
    for pair in sorted.windows(2) {
        if let [a, b] = pair
            && a.id == b.id
        {
            return Err(RosterError::DuplicateId { id: a.id, first: a.name.clone(), second: b.name.clone() });
        }
    }
    sorted.sort_by_key(|member| &member.name);
    if let Some([a, _]) = sorted.windows(2).find(|pair| matches!(pair, [a, b] if a.name == b.name)) {
        return Err(RosterError::DuplicateName(a.name.clone()));
    }
    Ok(())
}
