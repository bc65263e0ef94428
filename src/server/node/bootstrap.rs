//! What makes a node a member, and how its store keeps that: the creation, the charter, and who owns the partitions.
//!
//! ```text
//!   the cluster's first day   its layout is in force: every partition is owned as it says
//!   a cluster that there is   the node owns nothing that it knows of, and asks; also when it was a member before, for
//!                             others may have moved on while it had no disk
//! ```
//!
//! The creation is kept as the cluster is now: with the members and the layout of the charter. So whoever is given it
//! later does not get those of the first day.

use quorate_protocol::ring::{Charter, Crew, Holding, Layout, LayoutError};
use quorate_protocol::types::NodeId;
use quorate_protocol::wire::{Creation, encode_control};
use quorate_storage::{MetaError, Store};

use crate::error::NodeError;

/// A cluster's creation, and its charter.
#[derive(Debug, Clone)]
pub(crate) struct Founding {
    pub(crate) creation: Creation,
    pub(crate) charter: Charter,
    is_first: bool,
}

impl Founding {
    /// On the cluster's first day. `record` is the layout's; empty when whoever told the creation shows none.
    pub(crate) fn new(creation: Creation, record: &[u8]) -> Result<Self, LayoutError> {
        let layout = Layout::named(creation.layout, record, &creation.roster, creation.parameters)?;
        let charter = Charter::first(&creation.roster, layout)?;
        Ok(Self { creation, charter, is_first: true })
    }

    /// Into a cluster that there is.
    pub(crate) fn joining(creation: &Creation, charter: Charter) -> Self {
        Self { creation: creation_by(creation, &charter), charter, is_first: false }
    }

    /// Whether this is how a node that belongs to that cluster would join it once more.
    pub(crate) fn is_joining(&self, present: &Creation) -> bool {
        !self.is_first && self.creation.cluster == present.cluster && self.creation.parameters == present.parameters
    }

    /// What the store of a member holds. That of an earlier version knows the first layout only: it is planned once
    /// more, and in force.
    pub(crate) fn kept(store: &Store, me: NodeId, creation: Creation) -> Result<Self, NodeError> {
        let bad = |error: &dyn std::fmt::Display| NodeError::Creation(error.to_string());
        if let Some(record) = store.meta().record(CHARTER)? {
            let charter = Charter::from_record(&record).map_err(|error| bad(&error))?;
            return Ok(Self::joining(&creation, charter));
        }
        let founding = Self::new(creation, &[]).map_err(|error| bad(&error))?;
        founding.keep(store, me)?;
        Ok(founding)
    }

    /// Makes the store a member's. Who owns what goes first: a charter without that is one of a node that has to ask.
    pub(crate) fn keep(&self, store: &Store, me: NodeId) -> Result<(), MetaError> {
        let layout = self.charter.layout();
        store.put_holdings(layout.partitions().map(|partition| {
            let holding = match self.is_first {
                true => Holding::new(Crew::of(layout, partition)),
                false => Holding::unknown(layout, partition, me),
            };
            (partition, holding.to_record())
        }))?;
        store.keeper().put_records(records(&self.creation, &self.charter))
    }
}

/// What is kept when the charter changes, all of it or none.
pub(crate) fn records(creation: &Creation, charter: &Charter) -> Vec<(&'static str, bytes::Bytes)> {
    vec![(CHARTER, charter.to_record().into()), (CREATION, encode_control(creation))]
}

/// The creation of a cluster as it is by now.
pub(crate) fn creation_by(creation: &Creation, charter: &Charter) -> Creation {
    Creation { roster: charter.roster(), layout: charter.layout().id(), ..creation.clone() }
}

/// The charter's record in a store.
const CHARTER: &str = "charter";
/// The creation's, as `Meta::creation` reads it.
const CREATION: &str = "creation";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_protocol::replica::Storage;
    use quorate_protocol::ring::{LayoutId, Member, Parameters, Register, Roster, Seat};
    use quorate_protocol::types::{ClusterId, Durability};
    use quorate_storage::{ShardCallbacks, StoreOptions};

    use super::*;

    const ME: NodeId = NodeId::new(1);

    fn store(path: &std::path::Path) -> Store {
        let options = StoreOptions {
            path: path.to_owned(),
            block_cache_bytes: 1 << 20,
            item_cache_bytes: 1 << 20,
            write_buffer_bytes: 1 << 20,
            durability: Durability::Os,
            interval: Duration::from_millis(10),
            read_threads: 1,
            table_files_max: None,
        };
        Store::open(options).unwrap()
    }

    fn roster(ids: std::ops::Range<u16>) -> Roster {
        let member = |n: u16| Member {
            id: NodeId::new(u128::from(n)),
            name: format!("n{n}"),
            zone: String::new(),
            weight: 1,
            address: ([127, 0, 0, 1], 7000 + n).into(),
        };
        Roster::new(ids.map(member).collect()).unwrap()
    }

    fn creation() -> Creation {
        let roster = roster(1..4);
        let parameters = Parameters { partitions: 8, replicas: 3, hash_seed: 1 };
        Creation::first(ClusterId::new(1), roster, parameters, [7; 16]).unwrap()
    }

    /// Who owns the partitions, as a shard would find it.
    fn holdings(store: &Store) -> Vec<Holding> {
        let (completed, durable, failed) = (|_| (), |_| (), |_: &str| ());
        let callbacks = ShardCallbacks {
            completed: std::sync::Arc::new(completed),
            durable: std::sync::Arc::new(durable),
            failed: std::sync::Arc::new(failed),
        };
        let (seat, mut found) = (store.shard_seat(callbacks), Vec::new());
        seat.storage().load_holdings(&mut |_, record| found.push(Holding::from_record(record).unwrap())).unwrap();
        found
    }

    #[test]
    fn store_of_an_earlier_version_opens_and_its_layout_is_in_force() {
        let (home, creation) = (tempfile::tempdir().unwrap(), creation());
        let store = store(home.path());
        store.meta().put_creation(&encode_control(&creation)).unwrap();
        let founding = Founding::kept(&store, ME, creation.clone()).unwrap();
        assert_eq!(founding.charter.layout().id(), creation.layout);
        let found = holdings(&store);
        assert!(found.len() == 8 && found.iter().all(|holding| holding.settled().layout() == creation.layout));
        let again = Founding::kept(&store, ME, creation).unwrap();
        assert_eq!(again.charter, founding.charter);
        assert_eq!(holdings(&store), found);
    }

    #[test]
    fn node_that_joins_a_cluster_owns_nothing_before_it_is_told() {
        let (home, creation) = (tempfile::tempdir().unwrap(), creation());
        let store = store(home.path());
        let first = Founding::new(creation.clone(), &[]).unwrap();
        // An attempt that was given up left something.
        first.keep(&store, ME).unwrap();
        let seats = (1..5).map(|id| Seat { node: NodeId::new(id), zone: String::new(), weight: 1 }).collect();
        let layout = first.charter.layout().next(seats, Vec::new(), "alice").unwrap();
        let register = Register::default().with(layout.id(), &roster(1..5));
        let charter = first.charter.next(register, layout).unwrap();
        let joining = Founding::joining(&creation, charter);
        assert_eq!((joining.creation.roster.members().len(), joining.creation.layout.number()), (4, 2));
        joining.keep(&store, ME).unwrap();
        assert!(holdings(&store).iter().all(|holding| !holding.is_known() && !holding.owners().contains(&ME)));
        let record = store.meta().creation().unwrap().unwrap();
        let kept = quorate_protocol::wire::decode_control(&record, "creation").unwrap();
        assert_eq!(Founding::kept(&store, ME, kept).unwrap().charter, joining.charter);
    }

    #[test]
    fn store_whose_creation_or_charter_cannot_be_followed_is_refused() {
        let (home, creation) = (tempfile::tempdir().unwrap(), creation());
        let store = store(home.path());
        let other = Creation { layout: LayoutId::new(1, 7), ..creation.clone() };
        let refused = Founding::kept(&store, ME, other).unwrap_err().to_string();
        assert!(refused.contains(&LayoutId::new(1, 7).to_string()), "{refused}");
        store.meta().put_record(CHARTER, b"\x01rot").unwrap();
        assert!(Founding::kept(&store, ME, creation).unwrap_err().to_string().contains("malformed"));
    }
}
