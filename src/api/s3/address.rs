//! Finds the bucket and the key of a request in its host name and path.
//!
//! A host name below `s3.domain` names the bucket (virtual-hosted style). With any other host name, the first segment
//! of the path does (path style).

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use axum::http::header::HOST;
use axum::http::uri::Authority;
use parking_lot::Mutex;
use quorate_model::objects::{BucketName, NameError, ObjectError, ObjectName};

use crate::error::{S3Error, S3Result, s3_error, to_s3_error};
use crate::query::url_decode;
use crate::request::S3Request;

/// The remedy for a request that appears to be virtual-hosted, although its host name is not below `s3.domain`.
pub(super) const ADDRESSING_HINT: &str =
    "if the bucket is in the host name, set s3.domain on the server or use path-style addressing in the client";
/// The time for which a node remembers that the start of a host name is not a bucket.
const ABSENCE_TTL: Duration = Duration::from_secs(2);
/// The maximum number of remembered names. An endpoint has only a few host names.
const ABSENT_NAMES_MAX: usize = 256;

/// The way in which a request names its bucket.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AddressingStyle {
    VirtualHosted,
    Path,
    /// Path style is assumed, but this host name is unknown and could start with a bucket name.
    AssumedPath(String),
}

/// The service, bucket or object to which a request is addressed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct S3Address {
    pub(super) style: AddressingStyle,
    pub(super) bucket: Option<BucketName>,
    pub(super) key: Option<ObjectName>,
}

impl S3Address {
    pub(super) fn parse(domain: Option<&str>, headers: &HeaderMap, path: &str) -> S3Result<Self> {
        let host = host_name(headers)?;
        let path = url_decode(path)?;
        let path = path.strip_prefix('/').ok_or_else(|| s3_error!(InvalidURI, "the path must start with a slash"))?;
        let key = |key: &str| (!key.is_empty()).then(|| object_name(key)).transpose();
        if let Some(bucket) = domain.and_then(|domain| host.strip_suffix(domain)?.strip_suffix('.')) {
            return Ok(Self {
                style: AddressingStyle::VirtualHosted,
                bucket: Some(bucket_name(bucket)?),
                key: key(path)?,
            });
        }
        let is_certain = domain == Some(&host) || !host.contains('.') || host.parse::<Ipv4Addr>().is_ok();
        let (bucket, rest) = path.split_once('/').unwrap_or((path, ""));
        let bucket =
            (!path.is_empty()).then(|| BucketName::new(bucket)).transpose().map_err(|error| match is_certain {
                true => name_error(error),
                false => s3_error!(InvalidBucketName, "{error}; {ADDRESSING_HINT}"),
            })?;
        let style = if is_certain { AddressingStyle::Path } else { AddressingStyle::AssumedPath(host) };
        Ok(Self { style, bucket, key: key(rest)? })
    }
}

/// Returns the `Host` header in lower case, without a port or a final dot. It is empty if the header is absent.
fn host_name(headers: &HeaderMap) -> S3Result<String> {
    let Some(host) = headers.get(HOST) else { return Ok(String::new()) };
    let authority = Authority::try_from(host.as_bytes()).ok().filter(|host| !host.as_str().contains(['@', ',']));
    let authority = authority.ok_or_else(|| s3_error!(InvalidRequest, "invalid Host header; use HOST or HOST:PORT"))?;
    Ok(authority.host().trim_end_matches('.').to_ascii_lowercase())
}

pub(super) fn bucket_name(name: &str) -> S3Result<BucketName> {
    BucketName::new(name).map_err(name_error)
}

pub(super) fn object_name(name: &str) -> S3Result<ObjectName> {
    ObjectName::new(name).map_err(name_error)
}

fn name_error(error: NameError) -> S3Error {
    to_s3_error(error.into())
}

/// Refuses requests that are probably virtual-hosted under an unknown domain. In path style, such a request would act
/// on the bucket that is named by the first segment of its key.
#[derive(Debug, Default)]
pub(super) struct HostNameGuard {
    /// The names that were found not to be buckets, with the time of the lookup.
    absent: Mutex<HashMap<BucketName, Instant>>,
}

impl HostNameGuard {
    /// Fails if the host name is unknown and starts with the name of an existing bucket that the caller can read.
    pub(super) async fn check(&self, request: &S3Request) -> S3Result<()> {
        let AddressingStyle::AssumedPath(host) = &request.address.style else { return Ok(()) };
        let absent = || self.absent.lock();
        for (end, _) in host.match_indices('.') {
            let Ok(bucket) = BucketName::new(&host[..end]) else { continue };
            if absent().get(&bucket).is_some_and(|at| at.elapsed() < ABSENCE_TTL) || !request.caller.may_see(&bucket) {
                continue;
            }
            match request.objects().find_bucket(&bucket).await {
                Ok(_) => {
                    return Err(s3_error!(
                        InvalidRequest,
                        "the host name {host} starts with the name of the bucket {bucket}, so the request is \
                         ambiguous; set s3.domain on the server to the host name of the endpoint"
                    ));
                }
                Err(ObjectError::NoSuchBucket(_)) => {}
                Err(error) => return Err(to_s3_error(error)),
            }
            let mut absent = absent();
            if absent.len() == ABSENT_NAMES_MAX {
                absent.clear();
            }
            absent.insert(bucket, Instant::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(host: &str, path: &str) -> S3Result<String> {
        let headers = [(HOST, host.parse().unwrap())].into_iter().collect();
        let S3Address { style, bucket, key } = S3Address::parse(Some("s3.example"), &headers, path)?;
        Ok(format!("{style:?} {bucket:?} {key:?}"))
    }

    #[test]
    fn only_host_names_below_the_domain_name_a_bucket() {
        for (host, path, expected) in [
            ("mine.s3.example", "/other/x", r#"VirtualHosted Some(mine) Some("other/x")"#),
            ("My.Own.S3.example.:7490", "//a%20+%2B", r#"VirtualHosted Some(my.own) Some("/a  +")"#),
            ("mine.s3.example", "/", "VirtualHosted Some(mine) None"),
            ("s3.example:443", "/other/x", r#"Path Some(other) Some("x")"#),
            ("10.0.0.1:7490", "/other/", "Path Some(other) None"),
            ("[::1]:7490", "/", "Path None None"),
            ("mines3.example", "/other", r#"AssumedPath("mines3.example") Some(other) None"#),
        ] {
            assert_eq!(parse(host, path).unwrap(), expected);
        }
        for (host, path) in [("a.s3.example", "/"), ("a@mine.s3.example", "/"), ("n1", "//x"), ("n1", "/abc/%FF")] {
            parse(host, path).expect_err(host);
        }
    }
}
