//! The libFuzzer binary of `make fuzz`. The variable `QUORATE_FUZZ_TARGET` selects its target.

#![no_main]

use std::sync::LazyLock;

use quorate_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("QUORATE_FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).expect("QUORATE_FUZZ_TARGET is the name of a target")
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET.run(input));
