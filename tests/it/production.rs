//! Runs the commands of `src/docs/operate/install.md` verbatim, from "Three-node cluster" to "Load test", those
//! under "Cluster changes" in `src/docs/operate/runbook.md`, and those under "Scheduling with systemd" in
//! `src/docs/operate/backup.md`. Each server is a container with its own systemd, and uses the real package and unit
//! files.
//!
//! | In the documentation | In this test |
//! |---|---|
//! | `admin$` | The administrator's working directory, on 10.0.0.100 |
//! | `each#` | Root on n1, n2 and n3, which are copies of this machine on 10.0.0.1 to 10.0.0.3 |
//! | `app$` | The application's working directory, in a network namespace on 10.0.0.9 |
//! | `n4#` | Root on n4, and later on n5, which replaces n3 |
//! | `scp` | A direct copy into the container's file system, without SSH |
//! | `cluster change` | Run once for the plan, and again with the `--commit` option that the plan prints |
//!
//! All other commands, such as apt, systemctl and quorate, are real. `containers.sh` creates the containers, which exit
//! with its PID namespace. It mounts file systems, so it needs root or `sudo -n`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::{PROGRAM, path_string, shell_with_timeout};

/// Maximum number of commands in the installation guide, to keep it short for new users.
const COMMANDS_MAX: usize = 10;
/// Timeout of the container script. On two idle cores, five machines boot, install and start in under a minute, and
/// each cluster change takes a few seconds. Next to other tests on slow cores, the script has taken four minutes.
const TIMEOUT: Duration = Duration::from_secs(500);

/// Shell script that checks the machines after the installation. `on MACHINE COMMAND` runs a command in a container.
const CHECKS: &str = r#"
run_all "$dir/clients"
show() { on "$1" systemctl show quorate --property="$2"; }
for machine in n1 n2 n3; do
    until_succeeds "$machine is a member" on "$machine" 'systemctl show quorate --property=StatusText | grep member'
    show "$machine" ActiveState,SubState,StatusText,NRestarts,Type,WatchdogUSec
    on "$machine" stat --format="'%a %U:%G %n'" /etc/quorate /etc/quorate/node.key /var/lib/quorate
done
log "--- scheduled backups"
[[ $(on n1 systemctl is-enabled quorate-backup.timer) == disabled ]] || die "the package has enabled the timer"
run_all "$dir/backup"
on n1 systemctl is-active --quiet quorate-backup.timer
for secret in /etc/quorate/backup.env /etc/quorate-backup/{backup,repository}.key; do
    on n1 "test -s $secret && runuser -u quorate -- test ! -r $secret" || die "$secret is missing or not private"
done
log "--- port 443"
run_all "$dir/https"
log "--- a reload with systemctl"
on n1 sed -i "'s/# level = \"info\"/level = \"debug\"/'" /etc/quorate/quorate.toml
on n1 systemctl reload quorate
show n1 StatusText
show n1 NRestarts
log "--- the watchdog restarts a paused process"
on n2 mkdir -p /run/systemd/system/quorate.service.d
on n2 "printf '[Service]\nWatchdogSec=4\n' > /run/systemd/system/quorate.service.d/soon.conf"
on n2 systemctl daemon-reload
on n2 systemctl restart quorate
on n2 'kill -STOP "$(systemctl show quorate --property=MainPID --value)"'
until_succeeds "n2 is started again" on n2 'systemctl show quorate --property=NRestarts | grep NRestarts=[1-9]'
until_succeeds "n2 runs again" on n2 systemctl is-active quorate
on n2 'journalctl --unit quorate --no-pager --quiet | grep -m1 -o "Watchdog timeout"'
log "--- reinstalling the package"
before=$(show n1 MainPID)
on n1 'dpkg --install quorate_*.deb'
[[ "$before" == "$(show n1 MainPID)" ]] || die "an upgrade has restarted the node"
on n1 grep "'^level = \"debug\"'" /etc/quorate/quorate.toml
log "--- a fourth machine joins, and the first one leaves"
run_all "$dir/growing"
until_succeeds "n1 has exited" on n1 'systemctl show quorate --property=ActiveState | grep inactive'
show n1 Result,NRestarts
log "--- removed, and purged"
on n3 apt-get remove --yes --quiet=2 quorate
on n3 'systemctl is-active quorate || true'
on n3 'ls /usr/bin/quorate /usr/lib/systemd/system/quorate.service /usr/share/man/man1/quorate.1.gz 2>&1 || true'
on n3 ls /etc/quorate/quorate.toml /etc/quorate/node.key
on n3 apt-get purge --yes --quiet=2 quorate
on n3 'ls /etc/quorate/quorate.toml 2>&1 || true'
on n3 ls /etc/quorate/node.key
on n3 'test "$(ls /var/lib/quorate | wc -l)" -gt 1 && echo "the data was kept"'
log "--- a new machine replaces n3"
run_all "$dir/replacing"
run admin "quorate --profile certs/alice.toml status"
(cd "$dir/admin" && PATH="$dir/bin:$PATH" quorate --profile certs/alice.toml get greeting)
"#;

fn page(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect("read the page")
}

/// Parses the commands under a heading into pairs of prompt and command.
fn commands(page: &str, heading: &str) -> Vec<(String, String)> {
    let section = page.split(&format!("\n## {heading}\n")).nth(1).expect("the page has this section");
    let block = section.split("```").nth(1).expect("the section has a code block");
    let mut commands: Vec<(String, String)> = Vec::new();
    let mut open = false;
    for line in block.lines().skip(1).filter(|line| !line.is_empty()) {
        let (text, continues) = line.strip_suffix('\\').map_or((line, false), |text| (text, true));
        if open {
            commands.last_mut().expect("a continuation line follows a command").1.push_str(text.trim_start());
        } else if let Some((prompt, text)) = text.split_once("$ ").or_else(|| text.split_once("# ")) {
            commands.push((prompt.trim().to_owned(), text.trim_start().to_owned()));
        } else {
            panic!("not a command: {line:?}");
        }
        open = continues;
    }
    commands
}

/// Returns the "Cluster changes" section of `page`.
fn cluster_changes_section(page: &str) -> &str {
    let section = page.split("\n## Cluster changes\n").nth(1).expect("the page has this section");
    section.split("\n## ").next().unwrap_or_default()
}

/// Converts the "Cluster changes" section into two command lists for `containers.sh`. The first adds a node and removes
/// another, and the second replaces a dead node.
fn changes(section: &str, each: &[String]) -> (Vec<String>, Vec<String>) {
    let prepare = |machine: u8, lines: &[&str]| {
        let name = format!("n{machine}");
        let address = format!("10.0.0.{machine}");
        let admin = lines.iter().map(|line| {
            let line = line.replace("n4", &name).replace("10.0.0.4", &address);
            // `config init` needs all nodes, and n4 has joined before n5.
            format!("admin\t{}", line.replace(" n5=", " n4=10.0.0.4:7400 n5="))
        });
        admin.chain(each.iter().map(|command| format!("{name}\t{command}"))).collect::<Vec<_>>()
    };
    let mut growing = Vec::new();
    let mut replacing = Vec::new();
    let mut preparing = Vec::new();
    for line in section.lines().map(str::trim_start) {
        if let Some(command) = line.strip_prefix("n4#") {
            assert_eq!(command.trim(), "(the each# commands from install.md)");
            growing.extend(prepare(4, &preparing));
            replacing.extend(prepare(5, &preparing));
        }
        let Some(command) = line.strip_prefix("admin$ ") else { continue };
        if !command.contains("cluster change") {
            preparing.push(command);
            continue;
        }
        let script = if command.contains("--dead") { &mut replacing } else { &mut growing };
        script.push(format!("admin\t{command}"));
        script.push(format!("admin\t{command} --commit $({command} | sed -n 's/.*--commit //p')"));
        script.push("admin\tquorate --profile certs/alice.toml cluster progress --watch | tail -1".to_owned());
    }
    (growing, replacing)
}

/// Packages the program under test, with the fastest compression because the default takes minutes.
fn package(directory: &Path) -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/package");
    let mut command = Command::new(script);
    command.arg(PROGRAM).arg(directory).args(["--fast", "--compress-type=gzip"]).env("ALLOW_DEVELOPMENT_BUILD", "1");
    if option_env!("ROCKSDB_KIND") == Some("prebuilt") {
        // That library has an absolute name, and belongs to no Debian package.
        let wrap = r#"printf '#!/bin/sh\nexec %s -l/. --ignore-missing-info "$@"' $(command -v $f) >$f; chmod +x $f"#;
        shell_with_timeout(&format!("f=dpkg-shlibdeps; {wrap}"), directory, TIMEOUT).expect_code(0);
        command.env("PATH", format!("{}:{}", directory.display(), std::env::var("PATH").expect("PATH is set")));
    }
    let output = command.output().expect("bash");
    let result = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}: {result}\n`.ci/deps package` installs what it needs");
    PathBuf::from(String::from_utf8_lossy(&output.stdout).trim())
}

#[test]
#[ignore = "system"]
fn package_has_everything_a_node_needs_and_starts_nothing() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let package = package(directory.path());
    let tool = |arguments: &[&str]| {
        let output = Command::new("dpkg-deb").args(arguments).output().expect("dpkg-deb");
        assert!(output.status.success(), "dpkg-deb {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let path = path_string(&package);
    let contents = tool(&["--contents", &path]);
    for file in [
        "./usr/bin/quorate",
        "./etc/quorate/quorate.toml",
        "./usr/lib/systemd/system/quorate.service",
        "./usr/lib/systemd/system/quorate@.service",
        "./usr/lib/sysusers.d/quorate.conf",
        "./usr/lib/tmpfiles.d/quorate.conf",
        "./usr/share/man/man1/quorate.1.gz",
        "./usr/share/man/man1/quorate-cluster-create.1.gz",
        "./usr/share/doc/quorate/src/docs/operate/runbook.md",
        "./usr/share/bash-completion/completions/quorate",
        "./usr/share/zsh/vendor-completions/_quorate",
        "./usr/share/fish/vendor_completions.d/quorate.fish",
    ] {
        assert!(contents.lines().any(|line| line.ends_with(file)), "no {file} in {contents}");
    }
    let about = tool(&["--field", &path]);
    let version = format!("Version: {}", env!("CARGO_PKG_VERSION"));
    assert!(about.contains(&version) && about.contains("libc6 (>= ") && about.contains("ca-certificates"), "{about}");
    let control = directory.path().join("control");
    tool(&["--control", &path, &path_string(&control)]);
    let conffiles = fs::read_to_string(control.join("conffiles")).expect("conffiles");
    assert_eq!(conffiles, "/etc/quorate/backup.env\n/etc/quorate/quorate.toml\n");
    let postinst = fs::read_to_string(control.join("postinst")).expect("read postinst");
    assert!(!postinst.contains("systemctl start") && !postinst.contains("deb-systemd"), "{postinst}");
    // The packaged binary is stripped of debug information.
    tool(&["--extract", &path, &path_string(&directory.path().join("files"))]);
    let size = |path: &Path| fs::metadata(path).expect("the binary exists").len();
    assert!(size(&directory.path().join("files/usr/bin/quorate")) < size(Path::new(PROGRAM)), "binary is not stripped");
}

#[test]
#[ignore = "long"]
fn documented_installation_and_cluster_changes_work_verbatim() {
    let install_guide = page("src/docs/operate/install.md");
    let runbook = page("src/docs/operate/runbook.md");
    let backup = commands(&page("src/docs/operate/backup.md"), "Scheduling with systemd");
    let https = commands(&page("src/docs/operate/port-443.md"), "systemd");
    let clients = [commands(&install_guide, "Other clients"), commands(&install_guide, "Load test")].concat();
    let commands = commands(&install_guide, "Three-node cluster");
    assert!((5..=COMMANDS_MAX).contains(&commands.len()), "{} commands: {commands:#?}", commands.len());
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let package = package(directory.path());
    let python = concat!(env!("CARGO_MANIFEST_DIR"), "/src/python");
    let wheel = format!("python-client -B -m pip wheel --no-index --no-deps --no-build-isolation -w admin '{python}'");
    shell_with_timeout(&wheel, directory.path(), TIMEOUT).expect_code(0);
    // The application's host would otherwise have only Debian's Python, which is too old for the wheel.
    let add_python = r#"mkdir bin && ln -s "$(python3 -c 'import sys; print(sys.executable)')" bin/python3"#;
    shell_with_timeout(add_python, directory.path(), TIMEOUT).expect_code(0);
    let file = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::write(&path, text).expect("write the file");
        path_string(&path)
    };
    let each = commands.iter().filter(|(prompt, _)| prompt == "each").map(|(_, command)| command.clone());
    let (growing, replacing) = changes(cluster_changes_section(&runbook), &each.collect::<Vec<_>>());
    // Each new machine takes five commands, and each cluster change takes three.
    assert_eq!((growing.len(), replacing.len()), (11, 8), "{growing:#?}{replacing:#?}");
    file("growing", &(growing.join("\n") + "\n"));
    file("replacing", &(replacing.join("\n") + "\n"));
    let [script, clients, backup, https] = [commands, clients, backup, https]
        .map(|list| list.iter().map(|(prompt, command)| format!("{prompt}\t{command}\n")).collect::<Vec<_>>().concat());
    file("clients", &clients);
    file("backup", &backup);
    file("https", &https);
    let script = file("commands", &script);
    let checks = file("checks", CHECKS);
    let containers = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/containers.sh");
    let inside = format!("{} {PROGRAM} {} {script} {checks}", path_string(directory.path()), path_string(&package));
    let line = format!(
        "if test \"$(id -u)\" -ne 0; then root='sudo -n'; fi; \
         $root unshare --mount --net --pid --fork --kill-child --mount-proc bash {containers} {inside}"
    );
    let output = shell_with_timeout(&line, directory.path(), TIMEOUT).expect_code(0);
    let result = output.text();
    let has = |needles: &str, count: usize| {
        let found = result.matches(needles).count();
        assert!(found >= count, "found {needles:?} {found} times, expected at least {count}, in\n{output}");
    };
    has("quorate: not started", 3);
    // These are the results of Python, curl and the command line on the application's host.
    has("\nb'hello'\n", 1);
    has("/v1/kv/default/greeting\nhello", 1);
    has("--profile client.toml get greeting\nhello", 1);
    has("0 wrong, 0 stale", 1);
    for needles in ["Type=notify", "ActiveState=active", "SubState=running", "WatchdogUSec=30s"] {
        has(needles, 3);
    }
    has("StatusText=member, serving 64 partitions", 3);
    for needles in
        ["750 root:quorate /etc/quorate", "640 root:quorate /etc/quorate/node.key", "700 quorate:quorate /var/lib"]
    {
        has(needles, 3);
    }
    has(" in /var/backups/quorate)", 2);
    has("NRestarts=0", 4);
    has("StatusText=reloaded: log level: debug instead of info", 1);
    has("Watchdog timeout", 1);
    has("the old version is still running; on one machine at a time, run: systemctl restart quorate.service", 1);
    has("n4 joined the cluster", 1);
    has("Result=success", 1);
    has("n5 joined the cluster", 1);
    has("3 of 3 nodes responding", 2);
    has("--- removed, and purged", 1);
    has("inactive", 1);
    has("cannot access '/usr/bin/quorate'", 1);
    has("cannot access '/etc/quorate/quorate.toml'", 1);
    has("keeping data in", 1);
    has("the data was kept", 1);
    // The item is still readable, although only one of the original three machines remains.
    assert!(result.ends_with("hello--- done\n"), "{output}");
}
