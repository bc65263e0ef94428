//! The logs of a table's changes, and the operations of DynamoDB Streams.
//!
//! The write that changes an item also stores an [event](crate::envelope::Event) in its envelope, as in the
//! transactional outbox pattern. Any node that finds the event *publishes* it to the log of the item's shard, and the
//! item does not change again until then. Each change is therefore in the log once, in the order of its item.
//!
//! A log is a sequence of *slots*, each of which is written once and holds a batch of records. Two rules keep it whole:
//!
//! - A slot is written only by a node that knows all earlier slots to exist, and that has searched them for its events.
//! - The slots below the *trim point* may have been deleted and written again by a late publisher. A slot therefore
//!   counts only if the trim point, read afterward, is not above it.
//!
//! | Module | Contents |
//! |---|---|
//! | `definition` | [`StreamDefinition`], its ARN, and the parameter `StreamSpecification` |
//! | `slot` | The stored form of slots and records |
//! | `log` | The reads and writes of one log, and the trim points |
//! | `publish` | The creation and the publication of events |
//! | `batcher` | The task that appends the records of one node to one log |
//! | `maintenance` | The sweeper's part: trimming, sealing and expiry |
//! | `size_limit` | The limit on the bytes of streams, and [`trim`] |
//! | `iterator` | Shard iterators, shard IDs and sequence numbers |
//! | `describe` | `ListStreams` and `DescribeStream` |
//! | `read` | `GetShardIterator` and `GetRecords` |

mod batcher;
mod definition;
mod describe;
mod iterator;
mod log;
mod maintenance;
mod publish;
mod read;
mod size_limit;
mod slot;

pub(crate) use batcher::Batchers;
pub(crate) use definition::{OrphanedStream, StreamLimits, StreamSpecification, describe};
pub use definition::{StreamDefinition, StreamStatus, StreamViewType};
pub(crate) use describe::{DescribeStream, ListStreams};
pub(crate) use maintenance::{
    PassStart, awaits_seal, begin_pass, drop_unsealed, end_pass, finish_enabling, is_pass_urgent, maintain,
    needs_passes,
};
pub(crate) use publish::{new_event, notice, publish};
pub(crate) use read::{GetRecords, GetShardIterator};
pub use size_limit::{CutCause, STREAM_BYTES_MIN, StreamSizes, trim};
