//! The house in figures: `cargo test --release --test tidy figures -- --nocapture` prints them.

use std::collections::BTreeMap;

use super::knots::{circles, methods_of};
use super::map::way_of_a_put;
use super::source::{Source, tokens};
use super::{FLOORS, source_files};

/// Lines without tests. Those within a file stand at its end.
fn lines(file: &Source) -> usize {
    let is_test = file.path.contains("/tests/") || file.path.ends_with("/tests.rs");
    if is_test { 0 } else { file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().lines().count() }
}

/// How many functions are handed each type by `&mut`.
fn handed(files: &[Source]) -> BTreeMap<&str, usize> {
    let mut found = BTreeMap::new();
    for file in files.iter().filter(|file| lines(file) > 0) {
        let words: Vec<&str> = tokens(&file.text).iter().map(|token| token.text).collect();
        for at in (0..words.len()).filter(|at| words[*at] == "fn") {
            let signature = words[at..].split(|word| matches!(*word, "{" | ";")).next().unwrap_or_default();
            for name in signature.windows(3).filter(|three| three[..2] == ["&", "mut"]).map(|three| three[2]) {
                *found.entry(name).or_default() += usize::from(name != "self");
            }
        }
    }
    found
}

fn largest<'a>(of: &BTreeMap<&'a str, usize>) -> (&'a str, usize) {
    of.iter().max_by_key(|(_, count)| **count).map_or(("", 0), |(name, count)| (*name, *count))
}

#[test]
fn figures_of_the_house() {
    let files = source_files();
    let way = way_of_a_put(&files);
    println!("the way of a put: {} files, {} lines", way.len(), way.iter().map(|file| lines(file)).sum::<usize>());
    let shard: Vec<Source> = rust_files_of(&files, "src/protocol/shard/");
    let (methods, handed) = (methods_of(&shard), handed(&shard));
    println!("a shard: {} files, {} types with methods", shard.len(), methods.len());
    println!(
        "most methods in a shard: {:?}; handed on by `&mut` most often: {:?}",
        largest(&methods),
        largest(&handed)
    );
    for tree in ["src/protocol/shard/", "src/sim/", "src/server/", "src/storage/"] {
        let of = rust_files_of(&files, tree);
        let (mut all, handed) = (methods_of(&of), self::handed(&of));
        for (name, count) in &mut all {
            *count += handed.get(name).copied().unwrap_or_default();
        }
        println!("most of both together in {tree}: {:?}", largest(&all));
    }
    println!(
        "folders whose files lead back to each other: {} of a shard, {} of all",
        circles(&files, "src/protocol/shard/").len(),
        circles(&files, "src/").len()
    );
    for (floor, _) in FLOORS {
        let path = format!("src/{}", floor.replace("::", "/"));
        let of =
            files.iter().filter(|file| file.path == format!("{path}.rs") || file.path.starts_with(&format!("{path}/")));
        let (count, sum) = of.fold((0, 0), |(count, sum), file| (count + 1, sum + lines(file)));
        println!("{floor:>24}: {count:4} files, {sum:6} lines");
        assert!(sum > 0, "there is no floor {floor}; take it out of FLOORS");
    }
}

fn rust_files_of(files: &[Source], tree: &str) -> Vec<Source> {
    let of = files.iter().filter(|file| file.path.starts_with(tree) && lines(file) > 0);
    of.map(|file| Source::new(&file.path, &file.text)).collect()
}
