//! Creation of all files outside a node's data directories.
//!
//! Other users may be able to write the directory, and a permissive umask or a default ACL may apply. Every file
//! therefore gets its mode from the call that creates it. New contents never go into an existing file, which could be a
//! planted link, or already be open in another process. The exception is [`append`], which checks the owner instead.

use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::OFlags;

/// The users who can read a file, apart from its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileAccess {
    /// No other user.
    Private,
    /// The members of a group.
    Group {
        /// The ID of the group.
        id: u32,
        /// Whether the group can also add files to a directory, and delete them.
        can_write: bool,
    },
    /// All users, as far as the umask permits. The file must hold neither user data nor secrets.
    Public,
}

impl FileAccess {
    /// Returns the access that this user or root has given to an existing file on purpose. A file that all users can
    /// read probably has a default mode, so it counts as private.
    #[must_use]
    pub fn of(file: &Metadata) -> Self {
        if file.is_file() && has_trusted_owner(file) && file.mode() & 0o047 == 0o040 {
            Self::Group { id: file.gid(), can_write: file.mode() & 0o020 != 0 }
        } else {
            Self::Private
        }
    }

    /// Gives the group its access to a new file or directory.
    fn share(self, file: &File) -> io::Result<()> {
        let Self::Group { id, can_write } = self else { return Ok(()) };
        let metadata = file.metadata()?;
        if metadata.gid() != id {
            let explain =
                |error| io::Error::other(format!("cannot share it with group {id}: {error}; join that group"));
            fchown(file, None, Some(id)).map_err(explain)?;
        }
        let mode = if metadata.is_dir() { 0o750 } else { 0o640 };
        file.set_permissions(Permissions::from_mode(if can_write { mode | 0o020 } else { mode }))
    }
}

pub(crate) fn has_trusted_owner(file: &Metadata) -> bool {
    file.uid() == 0 || file.uid() == rustix::process::geteuid().as_raw()
}

/// Fails if `path` is, or is below, an entry of another user in a directory that all users can write, such as `/tmp`.
/// That user could choose the contents of the files there. The path need not exist.
pub fn require_not_planted(path: &Path) -> io::Result<()> {
    let paths = [std::path::absolute(path), path.canonicalize()];
    for entry in paths.iter().flatten().flat_map(|path| path.ancestors()) {
        let Ok(file) = entry.symlink_metadata() else { continue };
        if !has_trusted_owner(&file) && parent(entry).metadata()?.mode() & 0o002 != 0 {
            return Err(io::Error::other(format!(
                "{} belongs to user {}, and any user could have put it there; run this as that user, or use another \
                 path",
                entry.display(),
                file.uid()
            )));
        }
    }
    Ok(())
}

/// Creates a directory and its missing parents. Existing ones keep their modes.
pub fn create_directories(path: &Path, access: FileAccess) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    create_directories(parent(path), access)?;
    match DirBuilder::new().mode(if access == FileAccess::Public { 0o755 } else { 0o700 }).create(path) {
        Err(_) if path.is_dir() => return Ok(()),
        created => created?,
    }
    let flags = OFlags::NOFOLLOW | OFlags::DIRECTORY;
    access.share(&File::options().read(true).custom_flags(flags.bits().cast_signed()).open(path)?)?;
    sync_parent(path)
}

/// Creates a private directory for keys unless it exists. If it is empty, it is [excluded from Git](exclude_from_git).
pub fn create_key_directory(path: &Path) -> io::Result<()> {
    create_directories(path, FileAccess::Private)?;
    // A shared directory may let its users add files, but not list them.
    if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        exclude_from_git(path, &["*"])?;
    }
    Ok(())
}

/// Appends the `patterns` that it lacks to the `.gitignore` of a directory, unless that already excludes everything.
pub fn exclude_from_git(directory: &Path, patterns: &[&str]) -> io::Result<()> {
    let path = directory.join(".gitignore");
    // An existing file may belong to the user's project, where others read it.
    let (mut text, access) = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => (Vec::new(), FileAccess::Private),
        text => (text?, FileAccess::Public),
    };
    let has = |pattern: &str| text.split(|byte| *byte == b'\n').any(|line| line.trim_ascii() == pattern.as_bytes());
    let missing: Vec<_> = patterns.iter().copied().filter(|pattern| !has(pattern) && !has("*")).collect();
    if missing.is_empty() {
        return Ok(());
    }
    text.extend(text.last().is_some_and(|last| *last != b'\n').then_some(b'\n'));
    text.extend((missing.join("\n") + "\n").bytes());
    replace(&path, &text, access)
}

/// Creates an empty file. Fails if the path exists, even as a dangling link.
pub fn create_new(path: &Path, access: FileAccess) -> io::Result<File> {
    let mode = if access == FileAccess::Public { 0o644 } else { 0o600 };
    let file = File::options().write(true).create_new(true).mode(mode).open(path)?;
    access.share(&file).map(|()| file)
}

/// Creates an empty file in place of any file or link at `path`.
pub fn create_anew(path: &Path, access: FileAccess) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => create_new(path, access),
    }
}

/// Durably moves a synced file into place.
pub fn rename(temp: &Path, path: &Path) -> io::Result<()> {
    fs::rename(temp, path).and_then(|()| sync_parent(path))
}

/// Creates or replaces a file atomically and durably, by way of `PATH.new`.
pub fn replace(path: &Path, contents: &[u8], access: FileAccess) -> io::Result<()> {
    replace_via(&path.with_added_extension("new"), path, contents, access)
}

/// Like [`replace`], by way of `temp`.
pub fn replace_via(temp: &Path, path: &Path, contents: &[u8], access: FileAccess) -> io::Result<()> {
    let write = |mut file: File| file.write_all(contents).and_then(|()| file.sync_all());
    let replaced = create_anew(temp, access).and_then(write).and_then(|()| rename(temp, path));
    replaced.inspect_err(|_| drop(fs::remove_file(temp)))
}

/// Opens a file for appending, or creates a private one. An existing file becomes private too, unless it is
/// [shared on purpose](FileAccess::of). The path may also be a device or a pipe.
///
/// # Errors
/// Fails if the file, or a link at `path`, belongs to a user other than this one or root.
pub fn append(path: &Path) -> io::Result<File> {
    let require_trusted = |file: Metadata| match has_trusted_owner(&file) {
        true => Ok(file),
        false => Err(io::Error::other(format!("it belongs to user {}; remove it, or use another path", file.uid()))),
    };
    let existing = path.symlink_metadata().ok().map(require_trusted).transpose()?;
    let flags = if existing.is_some_and(|file| file.is_symlink()) { OFlags::empty() } else { OFlags::NOFOLLOW };
    let mut options = File::options();
    let file = options.append(true).create(true).mode(0o600).custom_flags(flags.bits().cast_signed()).open(path)?;
    let metadata = require_trusted(file.metadata()?)?;
    if metadata.is_file() && metadata.mode() & 0o077 != 0 && FileAccess::of(&metadata) == FileAccess::Private {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// Makes the directory entry of `path` survive a power loss.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    match File::open(parent(path)) {
        // A shared directory may let its users add files, but not list them.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        directory => directory?.sync_all(),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    #[test]
    fn key_of_another_user_is_refused_below_a_directory_that_all_can_write() {
        let shared = tempfile::tempdir().unwrap();
        let key = shared.path().join("certs/key");
        create_directories(parent(&key), FileAccess::Private).unwrap();
        create_new(&key, FileAccess::Private).unwrap();
        crate::pem::read_secret(&key).unwrap();
        // Only root can give files away.
        if rustix::process::geteuid().is_root() {
            for path in [parent(&key), &key] {
                lchown(path, Some(1234), None).unwrap();
            }
            crate::pem::read_secret(&key).unwrap();
            fs::set_permissions(&shared, Permissions::from_mode(0o1777)).unwrap();
            assert!(crate::pem::read_secret(&key).unwrap_err().to_string().contains("certs belongs to user 1234"));
        }
    }

    #[test]
    fn appended_file_stays_readable_only_for_a_chosen_group() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        assert_eq!(append(&path).unwrap().metadata().unwrap().mode() & 0o777, 0o600);
        for (before, after) in [(0o644, 0o600), (0o666, 0o600), (0o640, 0o640)] {
            fs::set_permissions(&path, Permissions::from_mode(before)).unwrap();
            assert_eq!(append(&path).unwrap().metadata().unwrap().mode() & 0o777, after);
        }
        let link = dir.path().join("link");
        symlink(&path, &link).unwrap();
        append(&link).unwrap();
        // Only root can give files away.
        if rustix::process::geteuid().is_root() {
            for planted in [&link, &path] {
                lchown(planted, Some(1234), None).unwrap();
                assert!(append(planted).unwrap_err().to_string().contains("belongs to user 1234"));
            }
            assert_eq!(FileAccess::of(&path.metadata().unwrap()), FileAccess::Private);
        }
    }
}
