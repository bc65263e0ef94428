//! The actions by which a session policy names S3 requests, as in AWS's Service Authorization Reference.

use std::fmt;
use std::ops::BitOr;
use std::sync::LazyLock;

use quorate_model::objects::matches_wildcards;

/// Defines [`S3Action`] from the names of its variants.
macro_rules! actions {
    ($($name:ident)*) => {
        /// An action of the service `s3`. Policies spell it in any case.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(missing_docs, reason = "AWS documents the actions")]
        pub enum S3Action {
            $($name,)*
        }

        const ACTIONS: &[(S3Action, &str)] = &[$((S3Action::$name, stringify!($name))),*];
    };
}

actions! {
    AbortMultipartUpload CreateBucket DeleteBucket DeleteBucketPolicy DeleteBucketWebsite DeleteObject
    DeleteObjectTagging DeleteObjectVersion DeleteObjectVersionTagging GetAccelerateConfiguration
    GetAnalyticsConfiguration GetBucketAbac GetBucketAcl GetBucketCors GetBucketLocation GetBucketLogging
    GetBucketNotification GetBucketObjectLockConfiguration GetBucketOwnershipControls GetBucketPolicy
    GetBucketPolicyStatus GetBucketPublicAccessBlock GetBucketRequestPayment GetBucketTagging GetBucketVersioning
    GetBucketWebsite GetEncryptionConfiguration GetIntelligentTieringConfiguration GetInventoryConfiguration
    GetLifecycleConfiguration GetMetricsConfiguration GetObject GetObjectAcl GetObjectAttributes GetObjectLegalHold
    GetObjectRetention GetObjectTagging GetObjectVersion GetObjectVersionAcl GetObjectVersionAttributes
    GetObjectVersionTagging GetReplicationConfiguration ListAllMyBuckets ListBucket ListBucketMultipartUploads
    ListBucketVersions ListMultipartUploadParts PutAccelerateConfiguration PutBucketAbac PutBucketAcl PutBucketCors
    PutBucketLogging PutBucketNotification PutBucketOwnershipControls PutBucketPolicy PutBucketPublicAccessBlock
    PutBucketRequestPayment PutBucketTagging PutBucketVersioning PutEncryptionConfiguration PutLifecycleConfiguration
    PutObject PutObjectAcl PutObjectTagging PutObjectVersionAcl PutObjectVersionTagging PutReplicationConfiguration
    TagResource

    // No request needs these, because Quorate lacks their features. A policy may name them, unlike a misspelled action.
    BypassGovernanceRetention CreateBucketMetadataTableConfiguration DeleteBucketMetadataTableConfiguration
    DeleteObjectAnnotation GetBucketMetadataTableConfiguration GetObjectAnnotation GetObjectTorrent
    GetObjectVersionForReplication GetObjectVersionTorrent InitiateReplication ListObjectAnnotations ListTagsForResource
    ObjectOwnerOverrideToBucketOwner PutAnalyticsConfiguration PutBucketObjectLockConfiguration PutBucketWebsite
    PutIntelligentTieringConfiguration PutInventoryConfiguration PutMetricsConfiguration PutObjectAnnotation
    PutObjectLegalHold PutObjectRetention ReplicateDelete ReplicateObject ReplicateTags RestoreObject UntagResource
    UpdateObjectEncryption
}

const _: () = assert!(ACTIONS.len() <= u128::BITS as usize);

/// The names of [`ACTIONS`] in lower case.
static LOWER_CASE_NAMES: LazyLock<Vec<String>> =
    LazyLock::new(|| ACTIONS.iter().map(|(_, name)| name.to_ascii_lowercase()).collect());

impl S3Action {
    /// Returns the action that takes the place of this one in a request that names a version.
    #[must_use]
    pub const fn for_version(self) -> Self {
        match self {
            Self::DeleteObject => Self::DeleteObjectVersion,
            Self::DeleteObjectTagging => Self::DeleteObjectVersionTagging,
            Self::GetObject => Self::GetObjectVersion,
            Self::GetObjectAcl => Self::GetObjectVersionAcl,
            Self::GetObjectAttributes => Self::GetObjectVersionAttributes,
            Self::GetObjectTagging => Self::GetObjectVersionTagging,
            Self::PutObjectAcl => Self::PutObjectVersionAcl,
            Self::PutObjectTagging => Self::PutObjectVersionTagging,
            other => other,
        }
    }
}

/// A set of [`S3Action`]s. It is displayed as a list of their names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct S3Actions(u128);

impl S3Actions {
    /// The empty set.
    pub const NONE: Self = Self(0);

    /// Returns the actions whose names match `pattern`, which has no service. A `*` matches any text.
    pub(super) fn matching(pattern: &str) -> Self {
        let pattern = pattern.to_ascii_lowercase();
        let has_wildcard = pattern.contains('*');
        let matches = |name: &str| if has_wildcard { matches_wildcards(&pattern, '*', name) } else { pattern == name };
        let actions = ACTIONS.iter().zip(LOWER_CASE_NAMES.iter());
        actions.filter(|(_, name)| matches(name)).map(|((action, _), _)| *action).collect()
    }

    /// Returns the actions that are not in `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether the sets share an action.
    pub(super) const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl From<S3Action> for S3Actions {
    fn from(action: S3Action) -> Self {
        Self(1 << action as u32)
    }
}

impl<T: Into<Self>> BitOr<T> for S3Actions {
    type Output = Self;

    fn bitor(self, other: T) -> Self {
        Self(self.0 | other.into().0)
    }
}

impl FromIterator<S3Action> for S3Actions {
    fn from_iter<I: IntoIterator<Item = S3Action>>(actions: I) -> Self {
        actions.into_iter().fold(Self::NONE, BitOr::bitor)
    }
}

impl fmt::Display for S3Actions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let actions = ACTIONS.iter().filter(|(action, _)| self.intersects((*action).into()));
        f.write_str(&actions.map(|(_, name)| format!("s3:{name}")).collect::<Vec<_>>().join(" and "))
    }
}
