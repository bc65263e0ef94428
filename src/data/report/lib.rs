//! Findings and figures for operators, shared by the command line and the web console.
//!
//! The functions turn the replies of nodes into table rows, sentences and JSON. They do no I/O: the caller collects the
//! replies and lays out the result.

pub mod audit;
pub mod cell;
pub mod condition;
pub mod data_loss;
pub mod escape;
pub mod findings;
pub mod inspection;
pub mod label;
pub mod member_report;
pub mod member_status;
pub mod progress;
pub mod quotas;
pub mod requests;
pub mod settings;
pub mod status_lines;
pub mod tables;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
pub mod units;

/// The light and dark colors of the web console and of benchmark reports, as CSS variables.
pub const PALETTE_CSS: &str = include_str!("palette.css");
