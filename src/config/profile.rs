//! The client's file: how the CLI and the Rust client find a cluster and who they are there.
//!
//! ```toml
//! nodes = ["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"]
//! certificate = "client.crt"
//! key = "client.key"
//! ca = "ca.crt"
//! ```
//!
//! It is looked for in three places, the first one wins: `--profile PATH`, the variable `QUORATE_PROFILE`, and
//! `./.quorate/client.toml`, which `quorate dev` writes. A place that is named and empty is an error, never a reason to
//! look further: a command meant for one cluster must not reach another.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_pki::CredentialFiles;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use crate::document::ConfigDocument;
use crate::error::ConfigError;
use crate::server::{replicas_max, request_timeout};
use crate::units::ConfigDuration;

pub use crate::environment::PROFILE_VARIABLE;

/// Where `quorate dev` writes its profile, seen from the current directory.
pub const PROFILE_PATH: &str = ".quorate/client.toml";
/// Most first contacts: a few are enough, the roster has the rest.
pub const NODES_MAX: usize = 64;

/// How to reach a cluster, checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// `nodes`: control addresses of some nodes, 1 to 64. No default. One that answers is enough; more survive more
    /// failures at the start.
    pub nodes: Vec<SocketAddr>,
    /// `certificate`, `key`, `ca`: who this client is. No defaults.
    pub tls: CredentialFiles,
    /// `read_quorum`: replicas that answer a read, 1 to 7. Default: what the node has.
    pub read_quorum: Option<u8>,
    /// `write_quorum`: copies that a write needs, 1 to 7. Default: what the node has.
    pub write_quorum: Option<u8>,
    /// `timeout`: time for one request with its retries, `"1ms"` to `"60s"`. Default `"2s"`.
    pub timeout: Duration,
    /// `http`: base URLs of HTTP doors, for the commands that only look (`quorate status`). Default none.
    pub http: Vec<String>,
}

/// Why there is no profile. Nothing was contacted; whose fault: the caller's.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of an error says what its fields are")]
pub enum ProfileError {
    /// None of the three places has one.
    #[error(
        "no client profile: pass --profile PATH, set {PROFILE_VARIABLE}=PATH, or run where {PROFILE_PATH} is \
         (`quorate dev` writes it); looked for {}", .0.display()
    )]
    None(PathBuf),
    /// The place that was named has none.
    #[error("{place} names {}, but there is no such file", path.display())]
    Named {
        /// `--profile` or the variable.
        place: &'static str,
        path: PathBuf,
    },
    /// The one of the current directory is not this user's word alone.
    #[error(
        "{} is not used: {reason}, and a profile says where your data goes; if you mean it, pass --profile {}",
        path.display(), path.display()
    )]
    Untrusted { path: PathBuf, reason: String },
    /// There is one, and it is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawProfile {
    nodes: Option<Spanned<Vec<Spanned<String>>>>,
    certificate: Option<String>,
    key: Option<String>,
    ca: Option<String>,
    read_quorum: Option<Spanned<i64>>,
    write_quorum: Option<Spanned<i64>>,
    timeout: Option<Spanned<ConfigDuration>>,
    http: Option<Vec<Spanned<String>>>,
}

impl Profile {
    /// Finds and reads the profile: `explicit` is what `--profile` said.
    ///
    /// # Errors
    /// [`ProfileError::None`] names all three ways to have one.
    pub fn discover(explicit: Option<&Path>) -> Result<Self, ProfileError> {
        Self::discover_in(explicit, std::env::var_os(PROFILE_VARIABLE), Path::new(""))
    }

    /// As [`Profile::discover`], with the variable's value and the current directory given.
    fn discover_in(explicit: Option<&Path>, variable: Option<OsString>, cwd: &Path) -> Result<Self, ProfileError> {
        // A variable that is set to nothing is how people unset one for a single command.
        let variable = variable.filter(|value| !value.is_empty()).map(PathBuf::from);
        let (place, path) = match (explicit, variable) {
            (Some(path), _) => (Some("--profile"), path.to_owned()),
            (None, Some(path)) => (Some(PROFILE_VARIABLE), path),
            (None, None) => {
                let path = cwd.join(PROFILE_PATH);
                check_trusted(&path)?;
                (None, path)
            }
        };
        match (Self::load(&path), place) {
            (Ok(profile), _) => Ok(profile),
            (Err(ConfigError::Missing(path)), Some(place)) => Err(ProfileError::Named { place, path }),
            (Err(ConfigError::Missing(path)), None) => Err(ProfileError::None(path)),
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Reads and checks a file.
    ///
    /// # Errors
    /// The first mistake: file, line, field, what stands there, the limit and the way out.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let document = ConfigDocument::read(path)?;
        let file: RawProfile = document.parse()?;
        let resolve = |value, field, example| -> Result<PathBuf, ConfigError> {
            Ok(document.resolve(&document.require::<String>(value, field, example)?))
        };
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

    /// Writes the profile, replacing an older one as a whole. Paths below the file's directory are written relative to
    /// it, so that the directory can be moved.
    ///
    /// # Errors
    /// [`ConfigError::Unwritable`].
    pub fn write(&self, path: &Path) -> Result<(), ConfigError> {
        let unwritable = |source| ConfigError::Unwritable { path: path.to_owned(), source };
        let directory = path.parent().unwrap_or(Path::new(""));
        let text = self.to_text(directory).map_err(|e| unwritable(io::Error::other(e)))?;
        if !directory.as_os_str().is_empty() {
            fs::create_dir_all(directory).map_err(unwritable)?;
        }
        // A reader sees the old file or the new one, never a half.
        let temp_path = path.with_extension("toml.new");
        // Whatever the umask is: one that others can write is not trusted.
        let created = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o644).open(&temp_path);
        let written = created.and_then(|mut file| file.write_all(text.as_bytes()));
        written.and_then(|()| fs::rename(&temp_path, path)).map_err(unwritable)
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
        Ok(format!("# How clients reach this cluster: `quorate --profile THIS_FILE ..`.\n{body}"))
    }
}

/// Refuses a profile that lies about in a directory, if somebody else could have put it there: whoever runs a command
/// in /tmp would send his data to whom a stranger likes. One that is named is his who names it.
fn check_trusted(path: &Path) -> Result<(), ProfileError> {
    let uid = rustix::process::geteuid().as_raw();
    for path in [path.parent().unwrap_or(path), path] {
        // A link is as much of a claim as what it leads to.
        for metadata in [fs::symlink_metadata(path), fs::metadata(path)].into_iter().flatten() {
            let mode = if metadata.is_symlink() { 0 } else { metadata.mode() };
            if let Some(reason) = untrusted_reason(metadata.uid(), mode, uid) {
                let reason = format!("{} {reason}", path.display());
                return Err(ProfileError::Untrusted { path: path.to_owned(), reason });
            }
        }
    }
    Ok(())
}

/// Why a file of this owner and mode is not the word of the user `uid` alone.
fn untrusted_reason(owner: u32, mode: u32, uid: u32) -> Option<String> {
    /// The system's administrator could do anything in any case.
    const ROOT: u32 = 0;
    if owner != uid && owner != ROOT {
        return Some(format!("belongs to user {owner}, and you are user {uid}"));
    }
    let mode = mode & 0o777;
    (mode & 0o022 != 0).then(|| format!("can be written by others (mode {mode:04o}; `chmod go-w` ends that)"))
}

#[derive(Serialize)]
struct SerializedProfile<'a> {
    nodes: Vec<String>,
    certificate: PathBuf,
    key: PathBuf,
    ca: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    read_quorum: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_quorum: Option<u8>,
    timeout: String,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    http: &'a [String],
}

fn parse_addresses(
    document: &ConfigDocument,
    nodes: &Spanned<Vec<Spanned<String>>>,
) -> Result<Vec<SocketAddr>, ConfigError> {
    let count = nodes.get_ref().len();
    if !(1..=NODES_MAX).contains(&count) {
        let reason = format!("it has {count} addresses; write 1 to {NODES_MAX}, such as [\"127.0.0.1:7400\"]");
        return Err(document.reject(nodes.span(), reason));
    }
    let parse = |text: &Spanned<String>| match text.get_ref().parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 && !address.ip().is_unspecified() => Ok(address),
        _ => {
            let reason =
                format!("{:?} is no address to dial; write IP:PORT, such as \"127.0.0.1:7400\"", text.get_ref());
            Err(document.reject(text.span(), reason))
        }
    };
    nodes.get_ref().iter().map(parse).collect()
}

fn parse_url(document: &ConfigDocument, text: &Spanned<String>) -> Result<String, ConfigError> {
    let value = text.get_ref();
    let rest = value.strip_prefix("http://").or_else(|| value.strip_prefix("https://"));
    match rest {
        Some(rest) if !rest.is_empty() && !rest.starts_with('/') => Ok(value.trim_end_matches('/').to_owned()),
        _ => Err(document.reject(text.span(), "write a base URL, such as \"http://127.0.0.1:7480\"")),
    }
}

#[cfg(test)]
mod tests;
