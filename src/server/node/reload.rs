//! A reload: what a running node takes from its configuration on SIGHUP.
//!
//! Whoever can change while the node runs subscribes, with the fields that it looks at. On SIGHUP the file and the
//! environment are read and checked as at a start, and every subscriber is handed the result. A configuration that is
//! refused changes nothing; so does a subscriber that refuses its part. Fields that nobody looks at are named: they
//! wait for a restart.

use quorate_config::{ConfigError, ServerConfig};

/// What a subscriber made of a configuration: a word on what is different now, nothing, or why it keeps what it had.
pub type ReloadResult = Result<Option<String>, String>;

type ConfigLoader = Box<dyn FnMut() -> Result<ServerConfig, ConfigError>>;
type ReloadCallback = Box<dyn FnMut(&ServerConfig) -> ReloadResult>;

/// Where a configuration comes from, and who takes it.
pub struct ConfigReloader {
    initial: ServerConfig,
    load: ConfigLoader,
    subscribers: Vec<ReloadSubscriber>,
}

struct ReloadSubscriber {
    name: &'static str,
    fields: &'static [&'static str],
    callback: ReloadCallback,
}

impl std::fmt::Debug for ConfigReloader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<_> = self.subscribers.iter().map(|subscriber| subscriber.name).collect();
        f.debug_struct("Reloads").field("subscribers", &names).finish_non_exhaustive()
    }
}

impl ConfigReloader {
    /// Of a node that was started with this configuration; `load` reads it again.
    pub fn new(initial: ServerConfig, load: impl FnMut() -> Result<ServerConfig, ConfigError> + 'static) -> Self {
        Self { initial, load: Box::new(load), subscribers: Vec::new() }
    }

    /// Somebody who changes while the node runs. `fields` are those that it looks at, as `log.level`; a subscriber is
    /// called at every reload, also when they are what they were: a file that they name may have changed.
    pub fn subscribe(
        &mut self,
        name: &'static str,
        fields: &'static [&'static str],
        callback: impl FnMut(&ServerConfig) -> ReloadResult + 'static,
    ) {
        self.subscribers.push(ReloadSubscriber { name, fields, callback: Box::new(callback) });
    }

    /// Reloads, and says in a line what came of it.
    pub(crate) fn reload(&mut self) -> String {
        let config = match (self.load)() {
            Ok(config) => config,
            Err(error) => {
                tracing::error!(%error, "reload refused; everything stays as it is");
                return format!("reload refused, everything stays as it is: {error}");
            }
        };
        let mut report = Vec::new();
        for subscriber in &mut self.subscribers {
            let name = subscriber.name;
            match (subscriber.callback)(&config) {
                Ok(None) => {}
                Ok(Some(message)) => {
                    tracing::info!("reloaded: {name}: {message}");
                    report.push(format!("{name}: {message}"));
                }
                Err(reason) => {
                    tracing::error!("reload: {name} stays as it is: {reason}");
                    report.push(format!("{name} stays as it is: {reason}"));
                }
            }
        }
        let is_reloadable = |field: &&str| self.subscribers.iter().any(|subscriber| subscriber.fields.contains(field));
        let needs_restart: Vec<_> =
            config.changed_fields(&self.initial).into_iter().filter(|f| !is_reloadable(f)).collect();
        if !needs_restart.is_empty() {
            let fields = needs_restart.join(", ");
            tracing::warn!(fields, "reload: these fields have changed and wait for a restart");
            report.push(format!("changed and waiting for a restart: {fields}"));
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

    /// A reload whose file is this text by now, with a subscriber to the log's level that refuses "debug".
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
        (reloader.reload(), calls.take())
    }

    #[test]
    fn subscribers_take_their_fields_and_the_others_wait() {
        assert_eq!(reload(FILE), ("reloaded: nothing has changed".to_owned(), 1));
        let changed = FILE.replace("info", "warn").replace("shards = 1", "shards = 2").leak();
        let expected = "reloaded: log level: warn; changed and waiting for a restart: shards";
        assert_eq!(reload(changed), (expected.to_owned(), 1));
        let rejected = FILE.replace("info", "debug").leak();
        assert_eq!(reload(rejected), ("reloaded: log level stays as it is: too much".to_owned(), 1));
    }

    #[test]
    fn configuration_that_is_refused_reaches_nobody() {
        let (report, calls) = reload(FILE.replace("shards = 1", "shards = 99").leak());
        assert_eq!(calls, 0);
        assert!(report.starts_with("reload refused, everything stays as it is: /etc/quorate/quorate.toml:4: shards"));
    }
}
