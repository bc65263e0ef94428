//! Replicates S3 access keys between members, so that a node learns of keys created or revoked while it was down.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_protocol::types::WallTime;
use quorate_protocol::wire::{
    AccessKey, AccessKeys, AccessKeysRequest, AccessSecret, Frame, Header, Kind, encode_control,
};
use quorate_transport::StreamClass;

use crate::entropy::random;
use crate::state::NodeShared;

/// The interval at which a node compares its S3 access keys with each member.
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
/// The correlation ID of all access key requests. Replies are recognized by their frame kind.
const CORRELATION: u64 = u64::MAX - 2;

/// The base32 alphabet of access key IDs, as used by AWS.
const ID_ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
/// The number of random characters in an access key ID, after the prefix `Q`.
const ID_RANDOM_CHARS: usize = 19;

/// Generates an S3 access key and returns it with its ID.
///
/// # Panics
///
/// Panics if the operating system's random source fails.
#[must_use]
pub fn generate_key(name: &str, bucket: Option<String>, read_only: bool) -> (String, AccessKey) {
    let random_bytes: [u8; ID_RANDOM_CHARS] = random();
    let letters =
        random_bytes.iter().filter_map(|byte| ID_ALPHABET.get(usize::from(byte % 32)).copied().map(char::from));
    let id = std::iter::once('Q').chain(letters).collect();
    let secret = AccessSecret::new(URL_SAFE_NO_PAD.encode(random::<30>()));
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let created = WallTime::from_millis(u64::try_from(since.as_millis()).unwrap_or_default());
    (id, AccessKey { name: name.to_owned(), secret, bucket, read_only, created, revoked: false })
}

/// Polls all members periodically for S3 access keys that this node is missing.
pub(crate) async fn run(shared: Arc<NodeShared>) {
    let mut ticker = tokio::time::interval(SYNC_INTERVAL);
    loop {
        ticker.tick().await;
        let layout = shared.view().map(|view| view.layout.id()).unwrap_or_default();
        let request = AccessKeysRequest { digest: shared.access_keys().digest(), updates: AccessKeys::default() };
        let frame = Frame::new(Header::new(Kind::AccessKeys, CORRELATION, 5_000, layout), encode_control(&request));
        let frame = frame.to_bytes();
        for (member, link) in shared.links().iter() {
            if link.is_up()
                && let Err(error) = link.send(StreamClass::Normal, frame.clone())
            {
                tracing::debug!(%member, %error, "failed to request access keys");
            }
        }
    }
}
