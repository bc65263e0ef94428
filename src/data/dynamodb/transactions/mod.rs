//! `TransactWriteItems` and `TransactGetItems`.
//!
//! A write transaction stores an *intent* in the envelope of each item, and has one *record* whose compare-and-set
//! decides all of them, as in Google's Percolator. The node that got the request drives it:
//!
//! 1. It creates the record as pending. The deletion or the expiry of a pending record aborts the *attempt*.
//! 2. It evaluates each action in the write path, and stores the result as an intent.
//! 3. It checks that the tables still have the same indexes and streams.
//! 4. It marks the record as committed.
//! 5. It installs the intents, and answers.
//! 6. It marks the record as done.
//!
//! Any node that finds an intent reads its record, and can then install or remove it.
//!
//! | Module | Contents |
//! |---|---|
//! | `request` | The parameters of `TransactWriteItems`, their validation and their digest |
//! | `queues` | The queues in which the transactions of one node wait for each other |
//! | `write` | Steps 2 and 3, and the retries after a conflict |
//! | `driver` | The task that runs the other steps, and outlasts its request |
//! | `record` | The stored form of a record, and the state of an attempt |
//! | `recovery` | Steps 5 and 6 for the transactions of crashed nodes |
//! | `read` | `TransactGetItems` |
//! | `response` | Cancellation reasons and consumed capacity |

mod committed;
mod driver;
mod queues;
mod read;
mod record;
mod recovery;
mod request;
mod response;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_protocol::types::Address;

pub use self::committed::CommittedTransactions;
use self::queues::TransactionQueues;
pub(crate) use self::read::TransactGetItems;
use self::record::PendingAttempts;
pub(crate) use self::record::{AttemptState, read_state};
pub(crate) use self::recovery::Recovery;
pub(crate) use self::request::TransactWriteItems;
pub use self::response::CancellationReason;
use crate::error::Violations;
use crate::tables::{LeasedTable, TableName};
use crate::{Error, ErrorKind, Session, Store};

/// Maximum number of actions in a transaction, as at AWS.
const ACTIONS_MAX: usize = 100;
/// Maximum total size of the items of a transaction, as at AWS.
const BYTES_MAX: usize = 4 << 20;
/// Maximum number of items on which one transaction works at a time. It is the size of a `BatchWriteItem`.
const CONCURRENCY_MAX: usize = 25;
/// Maximum number of actions in all write transactions of a node, including those whose clients have disconnected.
const OPEN_ACTIONS_MAX: usize = 16_384;

/// The state that the transactions of one node share.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    open_actions: Arc<Mutex<OpenActions>>,
    pending: Mutex<PendingAttempts>,
    queues: TransactionQueues,
}

/// The number of actions in the waiting and running transactions of a node.
#[derive(Debug, Default)]
struct OpenActions {
    total: usize,
    by_principal: BTreeMap<String, usize>,
}

/// The part of one transaction in [`OpenActions`], which is free again once this is dropped.
struct ActionPermit {
    open: Arc<Mutex<OpenActions>>,
    principal: String,
    count: usize,
}

impl Transactions {
    /// Admits `count` actions. A principal may have as many as remain free, so that it leaves room for the others.
    fn admit(&self, principal: String, count: usize) -> Result<ActionPermit, Error> {
        let mut open = self.open_actions.lock();
        let held = open.by_principal.get(&principal).copied().unwrap_or(0) + count;
        if held > OPEN_ACTIONS_MAX - open.total {
            return Err(Error::new(ErrorKind::Throttling, "too many transactions are running; retry"));
        }
        open.total += count;
        open.by_principal.insert(principal.clone(), held);
        Ok(ActionPermit { open: self.open_actions.clone(), principal, count })
    }
}

impl Drop for ActionPermit {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        open.total -= self.count;
        if let Some((principal, held)) = open.by_principal.remove_entry(&self.principal)
            && held > self.count
        {
            open.by_principal.insert(principal, held - self.count);
        }
    }
}

fn check_count(violations: &mut Violations, count: usize) {
    let list = if count == 0 { "[]".to_owned() } else { format!("[{count} actions]") };
    violations.check_length(list, "transactItems", count, 1..=ACTIONS_MAX);
}

fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes <= BYTES_MAX { Ok(()) } else { Err(Error::validation("Transaction payload size cannot exceed 4MB")) }
}

/// The item of one action.
struct ActionItem {
    /// The position of the item's table in the [`TableSet`].
    table: usize,
    address: Address,
}

/// The distinct tables of a transaction, in the order of their first actions.
struct TableSet<S> {
    /// The names as the request gave them.
    names: Vec<TableName>,
    leases: Vec<LeasedTable<S>>,
}

/// Leases the table of each action. Also returns the position of each action's table.
async fn lease_tables<S: Store>(
    session: &Session<'_, S>,
    actions: Vec<TableName>,
) -> Result<(TableSet<S>, Vec<usize>), Error> {
    let mut names = Vec::new();
    let mut positions = Vec::new();
    for name in actions {
        positions.push(names.iter().position(|known| *known == name).unwrap_or_else(|| {
            names.push(name);
            names.len() - 1
        }));
    }
    let leases = session.tables(names.iter().collect()).await?;
    Ok((TableSet { names, leases }, positions))
}

/// Pairs the tables of the actions with their addresses, which must all be valid and distinct.
fn locate(tables: Vec<usize>, addresses: Vec<Result<Address, Error>>) -> Result<Vec<ActionItem>, Error> {
    // AWS cancels the transaction if a key does not fit its table, but refuses the request for other invalid input.
    let errors = || addresses.iter().map(|address| address.as_ref().err());
    if let Some(error) = errors().flatten().find(|error| !error.is_key_mismatch) {
        return Err(error.clone());
    }
    let mut distinct = BTreeSet::new();
    if !addresses.iter().flatten().all(|address| distinct.insert(address)) {
        return Err(Error::validation("Transaction request cannot include multiple operations on one item"));
    }
    // AWS stops at the first key that does not fit.
    if let Some(first) = addresses.iter().position(Result::is_err) {
        let errors = errors().enumerate().map(|(at, error)| if at == first { error } else { None });
        return Err(response::canceled(errors.map(|error| error.and_then(CancellationReason::of)).collect()));
    }
    let items = tables.into_iter().zip(addresses.into_iter().flatten());
    Ok(items.map(|(table, address)| ActionItem { table, address }).collect())
}
