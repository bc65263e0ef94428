//! The client: where every kind of request begins.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use quorate_model::objects::ObjectStore;
use quorate_protocol::types::{Address, AddressError, TableName, WriteId};
use quorate_protocol::wire::{NodeStatus, ViewReply, WriteMode};

use crate::admin::AdminClient;
use crate::batch::Batch;
use crate::bucket::Bucket;
use crate::error::ClientError;
use crate::item_store::ClientItemStore;
use crate::options::{ClientOptions, Quorums};
use crate::range::Range;
use crate::record::Record;
use crate::request::{Get, Put};
use crate::scan::Scan;
use crate::set::ValueSet;
use crate::shared::ClientInner;

/// A client of one cluster. Cheap to clone; clones share connections, which end when the last clone is dropped.
#[derive(Clone)]
pub struct Client(pub(crate) Arc<ClientInner>);

impl Client {
    /// Learns the view from the first of the given nodes that answers.
    ///
    /// Must be called on a tokio runtime of any flavour, with time and IO; it drives the client's connections, so it
    /// has to run as long as the client is used. Requests may be made on other runtimes.
    pub async fn connect(options: ClientOptions) -> Result<Self, ClientError> {
        Ok(Self(Arc::new(ClientInner::connect(options).await?)))
    }

    /// Reads an item.
    pub fn get(&self, address: Address) -> Get<'_> {
        Get::new(&self.0, address)
    }

    /// Writes an item. Without a context the value replaces what a quorum shows; with the context of a read it replaces
    /// what that read saw; [`Put::sibling`] replaces nothing. Two writes that race are both kept, as siblings.
    pub fn put(&self, address: Address, value: impl Into<Bytes>) -> Put<'_> {
        Put::new(&self.0, address, WriteMode::Replace, value.into())
    }

    /// Deletes what the context has seen; without a context, what a quorum holds when the delete arrives.
    pub fn delete(&self, address: Address) -> Put<'_> {
        Put::new(&self.0, address, WriteMode::DeleteCurrent, Bytes::new())
    }

    /// Reads and writes many items side by side.
    pub fn batch(&self) -> Batch<'_> {
        Batch::default()
    }

    /// Reads the items of one key in the order of their sort keys, from that of `first` on.
    ///
    /// Each is as good as a get of it; together they are no snapshot. To have the latest first, let sort keys begin
    /// with the time, and read in reverse.
    pub fn range(&self, first: Address) -> Range<'_> {
        Range::new(&self.0, first)
    }

    /// The many values of one key: a sorted set.
    ///
    /// # Errors
    /// No table has this name, or no item this key.
    pub fn values(&self, table: Bytes, key: Bytes) -> Result<ValueSet, AddressError> {
        ValueSet::new(&self.0, table, key)
    }

    /// An item with named attributes, each of which is changed by itself.
    pub fn record(&self, address: Address) -> Record<'_> {
        Record::new(&self.0, address)
    }

    /// A bucket of objects, which may have any size. Its name is checked when something is asked of it.
    #[must_use]
    pub fn bucket(&self, name: impl Into<String>) -> Bucket {
        Bucket::new(self.objects(), name.into())
    }

    /// Buckets and objects as a whole: listing and making buckets, and objects that come in parts.
    #[must_use]
    pub fn objects(&self) -> ObjectStore<ClientItemStore> {
        ObjectStore::new(ClientItemStore::for_objects(&self.0))
    }

    /// Lists the addresses of a table, or of all.
    #[must_use]
    pub fn scan(&self, table: Option<&TableName>) -> Scan {
        Scan::new(self.0.clone(), table)
    }

    /// A new name for a write, to keep beside the write until it is known to be done: a later retry with it is the same
    /// write.
    #[must_use]
    pub fn next_write_id(&self) -> WriteId {
        self.0.next_write_id()
    }

    /// The cluster as this client knows it: roster, layout, quorums.
    #[must_use]
    pub fn view(&self) -> ViewReply {
        self.0.map().view.clone()
    }

    /// What requests ask for that do not say.
    #[must_use]
    pub fn quorums(&self) -> Quorums {
        self.0.quorums
    }

    /// How the node with this name or id sees itself and its peers.
    pub async fn status(&self, node: &str) -> Result<NodeStatus, ClientError> {
        let view = self.view();
        let member = view.roster.members().iter().find(|member| member.name == node || member.id.to_string() == node);
        let member = member.ok_or_else(|| ClientError::NoSuchNode(node.to_owned()))?;
        self.admin(member.address).await?.status().await
    }

    /// A session with the control endpoint at an address, from this client's port.
    pub async fn admin(&self, address: SocketAddr) -> Result<AdminClient, ClientError> {
        AdminClient::connect_with(self.0.dialer.clone(), address, self.0.timeouts.connect).await
    }

    /// Learns the view anew. Done by itself when a node answers that the client is behind.
    pub async fn refresh(&self) -> Result<(), ClientError> {
        self.0.refresh().await
    }

    /// Ends all connections of all clones and gives the news a moment to leave. Requests in flight fail. Not needed:
    /// nodes notice by themselves after a while.
    pub async fn close(self) {
        self.0.dialer.close().await;
    }
}
