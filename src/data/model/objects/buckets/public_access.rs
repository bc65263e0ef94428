//! The settings that decide what anyone may read in a bucket without a grant.
//!
//! A policy publishes objects and listings, and an ACL publishes only listings. A [`PublicAccessBlock`] suspends either
//! of them. Objects have no ACL of their own, and nothing lets anyone write.
//!
//! A policy can also have *TLS statements*, which deny requests without TLS. The S3 API accepts no other `Deny`, so
//! every `Deny` in a stored document is one. They have no field in the record, and are never suspended.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::config::BucketConfig;
use crate::objects::names::{BucketName, ObjectName};

/// A request that a bucket's configuration can allow to anyone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublicRead {
    /// A read of the current version of an object.
    Object(ObjectName),
    /// A listing of objects. A parameter that the request omits is empty.
    Listing {
        /// The prefix of the listed names.
        prefix: String,
        /// The delimiter that groups the names.
        delimiter: String,
    },
    /// A query of the bucket's region.
    Location,
}

/// A canned ACL of a bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketAcl {
    /// Listing the bucket requires a grant.
    #[default]
    Private,
    /// Anyone may list the bucket. As in Amazon S3, this does not make its objects readable.
    PublicRead,
}

/// A bucket policy, which lets anyone read or list some objects, demands TLS, or does both.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
// The backups of 0.4.0 lack some fields.
#[serde(default)]
pub struct PublicReadPolicy {
    /// The JSON document as it was submitted.
    pub document: String,
    /// The names of the public objects. A `*` matches any text.
    pub patterns: Vec<String>,
    /// The conditions of each statement that allows listings. A listing must meet all conditions of one statement.
    pub listings: Vec<Vec<ListingCondition>>,
    /// Whether anyone may query the bucket's region.
    pub allows_location: bool,
}

/// The values that a parameter of a public listing may have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingCondition {
    /// The restricted parameter.
    pub parameter: ListingParameter,
    /// The allowed values.
    pub values: Vec<String>,
    /// Whether a `*` in a value matches any text.
    pub has_wildcards: bool,
}

/// A parameter of a listing that a policy can restrict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListingParameter {
    /// The condition key `s3:prefix`.
    Prefix,
    /// The condition key `s3:delimiter`.
    Delimiter,
}

/// The switches with which a bucket's administrator prevents public access, as in Amazon S3.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the S3 API has these four independent switches")]
pub struct PublicAccessBlock {
    /// Whether requests with a public ACL are refused.
    pub block_public_acls: bool,
    /// Whether the bucket's ACL has no effect.
    pub ignore_public_acls: bool,
    /// Whether a new public policy is refused.
    pub block_public_policy: bool,
    /// Whether the bucket's policy publishes nothing.
    pub restrict_public_buckets: bool,
}

/// The ownership control of a bucket. All objects have the same owner, so only one value has an effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectOwnership {
    /// ACLs are enabled.
    ObjectWriter,
    /// ACLs are enabled.
    BucketOwnerPreferred,
    /// Requests with a public ACL are refused, and the bucket's ACL is private.
    BucketOwnerEnforced,
}

impl BucketConfig {
    /// Returns whether anyone may make the request `read`.
    #[must_use]
    pub fn allows(&self, read: &PublicRead) -> bool {
        let is_listing = matches!(read, PublicRead::Listing { .. });
        (is_listing && self.effective_acl() == BucketAcl::PublicRead)
            || self.effective_policy().is_some_and(|policy| policy.allows(read))
    }

    /// Returns whether anyone may read some objects.
    #[must_use]
    pub fn has_public_objects(&self) -> bool {
        self.effective_policy().is_some_and(|policy| !policy.patterns.is_empty())
    }

    /// Returns whether anyone may list some objects.
    #[must_use]
    pub fn has_public_listing(&self) -> bool {
        self.effective_acl() == BucketAcl::PublicRead
            || self.effective_policy().is_some_and(|policy| !policy.listings.is_empty())
    }

    /// Returns whether the policy has a TLS statement. Parses the document, so requests must use a cached result.
    #[must_use]
    pub fn requires_tls(&self) -> bool {
        self.policy.as_ref().is_some_and(PublicReadPolicy::requires_tls)
    }

    /// Returns the ACL, or the private one if the public access block suspends it.
    #[must_use]
    pub fn effective_acl(&self) -> BucketAcl {
        if self.public_access_block.is_some_and(|block| block.ignore_public_acls) {
            BucketAcl::Private
        } else {
            self.acl
        }
    }

    fn effective_policy(&self) -> Option<&PublicReadPolicy> {
        self.policy.as_ref().filter(|_| !self.public_access_block.is_some_and(|block| block.restrict_public_buckets))
    }
}

impl PublicReadPolicy {
    /// Returns the policy that lets anyone list a bucket and read all of its objects, as `mc anonymous set download`
    /// does.
    #[must_use]
    pub fn download(bucket: &BucketName) -> Self {
        let allow = |actions: &[&str], suffix| {
            let resource = format!("arn:aws:s3:::{bucket}{suffix}");
            json!({"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": actions, "Resource": [resource]})
        };
        let statements = [allow(&["s3:GetBucketLocation", "s3:ListBucket"], ""), allow(&["s3:GetObject"], "/*")];
        let document = json!({"Version": "2012-10-17", "Statement": statements}).to_string();
        Self { document, patterns: vec!["*".to_owned()], listings: vec![Vec::new()], allows_location: true }
    }

    /// Returns whether the policy allows anything.
    #[must_use]
    pub const fn is_public(&self) -> bool {
        !self.patterns.is_empty() || !self.listings.is_empty() || self.allows_location
    }

    /// Returns whether the document has a TLS statement.
    #[must_use]
    pub fn requires_tls(&self) -> bool {
        !self.tls_statements().is_empty()
    }

    /// Returns a policy that has only the TLS statements of this one, or `None` if there are none.
    pub(super) fn tls_only(&self) -> Option<Self> {
        let statements = self.tls_statements();
        if statements.is_empty() {
            return None;
        }
        if !self.is_public() {
            return Some(self.clone());
        }
        let document = json!({"Version": "2012-10-17", "Statement": statements}).to_string();
        Some(Self { document, ..Self::default() })
    }

    fn tls_statements(&self) -> Vec<Value> {
        // The Rust client can store a policy without a document.
        let mut root: Value = serde_json::from_str(&self.document).unwrap_or_default();
        let mut statements = match root.get_mut("Statement").map(Value::take) {
            Some(Value::Array(statements)) => statements,
            single => single.into_iter().collect(),
        };
        statements.retain(|statement| statement["Effect"] == "Deny");
        statements
    }

    /// Returns whether the policy allows `read`.
    #[must_use]
    pub fn allows(&self, read: &PublicRead) -> bool {
        match read {
            PublicRead::Object(name) => self.patterns.iter().any(|pattern| matches_pattern(pattern, name.as_str())),
            PublicRead::Listing { prefix, delimiter } => {
                let is_met = |condition: &ListingCondition| match condition.parameter {
                    ListingParameter::Prefix => condition.allows(prefix),
                    ListingParameter::Delimiter => condition.allows(delimiter),
                };
                self.listings.iter().any(|conditions| conditions.iter().all(is_met))
            }
            PublicRead::Location => self.allows_location,
        }
    }
}

impl ListingCondition {
    fn allows(&self, text: &str) -> bool {
        self.values.iter().any(|value| if self.has_wildcards { matches_pattern(value, text) } else { value == text })
    }
}

fn matches_pattern(pattern: &str, text: &str) -> bool {
    matches_wildcards(pattern, '*', text)
}

/// Returns whether `text` matches a pattern in which `wildcard` stands for any text. Takes linear time.
#[must_use]
pub fn matches_wildcards(pattern: &str, wildcard: char, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once(wildcard) else { return pattern == text };
    let (middle, end) = rest.rsplit_once(wildcard).unwrap_or(("", rest));
    let Some(text) = text.strip_prefix(start).and_then(|text| text.strip_suffix(end)) else { return false };
    middle.split(wildcard).try_fold(text, |text, piece| Some(text.split_once(piece)?.1)).is_some()
}

impl fmt::Display for BucketAcl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Private => "private",
            Self::PublicRead => "public-read",
        })
    }
}

impl fmt::Display for PublicReadPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.requires_tls() {
            if !self.is_public() {
                return f.write_str("requires-tls");
            }
            f.write_str("requires-tls ")?;
        }
        // The audit log truncates long entries, so the listings and the broadest patterns come first.
        if !self.listings.is_empty() {
            f.write_str(if self.listings.iter().any(Vec::is_empty) { "listings=all " } else { "listings=some " })?;
        }
        let mut patterns = self.patterns.clone();
        patterns.sort_by_key(|pattern| (!pattern.contains('*'), pattern.len()));
        write!(f, "public={}", patterns.join(",").escape_debug())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deactivated_configuration_keeps_only_the_tls_statements() {
        let config = |statement: Value, allows_location| {
            let document = format!(" {}", json!({"Statement": statement}));
            let policy = PublicReadPolicy { document, allows_location, ..PublicReadPolicy::default() };
            BucketConfig { policy: Some(policy), ..BucketConfig::default() }
        };
        let allow = json!({"Effect": "Allow", "Sid": "Deny"});
        let deny = json!({"Effect": "Deny"});
        assert!(config(allow.clone(), true).deactivated().is_default());
        let private = config(deny.clone(), false);
        assert_eq!(private.deactivated(), private);
        let both = config(json!([allow, deny]), true).deactivated();
        assert!(both.requires_tls() && !both.allows(&PublicRead::Location));
        let policy = both.policy.unwrap();
        assert!(!policy.document.contains("Allow"), "{}", policy.document);
        assert_eq!(policy.to_string(), "requires-tls");
    }

    #[test]
    fn wildcard_matches_any_text_and_pieces_do_not_overlap() {
        for (pattern, matching, others) in [
            ("one", &["one"][..], &["one2", "One", ""][..]),
            ("p/*", &["p/", "p/a/b"], &["p", "xp/a"]),
            ("*.jpg", &[".jpg", "a/b.jpg"], &["a.jpg.txt"]),
            ("ab*ba", &["abba", "ab-ba"], &["aba"]),
            ("u/*/pub/**.x", &["u/1/pub/a.x", "u//pub/.x"], &["u/pub/a.x", "u/1/pub.x"]),
        ] {
            assert!(matching.iter().all(|text| matches_pattern(pattern, text)), "{pattern}");
            assert!(!others.iter().any(|text| matches_pattern(pattern, text)), "{pattern}");
        }
    }
}
