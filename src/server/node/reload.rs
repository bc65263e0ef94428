//! Configuration reload on SIGHUP.
//!
//! Each reloadable component subscribes with the fields that it uses. On SIGHUP, the file and the environment are
//! validated as at startup, and every subscriber receives the result. An invalid configuration changes nothing, and a
//! subscriber that fails keeps its old settings. Changed fields without a subscriber are reported as requiring a
//! restart.

use std::sync::Arc;
use std::time::Duration;

use quorate_config::{ConfigError, ServerConfig};

use crate::audit::AuditOutcome;
use crate::blocking::with_timeout;

/// Maximum time for reading the file and resolving its names, during which the main thread handles no signal.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of reloading one component: a description of the change, `None` if nothing changed, or an error message.
pub type ReloadResult = Result<Option<String>, String>;

/// A function that reads and validates the server configuration.
type ConfigLoader = Arc<dyn Fn() -> Result<ServerConfig, ConfigError> + Send + Sync>;
/// A function that applies a reloaded configuration to one component.
type ReloadCallback = Box<dyn FnMut(&ServerConfig) -> ReloadResult>;

/// The handler that reloads the configuration and passes it to subscribed components.
pub struct ConfigReloader {
    initial: ServerConfig,
    load: ConfigLoader,
    subscribers: Vec<ReloadSubscriber>,
}

/// A component that can apply changes to some configuration fields without a restart.
struct ReloadSubscriber {
    name: &'static str,
    fields: &'static [&'static str],
    callback: ReloadCallback,
}

impl std::fmt::Debug for ConfigReloader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self.subscribers.iter().map(|subscriber| subscriber.name).collect();
        f.debug_struct("ConfigReloader").field("subscribers", &names).finish_non_exhaustive()
    }
}

impl ConfigReloader {
    /// Creates a reloader for a node that started with `initial`. Each reload calls `load` to read the configuration.
    pub fn new(
        initial: ServerConfig,
        load: impl Fn() -> Result<ServerConfig, ConfigError> + Send + Sync + 'static,
    ) -> Self {
        Self { initial, load: Arc::new(load), subscribers: Vec::new() }
    }

    /// Registers a component that can apply changes to `fields`, such as `log.level`, without a restart. The callback
    /// runs on every reload, even if the fields are unchanged, because a file that they name may have changed.
    pub fn subscribe(
        &mut self,
        name: &'static str,
        fields: &'static [&'static str],
        callback: impl FnMut(&ServerConfig) -> ReloadResult + 'static,
    ) {
        self.subscribers.push(ReloadSubscriber { name, fields, callback: Box::new(callback) });
    }

    /// Reloads the configuration and returns a one-line summary of the result. Passes each attempted change to `audit`,
    /// without error messages, which can quote the file.
    pub(crate) fn reload(&mut self, audit: impl Fn(&str, AuditOutcome)) -> String {
        let load = self.load.clone();
        let loaded = with_timeout(LOAD_TIMEOUT, move || load().map_err(|error| error.to_string()));
        let config = match loaded.unwrap_or_else(|error| Err(format!("cannot read the configuration: {error}"))) {
            Ok(config) => config,
            Err(error) => {
                tracing::error!(%error, "reload failed; keeping the current configuration");
                audit("configuration", AuditOutcome::Failed);
                return format!("reload failed, keeping the current configuration: {error}");
            }
        };
        let mut report = Vec::new();
        for subscriber in &mut self.subscribers {
            let name = subscriber.name;
            match (subscriber.callback)(&config) {
                Ok(None) => {}
                Ok(Some(message)) => {
                    tracing::info!("reloaded: {name}: {message}");
                    let change = format!("{name}: {message}");
                    audit(&change, AuditOutcome::Ok);
                    report.push(change);
                }
                Err(reason) => {
                    tracing::error!("failed to reload {name}: {reason}");
                    audit(name, AuditOutcome::Failed);
                    report.push(format!("{name} unchanged: {reason}"));
                }
            }
        }
        let is_reloadable = |field: &&str| self.subscribers.iter().any(|subscriber| subscriber.fields.contains(field));
        let needs_restart: Vec<_> =
            config.changed_fields(&self.initial).into_iter().filter(|f| !is_reloadable(f)).collect();
        if !needs_restart.is_empty() {
            let fields = needs_restart.join(", ");
            tracing::warn!(
                fields,
                "reload: changes to these fields require a restart; run `quorate cluster can-stop` first"
            );
            report.push(format!("restart required for: {fields}"));
        }
        if report.is_empty() {
            "reloaded: nothing has changed".to_owned()
        } else {
            format!("reloaded: {}", report.join("; "))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::path::Path;
    use std::rc::Rc;

    use super::*;

    const FILE: &str = "name = \"n1\"\ndata_dir = \"d\"\nlisten = \"127.0.0.1:7400\"\nshards = 1\n\
                        [tls]\ncertificate = \"c\"\nkey = \"k\"\nca = \"a\"\n[log]\nlevel = \"info\"\n";

    fn parse(text: &str) -> Result<ServerConfig, ConfigError> {
        ServerConfig::parse(Path::new("/etc/quorate/quorate.toml"), text)
    }

    /// Reloads `text` with a log level subscriber that rejects "debug". Returns the summary and the number of
    /// callbacks.
    fn reload(text: &'static str) -> (String, usize) {
        let calls = Rc::new(RefCell::new(0));
        let counted = Rc::clone(&calls);
        let mut reloader = ConfigReloader::new(parse(FILE).unwrap(), move || parse(text));
        reloader.subscribe("log level", &["log.level"], move |config| {
            *counted.borrow_mut() += 1;
            match config.log.level.as_str() {
                "info" => Ok(None),
                "debug" => Err("too much".to_owned()),
                level => Ok(Some(level.to_owned())),
            }
        });
        (reloader.reload(|_, _| ()), calls.take())
    }

    #[test]
    fn reload_applies_subscribed_fields_and_reports_the_rest() {
        assert_eq!(reload(FILE), ("reloaded: nothing has changed".to_owned(), 1));
        let changed = FILE.replace("info", "warn").replace("shards = 1", "shards = 2").leak();
        let expected = "reloaded: log level: warn; restart required for: shards";
        assert_eq!(reload(changed), (expected.to_owned(), 1));
        let rejected = FILE.replace("info", "debug").leak();
        assert_eq!(reload(rejected), ("reloaded: log level unchanged: too much".to_owned(), 1));
    }

    #[test]
    fn invalid_configuration_is_not_passed_to_subscribers() {
        let (report, calls) = reload(FILE.replace("shards = 1", "shards = 99").leak());
        assert_eq!(calls, 0);
        assert!(
            report.starts_with("reload failed, keeping the current configuration: /etc/quorate/quorate.toml:4: shards")
        );
    }
}
