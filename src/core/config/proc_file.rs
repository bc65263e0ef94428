//! Reading of the files in `/proc` that contain names.
//!
//! The name of a mount point, a cgroup or a process can be any bytes. procfs rejects the whole file if one of them is
//! not UTF-8.

use std::fs;

use procfs::{FromRead, ProcResult};

/// Parses a file such as `/proc/self/mountinfo`, after replacing the invalid bytes in its names.
pub fn read<T: FromRead>(path: &str) -> ProcResult<T> {
    T::from_read(String::from_utf8_lossy(&fs::read(path)?).as_bytes())
}

#[cfg(test)]
mod tests {
    use procfs::process::MountInfos;

    use super::*;

    #[test]
    fn mount_point_in_latin_1_does_not_hide_the_others() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let table = b"39 36 0:35 / /mnt/caf\xe9 rw - tmpfs none rw\n40 36 0:36 / /cgroup rw - cgroup2 cgroup rw\n";
        fs::write(&file, table).unwrap();
        let MountInfos(mounts) = read(file.path().to_str().unwrap()).unwrap();
        let points: Vec<_> = mounts.iter().map(|mount| mount.mount_point.to_str().unwrap()).collect();
        assert_eq!(points, ["/mnt/caf\u{fffd}", "/cgroup"]);
    }
}
