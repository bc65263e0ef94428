//! Simulated clients and administrators: the requests they send and the responses they check.
//!
//! | Module | Contents |
//! |---|---|
//! | `sessions` | Client sessions and their state |
//! | `requests` | Selection and sending of a session's next request, which is reported to the oracle |
//! | `responses` | Checking of responses, handling of timeouts, and retries of failed writes |
//! | `http` | The write IDs, clocks and retries of HTTP clients |
//! | `touches` | Touches and restoring puts |
//! | `coverage` | The kinds of requests that a run has sent |
//! | `range` | Range reads and partition listings, and checks of their pages |
//! | `registers` | Clients of a linearizable table, and their histories |
//! | `item_store` | The `ItemStore` on which the production code of the data models runs |
//! | `models` | Clients of records, sets, rows, updates and locks |
//! | `objects` | Object operations and garbage collection, using the production code |
//! | `versions` | Clients of versioned buckets, with object GC and lifecycle rules |
//! | `dynamodb` | Clients of the DynamoDB API, and the production code that serves them |
//! | `feed` | Watchers of the change feed, and faults of the feed logs |
//! | `ordered` | Scans of ordered tables, using the production code |
//! | `backups` | Snapshots, which are read with the production code |
//! | `liveness` | Probes of a healthy majority next to an impaired minority |
//! | `layout_changes` | Layout changes that administrators submit at any node and at any time |

pub(crate) mod backups;
pub(crate) mod coverage;
pub(crate) mod dynamodb;
pub(crate) mod feed;
pub(crate) mod http;
pub(crate) mod item_store;
pub(crate) mod layout_changes;
pub(crate) mod liveness;
pub(crate) mod models;
pub(crate) mod objects;
pub(crate) mod ordered;
pub(crate) mod range;
pub(crate) mod registers;
pub(crate) mod requests;
pub(crate) mod responses;
pub(crate) mod sessions;
pub(crate) mod touches;
pub(crate) mod versions;
