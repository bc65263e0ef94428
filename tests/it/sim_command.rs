//! `quorate sim`, which executes the separate `quorate-sim` binary.

use std::fs;
use std::os::unix::fs::symlink;

use crate::support::{PROGRAM, shell};

#[test]
fn sim_command_runs_the_adjacent_simulator_or_names_the_remedy() {
    // A hard link, because the command resolves symbolic links before it looks for the simulator.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::hard_link(PROGRAM, dir.path().join("quorate")).unwrap();

    let missing = shell("./quorate sim --seed 1", dir.path());
    missing.expect_code(1).expect_stderr(&["quorate-sim does not exist", "make build"]);

    symlink("/bin/echo", dir.path().join("quorate-sim")).unwrap();
    for arguments in ["--seeds 0..5 --inject-bug TreatHeaderAsItem", "--help --version"] {
        let output = shell(&format!("./quorate sim {arguments}"), dir.path());
        assert_eq!(output.expect_code(0).text().trim_end(), arguments);
    }
}
