//! The background work on tables.
//!
//! Each node runs one [`Sweeper`], which is responsible for the tables whose catalog items are in the partitions of
//! which the node is the first live owner. Every step is conditional, so two sweepers of one table only waste work.
//!
//! A *pass* visits every item of a table. It is divided into *slices* of one page each, so that tables take turns.
//!
//! | Module | Contents |
//! |---|---|
//! | `worker` | [`Sweeper`], which watches the catalog and runs slices |
//! | `schedule` | The jobs of a table, which the runner in [`quorate_model::jobs`] schedules |
//! | `standby` | The takeover of tables whose first owner makes no progress |
//! | `page` | The reading of the items of one slice |
//! | `state` | The cursors and counts that are saved for each table |
//! | `backfill` | The pass that fills new indexes |
//! | `sweep` | The repeated pass that deletes expired items and lets streams be trimmed |
//! | `check` | The daily pass that repairs indexes and counts items, which [`verify`] runs too |
//! | `purge` | The passes that delete the items of deleted tables, indexes and streams |
//! | `ttl` | The operations on a table's TTL, and the rule by which an item has expired |

mod backfill;
mod check;
mod page;
mod purge;
mod schedule;
mod standby;
mod state;
mod sweep;
mod ttl;
mod worker;

pub use check::{Findings, Verification, verify};
pub(crate) use page::Cursor;
pub(crate) use state::state_address;
pub use state::{BackfillProgress, Counts, SweepStatus, read_status};
pub(crate) use sweep::clear_events;
pub use ttl::is_expired_by;
pub(crate) use ttl::{DescribeTimeToLive, UpdateTimeToLive, is_expired};
pub use worker::{SweepStats, Sweeper};
