//! What a shard goes by: roster, layout, keys and defaults. Immutable; a new one is adopted at a turn boundary.
//!
//! Members have numbers here, dense ones, under which links, hints, exchanges and requests know them. Each keeps its
//! own for as long as the process runs, whatever layouts come: a place in one layout is another node in the next.

use std::collections::BTreeMap;

use crate::ring::{ClusterMetadata, Layout, LayoutError, MemberRegistry, Roster, TableSettings, Tables};
use crate::types::{ClusterId, Expiry, NodeId, TableName, WallTime};
use crate::version::{ConflictPolicy, TokenKeys};
use crate::wire::{ClusterSpec, ViewReply};

/// A member's dense number, which this node gave it and which stays ([`View::with_new_layout`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerIndex(u16);

impl PeerIndex {
    /// The peer with this number.
    #[must_use]
    pub const fn new(index: u16) -> Self {
        Self(index)
    }

    /// The number as an index.
    #[must_use]
    pub fn as_index(self) -> usize {
        usize::from(self.0)
    }

    /// The number.
    #[must_use]
    pub const fn as_u16(self) -> u16 {
        self.0
    }
}

/// A node's view of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// This node.
    pub me: NodeId,
    /// The cluster.
    pub cluster: ClusterId,
    /// Who is a member.
    pub roster: Roster,
    /// Who ever was, and who is gone.
    pub registry: MemberRegistry,
    /// Who owns what.
    pub layout: Layout,
    /// The keys of context tokens.
    pub token_keys: TokenKeys,
    /// Answers that a read needs when it names no number.
    pub read_quorum: u8,
    /// Copies that a write needs when it names no number.
    pub write_quorum: u8,
    /// What tables did on the cluster's first day. The same with all members, for ever.
    initial_tables: Tables,
    /// What they do now, as far as this node has heard.
    tables: Tables,
    /// The members by number. Only grows.
    nodes: Vec<NodeId>,
    indexes: BTreeMap<NodeId, PeerIndex>,
}

impl View {
    /// The view that follows from a cluster's creation alone. Plans its layout.
    ///
    /// # Errors
    /// The layout is not the one that the creation names.
    pub fn from_spec(me: NodeId, spec: &ClusterSpec, read_quorum: u8, write_quorum: u8) -> Result<Self, LayoutError> {
        let layout = Layout::verified(&spec.roster, spec.parameters, spec.layout)?;
        Ok(Self::from_layout(me, spec, layout, (read_quorum, write_quorum)))
    }

    /// The view of a cluster whose layout is at hand. `quorums` are R and W.
    #[must_use]
    pub fn from_layout(me: NodeId, spec: &ClusterSpec, layout: Layout, quorums: (u8, u8)) -> Self {
        let n = spec.parameters.replicas;
        let initial_tables = Tables::initial(spec.tables.iter().map(|table| (table.name.clone(), table.policy)));
        let view = Self {
            me,
            cluster: spec.cluster,
            roster: spec.roster.clone(),
            registry: MemberRegistry::default().with_roster(layout.id(), &spec.roster),
            layout: layout.clone(),
            token_keys: spec.token_keys,
            read_quorum: quorums.0.clamp(1, n),
            write_quorum: quorums.1.clamp(1, n),
            tables: initial_tables.clone(),
            initial_tables,
            nodes: Vec::new(),
            indexes: BTreeMap::new(),
        };
        view.with_new_layout(layout)
    }

    /// The same with another layout. Whoever had a number keeps it; nodes that are new get the next ones.
    #[must_use]
    pub fn with_new_layout(mut self, layout: Layout) -> Self {
        // Members who own nothing have numbers, too: they may keep hints. And so have those who are gone: a partition
        // that has not moved since is owned by them.
        let members: Vec<NodeId> = self.registry.all_members().map(|member| member.id).collect();
        for node in layout.nodes().iter().copied().chain(members).chain([self.me]) {
            if !self.indexes.contains_key(&node) {
                let next = u16::try_from(self.nodes.len()).expect("a cluster has fewer nodes than numbers");
                self.indexes.insert(node, PeerIndex::new(next));
                self.nodes.push(node);
            }
        }
        self.layout = layout;
        self
    }

    /// The same after the cluster has changed.
    #[must_use]
    pub fn with_metadata(&self, metadata: &ClusterMetadata) -> Self {
        let (roster, registry) = (metadata.roster(), metadata.registry().clone());
        let tables = self.tables.clone().join(metadata.tables().clone());
        Self { roster, registry, tables, ..self.clone() }.with_new_layout(metadata.layout().clone())
    }

    /// Whether this node is to give away what it has, and go.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.layout.leaving().contains(&self.me)
    }

    /// The numbers of all other members who are not gone.
    pub fn others(&self) -> impl Iterator<Item = PeerIndex> + '_ {
        let is_active_peer = |node: &&NodeId| **node != self.me && self.registry.removal(**node).is_none();
        self.nodes.iter().filter(is_active_peer).filter_map(|node| self.peer_of(*node))
    }

    /// The same with other keys of context tokens.
    #[must_use]
    pub fn with_token_keys(&self, token_keys: TokenKeys) -> Self {
        Self { token_keys, ..self.clone() }
    }

    /// What a table does with concurrent versions that are written now. Those that there are have the policy under
    /// which they were written: whoever joins them asks for [`View::initial_policy`].
    #[must_use]
    pub fn policy(&self, table: &TableName) -> ConflictPolicy {
        self.settings(table).conflicts
    }

    /// What the table did with concurrent versions on the cluster's first day, which is what versions refer to.
    #[must_use]
    pub fn initial_policy(&self, table: &TableName) -> ConflictPolicy {
        match self.initial_tables.is_empty() {
            true => ConflictPolicy::default(),
            false => self.initial_tables.settings(table.as_str()).conflicts,
        }
    }

    /// Whether somebody may have written to the table under the rule that the last write wins.
    #[must_use]
    pub fn may_have_lww_versions(&self, table: &TableName) -> bool {
        !self.tables.is_empty() && self.tables.entry(table.as_str()).is_some()
    }

    /// What the table does, as far as this node has heard.
    #[must_use]
    pub fn settings(&self, table: &TableName) -> TableSettings {
        if self.tables.is_empty() { TableSettings::default() } else { self.tables.settings(table.as_str()) }
    }

    /// The settings of all tables, as far as this node has heard.
    #[must_use]
    pub const fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Until when a value lives that is written now and whose client names no time: for as long as its table says. What
    /// data models keep is theirs to end: an object without some of its chunks is none.
    #[must_use]
    pub fn default_expiry(&self, table: &TableName, now: WallTime) -> Expiry {
        let ttl = self.settings(table).ttl().filter(|_| !table.is_model_table());
        ttl.and_then(|ttl| Expiry::after(ttl, now).ok()).unwrap_or_default()
    }

    /// The label of a peer.
    #[must_use]
    pub fn name_of(&self, peer: PeerIndex) -> String {
        self.node_of(peer).map_or_else(|| "?".to_owned(), |node| self.roster.name_of(node))
    }

    /// Everybody who has a number, by number.
    #[must_use]
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Who has this number.
    #[must_use]
    pub fn node_of(&self, peer: PeerIndex) -> Option<NodeId> {
        self.nodes.get(peer.as_index()).copied()
    }

    /// A node's number.
    #[must_use]
    pub fn peer_of(&self, node: NodeId) -> Option<PeerIndex> {
        self.indexes.get(&node).copied()
    }

    /// This node's own number.
    #[must_use]
    pub fn my_index(&self) -> PeerIndex {
        self.peer_of(self.me).expect("a view numbers its own node")
    }

    /// What clients are told.
    #[must_use]
    pub fn to_reply(&self) -> ViewReply {
        ViewReply {
            cluster: self.cluster,
            roster: self.roster.clone(),
            parameters: self.layout.parameters(),
            layout: self.layout.id(),
            read_quorum: self.read_quorum,
            write_quorum: self.write_quorum,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::{LayoutNode, Member, Removal, RemovedBy, RingParameters};

    fn layout_node(id: u128) -> LayoutNode {
        LayoutNode { node: NodeId::new(id), zone: String::new(), weight: 1 }
    }

    /// What node 30 knows, of 20, 30 and 40.
    fn view_of_three() -> View {
        let member = |id: u16| Member {
            id: NodeId::new(id.into()),
            name: format!("n{id}"),
            zone: String::new(),
            weight: 1,
            address: ([127, 0, 0, 1], 7_000 + id).into(),
        };
        let roster = Roster::new([20, 30, 40].map(member).to_vec()).unwrap();
        let parameters = RingParameters { partitions: 16, replicas: 3, hash_seed: 1 };
        let spec = ClusterSpec::initial(ClusterId::new(1), roster, parameters, [7; 16]).unwrap();
        View::from_spec(NodeId::new(30), &spec, 2, 2).unwrap()
    }

    /// A node that joined after one had burned down could not follow who owned the partitions until then, and never got
    /// any.
    #[test]
    fn new_member_has_a_number_for_who_was_gone_before_it_came() {
        let view = view_of_three();
        let gone = Removal { by: RemovedBy::Admin("ann".to_owned()), accept_loss: false };
        let next = view.layout.next([20, 40].map(layout_node).to_vec(), Vec::new(), "ann").unwrap();
        let metadata = ClusterMetadata::new(view.registry.with_removal(NodeId::new(30), gone), next).unwrap();
        assert!(metadata.roster().member(NodeId::new(30)).is_none());
        let spec = ClusterSpec {
            cluster: view.cluster,
            roster: metadata.roster(),
            parameters: metadata.layout().parameters(),
            layout: metadata.layout().id(),
            token_keys: view.token_keys,
            tables: Vec::new(),
        };
        let new = View::from_layout(NodeId::new(50), &spec, metadata.layout().clone(), (2, 2)).with_metadata(&metadata);
        assert!([20, 30, 40, 50].into_iter().all(|node| new.peer_of(NodeId::new(node)).is_some()));
    }

    /// An object whose chunks are over before its manifest is none.
    #[test]
    fn what_data_models_keep_is_given_no_time_by_its_table() {
        let now = WallTime::from_millis(1_800_000_000_000);
        let hour = TableSettings { ttl_ms: Some(3_600_000), ..TableSettings::default() };
        let names = ["sessions", "quorate.object-chunks"].map(|name| TableName::new(name.into()).unwrap());
        let tables = names.iter().fold(Tables::default(), |tables, name| {
            let next = tables.change(name, Some(hour), "ann", now).unwrap();
            tables.join(next)
        });
        let view = View { tables, ..view_of_three() };
        let expiries = names.map(|name| view.default_expiry(&name, now).time());
        assert_eq!(expiries, [Some(WallTime::from_millis(now.as_millis() + 3_600_000)), None]);
    }

    #[test]
    fn members_keep_their_numbers_whatever_layouts_come() {
        let view = view_of_three();
        assert_eq!(view.nodes(), [20, 30, 40].map(NodeId::new));

        // One that sorts before all others comes, and one in the middle goes: every place in the layout changes.
        let next = view.layout.next([10, 20, 40].map(layout_node).to_vec(), vec![NodeId::new(30)], "alice").unwrap();
        let view = view.with_new_layout(next);
        assert_eq!(view.nodes(), [20, 30, 40, 10].map(NodeId::new));
        assert_eq!((view.node_of(view.my_index()), view.my_index().as_u16()), (Some(NodeId::new(30)), 1));
    }
}
