//! The entropy source of the operating system.

/// Returns `N` random bytes. Panics if the operating system cannot provide entropy.
#[must_use]
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides entropy");
    bytes
}
