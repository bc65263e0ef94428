//! A thread that tests a disk, so that an idle node notices a fault and an unready one notices its end.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};

const PROBE_FILE: &str = "disk-probe";
const CONTENTS: &[u8] = b"alive\n";
/// The pause between two tests.
const INTERVAL: Duration = Duration::from_secs(2);

/// The progress of a [`DiskProbe`].
#[derive(Debug, Clone, Default)]
pub(super) struct ProbeState {
    /// The number of the test that is running.
    pub(super) running: Option<u64>,
    /// The error of the last finished test.
    pub(super) error: Option<String>,
}

/// A handle to a thread that periodically writes, fsyncs and reads a small file. The thread ends after the handle is
/// dropped. It is never joined, because it may be blocked.
#[derive(Debug)]
pub(super) struct DiskProbe(Arc<Mutex<ProbeState>>);

impl DiskProbe {
    pub(super) fn start(directory: &Path) -> io::Result<Self> {
        let path = directory.join(PROBE_FILE);
        let state = Arc::new(Mutex::new(ProbeState::default()));
        let handle = Arc::downgrade(&state);
        thread::Builder::new().name("disk-probe".to_owned()).spawn(move || {
            let mut file = None;
            for (number, state) in (0..=u64::MAX).map_while(|number| Some((number, handle.upgrade()?))) {
                state.lock().running = Some(number);
                let error = test(&path, &mut file).err().filter(is_disk_error).map(|error| error.to_string());
                *state.lock() = ProbeState { running: None, error };
                thread::sleep(INTERVAL);
            }
        })?;
        Ok(Self(state))
    }

    pub(super) fn state(&self) -> ProbeState {
        self.0.lock().clone()
    }
}

/// Tests the disk once. The file stays open, so that it is never created in the mount point of a vanished disk.
fn test(path: &Path, file: &mut Option<File>) -> io::Result<()> {
    let file = match file {
        Some(file) => file,
        None => file.insert(File::options().read(true).write(true).create(true).truncate(false).open(path)?),
    };
    file.write_all_at(CONTENTS, 0)?;
    file.sync_data()?;
    // Otherwise the page cache would answer the read.
    fadvise(&*file, 0, None, Advice::DontNeed)?;
    file.read_exact_at(&mut [0; CONTENTS.len()], 0)
}

/// Returns whether `error` has another cause than a lack of space or descriptors, which are reported separately.
fn is_disk_error(error: &io::Error) -> bool {
    !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) && !super::is_fd_exhaustion(error)
}
