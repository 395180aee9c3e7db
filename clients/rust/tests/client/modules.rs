//! The crate's modules have no import cycles, so each can be read after those that it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

type Graph = BTreeMap<String, BTreeSet<String>>;

/// The file without its comments and its unit tests.
fn code_of(path: &Path) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let code = text.split("#[cfg(test)]").next().unwrap();
    code.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

fn first_word(text: &str) -> String {
    text.trim_start().chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect()
}

/// The first segment of each path that follows `prefix`, also within braces.
fn names_after(code: &str, prefix: &str) -> Vec<String> {
    let mut names = Vec::new();
    for rest in code.split(prefix).skip(1) {
        names.push(first_word(rest));
        let mut depth = 0;
        for (index, letter) in rest.char_indices() {
            depth += i32::from(letter == '{') - i32::from(letter == '}');
            match (depth, letter) {
                (0, _) => break,
                (1, '{' | ',') => names.push(first_word(&rest[index + 1..])),
                _ => {}
            }
        }
    }
    names.retain(|name| !name.is_empty());
    names
}

/// The code of each module in `directory`, with that of its submodules.
fn modules_in(directory: &Path) -> BTreeMap<String, String> {
    let module = |entry: std::io::Result<std::fs::DirEntry>| {
        let path = entry.unwrap().path();
        let code = if path.is_dir() { modules_in(&path).into_values().collect() } else { code_of(&path) };
        (path.file_stem().unwrap().to_str().unwrap().to_owned(), code)
    };
    std::fs::read_dir(directory).unwrap().map(module).collect()
}

/// What the modules in `directory` import by `prefix`. A name that the `parent` module re-exports counts for
/// the module that defines it, and any other for the parent, which in turn uses all its children.
fn imports(directory: &Path, parent: &str, prefix: &str) -> Graph {
    let modules = modules_in(directory);
    let owner = |name: String| {
        let exports =
            |module: &&String| names_after(&modules[parent], &format!("use {module}::")).contains(&name);
        let owner = modules.keys().find(|module| **module == name).or_else(|| modules.keys().find(exports));
        owner.cloned().or_else(|| (parent == "mod").then(|| parent.to_owned()))
    };
    let uses = |(module, code): (&String, &String)| {
        let mut used: BTreeSet<_> = match module == parent {
            true => modules.keys().cloned().collect(),
            false => names_after(code, prefix).into_iter().filter_map(owner).collect(),
        };
        used.remove(module);
        (module.clone(), used)
    };
    modules.iter().map(uses).collect()
}

/// What is left after repeatedly removing the modules that use none of the others.
fn cycles(mut graph: Graph) -> Graph {
    while let Some(leaf) = graph.iter().find(|(_, used)| used.is_empty()).map(|(leaf, _)| leaf.clone()) {
        graph.remove(&leaf);
        for used in graph.values_mut() {
            used.remove(&leaf);
        }
    }
    graph
}

#[test]
fn modules_have_no_import_cycles() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut graph = imports(&source, "lib", "crate::");
    assert_eq!(cycles(graph.clone()), Graph::new());
    for directory in std::fs::read_dir(&source).unwrap().map(|entry| entry.unwrap().path()) {
        if directory.is_dir() {
            assert_eq!(cycles(imports(&directory, "mod", "super::")), Graph::new(), "{directory:?}");
        }
    }
    // `work` uses `Client`, which `lib.rs` re-exports.
    graph.get_mut("client").unwrap().insert("work".to_owned());
    assert!(!cycles(graph).is_empty(), "the check cannot find a cycle");
}
