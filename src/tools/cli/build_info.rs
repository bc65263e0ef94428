//! The version of this binary, and the warnings about builds for development.

use quorate_protocol::formats::FormatLevel;
use quorate_server::BuildInfo;

/// This build. `build.rs` determines the commit.
pub(super) const BUILD: BuildInfo = BuildInfo {
    version: match cfg!(debug_assertions) {
        true => concat!(env!("CARGO_PKG_VERSION"), "+debug"),
        false => env!("CARGO_PKG_VERSION"),
    },
    commit: env!("QUORATE_COMMIT"),
    format_level: FormatLevel::LATEST,
};

/// Returns the highest format level that this process supports.
///
/// The tests of a rolling upgrade set `TEST_QUORATE_OLDEST_LEVEL=1`, which makes a debug build play the previous
/// release. A release build ignores the variable.
pub(super) fn format_level() -> FormatLevel {
    let plays_previous =
        cfg!(debug_assertions) && std::env::var_os("TEST_QUORATE_OLDEST_LEVEL").is_some_and(|value| value == "1");
    if plays_previous { FormatLevel::OLDEST } else { BUILD.format_level }
}

/// The remedy for measuring a debug build.
pub(super) const USE_RELEASE_BUILD: &str = "for load tests, run `make build` and use target/release/quorate";

/// Returns a warning if this binary must not be deployed. `deploy/check-binary` looks for it.
pub(super) fn deployment_warning() -> Option<String> {
    // `.ci/rocksdb` sets this variable.
    let reason = development_reason(BUILD.version, option_env!("ROCKSDB_KIND"))?;
    Some(format!("this build is for development only, because {reason}; `make build` builds one for production"))
}

fn development_reason(version: &str, rocksdb: Option<&str>) -> Option<&'static str> {
    match rocksdb {
        _ if is_debug(version) => Some("it is not fully optimized"),
        Some("prebuilt") => Some("it loads a RocksDB library of the machine that built it"),
        Some("quick") => Some("its RocksDB is not fully optimized"),
        _ => None,
    }
}

/// Returns whether a [`BuildInfo::version`] is that of a debug build, such as the one of `make run`.
pub(super) fn is_debug(version: &str) -> bool {
    version.ends_with("+debug")
}

/// Returns a warning if the load generator or any node of a benchmark is a debug build, given their versions.
pub(super) fn benchmark_warning(generator: &str, nodes: &[String]) -> Option<String> {
    let subject = match (is_debug(generator), nodes.iter().any(|version| is_debug(version))) {
        (false, false) => return None,
        (true, false) => "this command is",
        (false, true) => "the cluster is",
        (true, true) => "this command and the cluster are",
    };
    Some(format!("warning: {subject} not the optimized build; {USE_RELEASE_BUILD}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_release_build_with_the_vendored_rocksdb_may_be_deployed() {
        for (rocksdb, is_fit) in
            [(None, true), (Some("vendored"), true), (Some("prebuilt"), false), (Some("quick"), false)]
        {
            assert_eq!(development_reason("1.0.0", rocksdb).is_none(), is_fit, "{rocksdb:?}");
            assert!(development_reason("1.0.0+debug", rocksdb).is_some());
        }
    }

    #[test]
    fn benchmark_warns_about_a_debug_build_on_either_side() {
        let warning = |generator, nodes: [&str; 2]| benchmark_warning(generator, &nodes.map(String::from));
        assert_eq!(warning("1.0.0", ["1.0.0", "unknown"]), None);
        assert!(warning("1.0.0+debug", ["1.0.0", "1.0.0"]).unwrap().contains("this command is not"));
        assert!(warning("1.0.0", ["1.0.0", "1.0.0+debug"]).unwrap().contains("the cluster is not"));
    }
}
