//! `Query` and `Scan`.
//!
//! Both read each item linearizably, whatever `ConsistentRead` says. Neither is a snapshot, as at AWS.
//!
//! | Module | Contents |
//! |---|---|
//! | `query` | `Query`, which is a range read in one key |
//! | `range` | The stored keys that a query has yet to read |
//! | `index` | Both operations on a secondary index |
//! | `scan` | `Scan` and its segments |
//! | `walk` | [`TableWalk`], the iteration that `Scan` and the sweeper use |
//! | `page` | The parameters and the result that both operations share |
//! | `rows` | The order and the end of a page, and the rereads that keep transactions in order |

mod index;
mod page;
mod query;
mod range;
mod rows;
mod scan;
mod walk;

pub(crate) use query::Query;
pub(crate) use scan::Scan;
pub use walk::TableWalk;
