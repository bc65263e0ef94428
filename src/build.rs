//! Build script of the `quorate` binary: links `cpu_check.c` if the binary is compiled for Haswell.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=src/cpu_check.c");
    // This flag comes from .cargo/config.toml, unless the user has set RUSTFLAGS.
    if env::var("CARGO_ENCODED_RUSTFLAGS").is_ok_and(|flags| flags.contains("target-cpu=haswell")) {
        let mut build = cc::Build::new();
        build.file("src/cpu_check.c").std("c23").inherit_rustflags(false).flag("-march=x86-64");
        // No symbol refers to the check, so the linker would otherwise drop it.
        build.link_lib_modifier("+whole-archive").compile("cpu_check");
    }
}
