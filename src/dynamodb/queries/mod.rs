//! `Query` and `Scan`.
//!
//! Both read each item linearizably, whatever `ConsistentRead` says. Neither is a snapshot, as at AWS.
//!
//! | Module | Contents |
//! |---|---|
//! | `query` | `Query`, which is a range read in one key |
//! | `scan` | `Scan` and its segments |
//! | `walk` | [`TableWalk`], the iteration that `Scan` and the sweeper use |
//! | `page` | The parameters and the result that both operations share |

mod page;
mod query;
mod scan;
mod walk;

pub(crate) use query::Query;
pub(crate) use scan::Scan;
pub use walk::TableWalk;
