//! The target for the files of a backup repository. The first byte of an input selects the kind of file.

use std::sync::LazyLock;

use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};

/// The runtime of all inputs, so that they share the blocking thread that decompresses files.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().max_blocking_threads(1).build().expect("a runtime can be created"));

pub(crate) fn decode(input: &Bytes) {
    drop(RUNTIME.block_on(quorate_backup::fuzzing::read_file(input)));
}
