//! Random seeds, IDs and keys from the operating system.

use quorate_protocol::types::DiskId;

/// Returns `N` cryptographically secure random bytes.
///
/// # Panics
///
/// Panics if the operating system's random source fails, because there is no safe alternative.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("failed to get random bytes from the operating system");
    bytes
}

/// Returns a random seed for non-cryptographic uses such as jitter.
pub(crate) fn seed_u64() -> u64 {
    u64::from_be_bytes(random())
}

/// Returns a random ID for a new data directory.
pub(crate) fn disk_id() -> DiskId {
    DiskId::new(u128::from_be_bytes(random()))
}
