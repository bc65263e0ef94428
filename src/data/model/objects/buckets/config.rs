//! The configuration of a bucket: public access, TLS statements, CORS rules, lifecycle rules and tags.
//!
//! The configuration is one linearizable item, separate from the bucket record that every put reads. It names the
//! [`BucketGeneration`] for which it was written, and is ignored for any other. A new bucket therefore never inherits
//! the configuration of a deleted one, even if the cleanup was interrupted or a write was delayed.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;

use bytes::Bytes;
use quorate_protocol::formats::{FormatLevel, GatedFix};
use quorate_protocol::register::Change;
use quorate_protocol::types::{Address, BUCKET_CONFIGS_TABLE, Hlc};
use quorate_protocol::wire::{GetReply, RangeRequest};
use serde::{Deserialize, Serialize};

use super::lifecycle::{EnabledRules, LifecycleRule};
use super::public_access::{BucketAcl, ObjectOwnership, PublicAccessBlock, PublicReadPolicy};
use super::{BucketRecord, CONFIGS_KEY, bucket_address};
use crate::objects::error::ObjectError;
use crate::objects::invocation::TargetWrite;
use crate::objects::names::BucketName;
use crate::objects::record::{self, FormatError};
use crate::objects::store::{CAS_ATTEMPTS_MAX, ObjectStore, StoreError, if_unchanged};
use crate::objects::versions::Versioning;
use crate::registers::RegisterStore;

/// The maximum encoded size of a configuration. It fits 1,000 typical lifecycle rules, and bounds the nodes' caches.
pub(crate) const BUCKET_CONFIG_BYTES_MAX: usize = 128 * 1024;
const BUCKET_CONFIG: &str = "bucket configuration";

/// The write time of a bucket's record, which distinguishes the bucket from earlier ones of the same name.
///
/// The coordinator assigns it, so a client cannot revive an old configuration by copying an old bucket record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketGeneration(Hlc);

impl BucketGeneration {
    /// Returns the generation of the bucket record that a read has found, if any.
    pub(super) fn of(found: &GetReply) -> Option<Self> {
        found.versions.first().map(|version| Self(version.write_time()))
    }
}

/// The settings of a bucket. By default, a bucket is private and has no rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
// The backups of 0.4.0 lack some fields.
#[serde(default)]
pub struct BucketConfig {
    /// The canned ACL.
    pub acl: BucketAcl,
    /// The policy that makes objects public, or demands TLS.
    pub policy: Option<PublicReadPolicy>,
    /// The CORS rules. The first one that matches a request applies.
    pub cors: Vec<CorsRule>,
    /// The lifecycle rules. All enabled ones apply.
    pub lifecycle: Vec<LifecycleRule>,
    /// The public access block.
    pub public_access_block: Option<PublicAccessBlock>,
    /// The ownership control.
    pub ownership: Option<ObjectOwnership>,
    /// The bucket's tags, which have no effect.
    pub tags: BTreeMap<String, String>,
    /// The other settings without an effect.
    pub inert: BTreeSet<InertSetting>,
}

/// A setting that asks for nothing. It is stored because provisioning tools wait until they read it back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum InertSetting {
    /// Transfer acceleration is suspended.
    AccelerationSuspended,
    /// Versioning, which was never enabled, is suspended.
    VersioningSuspended,
    /// MFA delete is disabled.
    MfaDeleteDisabled,
    /// Bucket keys, which concern only the unsupported encryption with KMS, are enabled.
    BucketKeyEnabled,
    /// The minimum size for transitions, of which there are none, varies by storage class.
    TransitionSizeVaries,
}

/// A rule that lets web pages of other origins send requests to a bucket. It grants no access by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorsRule {
    /// The name of the rule.
    pub id: Option<String>,
    /// The allowed origins, each with at most one `*`.
    pub origins: Vec<String>,
    /// The allowed HTTP methods.
    pub methods: Vec<String>,
    /// The allowed request headers, each with at most one `*`.
    pub headers: Vec<String>,
    /// The response headers that scripts may read.
    pub expose_headers: Vec<String>,
    /// The time for which a browser may cache a preflight response.
    pub max_age_seconds: Option<u32>,
}

impl BucketConfig {
    /// The maximum number of lifecycle rules, as in Amazon S3.
    pub const LIFECYCLE_RULES_MAX: usize = 1_000;
    /// The maximum number of CORS rules, as in Amazon S3.
    pub const CORS_RULES_MAX: usize = 100;
    /// The maximum number of origins, methods and headers in all CORS rules. About as many fit in the 64 KB of Amazon
    /// S3.
    pub const CORS_VALUES_MAX: usize = 2_000;

    /// Returns whether nothing is configured.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a copy that neither publishes nor deletes anything: it is private, and its lifecycle rules are disabled.
    /// It keeps the TLS statements of the policy.
    #[must_use]
    pub fn deactivated(&self) -> Self {
        let lifecycle = self.lifecycle.iter().map(|rule| LifecycleRule { is_enabled: false, ..rule.clone() }).collect();
        let policy = self.policy.as_ref().and_then(PublicReadPolicy::tls_only);
        Self { acl: BucketAcl::Private, policy, lifecycle, ..self.clone() }
    }

    /// Returns the lowest format level whose nodes enforce the whole configuration.
    #[must_use]
    pub fn format_level(&self) -> FormatLevel {
        if self.requires_tls() { GatedFix::SharedCluster.level() } else { FormatLevel::OLDEST }
    }

    /// Decodes the value of a configuration item.
    pub fn decode(value: &[u8]) -> Result<(BucketGeneration, Self), FormatError> {
        let (generation, config): (_, Self) = record::decode(BUCKET_CONFIG, value, BUCKET_CONFIG_BYTES_MAX)?;
        let values =
            config.cors.iter().flat_map(|rule| [&rule.origins, &rule.methods, &rule.headers, &rule.expose_headers]);
        let values = values.flatten().count();
        let is_valid = config.lifecycle.len() <= Self::LIFECYCLE_RULES_MAX
            && config.cors.len() <= Self::CORS_RULES_MAX
            && values <= Self::CORS_VALUES_MAX;
        if is_valid { Ok((generation, config)) } else { Err(FormatError::Malformed { what: BUCKET_CONFIG }) }
    }

    /// Returns the configuration that a read has found, or the default if there is none for `generation`.
    fn of(found: &GetReply, generation: BucketGeneration) -> Result<Self, FormatError> {
        let stored = found.versions.first().map(|version| Self::decode(&version.value)).transpose()?;
        Ok(stored.filter(|(stored, _)| *stored == generation).map_or_default(|(_, config)| config))
    }
}

/// A summary for the audit log and the plan of a restore.
impl fmt::Display for BucketConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let acl = self.acl;
        let cors = self.cors.len();
        let enabled = self.lifecycle.iter().filter(|rule| rule.is_enabled).count();
        write!(f, "acl={acl} cors-rules={cors} enabled-lifecycle-rules={enabled}")?;
        self.policy.as_ref().map_or(Ok(()), |policy| write!(f, " {policy}"))
    }
}

fn config_address(name: Bytes) -> Address {
    Address::new(BUCKET_CONFIGS_TABLE.into(), CONFIGS_KEY.into(), name).expect("a bucket name fits in a sort key")
}

impl BucketName {
    /// Returns the address of the bucket's record.
    #[must_use]
    pub fn record_address(&self) -> Address {
        bucket_address(self.to_key())
    }

    /// Returns the address of the bucket's configuration.
    #[must_use]
    pub fn config_address(&self) -> Address {
        config_address(self.to_key())
    }
}

impl<I: RegisterStore> ObjectStore<I> {
    /// Returns the generation of a bucket, or `None` if the bucket does not exist.
    pub async fn bucket_generation(&self, name: &BucketName) -> Result<Option<BucketGeneration>, StoreError<I>> {
        Ok(BucketGeneration::of(&self.read_record(name).await?))
    }

    /// Returns the generation and the configuration of a bucket.
    pub async fn bucket_config(&self, name: &BucketName) -> Result<(BucketGeneration, BucketConfig), StoreError<I>> {
        let (found, _, generation) = self.read_config(name).await?;
        Ok((generation, BucketConfig::of(&found, generation)?))
    }

    /// Returns whether a bucket keeps versions, and its configuration, with the reads of [`Self::bucket_config`].
    pub async fn versioning_and_config(&self, name: &BucketName) -> Result<(Versioning, BucketConfig), StoreError<I>> {
        let (found, record, generation) = self.read_config(name).await?;
        Ok((record.versioning, BucketConfig::of(&found, generation)?))
    }

    /// Changes the configuration of a bucket atomically. `edit` runs again if another writer came first.
    ///
    /// If the change ends an enabled lifecycle rule, and the bucket is not empty, the call takes seven seconds.
    pub async fn configure_bucket(
        &self,
        name: &BucketName,
        edit: impl Fn(&mut BucketConfig) + Send,
    ) -> Result<(), StoreError<I>> {
        let edit = move |config: &mut BucketConfig| {
            edit(config);
            Ok::<_, Infallible>(())
        };
        self.try_configure_bucket(name, edit).await.map(drop)
    }

    /// Like [`Self::configure_bucket`], but changes nothing and returns the error of `edit` if that fails.
    pub async fn try_configure_bucket<E>(
        &self,
        name: &BucketName,
        edit: impl Fn(&mut BucketConfig) -> Result<(), E> + Send,
    ) -> Result<Result<(), E>, StoreError<I>> {
        let mut target = self.target(config_address(name.to_key()));
        for _ in 0..CAS_ATTEMPTS_MAX {
            let (found, _, generation) = self.read_config(name).await?;
            let mut config = match BucketConfig::of(&found, generation) {
                // Replacing a malformed item is the only way to repair it.
                Err(FormatError::Malformed { .. }) => BucketConfig::default(),
                config => config?,
            };
            let rules = config.lifecycle.clone();
            if let Err(error) = edit(&mut config) {
                return Ok(Err(error));
            }
            let value = record::encode(&(generation, &config));
            if BucketConfig::decode(&value).is_err() {
                return Err(ObjectError::ConfigTooLarge(value.len()));
            }
            // An unchanged configuration is written too, so that no earlier change with an unknown outcome can apply.
            let change = if config.is_default() { Change::Delete } else { Change::put(value) };
            let may_end_rule = match target.write_if(if_unchanged(&found)?, change).await? {
                TargetWrite::ConditionFailed(_) => continue,
                TargetWrite::Canceled => false,
                TargetWrite::Applied(_) => rules.iter().any(|rule| rule.is_ended_by(&config.lifecycle)),
                // The rules that the earlier attempt has replaced are unknown.
                TargetWrite::AppliedEarlier(_) => true,
            };
            if may_end_rule {
                self.wait_for_late_writes(name).await;
            }
            return Ok(Ok(()));
        }
        Err(ObjectError::Contended)
    }

    /// Returns the buckets that may have a configuration. All others have the default.
    pub async fn configured_buckets(&self) -> Result<BTreeSet<BucketName>, StoreError<I>> {
        let range = RangeRequest { without_values: true, ..RangeRequest::from(config_address(Bytes::new())) };
        let (buckets, result) = self.possible_buckets(vec![range]).await;
        result.map(|()| buckets)
    }

    /// Returns the enabled lifecycle rules of a bucket. Removes the configuration if it belongs to a deleted bucket.
    pub(super) async fn enabled_rules(&self, name: &BucketName) -> Result<Option<EnabledRules>, StoreError<I>> {
        let found = self.read(config_address(name.to_key())).await?;
        let record = self.bucket_record(name).await?;
        let config =
            record.map(|(_, generation)| BucketConfig::of(&found, generation)).transpose()?.unwrap_or_default();
        if config.is_default() && !found.versions.is_empty() {
            self.delete_for_gc(config_address(name.to_key()), &found).await.map(drop)?;
        }
        let rules = config.lifecycle.into_iter().filter(|rule| rule.is_enabled).collect();
        Ok(record.map(|(record, generation)| EnabledRules { generation, versioning: record.versioning, rules }))
    }

    /// Reads the configuration item, and then the bucket's record. In this order, an item of another generation is
    /// always that of a deleted bucket, and may be replaced.
    async fn read_config(
        &self,
        name: &BucketName,
    ) -> Result<(GetReply, BucketRecord, BucketGeneration), StoreError<I>> {
        let found = self.read(config_address(name.to_key())).await?;
        let (record, generation) = self.find_record(name).await?;
        Ok((found, record, generation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A preflight request compares each of its headers with each stored pattern, and an empty pattern takes one byte.
    #[test]
    fn stored_configuration_with_too_many_rules_is_malformed() {
        let rule = CorsRule { headers: vec![String::new(); BucketConfig::CORS_VALUES_MAX + 1], ..CorsRule::default() };
        for (cors, lifecycle) in [
            (vec![rule], 0),
            (vec![CorsRule::default(); BucketConfig::CORS_RULES_MAX + 1], 0),
            (Vec::new(), BucketConfig::LIFECYCLE_RULES_MAX + 1),
        ] {
            let lifecycle = vec![LifecycleRule::default(); lifecycle];
            let config = BucketConfig { cors, lifecycle, ..BucketConfig::default() };
            assert!(BucketConfig::decode(&record::encode(&(BucketGeneration(Hlc::ZERO), config))).is_err());
        }
    }
}
