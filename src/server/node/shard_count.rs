//! The number of a node's shards, which it derives once and then stores.

use std::net::{ToSocketAddrs, UdpSocket};

use quorate_config::ServerConfig;
use quorate_protocol::types::HostPort;
use quorate_protocol::wire::{decode_control, encode_control};
use quorate_storage::Store;
use quorate_transport::LOOKUP_TIMEOUT;

use crate::error::NodeError;

/// The key under which a node stores the shard count of its latest start. It is part of the disk format.
const SHARDS_RECORD: &str = "shards";

/// Returns and stores the node's shard count.
///
/// Firewalls and port mappings depend on the count, so only a new node derives it, and only `shards` changes it.
pub(super) fn resolve_shards(store: &Store, config: &ServerConfig, derived: Option<u16>) -> Result<u16, NodeError> {
    let meta = store.meta();
    let stored = meta.record(SHARDS_RECORD)?.map(|record| decode_control::<u16>(&record, "shard count"));
    let shards = match (config.shards, &stored) {
        (Some(shards), _) | (None, &Some(Ok(shards))) => shards,
        (None, Some(Err(error))) => return Err(NodeError::InvalidMetadata(error.to_string())),
        (None, None) => {
            let wanted = config.shard_count();
            let shards = bindable_shards(config, derived.unwrap_or(wanted));
            if shards < wanted {
                let port = config.listen.port().saturating_add(shards).saturating_add(1);
                tracing::warn!(
                    shards,
                    wanted,
                    port,
                    "using fewer shards, because the next UDP port is in use or is a seed's; `shards` sets the count"
                );
            }
            shards
        }
    };
    if !(1..=config.shards_max()).contains(&shards) {
        return Err(NodeError::ShardCount { shards, max: config.shards_max() });
    }
    if stored.and_then(Result::ok) != Some(shards) {
        meta.put_record(SHARDS_RECORD, &encode_control(&shards))?;
    }
    Ok(shards)
}

/// Returns the shard count for an empty data directory, or `None` if `shards` is set. Its ports end before the control
/// port of any seed on this host, which may be free only because that node is down.
pub(super) fn derive_shards(config: &ServerConfig) -> Option<u16> {
    config.shards.is_none().then(|| shards_before_seeds(config, config.shard_count()))
}

fn shards_before_seeds(config: &ServerConfig, wanted: u16) -> u16 {
    let is_taken = |offset: u16, seed: &HostPort| {
        let is_at = |control: u16| control.checked_add(offset) == Some(seed.port());
        is_at(config.advertise.port()) && seed.host() == config.advertise.host()
            || is_at(config.listen.port()) && is_local(config, seed)
    };
    shards_before(wanted, |offset| config.seeds.iter().any(|seed| is_taken(offset, seed)))
}

/// Returns whether `seed` has an IP address on which this node listens. May block for up to [`LOOKUP_TIMEOUT`].
fn is_local(config: &ServerConfig, seed: &HostPort) -> bool {
    let own = config.listen.ip();
    let seed = seed.to_string();
    let found = crate::blocking::with_timeout(LOOKUP_TIMEOUT, move || seed.to_socket_addrs());
    let mut addresses = found.into_iter().flatten().flatten();
    addresses.any(|address| address.ip() == own || own.is_unspecified() && UdpSocket::bind((address.ip(), 0)).is_ok())
}

fn bindable_shards(config: &ServerConfig, wanted: u16) -> u16 {
    let listen = config.listen;
    shards_before(wanted, |offset| UdpSocket::bind((listen.ip(), listen.port().saturating_add(offset))).is_err())
}

/// Returns the number of shards before the first whose port is taken, given its offset from the control port. Every
/// node needs the first port, so that one is not tested.
fn shards_before(wanted: u16, is_taken: impl Fn(u16) -> bool) -> u16 {
    (2..=wanted).find(|offset| is_taken(*offset)).map_or(wanted, |offset| offset - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(listen: &str, advertise: &str, seed: &str) -> ServerConfig {
        let text = format!(
            "name = 'n1'\ndata_dir = '/data'\nlisten = '{listen}'\nadvertise = '{advertise}'\nseeds = ['{seed}']\n\
             [tls]\ncertificate = '/n1.crt'\nkey = '/n1.key'\nca = '/ca.crt'\n"
        );
        ServerConfig::parse("/n1.toml".as_ref(), &text).unwrap()
    }

    #[test]
    fn derived_shards_end_before_a_seed_on_this_host() {
        for (listen, advertise, seed, shards) in [
            ("127.0.0.1:7400", "127.0.0.1:7400", "127.0.0.1:7402", 1),
            ("127.0.0.1:7400", "127.0.0.1:7400", "127.0.0.1:7400", 8),
            ("127.0.0.1:7400", "127.0.0.1:7400", "127.0.0.1:7409", 8),
            ("127.0.0.1:7400", "127.0.0.1:7400", "127.0.0.2:7402", 8),
            ("0.0.0.0:7400", "192.0.2.1:7400", "127.0.0.1:7404", 3),
            ("0.0.0.0:7400", "192.0.2.1:8400", "192.0.2.1:8403", 2),
        ] {
            assert_eq!(shards_before_seeds(&config(listen, advertise, seed), 8), shards, "{listen}, {seed}");
        }
    }

    #[test]
    fn derived_shards_end_before_a_port_that_is_in_use() {
        let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
        let listen = format!("127.0.0.1:{}", taken.local_addr().unwrap().port() - 2);
        assert_eq!(bindable_shards(&config(&listen, &listen, &listen), 8), 1);
    }
}
