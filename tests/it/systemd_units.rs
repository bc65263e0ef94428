//! Checks the files in `deploy/systemd` with systemd's own tools.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::support::{PROGRAM, path_string};

/// The highest acceptable score of `systemd-analyze security`, in tenths. The remaining exposure is inherent in a
/// network service.
const EXPOSURE_MAX: &str = "15";
const UNITS: [&str; 4] = ["quorate.service", "quorate@.service", "quorate-backup.service", "quorate-backup.timer"];

fn unit(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/systemd").join(name);
    fs::read_to_string(path).expect("failed to read the unit file")
}

/// Copies the units to a temporary directory, replacing the installed binary with the binary under test.
fn units() -> TempDir {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    for name in UNITS {
        let text = unit(name).replace("/usr/bin/quorate", PROGRAM);
        fs::write(dir.path().join(name), text).expect("the directory is writable");
    }
    dir
}

/// Runs a tool and returns whether it succeeded, along with its standard output and standard error.
fn tool(name: &str, arguments: &[&str]) -> (bool, String) {
    let output = Command::new(name).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("{name}: {error}; `make deps-system` installs systemd"));
    let result = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&result).into_owned())
}

#[test]
#[ignore = "system"]
fn units_pass_systemd_analyze_verify() {
    let dir = units();
    for name in UNITS {
        let path = path_string(&dir.path().join(name));
        let (succeeded, output) = tool("systemd-analyze", &["verify", "--man=no", &path]);
        assert!(succeeded && output.trim().is_empty(), "{name}: {output}");
    }
    let wrong = unit("quorate.service").replace("WatchdogSec=30", "WatchdogSec=often");
    let path = dir.path().join("wrong.service");
    fs::write(&path, wrong).expect("the directory is writable");
    let (_, output) = tool("systemd-analyze", &["verify", "--man=no", &path_string(&path)]);
    assert!(output.contains("often"), "the invalid unit was not detected: {output}");
}

#[test]
#[ignore = "system"]
fn units_stay_below_the_security_exposure_threshold() {
    let dir = units();
    for name in UNITS.into_iter().filter(|name| name.ends_with(".service")) {
        let path = path_string(&dir.path().join(name));
        let analyze_args = ["security", "--offline=true", "--no-pager", "--threshold", EXPOSURE_MAX, &path];
        let (succeeded, output) = tool("systemd-analyze", &analyze_args);
        assert!(succeeded && output.contains("Overall exposure level"), "{name}: {output}");
    }
    let open = unit("quorate.service").replace("ProtectSystem=strict", "").replace("PrivateUsers=yes", "");
    let open: Vec<&str> = open.lines().filter(|line| !line.starts_with("SystemCall")).collect();
    let open = open.join("\n") + "\n";
    let path = dir.path().join("open.service");
    fs::write(&path, open).expect("the directory is writable");
    let analyze_args = ["security", "--offline=true", "--no-pager", "--threshold", EXPOSURE_MAX, &path_string(&path)];
    assert!(!tool("systemd-analyze", &analyze_args).0, "the threshold must reject a unit without sandboxing");
}

#[test]
#[ignore = "system"]
fn template_unit_differs_only_by_the_instance_name() {
    let settings = |text: String| -> Vec<String> {
        text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).map(str::to_owned).collect()
    };
    let expected = unit("quorate.service")
        .replace("Description=Quorate key-value node", "Description=Quorate key-value node %i")
        .replace("/etc/quorate/node.", "/etc/quorate/%i.")
        .replace("/etc/quorate/quorate.", "/etc/quorate/%i.")
        .replace("StateDirectory=quorate\n", "StateDirectory=quorate-%i\n")
        .replace("LogsDirectory=quorate\n", "LogsDirectory=quorate-%i\n")
        .replace("RuntimeDirectory=quorate\n", "RuntimeDirectory=quorate-%i\n");
    assert_eq!(settings(unit("quorate@.service")), settings(expected));
}

#[test]
#[ignore = "system"]
fn sysusers_and_tmpfiles_create_the_user_and_directories() {
    let root = tempfile::tempdir().expect("failed to create a temporary directory");
    fs::create_dir(root.path().join("etc")).expect("the directory is writable");
    let entries = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/systemd");
    let at_root = format!("--root={}", path_string(root.path()));
    let run = |name: &str, more: &[&str], file: &str| {
        let file = path_string(&entries.join(file));
        let mut arguments = vec![at_root.as_str()];
        arguments.extend(more);
        arguments.push(&file);
        let (succeeded, output) = tool(name, &arguments);
        assert!(succeeded, "{name}: {output}");
    };
    run("systemd-sysusers", &[], "quorate.sysusers");
    let users = fs::read_to_string(root.path().join("etc/passwd")).expect("systemd-sysusers creates the file");
    let user = users.lines().find(|line| line.starts_with("quorate:")).unwrap_or_else(|| panic!("no user: {users}"));
    assert!(user.contains(":Quorate node:/var/lib/quorate:") && user.ends_with("nologin"), "{user}");
    // Only root can change the owner of the directories.
    if is_root() {
        run("systemd-tmpfiles", &["--create"], "quorate.tmpfiles");
        assert!(root.path().join("etc/quorate").is_dir() && root.path().join("var/lib/quorate").is_dir());
    }
}

fn is_root() -> bool {
    let (_, output) = tool("id", &["-u"]);
    output.trim() == "0"
}
