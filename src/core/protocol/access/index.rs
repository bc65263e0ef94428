//! The access decision for a principal.

use std::collections::BTreeMap;

use super::grant::{AccessLevel, Resource, ResourceKind, WILDCARD};
use super::policy::AccessPolicy;
use crate::types::{TableClass, TableGrant};

/// The grants of an [`AccessPolicy`], arranged for lookups that neither allocate nor visit revoked grants.
#[derive(Debug, Default)]
pub struct GrantIndex(BTreeMap<String, BTreeMap<ResourceKind, Patterns>>);

/// The grants of one principal on one type of resource.
#[derive(Debug, Default)]
struct Patterns {
    names: BTreeMap<Vec<u8>, AccessLevel>,
    prefixes: Vec<(Vec<u8>, AccessLevel)>,
}

impl GrantIndex {
    /// Builds the index of a policy.
    #[must_use]
    pub fn new(policy: &AccessPolicy) -> Self {
        let mut index = Self::default();
        for (principal, pattern, level) in policy.grants() {
            let patterns = index.0.entry(principal.to_string()).or_default().entry(pattern.kind).or_default();
            let name = pattern.name.clone().into_bytes();
            if pattern.is_prefix {
                patterns.prefixes.push((name, level));
            } else {
                patterns.names.insert(name, level);
            }
        }
        index
    }

    /// Returns whether a grant to `principal` or to `*` gives at least `level` on `resource`.
    #[must_use]
    pub fn allowed(&self, principal: &str, resource: Resource<'_>, level: AccessLevel) -> bool {
        let matches = |kind: ResourceKind, name: &[u8]| {
            let mut patterns =
                [principal, WILDCARD].into_iter().filter_map(|principal| self.0.get(principal)?.get(&kind));
            patterns.any(|Patterns { names, prefixes }| {
                names.get(name).is_some_and(|granted| *granted >= level)
                    || prefixes.iter().any(|(prefix, granted)| *granted >= level && name.starts_with(prefix))
            })
        };
        // Only the pattern `*` matches the empty name.
        let matches_all = |kind| matches(kind, b"");
        match resource {
            Resource::Table(name) => match TableClass::of(name).grant {
                TableGrant::Table => matches(ResourceKind::Table, name),
                // The keys of chunks do not name their bucket.
                TableGrant::AllBuckets => matches_all(ResourceKind::Bucket),
                TableGrant::AllDynamoDb => matches_all(ResourceKind::DynamoDb),
                TableGrant::None => false,
            },
            Resource::Bucket(name) => matches(ResourceKind::Bucket, name.as_bytes()),
            Resource::DynamoDb(name) => matches(ResourceKind::DynamoDb, name.as_bytes()),
            Resource::Metrics => matches_all(ResourceKind::Metrics),
            Resource::Everything => matches_all(ResourceKind::Table) && matches_all(ResourceKind::Bucket),
        }
    }
}
