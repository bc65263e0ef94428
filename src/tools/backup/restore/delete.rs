//! Deletes the items and objects of the restored tables and buckets that the backup does not have.
//!
//! The cluster may order its keys differently than the backup does, so the two lists cannot be merged. Instead, the
//! backup's addresses are held in memory as hashes. A large backup takes several passes, each for a share of them.

use std::cell::RefCell;
use std::hash::Hash as _;

use quorate_client::{RegisterOutcome, RestoreRun};
use quorate_model::objects::{ObjectCondition, ObjectError, ObjectPath, object_at};
use quorate_protocol::types::Address;
use xxhash_rust::xxh3::Xxh3Default;

use super::RestorePlan;
use crate::error::Result;
use crate::segment::EntryRole;

/// The expected number of hashes per pass. They fit into 128 MiB.
const HASHES_PER_PASS: u64 = 8_000_000;

impl RestorePlan<'_> {
    /// Deletes what the backup lacks, given the number of selected items that it has.
    pub(super) async fn delete_others(&self, items: u64) -> Result<()> {
        let passes = u128::from(items / HASHES_PER_PASS + 1);
        for pass in 0..passes {
            let hash_in_pass = |address: &Address| Some(hash_of(address)).filter(|hash| hash % passes == pass);
            let hashes = RefCell::new(Vec::new());
            self.for_each_segment(async |directory, segment| {
                for entry in segment.read_index(directory).await? {
                    let (_, entry) = entry?;
                    let is_current = matches!(entry.role, EntryRole::Whole | EntryRole::Current(_));
                    let destination = self.destination(&entry).filter(|_| is_current && entry.values > 0);
                    hashes.borrow_mut().extend(destination.and_then(|(address, _)| hash_in_pass(&address)));
                }
                Ok(())
            })
            .await?;
            // The items of an unusable file would look as if the backup did not have them.
            if !self.is_intact() {
                self.cluster.progress.warn("other items are not deleted, because the backup is incomplete".to_owned());
                break;
            }
            let mut hashes = hashes.into_inner();
            hashes.sort_unstable();
            self.for_each_existing(async |entry| {
                if hash_in_pass(&entry.address).is_some_and(|hash| hashes.binary_search(&hash).is_err())
                    && self.cluster.exists(&entry).await?
                {
                    Box::pin(self.delete(&entry.address)).await?;
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Deletes an item or an object, unless it is a lock. A versioned object gets a marker, unless it has one on top.
    pub(super) async fn delete(&self, address: &Address) -> Result<()> {
        let client = self.cluster.client;
        self.cluster.throttle(0).await;
        let request = || client.delete(address.clone()).strict();
        let delete = async || {
            match object_at(address) {
                Some((bucket, name)) => {
                    match client.objects().delete(ObjectPath::new(&bucket, &name), &ObjectCondition::Present).await {
                        Err(ObjectError::NoSuchObject(..)) => return Ok(()),
                        deleted => drop(deleted?),
                    }
                }
                None if address.table().is_linearizable() => {
                    if matches!(RestoreRun::replace_register(client, address, request).await?, RegisterOutcome::Locked)
                    {
                        self.stats.borrow_mut().locks += 1;
                        return Ok(());
                    }
                }
                None => drop(request().send().await?),
            }
            self.stats.borrow_mut().deleted += 1;
            Ok(())
        };
        self.cluster.retry(delete).await
    }
}

fn hash_of(address: &Address) -> u128 {
    let mut hasher = Xxh3Default::new();
    address.hash(&mut hasher);
    hasher.digest128()
}
