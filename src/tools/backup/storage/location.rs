//! The address of a directory or of a prefix in an S3 bucket.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The place where a repository or an export is stored. It is parsed from a path or from `s3://BUCKET/PREFIX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A directory, by its absolute path.
    Directory(PathBuf),
    /// A prefix in a bucket. The `AWS_*` environment variables supply the endpoint and the credentials.
    S3 {
        /// The name of the bucket.
        bucket: String,
        /// The prefix of all files, which may be empty.
        prefix: object_store::path::Path,
    },
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |reason: &dyn fmt::Display| format!("{reason}; use a directory or s3://BUCKET/PREFIX");
        if let Some(rest) = text.strip_prefix("s3://") {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
                return Err(invalid(&"invalid bucket name"));
            }
            let prefix = object_store::path::Path::parse(prefix).map_err(|error| invalid(&error))?;
            return Ok(Self::S3 { bucket: bucket.to_owned(), prefix });
        }
        // A mistyped URL must not become a directory on the machine that the backup is meant to outlive.
        if text.split('/').next().is_some_and(|first| first.contains(':')) {
            return Err(invalid(&"this kind of URL is not supported"));
        }
        Ok(Self::Directory(std::path::absolute(text).map_err(|error| invalid(&error))?.components().collect()))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } if prefix.is_root() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_normalized_and_other_urls_are_refused() {
        for (text, shown) in [("s3://b/", "s3://b"), ("s3://b/x/y/", "s3://b/x/y"), ("/a/./b:c/", "/a/b:c")] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), shown);
        }
        for text in ["", "s3://", "s3:/b", "s3:b/x", "gs://b", "host:/x", "s3://key:secret@b/x", "s3://b/../x"] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
