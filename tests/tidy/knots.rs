//! Knots: files of a folder that lead back to each other, and types whose methods are all over the place.
//!
//! ```text
//!   a.rs  imports from, or calls a method of  ->  b.rs  ->  c.rs  ->  a.rs      a knot: none can be read alone
//! ```
//!
//! A folder inside a folder counts as one file, and `x.rs` beside `x/` as its `mod.rs`. What is followed: paths that
//! are written out, through the re-exports of `mod.rs`; methods of `self`; and, within a floor, other methods whose
//! name only one type has, and none of the standard library. Not a compiler: a method that is called by a name that
//! many have shows in the import of its type.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::source::{Path, Source, Token, paths, tokens};
use super::{assert_none, floor_of, source_files};

/// Where the machines are.
const SHARD: &str = "src/protocol/shard/";

/// What stands under the machines of a shard, the upper first, and what puts them together. Everything else there is a
/// machine, and knows no other.
const UNDER: [&str; 2] = ["copies", "ground"];
const OVER: [&str; 2] = ["mod.rs", "machines.rs"];

/// Methods that a type has at most: those of a screen or two of a list.
const METHODS_MAX: usize = 60;

/// Types whose methods are in more than one file, or more than that: in how many, and how many. Numbers here only fall.
const SPREAD: &[(&str, usize, usize)] = &[
    ("cli/cluster/progress/state.rs:ChangeProgress", 2, 11),
    ("client/handle.rs:Client", 5, 24),
    ("config/server/checked.rs:ServerConfig", 2, 7),
    ("load/report.rs:Report", 2, 4),
    ("model/objects/store.rs:Objects", 6, 53),
    ("model/records.rs:Changes", 2, 6),
    ("protocol/membership/mod.rs:Membership", 3, 49),
    ("protocol/merkle/tree.rs:Tree", 2, 15),
    ("protocol/version/seen.rs:Context", 2, 10),
    ("protocol/version/siblings.rs:Siblings", 2, 38),
    ("server/http/listener.rs:Listeners", 2, 4),
    ("server/node/control.rs:Control", 3, 23),
    ("server/s3/shop.rs:Shop", 5, 28),
    ("transport/session.rs:Session", 3, 7),
];

/// Methods of the standard library, and of tokio, that ours are called like.
const OF_STD: &[&str] = &[
    "collect", "filled", "get", "get_mut", "insert", "is_empty", "is_none", "iter", "len", "map", "min", "ok", "pop",
    "push", "remove", "split", "take",
];

/// A method, and where it stands.
struct Method<'a> {
    of: &'a str,
    name: &'a str,
    line: usize,
}

/// A call of a method; of which type, when that is the one whose method it stands in.
struct Call<'a> {
    of: Option<&'a str>,
    name: &'a str,
    line: usize,
}

/// What is read of a file.
struct Read<'a> {
    file: &'a Source,
    module: Vec<String>,
    floor: Option<&'static str>,
    paths: Vec<Path>,
    items: BTreeSet<&'a str>,
    /// The modules that it declares.
    children: BTreeSet<&'a str>,
    methods: Vec<Method<'a>>,
    calls: Vec<Call<'a>>,
    /// How often each word is in the file.
    words: BTreeMap<&'a str, usize>,
    /// Lines of re-exports.
    opened: BTreeSet<usize>,
}

/// The type of an `impl` whose first token is at `at`, and where its body begins. Methods of traits are called through
/// the trait.
fn impl_at<'a>(words: &[Token<'a>], at: usize) -> (Option<&'a str>, usize) {
    let body = (at..words.len()).find(|body| words[*body].text == "{").unwrap_or(words.len());
    let (mut depth, mut of) = (0_i32, None);
    for word in &words[at + 1..body] {
        match word.text {
            "<" => depth += 1,
            ">" => depth -= 1,
            "for" => return (None, body),
            name if depth == 0 && name != "::" => of = Some(name),
            _ => {}
        }
    }
    (of, body)
}

fn read(file: &Source) -> Read<'_> {
    let all = tokens(&file.text);
    let word = |at: usize| all.get(at).map_or("", |token: &Token<'_>| token.text);
    // Tests within a file stand at its end; `mod tests;` may stand anywhere.
    let tests =
        |at: &usize| word(*at) == "cfg" && word(at + 2) == "test" && word(at + 5) == "mod" && word(at + 7) == "{";
    let end = (0..all.len()).find(tests).unwrap_or(all.len());
    let mut found = Read {
        file,
        module: file.module(),
        floor: floor_of(&file.module()),
        paths: paths(&file.text)
            .into_iter()
            .filter(|path| all.get(end).is_none_or(|end| path.line < end.line))
            .collect(),
        items: BTreeSet::new(),
        children: BTreeSet::new(),
        methods: Vec::new(),
        calls: Vec::new(),
        words: BTreeMap::new(),
        opened: BTreeSet::new(),
    };
    let (mut depth, mut within) = (0, None);
    let mut at = 0;
    while at < end {
        let Token { text, line } = all[at];
        *found.words.entry(text).or_default() += 1;
        match text {
            "impl" if depth == 0 => {
                let (of, body) = impl_at(&all, at);
                (within, depth, at) = (of, 1, body);
            }
            "{" => depth += 1,
            "}" => {
                depth -= 1;
                within = within.filter(|_| depth > 0);
            }
            "use" if depth == 0 && matches!(word(at.wrapping_sub(1)), "pub" | ")") => {
                let last = (at..end).find(|last| word(*last) == ";").unwrap_or(end - 1);
                found.opened.extend(line..=all[last].line);
            }
            "fn" if depth == 1 && within.is_some() => {
                found.methods.extend(within.map(|of| Method { of, name: word(at + 1), line }));
            }
            "struct" | "enum" | "union" | "trait" | "type" | "const" | "static" | "fn" if depth == 0 => {
                found.items.insert(word(at + 1));
            }
            // Of a macro.
            "struct" | "enum" if word(at - 1) == "pub" => {
                found.items.insert(word(at + 1));
            }
            "mod" if depth == 0 => {
                found.children.insert(word(at + 1));
            }
            "." | "::" if word(at + 2) == "(" => {
                let own = word(at - 1) == "self" && word(at - 2) != "." || word(at - 1) == "Self";
                if own || text == "." {
                    found.calls.push(Call { of: within.filter(|_| own), name: word(at + 1), line });
                }
            }
            _ => {}
        }
        at += 1;
    }
    found
}

/// A path from the root of the crate. A file names the modules that it declares without `self::`.
fn resolve(read: &Read<'_>, path: &Path) -> Option<Vec<String>> {
    let child = path.segments.first().filter(|first| read.children.contains(first.as_str()));
    child.map(|_| [&read.module[..], &path.segments].concat()).or_else(|| read.file.resolve(path))
}

/// The file that a path leads to, through the re-exports of a `mod.rs`.
fn home_of(files: &[Read<'_>], target: &[String]) -> Option<usize> {
    let module = |len: usize| files.iter().position(|read| read.module == target[..len]);
    let (at, len) = (1..=target.len()).rev().find_map(|len| Some((module(len)?, len)))?;
    let Some(name) = target.get(len).filter(|name| !files[at].items.contains(name.as_str())) else { return Some(at) };
    let below = |read: &Read<'_>| read.module.starts_with(&target[..len]) && read.items.contains(name.as_str());
    files.iter().position(below).or(Some(at))
}

/// A type with the file that declares it.
fn name_of(home: &Read<'_>, name: &str) -> String {
    format!("{}:{name}", home.file.path.trim_start_matches("src/"))
}

/// For each file, the types that it has methods of, as `file.rs:Type` by where they are declared: of those with that
/// name the nearest to where it is imported from.
fn types_of<'a>(files: &[Read<'a>]) -> Vec<BTreeMap<&'a str, String>> {
    let declared = |read: &Read<'_>, name: &str| {
        let import = read.paths.iter().find(|path| path.segments.last().is_some_and(|leaf| leaf == name));
        let import = import.filter(|_| !read.items.contains(name)).and_then(|path| resolve(read, path));
        let from = import.as_ref().unwrap_or(&read.module);
        let nearness = |other: &&Read<'_>| {
            (other.module.iter().zip(from).take_while(|(a, b)| a == b).count(), Reverse(other.module.len()))
        };
        let home = files.iter().filter(|other| other.items.contains(name)).max_by_key(nearness);
        home.map_or_else(|| name.to_owned(), |home| name_of(home, name))
    };
    let of_file = |read: &Read<'a>| {
        let names: BTreeSet<&str> = read.methods.iter().map(|method| method.of).collect();
        names.into_iter().map(|name| (name, declared(read, name))).collect()
    };
    files.iter().map(of_file).collect()
}

/// An arrow between two files, and the line and word that it is in.
type Arrows = BTreeMap<(usize, usize), (usize, String)>;

/// `elsewhere` are names that methods outside the tree have.
fn arrows(files: &[Read<'_>], elsewhere: &BTreeSet<&str>) -> Arrows {
    let (mut found, types) = (Arrows::new(), types_of(files));
    let mut methods: BTreeMap<&str, BTreeSet<(&str, usize)>> = BTreeMap::new();
    for (at, read) in files.iter().enumerate() {
        for method in &read.methods {
            methods.entry(method.name).or_default().insert((method.of, at));
        }
    }
    for (from, read) in files.iter().enumerate() {
        for path in &read.paths {
            let leaf = path.segments.last().map_or("", String::as_str);
            // What a folder only opens to others is not used here.
            let unused = read.opened.contains(&path.line) && read.words.get(leaf).is_none_or(|count| *count < 2);
            let target = resolve(read, path).filter(|target| !(unused && target.starts_with(&read.module)));
            let Some(to) = target.and_then(|target| home_of(files, &target)) else { continue };
            found.entry((from, to)).or_insert((path.line, leaf.to_owned()));
        }
        for call in &read.calls {
            let Some(known) = methods.get(call.name) else { continue };
            let own = known.iter().find(|(of, to)| Some(*of) == call.of && types[*to].get(of) == types[from].get(of));
            let others = OF_STD.contains(&call.name) || elsewhere.contains(call.name);
            let is_near = |to: usize| files[to].floor == read.floor;
            let only = known.first().filter(|(_, to)| known.len() == 1 && !others && is_near(*to));
            // No import shows it when a file calls a method that another file gives to its type. One that
            // only declares the type has no other value of it than `self`.
            let is_ours = |of: &str, to: usize| types[to][of] == name_of(read, of);
            let given = known.iter().find(|(of, to)| read.words.get(of) > Some(&1) && is_ours(of, *to));
            if let Some((_, to)) = own.or(only).or(given.filter(|_| !others)) {
                found.entry((from, *to)).or_insert((call.line, call.name.to_owned()));
            }
        }
    }
    found
}

/// The files of a tree, and their arrows.
fn read_tree<'a>(sources: &'a [Source], tree: &str) -> (Vec<Read<'a>>, Arrows) {
    let files: Vec<Read<'_>> = of_tree(sources, tree).map(read).collect();
    let outside: Vec<Read<'_>> = sources.iter().filter(|file| !file.path.starts_with(tree)).map(read).collect();
    let elsewhere = outside.iter().flat_map(|read| read.methods.iter().map(|method| method.name)).collect();
    let arrows = arrows(&files, &elsewhere);
    (files, arrows)
}

/// Machines that know another one, and what stands under them and knows them.
fn machines_that_know_another(sources: &[Source], tree: &str) -> Vec<String> {
    let (files, arrows) = read_tree(sources, tree);
    let part = |at: usize| files[at].file.path.strip_prefix(tree).and_then(|path| path.split('/').next()).unwrap_or("");
    let level = |part: &str| UNDER.iter().position(|under| *under == part).map_or(0, |at| at + 1);
    let mut violations = Vec::new();
    for ((from, to), (line, word)) in &arrows {
        let (a, b) = (part(*from), part(*to));
        if a != b && !OVER.contains(&a) && level(b) <= level(a) {
            violations.push(format!(
                "{}:{line}: `{word}` leads to {b}, which {a} must not know; tell it by a note, or move what \
                 both need to copies",
                files[*from].file.path
            ));
        }
    }
    violations
}

/// Files of a folder that lead back to each other: of each folder below `tree` one circle, a shortest.
pub(crate) fn circles(sources: &[Source], tree: &str) -> Vec<String> {
    let (files, arrows) = read_tree(sources, tree);
    let folders: BTreeSet<&str> = files.iter().filter_map(|read| Some(read.file.path.rsplit_once('/')?.0)).collect();
    let place = |read: &Read<'_>| match read.file.path.trim_end_matches(".rs") {
        folder if folders.contains(folder) => format!("{folder}/mod.rs"),
        _ => read.file.path.clone(),
    };
    let places: Vec<String> = files.iter().map(place).collect();
    let mut violations = Vec::new();
    for folder in &folders {
        let name = |at: usize| places[at].strip_prefix(folder)?.strip_prefix('/')?.split('/').next();
        let mut next: BTreeMap<&str, BTreeMap<&str, String>> = BTreeMap::new();
        for ((from, to), (line, word)) in &arrows {
            if let (Some(a), Some(b)) = (name(*from), name(*to))
                && a != b
            {
                let place = || format!("{}:{line}: `{word}` leads to {b}", files[*from].file.path);
                next.entry(a).or_default().entry(b).or_insert_with(place);
            }
        }
        let circle = next.keys().filter_map(|start| way_back(&next, start)).min_by_key(Vec::len);
        if let Some(circle) = circle {
            let way = circle.join(", ");
            violations.push(format!("{way}; let the lower one hand back what the upper one goes on with"));
        }
    }
    violations
}

/// A shortest way from a file back to itself, arrow by arrow.
fn way_back(next: &BTreeMap<&str, BTreeMap<&str, String>>, start: &str) -> Option<Vec<String>> {
    let mut waiting = VecDeque::from([(start, Vec::new())]);
    let mut seen = BTreeSet::new();
    while let Some((at, way)) = waiting.pop_front() {
        for (to, place) in next.get(at).into_iter().flatten() {
            let way = [way.clone(), vec![place.clone()]].concat();
            if *to == start {
                return Some(way);
            }
            if seen.insert(*to) {
                waiting.push_back((to, way));
            }
        }
    }
    None
}

/// Types whose methods stand in several files, or are too many, unless they are on the list; and what is on the list
/// with more than there is.
fn methods_apart(sources: &[Source], tree: &str, spread: &[(&str, usize, usize)]) -> Vec<String> {
    let files: Vec<Read<'_>> = of_tree(sources, tree).map(read).collect();
    let declared = types_of(&files);
    let mut types: BTreeMap<&str, Vec<(&str, usize)>> = BTreeMap::new();
    for (read, declared) in files.iter().zip(&declared) {
        for method in &read.methods {
            types.entry(&declared[method.of]).or_default().push((&read.file.path, method.line));
        }
    }
    let mut violations = Vec::new();
    for (name, places) in &types {
        let (homes, count) = (places.iter().map(|(path, _)| path).collect::<BTreeSet<_>>().len(), places.len());
        let (path, line) = places[0];
        let listed = spread.iter().find(|(listed, _, _)| listed == name);
        let (homes_max, methods_max) = listed.map_or((1, METHODS_MAX), |(_, homes, methods)| (*homes, *methods));
        if homes > homes_max || count > methods_max {
            violations.push(format!(
                "{path}:{line}: `{name}` has {count} methods in {homes} files, at most {methods_max} in {homes_max}: \
                 which noun is hiding in it?"
            ));
        } else if listed.is_some() && (homes, count) != (homes_max, methods_max) {
            violations.push(format!(
                "tests/tidy/knots.rs:1: `{name}` has {count} methods in {homes} files by now; write that into SPREAD"
            ));
        }
    }
    let gone = spread.iter().filter(|(name, _, _)| !types.contains_key(name));
    violations.extend(gone.map(|(name, _, _)| format!("tests/tidy/knots.rs:1: there is no `{name}`; see SPREAD")));
    violations
}

/// How many methods each type has.
pub(crate) fn methods_of(files: &[Source]) -> BTreeMap<&str, usize> {
    let mut found = BTreeMap::new();
    for of in files.iter().flat_map(|file| read(file).methods).map(|method| method.of) {
        *found.entry(of).or_default() += 1;
    }
    found
}

/// The files of a tree, but for its tests.
fn of_tree<'a>(sources: &'a [Source], tree: &str) -> impl Iterator<Item = &'a Source> {
    sources.iter().filter(move |file| file.path.starts_with(tree) && !file.path.contains("/tests"))
}

#[test]
fn files_of_a_folder_do_not_lead_back_to_each_other() {
    assert_none(&circles(&source_files(), "src/"));
}

#[test]
fn machines_of_a_shard_do_not_know_each_other() {
    assert_none(&machines_that_know_another(&source_files(), SHARD));
}

#[test]
fn methods_of_a_type_stand_together() {
    assert_none(&methods_apart(&source_files(), "src/", SPREAD));
}

#[cfg(test)]
mod examples {
    use super::*;

    fn knots(files: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<Source> = files.iter().map(|(path, text)| Source::new(path, text)).collect();
        let place = |violation: String| violation.split(';').next().unwrap_or_default().to_owned();
        circles(&files, "src/a/").into_iter().map(place).collect()
    }

    #[test]
    fn a_circle_of_imports_is_found_also_through_a_re_export() {
        let root = ("src/a/mod.rs", "mod b;\nmod c;\npub(crate) use b::B;\n");
        let (b, c) = (("src/a/b.rs", "use super::c::C;\nstruct B;\n"), ("src/a/c.rs", "struct C;\nuse super::B;\n"));
        assert_eq!(knots(&[root, b, c]), ["src/a/b.rs:1: `C` leads to c.rs, src/a/c.rs:2: `B` leads to b.rs"]);
        assert!(knots(&[root, b, ("src/a/c.rs", "struct C;\n")]).is_empty());
        // One that `mod.rs` opens and uses itself.
        let uses = ("src/a/mod.rs", "mod b;\npub use self::b::B;\nstruct A(B);\n");
        assert_eq!(knots(&[uses, ("src/a/b.rs", "use super::A;\nstruct B;\n")]).len(), 1);
        assert!(knots(&[root, ("src/a/b.rs", "use super::A;\nstruct B;\n")]).is_empty());
    }

    #[test]
    fn a_circle_of_methods_is_found() {
        let of = |calls: &str| format!("impl T {{\n    fn {calls} }}\n}}\n");
        let (b, c) = (of("b(&self) { self.c()"), of("c(&self) { Self::b(self)"));
        let found = knots(&[("src/a/b.rs", &b), ("src/a/c.rs", &c)]);
        assert_eq!(found, ["src/a/b.rs:2: `c` leads to c.rs, src/a/c.rs:2: `b` leads to b.rs"]);
        let other = "impl<'a> U<'a> {\n    fn c(&self, t: &T) { t.b() }\n}\n";
        assert_eq!(knots(&[("src/a/b.rs", &of("b(&self) { x.y.c()")), ("src/a/c.rs", other)]).len(), 1);
        let alike = ("src/d.rs", "impl V {\n    fn c(&self) {}\n}\n");
        assert!(knots(&[("src/a/b.rs", &of("b(&self) { x.y.c()")), ("src/a/c.rs", other), alike]).is_empty());
        let fine = of("c(&self) { x.get_mut()");
        assert!(knots(&[("src/a/b.rs", &b), ("src/a/c.rs", &fine)]).is_empty());
    }

    #[test]
    fn a_folder_counts_as_one_file_and_has_circles_of_its_own() {
        let (b, c) = (("src/a/x/b.rs", "use super::c::C;\n"), ("src/a/x/c.rs", "use super::b::B;\n"));
        assert_eq!(knots(&[b, c]).len(), 1, "inside x, and none around it");
        let down = ("src/a/x/b.rs", "use crate::a::d::D;\n");
        assert_eq!(knots(&[down, ("src/a/d.rs", "use super::x::c::C;\n"), ("src/a/x/c.rs", "")]).len(), 1);
    }

    #[test]
    fn a_file_beside_its_folder_is_the_head_of_it() {
        let (head, up) = (("src/a/x.rs", "mod b;\nfn f() { b::g() }\n"), "use super::f;\n");
        assert_eq!(knots(&[head, ("src/a/x/b.rs", up)]).len(), 1, "a child is named without `self::`");
        assert!(knots(&[head, ("src/a/x/b.rs", ""), ("src/a/x/c.rs", up)]).is_empty());
    }

    #[test]
    fn a_re_export_of_a_neighbour_hides_no_circle() {
        let (b, c) = (("src/a/b.rs", "use super::c::D;\n"), ("src/a/c.rs", "pub use super::d::D;\n"));
        assert_eq!(knots(&[b, c, ("src/a/d.rs", "use super::b::B;\nstruct D;\n")]).len(), 1);
    }

    #[test]
    fn tests_lead_nowhere_and_hide_nothing() {
        let with = |text| knots(&[("src/a/b.rs", "use super::c::C;\n"), ("src/a/c.rs", text)]).len();
        assert_eq!(with("#[cfg(test)]\nmod tests {\n    use crate::a::b::B;\n}\n"), 0);
        assert_eq!(with("#[cfg(test)]\nmod tests;\nuse crate::a::b::B;\n"), 1);
    }

    #[test]
    fn a_method_of_a_library_is_not_taken_for_ours() {
        let found = |upper: &str, name: &str| {
            let ours = Source::new(upper, &format!("use crate::pki::b::f;\nimpl T {{ fn {name}(&self) {{}} }}\n"));
            circles(
                &[
                    ours,
                    Source::new("src/pki/b.rs", &format!("fn f() {{ x.{name}() }}\n")),
                    Source::new("src/lib.rs", ""),
                ],
                "src/",
            )
            .len()
        };
        assert_eq!(found("src/pki/c.rs", "tally"), 1);
        assert_eq!(found("src/pki/c.rs", "map"), 0);
        assert_eq!(found("src/cli/c.rs", "tally"), 0, "a lower floor cannot have a T");
    }

    #[test]
    fn a_method_that_another_file_gives_to_a_type_is_followed() {
        let b = ("src/a/b.rs", "struct T;\nfn f(t: T) { t.show() }\n");
        let c = ("src/a/c.rs", "use super::b::T;\nimpl T { fn show(&self) {} }\n");
        let d = ("src/a/d.rs", "impl U { fn show(&self) {} }\n");
        assert_eq!(knots(&[b, c, d]).len(), 1);
        assert!(knots(&[("src/a/b.rs", "struct T;\nfn f(u: U) { u.show() }\n"), c, d]).is_empty());
    }

    #[test]
    fn two_types_of_one_name_are_two() {
        let file = |path, head| Source::new(path, &format!("{head}\nimpl T {{ fn f(&self) {{ self.f() }} }}\n"));
        let files = [
            file("src/a/b.rs", "struct T; use super::c::U;"),
            file("src/a/c.rs", "struct T;"),
            file("src/a/d.rs", "use super::b::T;"),
        ];
        assert!(circles(&files, "src/a/").is_empty());
        assert!(methods_apart(&files, "src/a/", &[("a/b.rs:T", 2, 2)]).is_empty());
    }

    #[test]
    fn a_machine_that_knows_another_is_found() {
        let known = |path: &str, text: &str| {
            let others = ["x/mod.rs", "y.rs", "copies/mod.rs", "ground/mod.rs"];
            let other = |path| Source::new(&format!("src/a/{path}"), "struct T;\n");
            let files: Vec<Source> = others.into_iter().map(other).chain([Source::new(path, text)]).collect();
            machines_that_know_another(&files, "src/a/").len()
        };
        assert_eq!(known("src/a/z.rs", "use super::y::T;\nuse super::copies::T;\nuse super::ground::T;\n"), 1);
        assert_eq!(known("src/a/x/b.rs", "use super::T;\nuse crate::a::y::T;\n"), 1);
        assert_eq!(known("src/a/copies/b.rs", "use crate::a::x::T;\nuse crate::a::ground::T;\n"), 1);
        assert_eq!(known("src/a/ground/b.rs", "use crate::a::copies::T;\n"), 1);
        assert_eq!(known("src/a/machines.rs", "use super::x::T;\nuse super::y::T;\n"), 0);
    }

    #[test]
    fn methods_in_two_files_and_too_many_are_found() {
        let of = |name: &str, count: usize| format!("impl {name} {{\n{}}}\n", "    fn f() {}\n".repeat(count));
        let files = |t: usize, u: usize| {
            [Source::new("src/a/b.rs", &(of("T", 1) + &of("U", u))), Source::new("src/a/c.rs", &of("T", t))]
        };
        let found = |t, u, spread: &[_]| methods_apart(&files(t, u), "src/a/", spread).len();
        assert_eq!(found(0, METHODS_MAX, &[]), 0);
        assert_eq!(found(1, METHODS_MAX, &[]), 1, "in two files");
        assert_eq!(found(0, METHODS_MAX + 1, &[]), 1, "too many");
        assert_eq!(found(1, 1, &[("T", 2, 2)]), 0, "it is on the list");
        assert_eq!(found(2, 1, &[("T", 2, 2)]), 1, "it grows");
        assert_eq!(found(1, 1, &[("T", 2, 3)]), 1, "the list has not followed");
        assert_eq!(found(1, 1, &[("T", 2, 2), ("V", 2, 2)]), 1, "there is no V");
    }
}
