//! Detects the memory that this process may use, which is the default of `storage.memory`.
//!
//! It is the lowest of the machine's memory and the limits of the process's cgroup and of all its visible ancestors.
//! Container runtimes and systemd (`MemoryMax=`, `MemoryHigh=`) set such limits, in either version of cgroups.

use std::fs;
use std::path::Path;

use procfs::process::{MountInfo, MountInfos};
use procfs::{Current, Meminfo, ProcError, ProcResult, ProcessCGroup, ProcessCGroups};

use crate::proc_file;
use crate::units::ByteSize;

/// Returns the memory that this process may use, in whole mebibytes.
pub(crate) fn detect() -> ProcResult<ByteSize> {
    let machine = Meminfo::current()?.mem_total;
    let limit = match proc_file::read::<ProcessCGroups>("/proc/self/cgroup") {
        // The kernel was built without cgroups.
        Err(ProcError::NotFound(_)) => None,
        cgroups => cgroup_limit(&cgroups?.0, &proc_file::read::<MountInfos>("/proc/self/mountinfo")?.0),
    };
    Ok(share(ByteSize::new(limit.map_or(machine, |limit| limit.min(machine))), 1))
}

/// Divides `memory` by `divisor`, and rounds down to whole mebibytes.
pub(crate) const fn share(memory: ByteSize, divisor: u64) -> ByteSize {
    ByteSize::new((memory.as_bytes() / divisor) >> 20 << 20)
}

/// Returns the lowest memory limit in bytes that applies to a member of `cgroups`.
fn cgroup_limit(cgroups: &[ProcessCGroup], mounts: &[MountInfo]) -> Option<u64> {
    let limit = |cgroup: &ProcessCGroup, mount: &MountInfo| {
        let files: &[&str] = match mount.fs_type.as_str() {
            "cgroup2" if cgroup.hierarchy == 0 => &["memory.max", "memory.high"],
            "cgroup" if cgroup.controllers.iter().any(|name| name == "memory") => &["memory.limit_in_bytes"],
            _ => return None,
        };
        // A container may mount only its own part of the hierarchy. The mount table escapes backslashes, which
        // systemd uses in the names of units.
        let own = Path::new(&cgroup.pathname).strip_prefix(mount.root.replace("\\134", "\\")).ok()?;
        let paths =
            own.ancestors().flat_map(|dir| files.iter().map(move |file| mount.mount_point.join(dir).join(file)));
        // Without a limit, the file is missing or contains `max` or a huge number.
        paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok()).min()
    };
    cgroups.iter().flat_map(|cgroup| mounts.iter().filter_map(move |mount| limit(cgroup, mount))).min()
}

#[cfg(test)]
mod tests {
    use procfs::FromBufRead;

    use super::*;

    fn limit(cgroups: &str, fs_type: &str, root: &str, files: &[(&str, &str)]) -> Option<u64> {
        let dir = tempfile::tempdir().unwrap();
        for (file, text) in files {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        let mount = format!("40 36 0:36 {root} {} rw - {fs_type} cgroup rw", dir.path().display());
        let cgroups = ProcessCGroups::from_buf_read(cgroups.as_bytes()).unwrap();
        cgroup_limit(&cgroups.0, &[MountInfo::from_line(&mount).unwrap()])
    }

    #[test]
    fn lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let files = [("a/memory.max", "700"), ("a/b/memory.max", "max"), ("a/c/memory.high", "500")];
        assert_eq!(limit("0::/a/b", "cgroup2", "/", &files), Some(700));
        assert_eq!(limit("0::/a/c", "cgroup2", "/", &files), Some(500));
        assert_eq!(limit("0::/d", "cgroup2", "/", &files), None);
        assert_eq!(limit("0::/", "cgroup2", "/", &[("memory.max", "300")]), Some(300));
    }

    #[test]
    fn version_1_limit_is_found_in_a_partly_mounted_hierarchy() {
        let files = [("memory.limit_in_bytes", "900"), ("b/memory.limit_in_bytes", "100")];
        assert_eq!(limit("4:memory:/box/a\n1:cpu:/box/b\n0::/box/b", "cgroup", "/box", &files), Some(900));
        assert_eq!(limit("4:memory:/a\\x2db/b", "cgroup", "/a\\134x2db", &files), Some(100));
        assert_eq!(limit("4:memory:/other/b", "cgroup", "/box", &files), None);
    }
}
