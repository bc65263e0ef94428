//! The version of this binary, and the warning about debug builds.

use quorate_server::BuildInfo;

/// This build. `build.rs` determines the commit.
pub(super) const BUILD: BuildInfo = BuildInfo {
    version: match cfg!(debug_assertions) {
        true => concat!(env!("CARGO_PKG_VERSION"), "+debug"),
        false => env!("CARGO_PKG_VERSION"),
    },
    commit: env!("QUORATE_COMMIT"),
};

/// The remedy for measuring a debug build.
pub(super) const USE_RELEASE_BUILD: &str = "for load tests, run `make build` and use target/release/quorate";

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
    fn benchmark_warns_about_a_debug_build_on_either_side() {
        let warning = |generator, nodes: [&str; 2]| benchmark_warning(generator, &nodes.map(String::from));
        assert_eq!(warning("1.0.0", ["1.0.0", "unknown"]), None);
        assert!(warning("1.0.0+debug", ["1.0.0", "1.0.0"]).unwrap().contains("this command is not"));
        assert!(warning("1.0.0", ["1.0.0", "1.0.0+debug"]).unwrap().contains("the cluster is not"));
    }
}
