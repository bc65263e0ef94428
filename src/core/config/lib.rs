//! Parsing and validation of the server configuration and the client profile.
//!
//! Both are TOML files, and unknown keys are rejected. A key that has no effect given the other settings is also
//! rejected, because it is probably a mistake. An example is an S3 certificate combined with `tls = "off"`.
//!
//! Every error names the source of the value, so that two similar lines cannot be confused:
//!
//! ```text
//! /etc/quorate/server.toml:4: shards = 100: use 1 to 64 ..
//! file                  line  key    value  limit and remedy
//! ```
//!
//! For a value from an environment variable, the form is `environment: QUORATE_SHARDS = 100: use 1 to 64`.
//!
//! # Modules
//!
//! | Module | Contents |
//! |---|---|
//! | [`server`] | The server configuration, [`ServerConfig`] |
//! | [`profile`] | The client profile, [`Profile`]: cluster addresses and credentials |
//! | [`memory_plan`] | The division of a node's memory |
//! | [`proc_file`] | Reading of the files in `/proc` that contain names |
//! | [`document`] | A TOML file, with source positions for errors |
//! | `environment` | Overrides from `QUORATE_*` environment variables |
//! | `field` | Metadata of configuration keys, for the reference, the overrides and errors |
//! | `error` | [`ConfigError`] |
//! | `suggest` | Suggestions for mistyped names |
//! | [`units`] | Sizes and durations such as `"4 MiB"` and `"500ms"` |

pub mod document;
mod environment;
mod error;
mod field;
mod memory;
pub mod memory_plan;
pub mod proc_file;
pub mod profile;
pub mod server;
mod suggest;
pub mod units;

pub use environment::PROFILE_VARIABLE;
pub use error::ConfigError;
pub use profile::{Profile, ProfileError};
pub use server::{FeedLogConfig, HttpConfig, HttpData, LogConfig, LogFormat, LogLevel, ServerConfig, StorageConfig};
pub use units::{ByteSize, parse_duration};
