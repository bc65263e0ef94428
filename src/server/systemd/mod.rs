//! Integration with systemd: `sd_notify` messages and the watchdog.

pub(crate) mod cpu_progress;
pub(crate) mod health_check;
pub(crate) mod notify;
pub(crate) mod supervisor;
pub(crate) mod watchdog;
