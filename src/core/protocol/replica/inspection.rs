//! Comparison of the copies of one item, as the nodes of its preference list report them.

use std::collections::BTreeSet;

use crate::ring::KeyHash;
use crate::types::{NodeId, PartitionId};
use crate::version::{ConflictPolicy, Dot, ItemHeader, Siblings};
use crate::wire::{Frame, InspectReply, InspectResult, Kind};

/// Maximum number of fallback nodes that an inspection queries. The first fallbacks in the preference list are the ones
/// that receive hints.
pub const FALLBACKS_QUERIED: usize = 8;

/// A diagnostic report of what the nodes in an item's preference list store for that item.
#[derive(Debug)]
pub struct Inspection {
    /// The hash of the item's key.
    pub hash: KeyHash,
    /// The partition that the item belongs to.
    pub partition: PartitionId,
    /// The queried nodes, in preference list order.
    pub replicas: Vec<InspectedReplica>,
    /// The names of the remaining fallback nodes, which were not queried.
    pub not_queried: Vec<String>,
}

/// The outcome of asking one node for its local copy of an item, for comparison with the other replicas.
#[derive(Debug)]
pub struct InspectedReplica {
    /// The node's ID.
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    /// Whether the node owns the partition. Other nodes can only hold hints.
    pub primary: bool,
    /// The node's description of its copy of the item, or the reason that the query failed.
    pub report: Result<ReplicaReport, String>,
}

/// A node's description of its local copy of an item.
#[derive(Debug)]
pub struct ReplicaReport {
    /// The contents of the node's copy.
    pub contents: ReplicaContents,
    /// Whether the node may have lost acknowledged writes, so that its copy does not count toward R.
    pub unverified: bool,
    /// Whether the reported copy was merged from writes that the node holds for hinted handoff to the item's owners.
    pub hinted: bool,
}

/// The state of one node's copy of an item: present, absent or unreadable.
#[derive(Debug)]
pub enum ReplicaContents {
    /// The item's versions without their values, and the length in bytes of each version's value.
    Item(Siblings, Vec<usize>),
    /// The node has no copy of the item.
    Absent,
    /// The node cannot read its copy, for the given reason.
    Unreadable(String),
}

/// The differences between one replica's copy of an item and the merge of all copies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaLag {
    /// Versions that the replica has not received.
    pub missing: Vec<Dot>,
    /// Versions that the replica still holds although another node has replaced them.
    pub replaced: Vec<Dot>,
    /// Versions of which the replica has missed a touch.
    pub stale_expiries: Vec<Dot>,
    /// Whether the replica has the right versions but an outdated version vector.
    pub stale_vector: bool,
}

impl ReplicaLag {
    /// Returns whether the replica's copy differs from the merged item.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        *self != Self::default()
    }
}

impl Inspection {
    /// Returns the merge of all reported copies.
    #[must_use]
    pub fn join(&self) -> Siblings {
        let mut join = Siblings::default();
        for item in self.replicas.iter().filter_map(InspectedReplica::item) {
            // This is also correct for LWW tables: the version vector of an up-to-date copy covers the versions that it
            // dropped, so that copy equals this merge.
            join.join(item, ConflictPolicy::Siblings);
        }
        join
    }
}

impl InspectedReplica {
    fn item(&self) -> Option<&Siblings> {
        match self.report.as_ref().ok()?.contents {
            ReplicaContents::Item(ref item, _) => Some(item),
            ReplicaContents::Absent | ReplicaContents::Unreadable(_) => None,
        }
    }

    /// Reports how far this replica's copy of an item is behind `join`, the merge of all reported copies.
    ///
    /// Returns `None` if the node is not an owner, did not respond or cannot read its copy.
    #[must_use]
    pub fn lag(&self, join: &Siblings) -> Option<ReplicaLag> {
        if !self.primary {
            return None;
        }
        let absent = Siblings::default();
        let item = match &self.report.as_ref().ok()?.contents {
            ReplicaContents::Item(item, _) => item,
            ReplicaContents::Absent => &absent,
            ReplicaContents::Unreadable(_) => return None,
        };
        let dots = |item: &Siblings| item.versions().iter().map(|version| version.dot).collect::<BTreeSet<_>>();
        let ours = dots(item);
        let all = dots(join);
        let missing: Vec<Dot> = all.difference(&ours).copied().collect();
        let replaced: Vec<Dot> = ours.difference(&all).copied().collect();
        let stale_vector = missing.is_empty() && replaced.is_empty() && item.context() != join.context();
        let touch_rank = |item: &Siblings, dot| Some(item.version(dot)?.touch_rank());
        let is_stale = |dot: &Dot| touch_rank(item, *dot) < touch_rank(join, *dot);
        let stale_expiries = ours.into_iter().filter(is_stale).collect();
        Some(ReplicaLag { missing, replaced, stale_expiries, stale_vector })
    }
}

impl ReplicaReport {
    /// Decodes the reply to an `Inspect` request, or describes why it is malformed.
    pub fn decode(frame: Frame) -> Result<Self, String> {
        let malformed = |error: &dyn std::fmt::Display| format!("malformed response: {error}");
        if frame.kind() != Some(Kind::InspectReply) {
            return Err(malformed(&format_args!("unexpected frame kind {}", frame.header.kind)));
        }
        let InspectReply { result: found, unverified, hinted } =
            InspectReply::decode(frame.body).map_err(|error| malformed(&error))?;
        let contents = match found {
            InspectResult::Absent => ReplicaContents::Absent,
            InspectResult::Unreadable(reason) => ReplicaContents::Unreadable(reason),
            InspectResult::Header(bytes) => {
                let header = ItemHeader::decode(&bytes).map_err(|error| malformed(&error))?;
                let lengths = ItemHeader::value_lengths(&bytes).map_err(|error| malformed(&error))?;
                ReplicaContents::Item(header.into_parts().0, lengths)
            }
        };
        Ok(Self { contents, unverified, hinted })
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::types::{ActorId, Expiry, WallTime, WriteId};
    use crate::version::{CausalContext, Version};

    fn dot(counter: u64) -> Dot {
        Dot::new(ActorId::new(7), counter)
    }

    fn put(item: &mut Siblings, counter: u64, seen: &CausalContext) {
        let dot = dot(counter);
        let write_id = WriteId::new(counter.into());
        let version = Version::sample(dot, write_id);
        item.put(seen, version, ConflictPolicy::Siblings);
    }

    fn replica(primary: bool, contents: ReplicaContents) -> InspectedReplica {
        let report = Ok(ReplicaReport { contents, unverified: false, hinted: !primary });
        InspectedReplica { node: NodeId::new(1), name: "n1".to_owned(), primary, report }
    }

    fn contents_of(item: &Siblings) -> ReplicaContents {
        ReplicaContents::Item(item.clone(), vec![0; item.versions().len()])
    }

    #[test]
    fn replica_lag_is_relative_to_the_merge_of_all_copies() {
        let mut old = Siblings::default();
        put(&mut old, 1, &CausalContext::default());
        let mut both = old.clone();
        put(&mut both, 2, &CausalContext::default());
        let mut newest = both.clone();
        put(&mut newest, 3, &CausalContext::of(&both));
        let replicas = vec![
            replica(true, contents_of(&newest)),
            replica(true, contents_of(&both)),
            replica(true, ReplicaContents::Absent),
            replica(true, ReplicaContents::Unreadable("corrupt".to_owned())),
            replica(false, contents_of(&old)),
        ];
        let hash = KeyHash::from_bits(1);
        let seen = Inspection { hash, partition: PartitionId::new(0), replicas, not_queried: Vec::new() };
        let join = seen.join();
        assert_eq!(join, newest);
        let found: Vec<_> = seen.replicas.iter().map(|replica| replica.lag(&join)).collect();
        let behind = |missing: &[u64], replaced: &[u64]| {
            let dots = |counters: &[u64]| counters.iter().map(|counter| dot(*counter)).collect();
            Some(ReplicaLag { missing: dots(missing), replaced: dots(replaced), ..ReplicaLag::default() })
        };
        assert_eq!(found, [behind(&[], &[]), behind(&[3], &[1, 2]), behind(&[3], &[]), None, None]);
        assert!(!found[0].as_ref().is_some_and(ReplicaLag::is_behind));
        let mut touched = join.clone();
        touched.touch(WallTime::default(), WallTime::default(), Expiry::NEVER);
        assert_eq!(seen.replicas[0].lag(&touched).unwrap().stale_expiries, [dot(3)]);
    }
}
