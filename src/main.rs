//! The `quorate` binary: server, command-line client and tools.

use std::process::ExitCode;

// Cargo unifies features across the packages of one build, so building this binary together with the simulator would
// compile the injected bugs into it.
const _: () = assert!(
    cfg!(debug_assertions) || !quorate_protocol::FAULT_INJECTION,
    "a release build of `quorate` must not enable `fault-injection`; select it alone, with `--package quorate`"
);

/// The global allocator. Its speed matters because a node allocates hundreds of thousands of small messages per second.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate_cli::run()
}
