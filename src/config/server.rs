//! The server's file, `quorate server --config server.toml`.
//!
//! ```toml
//! name = "n1"
//! data_dir = "data"
//! listen = "10.0.0.1:7400"
//!
//! [tls]
//! certificate = "n1.crt"
//! key = "n1.key"
//! ca = "ca.crt"
//! ```
//!
//! is a whole configuration: everything else has a default. Relative paths are relative to the file. What a cluster
//! must agree on (partitions, replicas, tables) is not here: it is in the layout, changed by an administrator.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;

use checked::shard_port;

use crate::document::ConfigDocument;
use crate::environment::EnvOverrides;
use crate::error::ConfigError;
use crate::field;

pub use checked::{
    ALWAYS_ALLOWED_HOSTS, BLOCK_CACHE_MIN, DISK_RESERVE_MIN, HttpConfig, HttpData, INTERVAL_MAX, LABEL_BYTES_MAX,
    LogConfig, LogFormat, LogLevel, MEMORY_MAX, READ_THREADS_MAX, S3Config, S3Tls, SHARDS_MAX, ServerConfig,
    StorageConfig, WRITE_BUFFERS_MIN,
};

mod check;
mod checked;
pub mod effective;
mod raw;

pub use check::validate_purge_after;
pub(super) use check::{replicas_max, request_timeout};

/// A configuration from a file and the environment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedConfig {
    /// What both of them say.
    pub config: ServerConfig,
    /// The environment variables that overrode a field of the file.
    pub overridden: Vec<String>,
    /// Environment variables that begin like ours and are not: somebody should be told.
    pub ignored: Vec<String>,
}

impl ServerConfig {
    /// Reads and checks a file, with the variables of the environment (`QUORATE_LISTEN` ..) over it.
    ///
    /// # Errors
    /// The first mistake: file, line, field, what stands there, the limit and the way out.
    pub fn load(
        path: &Path,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<LoadedConfig, ConfigError> {
        let document = ConfigDocument::read(path)?;
        let environment = EnvOverrides::from_variables(&raw::SECTIONS, variables)?;
        let overridden = environment.spans.iter().map(|(_, variable)| variable.clone()).collect();
        let ignored = environment.ignored.clone();
        let config = check::check(&document.with_environment(environment))?;
        Ok(LoadedConfig { config, overridden, ignored })
    }

    /// A whole file with every field, its meaning and its default, that one can start from.
    #[must_use]
    pub fn reference() -> String {
        field::reference(&raw::SECTIONS)
    }

    /// Checks a text as if it stood in the file `path`.
    ///
    /// # Errors
    /// As [`ServerConfig::load`].
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        check::check(&ConfigDocument::new(path, text.to_owned()))
    }

    /// Where shard `shard` listens; `None` for a shard that this node does not have.
    #[must_use]
    pub fn shard_address(&self, shard: u16) -> Option<SocketAddr> {
        (shard < self.shards).then(|| shard_port(self.listen, shard)).flatten()
    }

    /// Where peers reach shard `shard`; `None` for a shard that this node does not have.
    #[must_use]
    pub fn shard_advertise(&self, shard: u16) -> Option<SocketAddr> {
        (shard < self.shards).then(|| shard_port(self.advertise, shard)).flatten()
    }
}

#[cfg(test)]
mod tests;
