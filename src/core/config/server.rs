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
//! (replicas, quorums, tables) are part of the cluster metadata, which administrators manage with the CLI.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::Path;

use checked::shard_port;
use quorate_protocol::types::HostPort;

use crate::document::ConfigDocument;
use crate::environment::EnvOverrides;
use crate::error::ConfigError;
use crate::field;

pub use checked::{
    BLOCK_CACHE_MIN, DERIVED_SHARDS_MAX, DISK_RESERVE_MIN, DynamoDbConfig, FeedLogConfig, HttpConfig, HttpData,
    INTERVAL_MAX, ListenerTls, LogConfig, LogFormat, LogLevel, MEMORY_MAX, NODE_NAME_BYTES_MAX, READ_THREADS_MAX,
    S3Config, SHARDS_MAX, ServerConfig, StorageConfig, WRITE_BUFFERS_MIN,
};

mod check;
mod checked;
pub mod effective;
mod raw;

pub(super) use check::{host_port, path as checked_path, replicas_max, request_timeout};

/// The memory for each shard that a new node derives. A shard's queues and buffers can take an eighth of it.
const SHARD_MEMORY_BYTES: u64 = 512 << 20;

/// A server configuration, with the environment variables that were applied while loading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedConfig {
    /// The configuration after applying the environment overrides.
    pub config: ServerConfig,
    /// The environment variables that overrode a field of the file.
    pub overridden: Vec<String>,
}

/// Returns the number of cores that the process may use, given its CPU affinity and its cgroup's quota.
fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZeroUsize::get)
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

    /// Returns the configured shard count, or else the one that a new node derives from the cores that it may use.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.shards.unwrap_or_else(|| self.derive_shards(cores()))
    }

    fn derive_shards(&self, cores: usize) -> u16 {
        let by_cores = u16::try_from(cores).unwrap_or(u16::MAX);
        let by_memory = u16::try_from(self.storage.memory.as_bytes() / SHARD_MEMORY_BYTES).unwrap_or(u16::MAX);
        by_cores.min(by_memory).min(DERIVED_SHARDS_MAX).min(self.shards_max()).max(1)
    }

    /// Returns the highest shard count for which there are enough port numbers.
    #[must_use]
    pub fn shards_max(&self) -> u16 {
        SHARDS_MAX.min(u16::MAX - self.listen.port().max(self.advertise.port()))
    }

    /// Returns the listen address of a shard, or `None` if this node has no such shard.
    #[must_use]
    pub fn shard_address(&self, shard: u16) -> Option<SocketAddr> {
        (shard < self.shard_count())
            .then_some(SocketAddr::new(self.listen.ip(), shard_port(self.listen.port(), shard)?))
    }

    /// Returns the advertised address of a shard, or `None` if this node has no such shard.
    #[must_use]
    pub fn shard_advertise(&self, shard: u16) -> Option<HostPort> {
        (shard < self.shard_count()).then_some(self.advertise.with_port(shard_port(self.advertise.port(), shard)?))
    }
}

#[cfg(test)]
mod tests;
