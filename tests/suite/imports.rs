//! Checks that no crate of the server has files that import each other in a cycle.
//!
//! A file imports another if it has a path that leads there, in a `use`, in code or in a macro. A path to a
//! re-export leads to the file that re-exports. `mod x;` is not an import, and `#[cfg(test)]` items are
//! skipped. A method call has no path, so the check does not see which file implements the method.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

use proc_macro2::{TokenStream, TokenTree};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree};

#[test]
fn no_crate_of_the_server_has_an_import_cycle() {
    // Cargo runs this test in the root of the repository.
    let crates = fs::read_dir("crates").unwrap().map(|entry| entry.unwrap().path());
    let mut roots: Vec<_> = crates.filter(|path| path.is_dir()).map(|path| path.join("src")).collect();
    roots.push("src".into());
    let reports: Vec<_> = roots.iter().filter_map(|root| report_cycles(root)).collect();
    assert!(
        reports.is_empty(),
        "{}\nMove what these files share into a file that imports none of them.",
        reports.join("\n")
    );
}

/// Describes the cycles of the crate whose `lib.rs` is in `root`, if it has any.
fn report_cycles(root: &Path) -> Option<String> {
    let imports = Imports::read(root);
    assert!(!imports.0.is_empty(), "no imports were found in {}", root.display());
    let cycle = imports.shortest_cycle()?.join(" -> ");
    Some(format!("import cycle in {}: {cycle}{}", root.display(), imports.describe_components()))
}

#[test]
fn every_form_of_import_closes_a_cycle() {
    for (source, cycle) in [
        ("use crate::a::A;", "a.rs b/c.rs"),
        ("use super::super::{a::{self as first}};", "a.rs b/c.rs"),
        ("fn f() { use crate::a::*; }", "a.rs b/c.rs"),
        ("fn f(_: crate::a::A) {}", "a.rs b/c.rs"),
        ("fn f() { assert!(matches!(x, crate::a::A)); }", "a.rs b/c.rs"),
        ("mod inline { use super::super::super::a::A; }", "a.rs b/c.rs"),
        ("cfg_select! { unix => { mod m { use crate::{a::A}; } } }", "a.rs b/c.rs"),
        ("use super::B;", "b/c.rs b/mod.rs"),
        ("use crate::A;", "a.rs b/c.rs lib.rs"),
    ] {
        assert_eq!(cycle_with(source).as_deref(), Some(cycle), "{source}");
    }
}

#[test]
fn tests_comments_and_visibilities_are_not_imports() {
    for source in [
        "#[cfg(test)] mod tests { use crate::a::A; }",
        "#[cfg(test)] use crate::a::A;",
        "/// See [`crate::a::A`].\npub(in crate::b) fn f(a: u8) -> u8 { a }",
    ] {
        assert_eq!(cycle_with(source), None, "{source}");
    }
}

/// The files of the shortest cycle in a small crate whose other files all import `b/c.rs`, which is `source`.
fn cycle_with(source: &str) -> Option<String> {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("b")).unwrap();
    for (file, text) in [
        ("lib.rs", "mod a; mod b; pub use a::A;"),
        ("a.rs", "use crate::b as second; struct A(second::c::C);"),
        ("b/mod.rs", "mod c; struct B(c::C);"),
        ("b/c.rs", source),
    ] {
        fs::write(directory.path().join(file), text).unwrap();
    }
    let imports = Imports::read(directory.path());
    let mut files = imports.shortest_cycle()?;
    files.sort_unstable();
    files.dedup();
    Some(files.join(" "))
}

/// For each file, the files that it imports, and the names that it takes from each.
struct Imports(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl Imports {
    fn read(root: &Path) -> Self {
        let mut reader = Reader { root, current: Vec::new(), modules: BTreeMap::new() };
        reader.read_file("lib.rs".to_owned());
        let mut imports = Self(BTreeMap::new());
        for (name, module) in &reader.modules {
            for path in &module.paths {
                if let Some((target, item)) = reader.resolve(name, path)
                    && target.file != module.file
                {
                    let targets = imports.0.entry(module.file.clone()).or_default();
                    targets.entry(target.file.clone()).or_default().insert(item);
                }
            }
        }
        imports
    }

    /// A shortest route from `start` to each file that it imports, directly or not. Both ends are included.
    fn routes_from<'a>(&'a self, start: &'a str) -> BTreeMap<&'a str, Vec<&'a str>> {
        let mut routes = BTreeMap::new();
        let mut pending = VecDeque::from([(start, vec![start])]);
        while let Some((file, route)) = pending.pop_front() {
            for target in self.0.get(file).into_iter().flat_map(BTreeMap::keys).map(String::as_str) {
                routes.entry(target).or_insert_with(|| {
                    let route = [&route[..], &[target]].concat();
                    pending.push_back((target, route.clone()));
                    route
                });
            }
        }
        routes
    }

    fn shortest_cycle(&self) -> Option<Vec<&str>> {
        self.0.keys().filter_map(|file| self.routes_from(file).remove(file.as_str())).min_by_key(Vec::len)
    }

    /// Lists each strongly connected component with the imports inside it.
    fn describe_components(&self) -> String {
        let component_of = |file| -> BTreeSet<&str> {
            let reached = self.routes_from(file).into_keys();
            reached.filter(|other| self.routes_from(other).contains_key(file)).collect()
        };
        let components: BTreeSet<_> = self.0.keys().map(String::as_str).map(component_of).collect();
        let mut text = String::new();
        for component in components.iter().filter(|component| !component.is_empty()) {
            text += &format!("\n{} files import each other:\n", component.len());
            for &file in component {
                for (target, names) in &self.0[file] {
                    if component.contains(target.as_str()) {
                        let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
                        text += &format!("  {file} -> {target}: {names}\n");
                    }
                }
            }
        }
        text
    }
}

/// The segments of a path. The name of a module is its path from the crate's root, without `crate`.
type Segments = Vec<String>;

#[derive(Default)]
struct Module {
    file: String,
    /// The paths in the module, as they are written.
    paths: Vec<Segments>,
    /// The path behind each name that a `use` brings into scope.
    aliases: BTreeMap<String, Segments>,
}

/// Collects the modules of a crate by following its `mod` declarations.
struct Reader<'a> {
    root: &'a Path,
    current: Segments,
    modules: BTreeMap<Segments, Module>,
}

impl Reader<'_> {
    /// Follows `path`, which is written in module `from`, to its innermost module and the name that it takes
    /// from there. Returns `None` for a path that starts outside the crate, or at an item of `from`.
    fn resolve(&self, from: &Segments, path: &[String]) -> Option<(&Module, String)> {
        let child = |parent: &Segments, name: &String| {
            let child = [&parent[..], std::slice::from_ref(name)].concat();
            self.modules.contains_key(&child).then_some(child)
        };
        let (first, rest) = path.split_first()?;
        let mut module = if let Some(child) = child(from, first) {
            child
        } else {
            match first.as_str() {
                "crate" => Vec::new(),
                "self" => from.clone(),
                "super" => from.split_last()?.1.to_vec(),
                _ => {
                    // In `use name::name`, the first segment is another crate.
                    let alias = self.modules[from].aliases.get(first).filter(|alias| alias[0] != *first)?;
                    return self.resolve(from, &[alias, rest].concat());
                }
            }
        };
        for segment in rest {
            if segment == "super" {
                module.pop();
            } else if let Some(child) = child(&module, segment) {
                module = child;
            } else {
                return Some((&self.modules[&module], segment.clone()));
            }
        }
        Some((&self.modules[&module], "self".to_owned()))
    }

    fn module(&mut self) -> &mut Module {
        self.modules.entry(self.current.clone()).or_default()
    }

    fn read_file(&mut self, file: String) {
        let text =
            fs::read_to_string(self.root.join(&file)).unwrap_or_else(|error| panic!("{file}: {error}"));
        let syntax = syn::parse_file(&text).unwrap_or_else(|error| panic!("{file}: {error}"));
        self.module().file = file;
        self.visit_file(&syntax);
    }

    fn read_use(&mut self, mut path: Segments, tree: &UseTree) {
        let (name, alias) = match tree {
            UseTree::Path(tree) => {
                path.push(tree.ident.to_string());
                return self.read_use(path, &tree.tree);
            }
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.read_use(path.clone(), tree));
            }
            UseTree::Glob(_) => ("*".to_owned(), None),
            UseTree::Name(tree) => (tree.ident.to_string(), None),
            UseTree::Rename(tree) => (tree.ident.to_string(), Some(tree.rename.to_string())),
        };
        if name != "self" {
            path.push(name);
        }
        let alias = alias.unwrap_or_else(|| path.last().unwrap().clone());
        self.module().aliases.insert(alias, path.clone());
        self.module().paths.push(path);
    }

    fn add_path(&mut self, path: Segments) {
        // A single name is a variable or an item in scope, even if a module has the same name.
        if path.len() > 1 {
            self.module().paths.push(path);
        }
    }

    /// Finds the paths in the tokens of a macro, which `syn` leaves unparsed.
    fn read_tokens(&mut self, tokens: TokenStream) {
        let mut path = Vec::new();
        let mut colons = 0;
        for token in tokens {
            if matches!(&token, TokenTree::Punct(punct) if punct.as_char() == ':') {
                colons += 1;
                continue;
            }
            if colons != 2 {
                self.add_path(std::mem::take(&mut path));
            }
            colons = 0;
            match token {
                TokenTree::Ident(name) => path.push(name.to_string()),
                TokenTree::Group(group) => self.read_tokens(group.stream()),
                TokenTree::Punct(_) | TokenTree::Literal(_) => {}
            }
        }
        self.add_path(path);
    }
}

/// The file that `#[path = "…"]` names.
fn path_attribute(attribute: &syn::Attribute) -> Option<String> {
    let pair = attribute.meta.require_name_value().ok().filter(|pair| pair.path.is_ident("path"))?;
    let syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(file), .. }) = &pair.value else { return None };
    Some(file.value())
}

impl Visit<'_> for Reader<'_> {
    fn visit_item(&mut self, item: &Item) {
        let attributes = match item {
            Item::Fn(item) => &item.attrs[..],
            Item::Impl(item) => &item.attrs,
            Item::Mod(item) => &item.attrs,
            Item::Use(item) => &item.attrs,
            _ => &[],
        };
        if !attributes.iter().any(is_cfg_test) {
            visit::visit_item(self, item);
        }
    }

    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        let parent_file = self.module().file.clone();
        self.current.push(item.ident.to_string());
        if item.content.is_some() {
            self.module().file = parent_file;
            visit::visit_item_mod(self, item);
        } else if let Some(path) = item.attrs.iter().find_map(path_attribute) {
            self.read_file(Path::new(&parent_file).with_file_name(path).display().to_string());
        } else {
            let stem = self.current.join("/");
            let file = format!("{stem}.rs");
            self.read_file(if self.root.join(&file).exists() { file } else { format!("{stem}/mod.rs") });
        }
        self.current.pop();
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.read_use(Vec::new(), &item.tree);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.add_path(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, invocation: &syn::Macro) {
        self.visit_path(&invocation.path);
        self.read_tokens(invocation.tokens.clone());
        if invocation.path.is_ident("cfg_select") {
            // Its arms can declare modules. Those of all platforms are checked.
            for token in invocation.tokens.clone() {
                if let TokenTree::Group(arm) = token
                    && let Ok(items) = syn::parse2::<syn::File>(arm.stream())
                {
                    self.visit_file(&items);
                }
            }
        }
    }

    fn visit_visibility(&mut self, _: &syn::Visibility) {}
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Ident>().is_ok_and(|name| name == "test")
}
