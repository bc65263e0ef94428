//! Restores the configurations of buckets.
//!
//! A saved lifecycle rule could delete the restored objects at once, because they keep their write times. A saved
//! policy could undo a withdrawal of public access. Both therefore take effect only if the operator asks for it.

use quorate_model::objects::{BucketConfig, ObjectError};

use super::{Collection, RestorePlan};
use crate::error::{BackupError, Result};

impl RestorePlan<'_> {
    /// Decides which configuration each bucket gets, and warns about the consequences.
    pub(super) async fn check_bucket_configs(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let objects = self.cluster.client.objects();
        let is_whole = self.options.selection.as_ref().is_none_or(|only| only.key.is_none());
        for (collection, target) in &mut self.targets {
            let Collection::Bucket(bucket) = collection else { continue };
            let current = match cluster.retry(async || Ok(objects.bucket_config(bucket).await?)).await {
                Err(BackupError::Object(ObjectError::NoSuchBucket(_))) => BucketConfig::default(),
                found => found?.1,
            };
            let saved = target.new_config.take().unwrap_or_default();
            // The backup has the default in place of a configuration that it could not read.
            let label = collection.to_string();
            if saved.is_default()
                && self.missing.iter().any(|missing| missing.collection == label && missing.name.is_empty())
            {
                continue;
            }
            let wanted = if self.options.exact_bucket_config {
                saved.clone()
            } else if is_whole && current.is_default() {
                saved.deactivated()
            } else {
                current.clone()
            };
            if is_whole && wanted != saved {
                cluster.progress.warn(format!(
                    "the configuration of {collection} will differ from the saved one ({saved}); \
                     --exact-bucket-config restores that under the bucket's original name"
                ));
            }
            if let Some(active) = [&wanted, &current].into_iter().find(|config| **config != config.deactivated()) {
                cluster.progress.warn(format!("{collection} may publish or expire the restored objects ({active})"));
            }
            target.new_config = (wanted != current).then_some(wanted);
        }
        Ok(())
    }

    /// Makes the unconfigured buckets demand TLS if their planned configurations do. This precedes the objects, so that
    /// none is served without TLS, even if the restore is interrupted.
    pub(super) async fn restore_tls_statements(&self) -> Result<()> {
        let objects = self.cluster.client.objects();
        for (collection, target) in &self.targets {
            let (Collection::Bucket(bucket), Some(new)) = (collection, &target.new_config) else { continue };
            if !new.requires_tls() {
                continue;
            }
            let edit = |config: &mut BucketConfig| {
                if config.is_default() {
                    *config = new.deactivated();
                }
            };
            match self.cluster.retry(async || Ok(objects.configure_bucket(bucket, edit).await?)).await {
                Err(BackupError::Object(ObjectError::NoSuchBucket(_))) if !self.options.existing.replaces() => {}
                configured => configured?,
            }
        }
        Ok(())
    }

    /// Writes the planned configurations. This follows the objects, so that a policy does not publish replaced ones.
    pub(super) async fn restore_bucket_configs(&self) -> Result<()> {
        let objects = self.cluster.client.objects();
        let is_exact = self.options.exact_bucket_config;
        for (collection, target) in &self.targets {
            let (Collection::Bucket(bucket), Some(new)) = (collection, &target.new_config) else { continue };
            // The bucket may have been configured since the plan.
            let edit = |config: &mut BucketConfig| {
                if is_exact || config.is_default() {
                    config.clone_from(new);
                }
            };
            let address = bucket.config_address();
            if !is_exact && self.cluster.retry(async || self.was_deleted(&address).await).await? {
                self.cluster.progress.warn(format!("{collection} keeps the configuration that it got after the plan"));
                continue;
            }
            match self.cluster.retry(async || Ok(objects.configure_bucket(bucket, edit).await?)).await {
                Err(BackupError::Object(ObjectError::NoSuchBucket(_))) if !self.options.existing.replaces() => {}
                configured => configured?,
            }
        }
        Ok(())
    }
}
