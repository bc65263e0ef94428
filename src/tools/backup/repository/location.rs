//! The storage backends: a directory, or a prefix in an S3 bucket.

use std::error::Error;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use std::{env, fmt, fs};

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientConfigKey, ClientOptions, ObjectStore, ObjectStoreExt as _, RetryConfig};
use quorate_pki::files::{self, FileAccess};

use super::{blocking, codec};

/// The time limit of one S3 request. It lets all concurrent uploads share a link of 2 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of retries of the first S3 request. They take a few seconds, so a wrong endpoint is reported quickly.
pub const RETRIES_ON_OPEN: usize = 10;
/// The number of retries once the server has answered. It is so high that `RETRY_TIMEOUT` ends them.
pub const RETRIES_AFTER_OPEN: usize = 1_000;
/// The time for which an S3 request is retried. It exceeds [`REQUEST_TIMEOUT`], so a stalled request is retried too,
/// and is below the 15 minutes for which a signature is valid.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);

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

impl Location {
    /// Returns a store whose paths are relative to this location. A directory must exist. Write with [`Self::put`].
    pub fn connect(&self, max_retries: usize) -> Result<Box<dyn ObjectStore>, Box<dyn Error + Send + Sync>> {
        let (bucket, prefix) = match self {
            Self::Directory(path) => return Ok(Box::new(LocalFileSystem::new_with_prefix(path)?.with_fsync(true))),
            Self::S3 { bucket, prefix } => (bucket, prefix),
        };
        // `AmazonS3Builder::from_env` cannot be combined with client options, which would replace `AWS_ALLOW_HTTP`.
        let mut builder = AmazonS3Builder::new().with_client_options(http_options()?);
        for (name, value) in env::vars_os() {
            let name = name.to_str().filter(|name| name.starts_with("AWS_")).map(str::to_ascii_lowercase);
            if let Some((key, value)) = name.and_then(|name| name.parse::<AmazonS3ConfigKey>().ok()).zip(value.to_str())
            {
                builder = builder.with_config(key, value);
            }
        }
        validate_endpoint(&builder)?;
        let retry = RetryConfig { max_retries, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
        Ok(Box::new(PrefixStore::new(builder.with_retry(retry).with_bucket_name(bucket).build()?, prefix.clone())))
    }

    /// Creates or replaces a file of this location's `store` atomically and durably. `access` applies in a directory.
    pub async fn put(
        &self,
        store: &dyn ObjectStore,
        path: &object_store::path::Path,
        content: Vec<u8>,
        access: FileAccess,
    ) -> object_store::Result<()> {
        let Self::Directory(root) = self else { return store.put(path, content.into()).await.map(drop) };
        // `LocalFileSystem` would leave the mode to the umask. Its listings skip names that end in `#` and digits.
        let temp = root.join(format!("{path}#{}", u64::from_be_bytes(codec::random_bytes())));
        let path = root.join(path.as_ref());
        let written = blocking(move || {
            path.parent().map_or(Ok(()), |parent| files::create_directories(parent, access))?;
            files::replace_via(&temp, &path, &content, access)
        });
        written.await.map_err(|error| object_store::Error::Generic { store: "directory", source: error.into() })
    }

    /// Returns advice for an error that the S3 credentials may have caused.
    #[must_use]
    pub fn remedy(&self, error: &object_store::Error) -> Option<&'static str> {
        use object_store::Error::{PermissionDenied, Unauthenticated};
        match (self, error) {
            (Self::S3 { .. }, _) if env::var_os("AWS_ACCESS_KEY_ID").is_none() => {
                Some("unless this machine has an IAM role, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
            }
            (Self::S3 { .. }, PermissionDenied { .. } | Unauthenticated { .. }) => {
                Some("check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and the permissions of the key")
            }
            _ => None,
        }
    }
}

/// Returns the options of an HTTP client that also trusts the certificates in `AWS_CA_BUNDLE`.
pub fn http_options() -> Result<ClientOptions, Box<dyn Error + Send + Sync>> {
    // reqwest uses the default provider of the process. An error means that it is already installed.
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, which is a documented limit")]
    drop(rustls::crypto::ring::default_provider().install_default());
    let mut options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
    if let Some(path) = env::var_os("AWS_CA_BUNDLE") {
        let invalid = |reason: &dyn fmt::Display| format!("invalid AWS_CA_BUNDLE {}: {reason}", path.display());
        let roots = Certificate::from_pem_bundle(&fs::read(&path).map_err(|error| invalid(&error))?)?;
        if roots.is_empty() {
            return Err(invalid(&"it has no certificate in PEM format").into());
        }
        options = roots.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    Ok(options)
}

/// Rejects an endpoint for which `object_store` would report an obscure error, or print a password.
fn validate_endpoint(builder: &AmazonS3Builder) -> Result<(), &'static str> {
    let value = |key| builder.get_config_value(&key).map(|value| value.to_ascii_lowercase());
    let Some(url) = value(AmazonS3ConfigKey::S3Endpoint).or_else(|| value(AmazonS3ConfigKey::Endpoint)) else {
        return Ok(());
    };
    match url.split_once("://") {
        _ if url.contains('@') => Err("AWS_ENDPOINT_URL must not contain credentials; set AWS_ACCESS_KEY_ID instead"),
        Some(("http", _))
            if value(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp)).as_deref() == Some("false") =>
        {
            Err("AWS_ENDPOINT_URL does not use TLS; use https://, or set AWS_ALLOW_HTTP=true")
        }
        Some(("http" | "https", _)) => Ok(()),
        _ => Err("invalid AWS_ENDPOINT_URL; use the form https://HOST:PORT"),
    }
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
    fn unusable_endpoint_is_refused_with_a_remedy() {
        let builder = |url| AmazonS3Builder::new().with_endpoint(url);
        for (url, remedy) in
            [("host:9000", "https://HOST"), ("http://host", "ALLOW_HTTP"), ("https://a:b@host", "KEY_ID")]
        {
            assert!(validate_endpoint(&builder(url)).unwrap_err().contains(remedy), "{url}");
        }
        for valid in [AmazonS3Builder::new(), builder("https://host"), builder("http://host").with_allow_http(true)] {
            assert_eq!(validate_endpoint(&valid), Ok(()));
        }
    }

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
