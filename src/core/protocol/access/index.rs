//! The access decision for a principal.

use std::collections::{BTreeMap, BTreeSet};

use super::grant::{AccessLevel, Resource, ResourceKind, WILDCARD};
use super::policy::AccessPolicy;
use crate::types::{TableClass, TableGrant};

/// The grants of an [`AccessPolicy`], arranged for lookups that neither allocate nor visit revoked grants.
#[derive(Debug, Default)]
pub struct GrantIndex(BTreeMap<String, PrincipalGrants>);

/// The grants of one principal.
#[derive(Debug, Default)]
struct PrincipalGrants {
    patterns: BTreeMap<ResourceKind, Patterns>,
    /// The folders, by bucket.
    folders: BTreeMap<String, Folders>,
}

/// The grants of one principal on the folders of one bucket.
#[derive(Debug, Default)]
struct Folders {
    levels: BTreeMap<String, AccessLevel>,
    /// The distinct lengths of the folders, in bytes. They bound the lookups for a key, however many slashes it has.
    lengths: BTreeSet<usize>,
    highest: Option<AccessLevel>,
}

impl Folders {
    fn insert(&mut self, folder: &str, level: AccessLevel) {
        self.levels.insert(folder.to_owned(), level);
        self.lengths.insert(folder.len());
        self.highest = self.highest.max(Some(level));
    }

    /// Returns whether `path` begins with a folder that has at least `level`.
    fn contain(&self, path: &str, level: AccessLevel) -> bool {
        let starts = self.lengths.range(..=path.len()).filter_map(|length| path.get(..*length));
        let mut folders = starts.filter(|start| start.is_empty() || start.ends_with('/'));
        folders.any(|folder| self.levels.get(folder).is_some_and(|granted| *granted >= level))
    }
}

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
            let grants = index.0.entry(principal.to_string()).or_default();
            if let Some((bucket, folder)) = pattern.folder() {
                grants.folders.entry(bucket.to_owned()).or_default().insert(folder, level);
                continue;
            }
            let patterns = grants.patterns.entry(pattern.kind).or_default();
            let name = pattern.name.clone().into_bytes();
            if pattern.is_prefix {
                patterns.prefixes.push((name, level));
            } else {
                patterns.names.insert(name, level);
            }
        }
        index
    }

    /// Returns the message for a denial. It speaks of folders only to a principal that is confined to some.
    #[must_use]
    pub fn describe_denial(&self, principal: &str, resource: Resource<'_>, level: AccessLevel) -> String {
        let may_read = |resource| self.allowed(principal, resource, AccessLevel::Read);
        match resource.bucket_name() {
            Some(bucket) if may_read(Resource::Bucket(bucket)) || !may_read(Resource::BucketPart(bucket)) => {
                Resource::Bucket(bucket).describe_denial(principal, level)
            }
            _ => resource.describe_denial(principal, level),
        }
    }

    /// Returns whether a grant to `principal` or to `*` gives at least `level` on `resource`.
    #[must_use]
    pub fn allowed(&self, principal: &str, resource: Resource<'_>, level: AccessLevel) -> bool {
        let grants = || [principal, WILDCARD].into_iter().filter_map(|principal| self.0.get(principal));
        let matches = |kind: ResourceKind, name: &[u8]| {
            let mut patterns = grants().filter_map(|grants| grants.patterns.get(&kind));
            patterns.any(|Patterns { names, prefixes }| {
                names.get(name).is_some_and(|granted| *granted >= level)
                    || prefixes.iter().any(|(prefix, granted)| *granted >= level && name.starts_with(prefix))
            })
        };
        // Only the pattern `*` matches the empty name.
        let matches_all = |kind| matches(kind, b"");
        let matches_bucket = |bucket: &str, has_folder: &dyn Fn(&Folders) -> bool| {
            matches(ResourceKind::Bucket, bucket.as_bytes())
                || grants().filter_map(|grants| grants.folders.get(bucket)).any(has_folder)
        };
        match resource {
            Resource::Table(name) => match TableClass::of(name).grant {
                TableGrant::Table => matches(ResourceKind::Table, name),
                // The keys of chunks do not name their bucket.
                TableGrant::AllBuckets => matches_all(ResourceKind::Bucket),
                TableGrant::AllDynamoDb => matches_all(ResourceKind::DynamoDb),
                TableGrant::None => false,
            },
            Resource::Bucket(name) => matches(ResourceKind::Bucket, name.as_bytes()),
            Resource::Object { bucket, key: path } | Resource::Listing { bucket, prefix: path, .. } => {
                matches_bucket(bucket, &|folders| folders.contain(path, level))
            }
            Resource::BucketPart(bucket) => matches_bucket(bucket, &|folders| folders.highest >= Some(level)),
            Resource::DynamoDb(name) => matches(ResourceKind::DynamoDb, name.as_bytes()),
            Resource::Metrics => matches_all(ResourceKind::Metrics),
            Resource::Everything => matches_all(ResourceKind::Table) && matches_all(ResourceKind::Bucket),
        }
    }
}
