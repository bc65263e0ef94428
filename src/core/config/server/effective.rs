//! The effective configuration as a list of fields, for display and comparison.

use std::path::Path;
use std::time::Duration;

use quorate_protocol::types::Durability;

use super::checked::{ListenerTls, ServerConfig};

/// The full name of a configuration field and its effective value as TOML.
pub type EffectiveField = (&'static str, String);

impl ServerConfig {
    /// Returns every field that has a value, including defaults, in the order of the reference configuration.
    #[must_use]
    pub fn effective(&self) -> Vec<EffectiveField> {
        let interval = (self.durability == Durability::Interval).then(|| time(self.interval));
        let [s3_tls, s3_certificate, s3_key] = tls_fields(self.s3.as_ref().map(|s3| &s3.tls));
        let dynamodb = self.dynamodb.as_ref();
        let [dynamodb_tls, dynamodb_certificate, dynamodb_key] = tls_fields(dynamodb.map(|dynamodb| &dynamodb.tls));
        let fields = [
            ("name", Some(text(&self.name))),
            ("data_dir", Some(path(&self.data_dir))),
            ("listen", Some(text(&self.listen))),
            ("advertise", Some(text(&self.advertise))),
            ("seeds", Some(list(&self.seeds))),
            ("shards", self.shards.map(|shards| shards.to_string())),
            ("durability", Some(text(&self.durability.as_str()))),
            ("interval", interval),
            ("request_timeout", Some(time(self.request_timeout))),
            ("drain_time", Some(time(self.drain_time))),
            ("tls.certificate", Some(path(&self.tls.certificate))),
            ("tls.key", Some(path(&self.tls.key))),
            ("tls.ca", Some(path(&self.tls.ca))),
            ("tls.crl", self.tls.crl.as_ref().map(|crl| path(crl))),
            ("http.listen", Some(text(&self.http.listen))),
            ("http.expose", Some(self.http.expose.to_string())),
            ("http.hosts", Some(list(&self.http.hosts))),
            ("http.connections_max", self.http.connections_max.map(|count| count.to_string())),
            ("http.data.listen", self.http.data.listen.as_ref().map(text)),
            ("http.data.socket", self.http.data.socket.as_deref().map(path)),
            ("s3.listen", self.s3.as_ref().map(|s3| text(&s3.listen))),
            ("s3.domain", self.s3.as_ref().and_then(|s3| s3.domain.as_ref()).map(text)),
            ("s3.tls", s3_tls),
            ("s3.certificate", s3_certificate),
            ("s3.key", s3_key),
            ("s3.trusted_proxies", self.s3.as_ref().map(|s3| list(&s3.trusted_proxies))),
            ("s3.transfer_memory", self.s3.as_ref().map(|s3| text(&s3.transfer_memory))),
            ("dynamodb.listen", dynamodb.map(|dynamodb| text(&dynamodb.listen))),
            ("dynamodb.tls", dynamodb_tls),
            ("dynamodb.certificate", dynamodb_certificate),
            ("dynamodb.key", dynamodb_key),
            ("dynamodb.region", dynamodb.map(|dynamodb| text(&dynamodb.region))),
            ("dynamodb.account", dynamodb.map(|dynamodb| text(&dynamodb.account))),
            ("dynamodb.cors_origins", dynamodb.map(|dynamodb| list(&dynamodb.cors_origins))),
            ("storage.memory", Some(text(&self.storage.memory))),
            ("storage.block_cache", Some(text(&self.storage.block_cache))),
            ("storage.item_cache", Some(text(&self.storage.item_cache))),
            ("storage.write_buffers", Some(text(&self.storage.write_buffers))),
            ("storage.read_threads", Some(self.storage.read_threads.to_string())),
            ("storage.compaction_threads", Some(self.storage.compaction_threads.to_string())),
            ("storage.hint_bytes_max", Some(text(&self.storage.hint_bytes_max))),
            ("storage.chunk_dir", self.storage.chunk_dir.as_deref().map(path)),
            ("storage.disk_reserve", self.storage.disk_reserve.map(|bytes| text(&bytes))),
            ("storage.stream_bytes_max", self.storage.stream_bytes_max.map(|bytes| text(&bytes))),
            ("storage.encrypted", Some(self.storage.encrypted.to_string())),
            ("feed.retention", Some(time(self.feed.retention))),
            ("feed.bytes_max", Some(text(&self.feed.bytes_max))),
            ("log.level", Some(text(&self.log.level.as_str()))),
            ("log.format", Some(text(&self.log.format.as_str()))),
            ("log.slow_requests", Some(self.log.slow_requests.map_or_else(|| text(&"off"), time))),
            ("log.access_file", self.log.access_file.as_deref().map(path)),
        ];
        fields.into_iter().filter_map(|(field, value)| Some((field, value?))).collect()
    }

    /// Returns the node settings, other than `durability`, for which a difference between nodes is reported. A client
    /// would notice it, depending on the node that it reaches. A node omits those that have no meaning for it.
    #[must_use]
    pub fn compared(&self) -> Vec<(String, String)> {
        let duration = |time| humantime::format_duration(time).to_string();
        let fields = [
            ("interval", (self.durability == Durability::Interval).then(|| duration(self.interval))),
            ("request_timeout", Some(duration(self.request_timeout))),
            ("tls.crl", Some(if self.tls.crl.is_some() { "set" } else { "unset" }.to_owned())),
            ("s3.domain", self.s3.as_ref().map(|s3| s3.domain.clone().unwrap_or_else(|| "unset".to_owned()))),
            ("dynamodb.region", self.dynamodb.as_ref().map(|dynamodb| dynamodb.region.clone())),
            ("dynamodb.account", self.dynamodb.as_ref().map(|dynamodb| dynamodb.account.clone())),
            ("dynamodb.cors_origins", self.dynamodb.as_ref().map(|dynamodb| list(&dynamodb.cors_origins))),
            ("storage.encrypted", Some(self.storage.encrypted.to_string())),
        ];
        fields.into_iter().filter_map(|(field, value)| Some((field.to_owned(), value?))).collect()
    }

    /// Returns the names of the fields that differ between two configurations.
    #[must_use]
    pub fn changed_fields(&self, other: &Self) -> Vec<&'static str> {
        let ours = self.effective();
        let theirs = other.effective();
        let only = |some: &[EffectiveField], others: &[EffectiveField]| -> Vec<&'static str> {
            some.iter().filter(|field| !others.contains(field)).map(|(field, _)| *field).collect()
        };
        let mut fields = only(&ours, &theirs);
        let removed: Vec<_> = only(&theirs, &ours).into_iter().filter(|field| !fields.contains(field)).collect();
        fields.extend(removed);
        fields
    }
}

/// Returns the values of the fields `tls`, `certificate` and `key` of a listener's section.
fn tls_fields(tls: Option<&ListenerTls>) -> [Option<String>; 3] {
    match tls {
        None => [None, None, None],
        Some(ListenerTls::Off) => [Some(text(&"off")), None, None],
        Some(ListenerTls::Node) => [Some(text(&"node")), None, None],
        Some(ListenerTls::Files { certificate, key }) => [text(&"files"), path(certificate), path(key)].map(Some),
    }
}

fn text(value: &impl ToString) -> String {
    toml::Value::String(value.to_string()).to_string()
}

fn list(values: &[impl ToString]) -> String {
    format!("[{}]", values.iter().map(text).collect::<Vec<_>>().join(", "))
}

fn path(path: &Path) -> String {
    text(&path.display())
}

fn time(time: Duration) -> String {
    text(&humantime::format_duration(time))
}
