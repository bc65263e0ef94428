//! The items that a backup leaves out because they are unreadable, and the earlier backups that have them.

use crate::error::BackupError;
use crate::manifest::{BackupManifest, MissingItem, MissingItems};
use crate::restore::Collection;

/// The longest reason that a manifest stores.
const REASON_BYTES_MAX: usize = 512;
/// The text between the name of an object and the ID of its missing version.
pub(super) const VERSION_SUFFIX: &str = " (version ";

/// Whether the previous backup of the cluster can have an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Possible,
    Absent,
}

/// The unreadable items that a running backup has found.
#[derive(Debug, Default)]
pub(super) struct DamageReport {
    count: u64,
    listed: Vec<(MissingItem, Presence)>,
    /// Whether the previous backup can have an item for which `listed` had no room.
    needs_previous: bool,
}

/// Returns the name of a missing item without its version.
fn object_name(item: &MissingItem) -> &str {
    item.name.split_once(VERSION_SUFFIX).map_or(&item.name, |(name, _)| name)
}

impl DamageReport {
    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds an item. `name` is empty for the definition of the collection itself.
    pub(super) fn add(&mut self, collection: &Collection, name: String, error: &BackupError, presence: Presence) {
        self.count += 1;
        if self.listed.len() >= MissingItems::LISTED_MAX {
            self.needs_previous |= presence == Presence::Possible;
            return;
        }
        let mut reason = error.to_string();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        self.listed
            .push((MissingItem { collection: collection.to_string(), name, reason, last_backup: None }, presence));
    }

    /// Finds the last backup that has each item, given the previous backup of the cluster.
    pub(super) fn finish(self, previous: Option<&BackupManifest>) -> MissingItems {
        let mut missing = MissingItems { count: self.count, ..MissingItems::default() };
        let mut inherits = self.count > self.listed.len() as u64;
        for (mut item, presence) in self.listed {
            if let Some(previous) = previous {
                let earlier = || previous.missing.listed.iter().filter(|missing| missing.collection == item.collection);
                let find = |name: &str| earlier().find(|missing| missing.name == name);
                let last_backup = match find(&item.name).or_else(|| find(object_name(&item))) {
                    Some(same) => same.last_backup,
                    None if presence == Presence::Possible => Some(previous.id),
                    None => find("").and_then(|whole| whole.last_backup),
                };
                // An object without its head lacks all of its versions.
                inherits |= earlier().any(|other| other.name != item.name && object_name(other) == object_name(&item));
                // A table without its definition lacks all of its items.
                inherits |= earlier().any(|missing| missing.name.is_empty() || item.name.is_empty());
                item.last_backup = last_backup;
                inherits |= previous.missing.count > previous.missing.listed.len() as u64;
            }
            missing.kept.extend(item.last_backup);
            missing.listed.push(item);
        }
        if let Some(previous) = previous {
            missing.kept.extend(self.needs_previous.then_some(previous.id));
            // An item that one of the two backups does not name may be in any backup that the previous one has kept.
            if inherits {
                missing.kept.extend(&previous.missing.kept);
            }
        }
        missing.listed.sort_by(|a, b| a.collection.cmp(&b.collection).then_with(|| a.name.cmp(&b.name)));
        missing
    }
}
