//! The state in which a request runs: the node's [`Database`], a [`Store`] and a [`Caller`].

use std::sync::Arc;

use quorate_model::item_store::ScanStore;
use quorate_model::registers::SpawningStore;
use quorate_protocol::access::AccessLevel;

use crate::Error;
use crate::tables::{TableDefinition, TableName};

/// The access to a cluster that the operations need.
pub trait Store: SpawningStore + ScanStore {}

impl<S: SpawningStore + ScanStore> Store for S {}

/// The authenticated sender of a request.
pub trait Caller: Send + Sync {
    /// Checks that the caller has at least `level` on a table, whether or not the table exists.
    fn authorize(&self, table: &TableName, level: AccessLevel) -> Result<(), Error>;

    /// Returns whether `ListTables` may show a table to the caller.
    fn may_read(&self, table: &TableName) -> bool;
}

/// The state that all requests to one node share.
#[derive(Debug)]
pub struct Database {
    region: String,
    account: String,
}

impl Database {
    /// Creates the state of a node that writes `region` and `account` into ARNs.
    #[must_use]
    pub fn new(region: &str, account: &str) -> Arc<Self> {
        Arc::new(Self { region: region.to_owned(), account: account.to_owned() })
    }
}

/// One caller's access to the tables.
pub struct Session<'a, S> {
    /// The state of the node.
    pub database: &'a Arc<Database>,
    /// The store whose requests count toward the caller's quotas.
    pub store: S,
    /// The sender of the request.
    pub caller: &'a dyn Caller,
}

impl<S: Store> Session<'_, S> {
    /// Returns the definition of an active table, from the cache while its lease lasts.
    pub(crate) async fn table(&self, _name: &TableName) -> Result<Arc<TableDefinition>, Error> {
        todo!()
    }
}
