//! The targets of coverage-guided fuzzing, which cover the decoders of untrusted input.
//!
//! `make fuzz` runs them under libFuzzer, and `make test` replays the inputs in `corpus/`. A target fails if it panics
//! or exceeds a memory limit that is linear in its input. See `src/docs/internals/testing.md#fuzzing`.
//!
//! To add a target, add a row to [`TARGETS`] and a directory with valid inputs to `corpus/`.

use std::alloc::System;
use std::sync::Once;

use bytes::Bytes;
use cap::Cap;

mod access;
mod backup;
mod dynamodb;
mod protocol;
mod s3;
#[cfg(test)]
mod tests;
mod values;

/// All targets.
pub static TARGETS: &[Target] = &[
    Target { name: "access", decode: access::decode, base_bytes: 8 << 20 },
    // The largest files are only a few bytes long when compressed.
    Target { name: "backup", decode: backup::decode, base_bytes: 104 << 20 },
    // An item of 400 KB that consists of tiny maps takes about 60 MiB, and a round trip holds two copies.
    Target { name: "dynamodb-envelope", decode: dynamodb::envelope, base_bytes: 160 << 20 },
    Target { name: "dynamodb-expression", decode: dynamodb::expression, base_bytes: 160 << 20 },
    Target { name: "dynamodb-request", decode: dynamodb::request, base_bytes: 160 << 20 },
    Target { name: "protocol", decode: protocol::decode, base_bytes: 8 << 20 },
    Target { name: "s3", decode: s3::decode, base_bytes: 8 << 20 },
    Target { name: "values", decode: values::decode, base_bytes: 8 << 20 },
];

/// The memory that a target may use per byte of input. An empty string takes 1 byte in postcard and 24 in memory, a
/// vector can be half empty, and a round trip holds two copies.
const BYTES_PER_INPUT_BYTE: usize = 128;
/// The prefix and separator of an input with a repetition; see [`expand`].
const REPEAT_MARK: &[u8] = b"~*~";
/// The binary logarithm of the longest repetition, which is the default size limit of a value.
const REPEAT_BITS_MAX: u32 = 20;

/// An allocator with a limit. The one of libFuzzer, `-malloc_limit_mb`, needs a sanitizer and thus a nightly compiler.
#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

/// A group of decoders that share a corpus.
#[derive(Debug)]
pub struct Target {
    /// The name of the target and of its directory in `corpus/`.
    pub name: &'static str,
    decode: fn(&Bytes),
    /// The memory that the target may use for any input. serde reserves up to 1 MiB for each nested collection.
    base_bytes: usize,
}

impl Target {
    /// Decodes one input. Aborts the process if that takes too much memory, which includes that of other threads.
    pub fn run(&self, input: &[u8]) {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let report = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                // A backtrace needs more memory than most inputs.
                limit_memory(usize::MAX);
                report(panic);
            }));
        });
        let input = expand(input).unwrap_or_else(|| input.to_vec());
        limit_memory(self.base_bytes + input.len() * BYTES_PER_INPUT_BYTE);
        (self.decode)(&input.into());
        limit_memory(usize::MAX);
    }
}

fn limit_memory(further_bytes: usize) {
    let limit = ALLOCATOR.allocated().saturating_add(further_bytes);
    ALLOCATOR.set_limit(limit).expect("the limit is above the current usage");
}

/// Expands an input of the form `~*~BITS~*~HEAD~*~UNIT~*~TAIL`, by repeating `UNIT` until it fills 2^`BITS` bytes.
///
/// Only a long input shows that a decoder is not linear, but mutation rarely produces one and the corpus must be small.
fn expand(input: &[u8]) -> Option<Vec<u8>> {
    let (bits, rest) = split_once(input.strip_prefix(REPEAT_MARK)?, REPEAT_MARK)?;
    let bits = str::from_utf8(bits).ok()?.parse::<u32>().ok()?.min(REPEAT_BITS_MAX);
    let (head, rest) = split_once(rest, REPEAT_MARK)?;
    let (unit, tail) = split_once(rest, REPEAT_MARK)?;
    Some([head, &unit.repeat((1_usize << bits).checked_div(unit.len())?), tail].concat())
}

fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at =
        bytes.windows(separator.len()).position(|window| window.first() == separator.first() && window == separator)?;
    Some((&bytes[..at], &bytes[at + separator.len()..]))
}

/// Iterates over the parts of `bytes` between the separators.
fn split<'a>(bytes: &'a [u8], separator: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = Some(bytes);
    std::iter::from_fn(move || {
        let bytes = rest.take()?;
        let Some((part, after)) = split_once(bytes, separator) else { return Some(bytes) };
        rest = Some(after);
        Some(part)
    })
}
