//! How far a change is, added up from what the members have told.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ring::{Charter, Layout, Word};
use quorate_protocol::types::{NodeId, PartitionId};
use quorate_protocol::wire::PartitionCopy;
use serde_json::{Value as Json, json};

use crate::cli::cluster::data_loss;
use crate::cli::cluster::members::Told;

/// A copy that is not where it should be yet.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pending {
    pub(super) partition: PartitionId,
    pub(super) to: NodeId,
    /// Some of it is there.
    pub(super) begun: bool,
    pub(super) waits_for: BTreeSet<NodeId>,
}

/// A member that is to go, and what it still has.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Leaving {
    pub(super) node: NodeId,
    pub(super) copies: usize,
    pub(super) hints: u64,
}

/// Why a member that answers has no part in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outside {
    /// Its disk is empty: it never joined, or has lost everything.
    Waits,
    /// It belongs to another cluster.
    Elsewhere,
}

/// How far a change is.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ChangeProgress {
    /// Copies that the change moves, and those that are not where they should be.
    pub(super) copies: usize,
    pub(super) pending: Vec<Pending>,
    pub(super) bytes: u64,
    pub(super) bytes_there: u64,
    /// Partitions without pending copies whose owners have not agreed on that yet.
    pub(super) unsettled: usize,
    /// Partitions that wait until what dead members had is given up as lost.
    pub(super) mourning: usize,
    /// Copies that nobody needs any more, and that are being given back.
    pub(super) given_back: usize,
    pub(super) leaving: Vec<Leaving>,
    /// Those that have given away everything since the newest layout wants them to go.
    pub(super) left: Vec<NodeId>,
    pub(super) silent: Vec<NodeId>,
    pub(super) outside: Vec<(NodeId, Outside)>,
}

impl ChangeProgress {
    pub(super) fn of(charter: &Charter, told: &BTreeMap<NodeId, Told>) -> Self {
        let (layout, settled) = (charter.layout(), settled_by(charter.layout(), told));
        let mut progress = Self::default();
        // Whoever is gone may still be named by the layout, and is not waited for.
        for (node, told) in told.iter().filter(|(node, _)| charter.register().gone(**node).is_none()) {
            match (&told.moves, told.parameters) {
                (None, _) => progress.silent.push(*node),
                (Some(_), None) => progress.outside.push((*node, Outside::Waits)),
                (Some(_), Some(_)) if !told.is_of(layout) => progress.outside.push((*node, Outside::Elsewhere)),
                (Some(_), Some(_)) => {}
            }
        }
        // Who only asks whose a partition is has nothing of it.
        let ours = told.iter().filter(|(_, told)| told.is_of(layout));
        let copies: BTreeMap<(PartitionId, NodeId), &PartitionCopy> = ours
            .filter_map(|(node, told)| Some((node, told.moves.as_ref()?)))
            .flat_map(|(node, moves)| moves.copies.iter().map(|copy| ((copy.partition, *node), copy)))
            .filter(|(_, copy)| copy.part != "stranger")
            .collect();
        for partition in layout.partitions() {
            let here = copies.range((partition, NodeId::new(0))..=(partition, NodeId::new(u128::MAX)));
            let here: BTreeMap<NodeId, &PartitionCopy> = here.map(|((_, node), copy)| (*node, *copy)).collect();
            let (pending, is_settled) = (progress.pending.len(), settled.contains(&partition));
            progress.count(charter, partition, &here, is_settled);
            if !is_settled {
                progress.unsettled += usize::from(progress.pending.len() == pending);
                progress.mourning += usize::from(progress.is_mourning(charter, partition, &here));
            }
        }
        for node in layout.leaving() {
            match charter.register().gone(*node).map(|gone| &gone.word) {
                Some(Word::Itself) => progress.left.push(*node),
                Some(Word::Admin(_)) => {}
                None => progress.leaving.push(Leaving {
                    node: *node,
                    copies: copies.keys().filter(|(_, holder)| holder == node).count(),
                    hints: told.get(node).and_then(|told| told.status.as_ref()).map_or(0, |status| status.hints),
                }),
            }
        }
        progress
    }

    /// Adds up a partition; `here` is what members have of it.
    fn count(
        &mut self,
        charter: &Charter,
        partition: PartitionId,
        here: &BTreeMap<NodeId, &PartitionCopy>,
        is_settled: bool,
    ) {
        let size = here.values().map(|copy| copy.bytes).max().unwrap_or_default();
        let movers = || here.values().filter(|copy| copy.moves && copy.part == "owner");
        for to in charter.layout().owners(partition) {
            let is_new = charter.before().is_some_and(|before| !before.is_owner(partition, to));
            let copy = here.get(&to);
            let is_there = match copy {
                // Those that stay take part in the move, and have what they need.
                Some(copy) => copy.part == "owner" && !(is_new && copy.moves),
                None => self.silent.contains(&to) && (is_settled || !is_new),
            };
            if is_new || !is_there {
                self.copies += 1;
                self.bytes += size;
                self.bytes_there += if is_there { size } else { copy.map_or(0, |copy| copy.bytes.min(size)) };
            }
            if is_there {
                continue;
            }
            let mut waits_for: BTreeSet<NodeId> = copy.into_iter().flat_map(|copy| copy.waits_for.clone()).collect();
            if waits_for.is_empty() {
                waits_for.extend(movers().flat_map(|copy| &copy.waits_for));
            }
            self.pending.push(Pending { partition, to, begun: copy.is_some(), waits_for });
        }
        self.given_back += here.keys().filter(|node| !charter.layout().is_owner(partition, **node)).count();
    }

    /// Whether a partition that is not settled moves no further before the loss of dead members is accepted.
    fn is_mourning(&self, charter: &Charter, partition: PartitionId, here: &BTreeMap<NodeId, &PartitionCopy>) -> bool {
        let register = charter.register();
        if data_loss::unaccepted(register).next().is_none() {
            return false;
        }
        // After a pause nobody remembers who owned it before. But who is left of them says so.
        let left = here.values().filter(|copy| copy.part == "owner").count() + self.silent.len();
        let before = charter.before();
        let copies = before.map_or(0, Layout::crew_size).max(charter.layout().crew_size());
        let dead = copies.saturating_sub(left).min(data_loss::given_up(register).count());
        dead * 2 >= copies || before.is_some_and(|before| !data_loss::missed(register, before, partition).is_empty())
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_empty() && self.unsettled == 0 && self.given_back == 0 && self.leaving.is_empty()
    }

    /// New copies that are where they should be.
    pub(super) fn moved(&self) -> usize {
        self.copies - self.pending.len()
    }

    pub(super) fn to_json(&self, charter: &Charter) -> Json {
        let roster = charter.roster();
        let names =
            |nodes: &mut dyn Iterator<Item = NodeId>| nodes.map(|node| roster.name_of(node)).collect::<Vec<_>>();
        let pending = self.pending.iter().map(|pending| {
            json!({
                "partition": pending.partition.as_u16(),
                "to": roster.name_of(pending.to),
                "begun": pending.begun,
                "waits_for": names(&mut pending.waits_for.iter().copied()),
            })
        });
        json!({
            "layout": charter.layout().id().to_string(),
            "author": charter.layout().author(),
            "paused": charter.layout().is_paused(),
            "done": self.is_done(),
            "copies": self.copies,
            "moved": self.moved(),
            "bytes": self.bytes,
            "bytes_there": self.bytes_there,
            "pending": pending.collect::<Vec<_>>(),
            "unsettled": self.unsettled,
            "waits_for_accepted_loss": self.mourning,
            "given_back": self.given_back,
            "leaving": names(&mut self.leaving.iter().map(|leaving| leaving.node)),
            "silent": names(&mut self.silent.iter().copied()),
            "outside": names(&mut self.outside.iter().map(|(node, _)| *node)),
        })
    }
}

/// Partitions that are where this layout wants them, by the word of an owner that follows it.
pub(in crate::cli::cluster) fn settled_by(layout: &Layout, told: &BTreeMap<NodeId, Told>) -> BTreeSet<PartitionId> {
    let moves = told.values().filter(|told| told.is_of(layout)).filter_map(|told| told.moves.as_ref());
    let copies = moves.filter(|moves| moves.layout == layout.id()).flat_map(|moves| &moves.copies);
    copies.filter(|copy| copy.part == "owner" && !copy.moves).map(|copy| copy.partition).collect()
}
