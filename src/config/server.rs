//! The server configuration, read by `quorate server --config server.toml`. This is a minimal example:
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
//! All other fields have defaults. Relative paths are resolved against the directory of the file. Cluster-wide settings
//! (partitions, replicas, tables) are part of the cluster metadata, which administrators manage with the CLI.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;

use checked::shard_port;
use quorate_protocol::types::HostPort;

use crate::document::ConfigDocument;
use crate::environment::EnvOverrides;
use crate::error::ConfigError;
use crate::field;

pub use checked::{
    BLOCK_CACHE_MIN, DISK_RESERVE_MIN, HttpConfig, HttpData, INTERVAL_MAX, LogConfig, LogFormat, LogLevel, MEMORY_MAX,
    NODE_NAME_BYTES_MAX, READ_THREADS_MAX, S3Config, S3Tls, SHARDS_MAX, ServerConfig, StorageConfig, WRITE_BUFFERS_MIN,
};

mod check;
mod checked;
pub mod effective;
mod raw;

pub use check::validate_purge_after;
pub(super) use check::{host_port, replicas_max, request_timeout};

/// A server configuration, with the environment variables that were applied while loading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedConfig {
    /// The configuration after applying the environment overrides.
    pub config: ServerConfig,
    /// The environment variables that overrode a field of the file.
    pub overridden: Vec<String>,
}

impl ServerConfig {
    /// Reads and validates a configuration file, applying overrides such as `QUORATE_LISTEN` from `variables`.
    /// Without a file, the variables are the only source, and paths are relative to the working directory.
    ///
    /// # Errors
    ///
    /// Returns the first error, with the offending value and its line or environment variable.
    pub fn load(
        path: Option<&Path>,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<LoadedConfig, ConfigError> {
        let document = path.map(ConfigDocument::read).transpose()?.unwrap_or_default();
        let environment = EnvOverrides::from_variables(&raw::SECTIONS, variables)?;
        let overridden = environment.spans.iter().map(|(_, variable)| variable.clone()).collect();
        let config = check::check(&document.with_environment(environment))?;
        Ok(LoadedConfig { config, overridden })
    }

    /// Returns an example configuration file that documents every field and its default.
    #[must_use]
    pub fn reference() -> String {
        field::reference(&raw::SECTIONS)
    }

    /// Parses and validates `text` as the contents of the file `path`, without environment overrides.
    ///
    /// # Errors
    ///
    /// Returns the first error, with its line, field and value.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        check::check(&ConfigDocument::new(path, text.to_owned()))
    }

    /// Returns the listen address of a shard, or `None` if this node has no such shard.
    #[must_use]
    pub fn shard_address(&self, shard: u16) -> Option<SocketAddr> {
        (shard < self.shards).then_some(SocketAddr::new(self.listen.ip(), shard_port(self.listen.port(), shard)?))
    }

    /// Returns the advertised address of a shard, or `None` if this node has no such shard.
    #[must_use]
    pub fn shard_advertise(&self, shard: u16) -> Option<HostPort> {
        (shard < self.shards).then_some(self.advertise.with_port(shard_port(self.advertise.port(), shard)?))
    }
}

#[cfg(test)]
mod tests;
