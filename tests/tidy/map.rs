//! The map of the house, `src/ARCHITECTURE.md`, against the house: what it names is there.

use std::collections::BTreeSet;

use super::source::Source;
use super::{assert_none, numbered, read, root, source_and_test_files};

/// Where the map is.
const MAP: &str = "src/ARCHITECTURE.md";

/// One who follows a put from its lane to the disk and back opens so many files at most, of so many lines.
const WAY_MAX: (usize, usize) = (15, 4_000);

/// The files of a chapter of the map in which it names functions.
fn way<'a>(map: &str, chapter: &str, files: &'a [Source]) -> Vec<&'a Source> {
    let chapter = map.split("\n## ").find(|text| text.lines().next() == Some(chapter)).unwrap_or_default();
    let paths: BTreeSet<&str> = chapter.split('`').filter_map(|place| Some(place.split_once(".rs:")?.0)).collect();
    let named = |file: &&Source| paths.iter().any(|path| file.path.ends_with(&format!("/{path}.rs")));
    files.iter().filter(named).collect()
}

/// Files that the map names and that are not there, and functions, `file.rs:function`, that are not in their file. A
/// path may begin anywhere below `src` or `tests`.
fn strange_places(map: &str, files: &[Source]) -> Vec<String> {
    let mut violations = Vec::new();
    for (number, line) in numbered(map) {
        // Every other part is between two backquotes.
        for place in line.split('`').skip(1).step_by(2).filter(|place| place.contains(".rs")) {
            let (path, function) = place.split_once(':').unwrap_or((place, ""));
            let is_named = |file: &&Source| file.path == path || file.path.ends_with(&format!("/{path}"));
            let found: Vec<&Source> = files.iter().filter(is_named).collect();
            let definition = [format!("fn {function}("), format!("fn {function}<")];
            let defines = |file: &&Source| function.is_empty() || definition.iter().any(|fn_| file.text.contains(fn_));
            if found.is_empty() {
                violations.push(format!("{MAP}:{number}: there is no {path}; say where it is now"));
            } else if !found.iter().any(defines) {
                violations.push(format!("{MAP}:{number}: {path} has no `{function}`; say where it is now"));
            }
        }
    }
    violations
}

#[test]
fn the_map_names_what_is_there() {
    assert_none(&strange_places(&read(&root().join(MAP)), &source_and_test_files()));
}

/// The files of that way, as the map has it.
pub(crate) fn way_of_a_put(files: &[Source]) -> Vec<&Source> {
    way(&read(&root().join(MAP)), "The way of a put", files)
}

#[test]
fn the_way_of_a_put_is_short() {
    let files = source_and_test_files();
    let way = way_of_a_put(&files);
    let lines: usize = way.iter().map(|file| file.text.lines().count()).sum();
    let names: Vec<&str> = way.iter().map(|file| file.path.as_str()).collect();
    assert!(names.len() > 5, "the way of a put is not on the map: {names:?}");
    assert!(
        names.len() <= WAY_MAX.0 && lines <= WAY_MAX.1,
        "a put goes through {} files of {lines} lines, at most {WAY_MAX:?}: {names:?}",
        names.len()
    );
}

#[test]
fn a_place_that_is_not_there_is_found() {
    let files = [Source::new("src/a/b.rs", "fn f() {}\nfn g<T>() {}\n")];
    let found = |map| strange_places(map, &files).len();
    assert_eq!(found("`a/b.rs`, `b.rs:f` and `src/a/b.rs:g`, not c.rs"), 0);
    assert_eq!(found("`c.rs`"), 1);
    assert_eq!(found("`a/b.rs:h`\n`xb.rs`"), 2);
    assert_eq!(way("# M\n\n## W\n`b.rs:f`\n\n## V\n`c.rs:f`\n", "W", &files).len(), 1);
    assert!(way("# M\n\n## W\n`b.rs`\n", "W", &files).is_empty());
}
