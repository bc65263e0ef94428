//! The client profile: the cluster addresses and credentials that the CLI and the Rust client use.
//!
//! ```toml
//! nodes = ["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"]
//! certificate = "client.crt"
//! key = "client.key"
//! ca = "ca.crt"
//! ```
//!
//! In order of precedence, the path comes from `--profile PATH`, the variable `QUORATE_PROFILE`, or the default
//! `./.quorate/client.toml`, which `quorate dev` writes. If an explicitly named file is missing, or the variable is
//! empty, discovery fails instead of trying the next source. A command meant for one cluster must not reach another.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_pki::CredentialFiles;
use quorate_pki::files::{self, FileAccess};
use quorate_protocol::types::{HostPort, excerpt};
use serde::{Deserialize, Serialize};
use toml::Spanned;

use crate::document::ConfigDocument;
use crate::error::ConfigError;
use crate::server::{checked_path, host_port, replicas_max, request_timeout};
use crate::units::ConfigDuration;

pub use crate::environment::PROFILE_VARIABLE;

/// The default path of the client profile, relative to the current directory. `quorate dev` writes this file.
pub const PROFILE_PATH: &str = ".quorate/client.toml";
/// Maximum number of seed addresses in a profile. A few suffice, because the client fetches the full member list.
pub const NODES_MAX: usize = 64;

/// The validated configuration file of a client: the addresses, credentials and request defaults for one cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// `nodes`: the control addresses of 1 to 64 seed nodes. Required. At least one must be reachable when the client
    /// connects.
    pub nodes: Vec<HostPort>,
    /// `certificate`, `key`, `ca`: the client's TLS credentials. Required.
    pub tls: CredentialFiles,
    /// `read_quorum`: the number of replicas that must reply to a read, 1 to 7. Defaults to the node's setting.
    pub read_quorum: Option<u8>,
    /// `write_quorum`: the number of replicas that must acknowledge a write, 1 to 7. Defaults to the node's setting.
    pub write_quorum: Option<u8>,
    /// `timeout`: the time limit of a request including retries, `"1ms"` to `"60s"`. Default `"2s"`.
    pub timeout: Duration,
    /// `http`: base URLs of the nodes' HTTP APIs, for read-only commands such as `quorate status`. Empty by default.
    pub http: Vec<String>,
}

/// An error in finding or loading the client's configuration file. No node was contacted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages document the fields")]
pub enum ProfileError {
    /// No profile was specified, and none exists at the default path.
    #[error(
        "no client profile found at {}; pass --profile PATH, set {PROFILE_VARIABLE}=PATH, or run in a directory \
         that contains {PROFILE_PATH} (written by `quorate dev`)", .0.display()
    )]
    None(PathBuf),
    /// `QUORATE_PROFILE` is set to the empty string, as by an unset shell variable.
    #[error("{PROFILE_VARIABLE} is empty; set it to the path of a client profile, or unset it to use {PROFILE_PATH}")]
    EmptyVariable,
    /// The explicitly specified profile does not exist.
    #[error("client profile {} (from {origin}) does not exist", excerpt(path.display()))]
    Named {
        /// The source of the path: `--profile` or `QUORATE_PROFILE`.
        origin: &'static str,
        path: PathBuf,
    },
    /// The profile at the default path could have been written by another user.
    #[error(
        "refusing to use the client profile at {}: {reason}, so another user could redirect your requests; to use \
         it anyway, pass --profile {}",
        path.display(), path.display()
    )]
    Untrusted { path: PathBuf, reason: String },
    /// The profile exists but is unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

/// A client's configuration file as parsed from TOML, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawProfile {
    nodes: Option<Spanned<Vec<Spanned<String>>>>,
    certificate: Option<Spanned<String>>,
    key: Option<Spanned<String>>,
    ca: Option<Spanned<String>>,
    read_quorum: Option<Spanned<i64>>,
    write_quorum: Option<Spanned<i64>>,
    timeout: Option<Spanned<ConfigDuration>>,
    http: Option<Vec<Spanned<String>>>,
}

impl Profile {
    /// Loads the profile from `explicit` (the value of `--profile`), `QUORATE_PROFILE` or the default path.
    ///
    /// # Errors
    ///
    /// Fails if the profile is missing or invalid, or if it is at the default path and other users can modify it.
    pub fn discover(explicit: Option<&Path>) -> Result<Self, ProfileError> {
        Self::discover_in(explicit, std::env::var_os(PROFILE_VARIABLE), Path::new(""))
    }

    /// Implements [`Profile::discover`] for a given value of `QUORATE_PROFILE` and working directory.
    fn discover_in(explicit: Option<&Path>, variable: Option<OsString>, cwd: &Path) -> Result<Self, ProfileError> {
        let (origin, path) = match (explicit, variable) {
            (Some(path), _) => (Some("--profile"), path.to_owned()),
            (None, Some(path)) if path.is_empty() => return Err(ProfileError::EmptyVariable),
            (None, Some(path)) => (Some(PROFILE_VARIABLE), path.into()),
            (None, None) => {
                let path = cwd.join(PROFILE_PATH);
                check_trusted(&path)?;
                (None, path)
            }
        };
        match (Self::load(&path), origin) {
            (Ok(profile), _) => Ok(profile),
            (Err(ConfigError::Missing(path)), Some(origin)) => Err(ProfileError::Named { origin, path }),
            (Err(ConfigError::Missing(path)), None) => Err(ProfileError::None(path)),
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Reads and validates a profile file.
    ///
    /// # Errors
    ///
    /// Returns the first error in the file, with its line, field and value.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let document = ConfigDocument::read(path)?;
        let file: RawProfile = document.parse()?;
        let resolve = |value, field, example| checked_path(&document, &document.require(value, field, example)?);
        let nodes = document.require(file.nodes, "nodes", "nodes = [\"127.0.0.1:7400\"]")?;
        let quorum = |value: Option<Spanned<i64>>| match value {
            Some(value) => document.int_in_range(Some(&value), 1, 1..=replicas_max()).map(Some),
            None => Ok(None),
        };
        Ok(Self {
            nodes: parse_addresses(&document, &nodes)?,
            tls: CredentialFiles {
                certificate: resolve(file.certificate, "certificate", "certificate = \"client.crt\"")?,
                key: resolve(file.key, "key", "key = \"client.key\"")?,
                ca: resolve(file.ca, "ca", "ca = \"ca.crt\"")?,
                crl: None,
            },
            read_quorum: quorum(file.read_quorum)?,
            write_quorum: quorum(file.write_quorum)?,
            timeout: request_timeout(&document, &file.timeout)?,
            http: file.http.iter().flatten().map(|text| parse_url(&document, text)).collect::<Result<_, _>>()?,
        })
    }

    /// Writes the profile, atomically replacing any existing file. Paths inside the profile's directory are stored as
    /// relative paths, so that the directory can be moved.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Unwritable`] if the profile cannot be serialized or written.
    pub fn write(&self, path: &Path) -> Result<(), ConfigError> {
        let unwritable = |source| ConfigError::Unwritable { path: path.to_owned(), source };
        let directory = path.parent().unwrap_or(Path::new(""));
        let text = self.to_text(directory).map_err(|e| unwritable(io::Error::other(e)))?;
        files::create_directories(directory, FileAccess::Public).map_err(unwritable)?;
        files::replace(path, text.as_bytes(), FileAccess::Public).map_err(unwritable)
    }

    fn to_text(&self, directory: &Path) -> Result<String, toml::ser::Error> {
        let relative_path = |path: &Path| match path.strip_prefix(directory) {
            Ok(inside) if !directory.as_os_str().is_empty() => inside.to_owned(),
            _ => std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
        };
        let body = toml::to_string(&SerializedProfile {
            nodes: self.nodes.iter().map(ToString::to_string).collect(),
            certificate: relative_path(&self.tls.certificate),
            key: relative_path(&self.tls.key),
            ca: relative_path(&self.tls.ca),
            read_quorum: self.read_quorum,
            write_quorum: self.write_quorum,
            timeout: humantime::format_duration(self.timeout).to_string(),
            http: &self.http,
        })?;
        Ok(format!("# Quorate client profile. Use it with `quorate --profile THIS_FILE COMMAND`.\n{body}"))
    }
}

/// Rejects a profile at the default path if another user could have written it. Otherwise, a command run in `/tmp`
/// could send data to an attacker's cluster. Explicitly specified profiles are not checked.
fn check_trusted(profile: &Path) -> Result<(), ProfileError> {
    let uid = rustix::process::geteuid().as_raw();
    for path in [profile.parent().unwrap_or(profile), profile] {
        // Check both a symlink and its target, since the owner of either controls the contents.
        for metadata in [fs::symlink_metadata(path), fs::metadata(path)].into_iter().flatten() {
            let mode = if metadata.is_symlink() { 0 } else { metadata.mode() };
            if let Some(reason) = untrusted_reason(metadata.uid(), mode, uid) {
                let reason = format!("{} {reason}", path.display());
                return Err(ProfileError::Untrusted { path: profile.to_owned(), reason });
            }
        }
    }
    Ok(())
}

/// Returns the reason that user `uid` cannot trust a file with this owner and mode, or `None` if it is safe.
fn untrusted_reason(owner: u32, mode: u32, uid: u32) -> Option<String> {
    /// The user ID of root, which is trusted because it can modify any file anyway.
    const ROOT: u32 = 0;
    if owner != uid && owner != ROOT {
        return Some(format!("is owned by user {owner} and you are user {uid}"));
    }
    let mode = mode & 0o777;
    (mode & 0o022 != 0).then(|| format!("is writable by other users (mode {mode:04o}; fix with `chmod go-w`)"))
}

/// A client's connection settings in the form in which they are written to a TOML file.
#[derive(Serialize)]
struct SerializedProfile<'a> {
    nodes: Vec<String>,
    certificate: PathBuf,
    key: PathBuf,
    ca: PathBuf,
    read_quorum: Option<u8>,
    write_quorum: Option<u8>,
    timeout: String,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    http: &'a [String],
}

fn parse_addresses(
    document: &ConfigDocument,
    nodes: &Spanned<Vec<Spanned<String>>>,
) -> Result<Vec<HostPort>, ConfigError> {
    let count = nodes.get_ref().len();
    if !(1..=NODES_MAX).contains(&count) {
        let reason = format!("expected 1 to {NODES_MAX} addresses, such as [\"127.0.0.1:7400\"], but found {count}");
        return Err(document.reject(nodes.span(), reason));
    }
    nodes.get_ref().iter().map(|text| host_port(document, text)).collect()
}

fn parse_url(document: &ConfigDocument, text: &Spanned<String>) -> Result<String, ConfigError> {
    let value = text.get_ref();
    let rest = value.strip_prefix("http://").or_else(|| value.strip_prefix("https://"));
    match rest {
        Some(rest) if !rest.is_empty() && !rest.starts_with('/') => Ok(value.trim_end_matches('/').to_owned()),
        _ => Err(document.reject(text.span(), "expected a base URL, such as \"http://127.0.0.1:7480\"")),
    }
}

#[cfg(test)]
mod tests;
