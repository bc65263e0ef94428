//! Creates the Unix socket file with the right mode, and removes it when the listener closes.
//!
//! `bind` applies the process-wide umask, and a later `chmod` would leave a window in which any user can connect. The
//! socket is therefore bound under a temporary name, given its mode and then renamed, so it never has another mode
//! under its final name. The rename also replaces a stale socket from an unclean shutdown.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use super::bind_error::BindError;

/// The file mode of the Unix socket, which lets its owner and group connect.
const SOCKET_MODE: u32 = 0o660;

/// The maximum length of the socket path in bytes. The system limit is 107, but the temporary name can be a few bytes
/// longer than the final one.
const PATH_BYTES_MAX: usize = 96;

/// A guard that removes a Unix socket's file on drop, unless another file has replaced it.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    inode: (u64, u64),
}

impl SocketFile {
    /// Binds a Unix listener at `path`, replacing a stale socket if there is one.
    pub(crate) fn bind(path: &Path, field: &'static str) -> Result<(UnixListener, Self), BindError> {
        let failed = |source| BindError::Socket { path: path.to_owned(), source };
        let bytes = path.as_os_str().len();
        if bytes > PATH_BYTES_MAX {
            return Err(BindError::SocketPathTooLong { path: path.to_owned(), bytes, limit: PATH_BYTES_MAX, field });
        }
        check_unoccupied(path, field)?;
        let temp_path = temp_path_for(path);
        // An earlier process with the same PID may have died before the rename.
        if temp_path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket()) {
            remove_quietly(&temp_path);
        }
        let listener = UnixListener::bind(&temp_path).map_err(failed)?;
        let file_id = chmod_and_rename(&temp_path, path).inspect_err(|_| remove_quietly(&temp_path)).map_err(failed)?;
        Ok((listener, Self { path: path.to_owned(), inode: file_id }))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if self.path.symlink_metadata().is_ok_and(|found| (found.dev(), found.ino()) == self.inode) {
            remove_quietly(&self.path);
        }
    }
}

/// Sets the socket's mode and moves it to its final path. Returns its device and inode numbers.
fn chmod_and_rename(temp_path: &Path, path: &Path) -> io::Result<(u64, u64)> {
    fs::set_permissions(temp_path, Permissions::from_mode(SOCKET_MODE))?;
    let metadata = fs::symlink_metadata(temp_path)?;
    fs::rename(temp_path, path)?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Returns a temporary path in the directory of `path` that is unique to this process.
fn temp_path_for(path: &Path) -> PathBuf {
    path.with_file_name(format!(".{:x}", std::process::id()))
}

/// Fails if `path` is a socket in use or any other kind of file, neither of which may be replaced.
fn check_unoccupied(path: &Path, field: &'static str) -> Result<(), BindError> {
    let Ok(found) = path.symlink_metadata() else { return Ok(()) };
    if !found.file_type().is_socket() {
        return Err(BindError::NotASocket { path: path.to_owned(), field });
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(BindError::SocketInUse { path: path.to_owned(), field }),
        // The socket is left over from an unclean shutdown.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Err(source) => Err(BindError::Socket { path: path.to_owned(), source }),
    }
}

/// Removes a file and ignores errors. If a failure matters, the next operation on the path reports it.
fn remove_quietly(path: &Path) {
    drop(fs::remove_file(path));
}
