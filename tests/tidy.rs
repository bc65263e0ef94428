//! Repository checks that neither the compiler nor clippy can make.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The names allowed at the top level, besides hidden files.
const TOP_LEVEL: &str = "CHANGELOG.md Cargo.lock Cargo.toml LICENSE Makefile README.md certs deploy grafana src tests";

/// The direct dependencies of `protocol` and `shard`. The parts that we call use no clock, I/O, thread or entropy.
const DETERMINISTIC_DEPENDENCIES: &str = "quorate-protocol base64 bytes hashbrown postcard rand_core rand_xoshiro \
                                          serde siphasher slab smallvec thiserror xxhash-rust";

/// The crates that each serve one API.
const FRONT_ENDS: [&str; 4] = ["quorate-dynamodb-http", "quorate-http", "quorate-s3", "quorate-sts"];

/// Paths that deterministic code must not name. Clippy can disallow items, but not whole modules or crates.
const NONDETERMINISTIC_PATHS: &str = "std::env std::fs std::net std::process std::thread anyhow:: clap:: getrandom:: \
                                      indicatif:: rustix:: tokio::";

/// Words that standard terms have replaced. A hyphen joins the words of a phrase.
const RETIRED_WORDS: &str = "anybody asker astray beside charter crew damaged deed desk disappoint door doubt doubted \
                             errand everybody founding gc-cutoff gc-round glance greeted guest holdings homeless lane \
                             mend mended nobody pinboard purse reap reaped reaping rot rotted rotten rumour somebody \
                             specimen stand-in stands-in stood-in stranger tally teller tenure tombstone-garbage \
                             tombstone-gc twin vouch vouched whoever";

/// Files that list the retired words, or that we did not write.
const RETIRED_WORDS_EXEMPT: [&str; 3] = ["tests/tidy.rs", "Cargo.lock", "LICENSE"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("cannot read {path}: {error}"))
}

/// Runs a program in the repository root. Returns its output if it succeeds.
fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).current_dir(root()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the files that git tracks or, in a tarball, all files outside `target`. Paths are relative to the root.
fn files() -> Vec<String> {
    let listing = output_of("git", &["ls-files"]).filter(|listing| !listing.is_empty());
    let listing = listing.or_else(|| output_of("find", &[".", "-type", "f", "-not", "-path", "./target/*"]));
    let listing = listing.expect("git or find lists the files");
    let paths = listing.lines().map(|path| path.trim_start_matches("./").to_owned());
    paths.filter(|path| root().join(path).exists()).collect()
}

/// Returns the path and text of every file with this extension.
fn texts(extension: &str) -> Vec<(String, String)> {
    let paths = files().into_iter().filter(|path| path.ends_with(extension));
    let texts: Vec<_> = paths.map(|path| (path.clone(), read(&path))).collect();
    assert!(!texts.is_empty(), "no {extension} files found");
    texts
}

/// Returns the names of the crates that `package` needs at run time, to the given depth.
fn dependencies(package: &str, depth: &str) -> BTreeSet<String> {
    let arguments = ["tree", "--offline", "--edges=normal", "--prefix=none", "--depth", depth, "--package", package];
    let tree = output_of(env!("CARGO"), &arguments).expect("`cargo tree` succeeds");
    let names: BTreeSet<_> = tree.lines().skip(1).filter_map(|line| line.split(' ').next()).map(String::from).collect();
    assert!(names.contains("bytes"), "unexpected output of `cargo tree`: {tree}");
    names
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the retired words in `text`. Splits `snake_case` and `CamelCase`, and ignores a plural "s".
fn retired_words(text: &str) -> Vec<&'static str> {
    let mut words = String::from("-");
    for (previous, c) in " ".chars().chain(text.chars()).zip(text.chars().chain([' '])) {
        if previous.is_ascii_lowercase() && c.is_ascii_uppercase() {
            words.push('-');
        }
        if c.is_ascii_alphabetic() {
            words.push(c.to_ascii_lowercase());
        } else if !words.ends_with('-') {
            words.push('-');
        }
    }
    // The set avoids most searches of the text, which are slow in an unoptimized build.
    let single: BTreeSet<_> = words.split('-').collect();
    let has = |word: &str| word.split('-').all(|part| single.contains(part)) && words.contains(&format!("-{word}-"));
    let is_used = |word: &&str| has(word) || has(&format!("{word}s"));
    RETIRED_WORDS.split(' ').filter(is_used).collect()
}

/// Returns the path and text of every file that is valid UTF-8.
fn all_texts() -> impl Iterator<Item = (String, String)> {
    files().into_iter().filter_map(|path| fs::read_to_string(root().join(&path)).ok().map(|text| (path, text)))
}

fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn top_level_has_only_the_allowed_names() {
    let is_allowed = |path: &str| TOP_LEVEL.split(' ').any(|name| path.split('/').next() == Some(name));
    assert_none(&files().into_iter().filter(|path| !path.starts_with('.') && !is_allowed(path)).collect::<Vec<_>>());
}

/// rustfmt does not wrap comments or strings.
#[test]
fn source_lines_are_ascii_and_fit_120_columns() {
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        let lines = (1..).zip(text.lines()).filter(|(_, line)| line.len() > 120 || !line.is_ascii());
        violations.extend(lines.map(|(number, _)| format!("{path}:{number}")));
    }
    assert_none(&violations);
}

#[test]
fn deterministic_crates_have_only_deterministic_dependencies() {
    let names = ["quorate-protocol", "quorate-shard"].into_iter().flat_map(|package| dependencies(package, "1"));
    let is_allowed = |name: &String| DETERMINISTIC_DEPENDENCIES.split(' ').any(|allowed| allowed == name);
    assert_none(&names.filter(|name| !is_allowed(name)).collect::<Vec<_>>());
}

#[test]
fn deterministic_crates_name_no_system_module() {
    let is_below = |path: &str, directories: &[&str]| directories.iter().any(|directory| path.starts_with(directory));
    let harnesses = ["src/core/protocol/tests/", "tests/sim/cli/", "tests/sim/tests/"];
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        if is_below(&path, &["src/core/protocol/", "src/core/shard/", "tests/sim/"]) && !is_below(&path, &harnesses) {
            let named = NONDETERMINISTIC_PATHS.split(' ').filter(|name| text.contains(name));
            violations.extend(named.map(|name| format!("{path}: {name}")));
        }
    }
    assert_none(&violations);
}

/// The rules of a table belong in its `TableClass`.
#[test]
fn shard_names_no_api_or_internal_table() {
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        if path.starts_with("src/core/shard/") && !path.contains("/tests") {
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            let names = ["TableOwner", "BackupRule", "TableGrant", "_TABLE", "DYNAMODB", "dynamodb", "\"quorate."];
            violations.extend(names.iter().filter(|name| code.contains(**name)).map(|name| format!("{path}: {name}")));
        }
    }
    assert_none(&violations);
}

/// See "Code" in `src/docs/internals/contributing.md`.
#[test]
fn core_rules_have_no_hidden_conditions_or_embedded_bugs() {
    let combinators = [".filter(|_|", ".filter(|()|", ".take_if(|_|", ".and_then(|_|", ".then_some(())"];
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        let is_core = path.starts_with("src/core/protocol/") || path.starts_with("src/core/shard/");
        if !is_core || path.contains("/tests") {
            continue;
        }
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            let hides_condition = combinators.iter().any(|combinator| line.contains(combinator))
                || line.contains(".then(") && line.contains(".flatten()");
            let embeds_bug = line.rsplit_once("has_bug(").is_some_and(|(before, after)| {
                let begins_statement =
                    before.strip_prefix("if ").is_some_and(|receiver| !receiver.contains([' ', '!']));
                !before.ends_with("fn ") && (!begins_statement || after.contains(" || ") || after.contains(" else "))
            });
            if hides_condition || embeds_bug {
                violations.push(format!("{path}:{number}: {line}"));
            }
        }
    }
    assert_none(&violations);
}

/// Returns the text after the parenthesized group at the start of `text`.
fn after_parentheses(text: &str) -> Option<&str> {
    let rest = text.strip_prefix('(')?;
    let mut depth = 1;
    for (at, c) in rest.char_indices() {
        depth += i32::from(c == '(') - i32::from(c == ')');
        if depth == 0 {
            return Some(&rest[at + 1..]);
        }
    }
    None
}

/// Returns whether `statement`, the text after a `let`, takes apart a tuple that it has just built.
fn is_tuple_binding(statement: &str) -> bool {
    let Some(rest) = after_parentheses(statement) else { return false };
    let rest = rest.strip_prefix(": ").and_then(after_parentheses).unwrap_or(rest);
    let value = rest.strip_prefix(" =").map(str::trim_start);
    value.and_then(after_parentheses).is_some_and(|rest| rest.starts_with(';'))
}

/// Returns whether a closure in this line has a parameter called `it`.
fn has_parameter_called_it(line: &str) -> bool {
    let opens_closure = |before: &str| {
        let before = before.trim_end();
        before.is_empty()
            || before.ends_with(['(', '[', '{', ',', '=', ':'])
            || before.ends_with("move")
            || before.ends_with("async")
    };
    let code = line.split("//").next().unwrap_or_default().replace("||", "or");
    let pieces: Vec<_> = code.split('|').collect();
    pieces.windows(3).any(|window| opens_closure(window[0]) && identifiers(window[1]).any(|name| name == "it"))
}

/// See "Code" in `src/docs/internals/contributing.md`.
#[test]
fn lets_bind_one_value_and_closure_parameters_have_names() {
    let mut violations = Vec::new();
    for (path, text) in texts(".rs").into_iter().filter(|(path, _)| path != "tests/tidy.rs") {
        for (at, keyword) in text.match_indices("let ") {
            if !path.contains("tests") && is_tuple_binding(&text[at + keyword.len()..]) {
                violations.push(format!("{path}:{}: give each value its own `let`", text[..at].lines().count()));
            }
        }
        let lines = (1..).zip(text.lines()).filter(|(_, line)| line.contains('|') && has_parameter_called_it(line));
        violations.extend(lines.map(|(number, _)| format!("{path}:{number}: name `it` after what it holds")));
    }
    assert_none(&violations);
}

#[test]
fn tuple_bindings_and_parameters_called_it_are_recognized() {
    assert!(is_tuple_binding("(a, mut b) =\n    (f(x), y);") && is_tuple_binding("(a, b): (u8, u8) = (0, 1);"));
    assert!(!is_tuple_binding("(a, b) = pair();") && !is_tuple_binding("(Some(a), 0) = (x, y) else { return };"));
    assert!(has_parameter_called_it("a.map(|(_, it)| it.b)") && has_parameter_called_it("let f = move |it: u8| it;"));
    assert!(!has_parameter_called_it("a.map(|item| item.b) // |it|"));
}

/// The data models get clocks, timers and tasks from their store. Tokio's channels need no runtime, and a biased
/// `select!` draws no random number.
#[test]
fn data_models_name_no_system_module_but_tokio_channels() {
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        if (path.starts_with("src/data/model/") || path.starts_with("src/data/dynamodb/")) && !path.contains("/tests") {
            let text: String = text.split_whitespace().collect();
            let text = text.replace("tokio::sync::", "").replace("tokio::select!{biased;", "");
            let named = NONDETERMINISTIC_PATHS.split(' ').filter(|name| text.contains(name));
            violations.extend(named.map(|name| format!("{path}: {name}")));
        }
    }
    assert_none(&violations);
}

/// Returns the files of the product in which `is_match` holds for a line, apart from comments and tests, and those of
/// `expected` in which it holds for none.
fn unexpected_files(expected: &[&str], is_match: impl Fn(&str) -> bool) -> Vec<String> {
    let has_match = |(path, text): &(String, String)| {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        !["test", "fake_node", "/examples/", "/build.rs"].iter().any(|part| path.contains(part))
            && code.lines().any(|line| !line.trim_start().starts_with("//") && is_match(line))
    };
    let sources = texts(".rs").into_iter().filter(has_match);
    let found: BTreeSet<_> = sources.filter_map(|(path, _)| path.strip_prefix("src/").map(String::from)).collect();
    Vec::from_iter(&found ^ &expected.iter().copied().map(String::from).collect())
}

/// A new caller of the verifier needs an entry in `UPLOADS`, which tests each kind of S3 signature against each check.
#[test]
fn signatures_are_checked_only_by_the_verifier() {
    let entries = [
        "api/dynamodb/service.rs",
        "api/s3/auth/form.rs",
        "api/s3/auth/presigned_v2.rs",
        "api/s3/auth/signature.rs",
        "api/sts/service.rs",
    ];
    assert_none(&unexpected_files(&entries, |line| line.contains("verifier.verify(&signature")));
    // The second file only ends the transfers of a revoked key.
    let readers = ["api/common/sigv4/verifier.rs", "api/common/access/signer.rs"];
    assert_none(&unexpected_files(&readers, |line| line.contains("backend.access_key(")));
}

/// A check of the principal alone would give a session all of its principal's grants.
#[test]
fn front_ends_with_sessions_reach_the_grants_only_through_the_signer() {
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        let code: String = text.split_whitespace().collect();
        let has_sessions = ["s3", "dynamodb", "sts"].iter().any(|name| path.starts_with(&format!("src/api/{name}/")));
        if has_sessions && ["backend.authorize(", "backend.may_read("].iter().any(|call| code.contains(call)) {
            violations.push(format!("{path}: use `Signer::authorize` or `Signer::may_read`"));
        }
    }
    assert_none(&violations);
}

/// A message can quote a client, so a fact needs a type, such as `FailureCause`.
#[test]
fn no_fact_is_read_from_the_text_of_an_error() {
    let expected = [
        // These only shorten or reword a message.
        "api/common/request_record.rs",
        "client/inspect.rs",
        "core/config/document.rs",
        "core/pki/tls.rs",
        "core/transport/close_code.rs",
        "data/dynamodb/value/request.rs",
        // These read the errors of RocksDB and of the operating system, which have no types.
        "core/storage/database.rs",
        "core/storage/salvage/bad_sectors.rs",
        "server/state/disk_space.rs",
        "server/node/fd_limits.rs",
    ];
    let reads_text = |line: &str| {
        [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix(", ".split_once(", ".find("].iter().any(|call| {
            let Some((receiver, argument)) = line.split_once(call) else { return false };
            let is_phrase = argument
                .strip_prefix('"')
                .and_then(|rest| rest.split('"').next())
                .is_some_and(|text| text.split(' ').filter(|word| word.starts_with(char::is_alphabetic)).count() > 1);
            is_phrase
                || ["message", "reason", "error", "cause", "to_string()"].iter().any(|end| receiver.ends_with(end))
        })
    };
    assert_none(&unexpected_files(&expected, reads_text));
}

/// Each output escapes its whole text, so that no caller needs to know which part came from a client.
#[test]
fn every_output_escapes_terminal_controls() {
    let sinks = "io::stdout io::stderr print!( println!( log_queue::write_ QueuedStderr record.reason() \
                 ProgressDrawTarget LabelPair text/html with(\"STATUS\" &lt;";
    let escaping = [
        "api/http/console/mod.rs",
        "server/audit/mod.rs",
        "server/metrics/samples.rs",
        "server/panic_hook.rs",
        "server/requests/access_log.rs",
        "server/systemd/notify.rs",
        "tools/bench/html/markup.rs",
        "tools/cli/log.rs",
        "tools/cli/output.rs",
        "tools/cli/progress_bar.rs",
        "tools/cli/top/terminal.rs",
    ];
    // These pass text from or to the files above, or to a parent process.
    let unescaped = ["server/log_queue.rs", "server/requests/trace.rs", "tools/bench/multi_process.rs"];
    let writes = |line: &str| !line.contains("is_terminal(&io::") && sinks.split(' ').any(|sink| line.contains(sink));
    assert_none(&unexpected_files(&[&escaping[..], &unescaped].concat(), writes));
    let bypassing = escaping.into_iter().filter(|path| {
        !["escape_output(", "output::render("].iter().any(|call| read(&format!("src/{path}")).contains(call))
    });
    assert_none(&bypassing.map(String::from).collect::<Vec<_>>());
}

/// Other ways to create a file leave its mode to the umask, or follow a link that another user has planted.
#[test]
fn files_are_created_only_through_the_helper() {
    let calls = "File::create File::options OpenOptions fs::write fs::copy create_dir( create_dir_all DirBuilder \
                 NamedTempFile LocalFileSystem:: generate_to(";
    let exceptions = [
        "src/core/pki/files.rs",
        // These write only inside a node's private directories.
        "src/core/storage/",
        "src/server/health/disk_probe.rs",
        // These open existing files and pipes.
        "src/tools/backup/storage/mod.rs",
        "src/tools/backup/repository/marker.rs",
        "src/tools/cli/lock/supervisor.rs",
    ];
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        if path.starts_with("src/") && !path.contains("test") && !exceptions.iter().any(|file| path.starts_with(file)) {
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            let used = calls.split(' ').filter(|call| code.contains(call));
            violations.extend(used.map(|call| format!("{path}: use `quorate_pki::files` instead of {call}")));
        }
    }
    assert_none(&violations);
}

/// The exceptions have no cluster, only show the time, or concern certificates, which this machine may have issued.
#[test]
fn commands_take_the_time_from_the_cluster() {
    let exceptions = [
        "cli/log.rs",
        "cli/top/frame.rs",
        "cli/backup.rs",
        "backup/prune.rs",
        "repository/marker.rs",
        "access/certificates.rs",
        "client/clock.rs",
    ];
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        let is_checked =
            ["src/tools/cli/", "src/tools/backup/", "src/client/"].iter().any(|folder| path.starts_with(folder))
                && !path.contains("test")
                && !exceptions.iter().any(|file| path.ends_with(file));
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        if is_checked && (code.contains("wall_clock_now()") || code.contains("SystemTime::now()")) {
            violations.push(format!("{path}: use `Client::now` or `PolicySession::now`"));
        }
    }
    assert_none(&violations);
}

/// The Makefile passes the names of a tier's tests to the test runner, which matches them as substrings. A mark that it
/// does not find would silently take a test out of CI.
#[test]
fn every_ignored_test_belongs_to_one_tier() {
    let sources = texts(".rs");
    let mut violations = Vec::new();
    let mut tests = Vec::new();
    for (path, text) in &sources {
        let tiers = match path {
            _ if path.starts_with("tests/it/") => {
                "system long soak soak-s3 soak-dynamodb soak-mixed soak-unattended soak-upgrade bench-moves cross"
            }
            _ if path.starts_with("tests/sim/tests/") => "check soak",
            _ => "check",
        };
        let pairs = text.lines().map(str::trim).zip(text.lines().skip(1));
        for (mark, next) in pairs.filter(|(line, _)| line.starts_with("#[ignore")) {
            let tier = mark.strip_prefix("#[ignore = \"").and_then(|rest| rest.strip_suffix("\"]")).unwrap_or_default();
            let is_known = tier.starts_with("manual: ") || tiers.split(' ').any(|known| known == tier);
            match identifiers(next).skip_while(|word| *word != "fn").nth(1) {
                Some(name) if is_known => tests.push((name, tier)),
                _ => violations.push(format!("{path}: {mark} must precede `fn`, and name one of: {tiers}")),
            }
        }
    }
    for (name, tier) in &tests {
        let others = tests.iter().filter(|(other, other_tier)| other.contains(name) && other_tier != tier);
        violations.extend(others.map(|(other, _)| format!("{name} also selects {other}; rename one")));
    }
    assert_none(&violations);
}

/// The layers are those of `src/README.md`.
#[test]
fn no_crate_depends_on_a_higher_layer() {
    let layers = ["src/core/", "src/data/", "src/api/", "src/client", "src/server", "src/tools/", "tests/"];
    let layer = |path: &str| layers.iter().position(|layer| path.starts_with(layer));
    let workspace = read("Cargo.toml");
    let crates: Vec<_> = workspace.lines().filter_map(|line| line.split_once(" = { path = \"")).collect();
    assert!(crates.len() > 10, "{crates:?}");
    let mut violations = Vec::new();
    for (path, manifest) in texts("/Cargo.toml") {
        let lines = manifest.lines().take_while(|line| *line != "[dev-dependencies]");
        let used: Vec<_> = lines.filter_map(|line| line.split([' ', '.']).next()).collect();
        let higher = crates.iter().filter(|(name, folder)| used.contains(name) && layer(folder) > layer(&path));
        violations.extend(higher.map(|(name, _)| format!("{path}: {name}")));
    }
    assert_none(&violations);
}

/// Returns the first name of each path that starts with `crate::`, including those in a `crate::{..}` group.
fn crate_modules(code: &str) -> impl Iterator<Item = &str> {
    code.split("crate::").skip(1).flat_map(|rest| {
        let group = rest.strip_prefix('{').and_then(|group| group.split(';').next());
        let paths: Vec<_> = group.map_or_else(|| vec![rest], |group| group.split(',').collect());
        paths.into_iter().filter_map(|path| identifiers(path).next())
    })
}

#[test]
fn server_modules_import_only_from_those_after_them_in_the_table() {
    let lib = read("src/server/lib.rs");
    let rows = lib.lines().filter_map(|line| line.strip_prefix("//! | ")?.split('|').next());
    let order: Vec<_> = rows.skip(1).flat_map(identifiers).collect();
    let position = |module: &str| order.iter().position(|listed| *listed == module);
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        let Some(module) = path.strip_prefix("src/server/").and_then(|path| identifiers(path).next()) else { continue };
        match position(module) {
            None if module == "lib" => {}
            None => violations.push(format!("{path}: add `{module}` to the table in src/server/lib.rs")),
            Some(own) => {
                let higher = crate_modules(&text).filter(|used| position(used).is_some_and(|used| used < own));
                violations.extend(higher.map(|used| format!("{path}: imports from `{used}`")));
            }
        }
    }
    assert_none(&violations);
    assert!(crate_modules("use crate::{a, b::C}; crate::d::e()").eq(["a", "b", "d"]));
}

/// A node can know that its own clock is wrong, and must then not accept or refuse anything by it.
#[test]
fn front_ends_read_only_the_corrected_clock() {
    let mut violations = Vec::new();
    for (path, text) in texts(".rs") {
        let is_checked = path.starts_with("src/api/") && !path.contains("/tests") && !path.ends_with("fake_node.rs");
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let raw_clocks = ["SystemTime::now", "UNIX_EPOCH.elapsed", "now_utc", "wall_clock"];
        if is_checked && raw_clocks.iter().any(|call| code.contains(call)) {
            violations.push(format!("{path}: use `NodeClock::now`"));
        }
    }
    assert_none(&violations);
}

#[test]
fn client_does_not_depend_on_the_server_stack() {
    let mut names = dependencies("quorate-client", "99");
    names.retain(|name| ["librocksdb-sys", "axum", "multer", "prometheus"].contains(&name.as_str()));
    assert_none(&Vec::from_iter(names));
}

#[test]
fn front_ends_depend_on_neither_the_server_nor_each_other() {
    let mut violations = Vec::new();
    for package in FRONT_ENDS.into_iter().chain(["quorate-frontend"]) {
        let names = dependencies(package, "99");
        let forbidden = FRONT_ENDS.into_iter().chain(["quorate-server", "quorate-shard", "quorate-storage"]);
        violations.extend(forbidden.filter(|name| names.contains(*name)).map(|name| format!("{package}: {name}")));
    }
    assert_none(&violations);
}

#[test]
fn server_leaves_api_libraries_to_the_front_ends() {
    let mut names = dependencies("quorate-server", "1");
    names.retain(|name| ["axum", "hyper", "multer", "quick-xml"].contains(&name.as_str()));
    assert_none(&Vec::from_iter(names));
}

/// Otherwise a test would compile that dependency again after `make run`, along with all that depend on it. If a crate
/// lacks a feature, add what enables it to `tests/features`.
#[test]
fn all_builds_enable_the_same_features_of_dependencies() {
    let features = |selection: &[&str]| {
        let arguments = [&["tree", "--prefix=none", "--format={p} {f}"], selection].concat();
        let tree = output_of(env!("CARGO"), &arguments).expect("`cargo tree` succeeds");
        tree.lines().map(|line| line.replace(" (*)", "")).collect::<BTreeSet<_>>()
    };
    let tested = features(&["--workspace"]);
    let mut rebuilt = &features(&["--package=quorate", "--edges=no-dev"]) - &tested;
    for line in tested.iter().filter(|line| line.starts_with("quorate")) {
        let package = line.split(' ').next().unwrap_or_default();
        rebuilt
            .extend(features(&["--package", package]).difference(&tested).map(|line| format!("{line} in {package}")));
    }
    // proptest needs the Unicode tables of regex-syntax, on which only the log filter depends.
    rebuilt.retain(|line| !line.starts_with("quorate") && !line.starts_with("regex-syntax "));
    assert_none(&Vec::from_iter(rebuilt));
}

#[test]
fn deterministic_clippy_settings_include_the_general_ones() {
    assert!(read("src/core/protocol/.clippy.toml").contains(&read(".clippy.toml")));
}

/// Covers Markdown links, paths in backticks (which may omit leading directories), and `path.rs:function`.
#[test]
fn paths_cited_in_documents_exist() {
    let files = files();
    let mut violations = Vec::new();
    for (page, text) in texts(".md") {
        let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        let is_dead = |link: &&str| !link.contains("://") && !root().join(&page).with_file_name(link).exists();
        violations.extend(links.filter(is_dead).map(|link| format!("{page}: dead link {link}")));

        for cited in text.split('`').filter(|span| !span.contains([' ', '\n', '*'])) {
            let (path, function) = cited.split_once(':').unwrap_or((cited, ""));
            let is_path = path.starts_with("src/") || path.starts_with("tests/");
            let exists = match Path::new(path).extension() {
                Some(extension) if extension == "rs" && path != ".rs" => files
                    .iter()
                    .filter(|file| Path::new(file).ends_with(path))
                    .any(|file| function.is_empty() || identifiers(&read(file)).any(|name| name == function)),
                _ => !is_path || root().join(path).exists() || root().join(&page).with_file_name(path).exists(),
            };
            if !exists {
                violations.push(format!("{page}: `{cited}` does not exist"));
            }
        }
    }
    assert_none(&violations);
}

/// A lower-case name of four or more words in backticks is taken to be a test, and a trailing `*` a wildcard.
#[test]
fn tests_cited_in_documents_exist() {
    let sources = texts(".rs");
    let code = sources.iter().flat_map(|(_, text)| text.lines()).filter(|line| !line.trim_start().starts_with("//"));
    let names: BTreeSet<&str> = code.flat_map(identifiers).collect();
    let known_bugs = sources.iter().filter(|(path, _)| path.ends_with("/known_bugs.rs"));
    // Metrics, and the resources of Terraform.
    let is_foreign = |name: &str| name.starts_with("quorate_") || name.starts_with("aws_");
    let mut violations = Vec::new();
    for (page, text) in texts(".md").iter().chain(known_bugs) {
        let is_name = |span: &&str| span.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'*'));
        for cited in text.split('`').filter(is_name).filter(|name| !is_foreign(name)) {
            let exists = match cited.strip_suffix('*') {
                Some(prefix) => names.iter().any(|name| name.starts_with(prefix)),
                None => cited.matches('_').count() < 3 || names.contains(cited),
            };
            if !exists {
                violations.push(format!("{page}: `{cited}` does not exist"));
            }
        }
    }
    assert_none(&violations);
}

/// Covers `page.md` and `page.md#heading` in any file: documents, comments, error messages and alerts.
#[test]
fn cited_pages_and_headings_exist() {
    let pages = texts(".md");
    let is_punctuation = |c: char| !c.is_alphanumeric() && !" -_".contains(c);
    let slug = |heading: &str| heading.replace(is_punctuation, "").trim().replace(' ', "-").to_lowercase();
    let has_heading = |text: &str, anchor: &str| text.lines().any(|line| line.starts_with('#') && slug(line) == anchor);
    let mut violations = Vec::new();
    for (path, text) in all_texts().filter(|(path, _)| path != "tests/tidy.rs") {
        let text = text.replace("](#", &format!("]({path}#"));
        for cited in text.split(|c: char| !c.is_alphanumeric() && !"#*-./:_".contains(c)) {
            let cited = cited.trim_matches(['.', '/', ':']).trim_start_matches("usr/share/doc/quorate/");
            let (page, anchor) = cited.split_once('#').unwrap_or((cited, ""));
            let is_page = Path::new(page).extension().is_some_and(|extension| extension == "md");
            let is_target = |(target, text): &(String, String)| {
                Path::new(target).ends_with(page) && (anchor.is_empty() || has_heading(text, anchor))
            };
            if is_page && !page.contains(['*', ':']) && !pages.iter().any(is_target) {
                violations.push(format!("{path}: {cited} does not exist"));
            }
        }
    }
    assert_none(&violations);
}

/// The book is published without the rest of the repository, and only its last part is about the source.
#[test]
fn book_lists_every_page_and_is_self_contained() {
    let summary = read("src/docs/SUMMARY.md");
    let mut violations = Vec::new();
    for (path, text) in texts(".md") {
        let Some(page) = path.strip_prefix("src/docs/").filter(|page| *page != "SUMMARY.md") else { continue };
        if !summary.contains(&format!("]({page})")) {
            violations.push(format!("{path}: add it to SUMMARY.md"));
        }
        if text.contains(&format!("]({}", "../".repeat(page.split('/').count()))) || text.contains("README.md)") {
            violations.push(format!("{path}: a link would be dead in the book; cite the path in backticks"));
        }
        if !page.starts_with("internals/") {
            let cited = text.split_whitespace().filter(|word| word.contains(".rs`") && !word.contains("/examples/"));
            violations.extend(cited.map(|file| format!("{path}: a page for users names {file}")));
        }
    }
    assert_none(&violations);
}

/// Counts as `wc -w` does. The runbook and the invariants are lists in which a reader looks up one entry.
#[test]
fn handwritten_pages_have_at_most_3_500_words() {
    let lists = ["CHANGELOG.md", "src/docs/internals/invariants.md", "src/docs/operate/runbook.md"];
    let mut violations = Vec::new();
    for (path, text) in texts(".md") {
        let words = text.split_whitespace().count();
        if words > 3_500 && !text.starts_with("<!-- Generated") && !lists.contains(&path.as_str()) {
            violations.push(format!("{path}: {words} words; split the page or drop a topic, but keep whole sentences"));
        }
    }
    assert_none(&violations);
}

/// Returns the number of lines of the file `path` that start with one of `prefixes`.
fn count_lines(path: &str, prefixes: &[&str]) -> usize {
    read(path).lines().filter(|line| prefixes.iter().any(|prefix| line.starts_with(prefix))).count()
}

/// Returns the number of variants or fields in the block that `opening` opens in the file `path`.
fn count_members(path: &str, opening: &str) -> usize {
    let text = read(path);
    let Some((_, rest)) = text.split_once(&format!("\n{opening} {{\n")) else { panic!("{path} lacks `{opening}`") };
    let indentation = &opening[..opening.len() - opening.trim_start().len()];
    let block = rest.lines().map(|line| line.strip_prefix(indentation).unwrap_or(line)).take_while(|line| *line != "}");
    block.filter_map(|line| line.strip_prefix("    ")).filter(|line| line.starts_with(char::is_alphabetic)).count()
}

/// Users must learn each of these, and every later release must keep it. Raise a number only for a feature that needs
/// it, and give the reason in the commit. `tests/it/reference.rs` keeps the generated pages equal to the binary.
#[test]
fn numbers_of_commands_settings_and_other_concepts_are_pinned() {
    let page = |name: &str, headings: &[&str]| count_lines(&format!("src/docs/reference/{name}.md"), headings);
    let protocol = |file: &str, opening: &str| count_members(&format!("src/core/protocol/{file}"), opening);
    let counts = [
        ("commands and their groups", 121, page("commands", &["## quorate ", "### quorate "])),
        ("node settings", 51, page("configuration", &["## `", "### `"]) - page("configuration", &["## `["])),
        ("cluster settings", 9, protocol("settings.rs", "    pub enum Setting")),
        ("findings", 56, page("findings", &["## `"])),
        ("alerts", 42, read("grafana/alerts.yml").matches("- alert: ").count()),
        ("metrics", 199, page("metrics", &["| `"])),
        ("message kinds", 110, protocol("wire/kind.rs", "kinds!")),
        ("write modes", 6, protocol("wire/request.rs", "pub enum WriteMode")),
        ("fields of `Version`", 7, protocol("version/siblings.rs", "pub struct Version")),
    ];
    let changed = counts.iter().filter(|(_, pinned, found)| found != pinned);
    assert_none(
        &changed.map(|(name, pinned, found)| format!("{found} {name} instead of {pinned}")).collect::<Vec<_>>(),
    );
}

/// Covers file names, identifiers, comments, messages, documents and dashboards.
#[test]
fn no_file_uses_a_retired_word() {
    let mut violations = Vec::new();
    for (path, text) in all_texts().filter(|(path, _)| !RETIRED_WORDS_EXEMPT.contains(&path.as_str())) {
        // The label of a random stream is hashed, so renaming one would invalidate the simulator's regression seeds.
        let lines = text.lines().filter(|line| !line.contains("SimRng::new(seed, \""));
        let text = lines.chain([path.as_str()]).collect::<Vec<_>>().join(" ");
        // This is the name of a ScyllaDB setting.
        let words = retired_words(&text.replace("`tombstone_gc = repair`", ""));
        violations.extend(words.iter().map(|word| format!("{path}: \"{word}\"; use the standard term")));
    }
    assert_none(&violations);
}

#[test]
fn retired_words_are_found_in_any_case_but_not_inside_other_words() {
    assert_eq!(retired_words("NodeDoor"), ["door"]);
    assert_eq!(retired_words("OPEN_CREWS_MAX, quorate_stand_ins_total"), ["crew", "stand-in"]);
    assert_eq!(retired_words("/// in two GC\n/// rounds"), ["gc-round"]);
    assert!(retired_words("the protocol rotates keys on the control plane").is_empty());
}

/// Returns the rows of `overload.md` that lack one of the page's sharing rules. A row that claims a client quota must
/// cite a file that applies it.
fn limits_without_a_sharing_rule(page: &str) -> Vec<String> {
    let rules: Vec<_> = page.lines().filter_map(|line| Some(line.strip_prefix("- **")?.split_once("**:")?.0)).collect();
    let files = files();
    let applies_quota = |cited: &str| {
        let source: String =
            files.iter().filter(|file| file.ends_with(&format!("/{cited}"))).map(|file| read(file)).collect();
        ["within_fair_share", "MemoryBudget"].iter().any(|name| source.contains(name))
    };
    let mut violations = Vec::new();
    for table in page.split("\n\n").filter(|block| block.starts_with('|')) {
        for row in table.lines().skip(2) {
            let rule = row.trim_end_matches([' ', '|']).rsplit("| ").next().unwrap_or_default();
            if !rules.contains(&rule) {
                violations.push(format!("the last cell must be one of {rules:?}: {row}"));
            } else if rule == "client quota" && !row.split('`').any(applies_quota) {
                violations.push(format!("no cited file applies the client quota: {row}"));
            }
        }
    }
    violations
}

#[test]
fn every_limit_has_a_sharing_rule() {
    let page = read("src/docs/internals/overload.md");
    assert_none(&limits_without_a_sharing_rule(&page));
    for row in ["| Widgets | 8 | 429 |", "| Widgets (`main.rs`) | 8 | 429 | client quota |"] {
        let extended = page.replace("\n| Fsyncs |", &format!("\n{row}\n| Fsyncs |"));
        assert_eq!(limits_without_a_sharing_rule(&extended).len(), 1, "{row}");
    }
}
