//! Secondary indexes. Global and local ones are the same mechanism.
//!
//! An index is an internal table of *entries*. An entry holds no attributes, but points to an item. It is written
//! before the envelope that *names* it, so every item has its entries at all times. A reader checks each entry against
//! its item, so an entry that is left behind is never shown.
//!
//! | Module | Contents |
//! |---|---|
//! | `definition` | The definition of an index |
//! | `key` | The index key of an item, its validation, and the attributes that an index shows |
//! | `entry` | The stored form of an entry |
//! | `write` | The creation of entries, and of those that are missing |
//! | `removal` | The deletion of dead entries |
//! | `repair` | The repair of corrupt entries |
//! | `summary` | The copies of projected attributes that the entries of large items hold |

mod definition;
mod entry;
mod key;
mod removal;
mod repair;
mod summary;
mod write;

pub use definition::{IndexDefinition, IndexKind, IndexProjection, IndexStatus};
pub(crate) use entry::{Entry, ItemDigest, SORT_KEY_BYTES_KEPT};
pub(crate) use key::{IndexKey, append_prefix, append_value, check_item};
pub(crate) use removal::{EntryCheck, Removals, check_entry, delete_entries, remove_if_dead};
pub(crate) use repair::repair_later;
pub(crate) use summary::{read_projected, refresh_summary, summarize};
pub(crate) use write::{add_entries, is_complete, restore_entries};
