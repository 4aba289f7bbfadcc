//! Which module of a crate uses which. Re-exports are followed to the definition, and test code is left out.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use syn::visit::{self, Visit};

/// For each file's module (`crate::judge::funds`), the modules and outside paths (`std::fs`) that it uses.
pub type Graph = BTreeMap<String, BTreeSet<String>>;

/// The graph of the library whose `lib.rs` is in `src`.
pub fn graph(src: &Path) -> Graph {
    let mut modules = BTreeMap::new();
    let mut pending = vec![("crate".to_owned(), src.join("lib.rs"), src.to_owned())];
    while let Some((name, file, folder)) = pending.pop() {
        let text = fs::read_to_string(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        let mut module = Module::default();
        module.visit_file(&syn::parse_file(&text).unwrap_or_else(|e| panic!("{}: {e}", file.display())));
        for child in &module.children {
            pending.push((
                format!("{name}::{child}"),
                folder.join(format!("{child}.rs")),
                folder.join(child),
            ));
        }
        modules.insert(name, module);
    }
    let edges = |(name, module): (&String, &Module)| {
        let used = module.paths.iter().map(|path| resolve(&modules, name, path));
        (name.clone(), used.filter(|used| used != name).collect())
    };
    modules.iter().map(edges).collect()
}

/// The groups of modules that all reach each other.
pub fn cycles(graph: &Graph) -> BTreeSet<Vec<&str>> {
    let reach: BTreeMap<_, _> = graph.keys().map(|name| (name.as_str(), reachable(graph, name))).collect();
    let groups = reach.iter().map(|(name, reached)| {
        let leads_back = |other: &&str| reach.get(other).is_some_and(|back| back.contains(name));
        reached.iter().copied().filter(leads_back).collect::<Vec<_>>()
    });
    groups.filter(|group| !group.is_empty()).collect()
}

fn reachable<'a>(graph: &'a Graph, from: &'a str) -> BTreeSet<&'a str> {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![from]);
    while let Some(name) = pending.pop() {
        pending.extend(graph.get(name).into_iter().flatten().map(String::as_str).filter(|n| seen.insert(*n)));
    }
    seen
}

/// The module that defines what `path` names in module `from`, or the path itself if it leaves the crate.
fn resolve(modules: &BTreeMap<String, Module>, from: &str, path: &[String]) -> String {
    let mut at = from.to_owned();
    for (index, segment) in path.iter().enumerate() {
        let module = &modules[&at];
        match segment.as_str() {
            "crate" => at = "crate".to_owned(),
            "super" => at.truncate(at.rfind("::").unwrap_or(at.len())),
            "self" => {}
            // A lone name is a variable or a function, even if a child module has the same name.
            _ if module.children.contains(segment) && path.len() > 1 => at = format!("{at}::{segment}"),
            _ => {
                return match module.imports.get(segment).filter(|import| import[0] != *segment) {
                    Some(import) => resolve(modules, &at, &[import, &path[index + 1..]].concat()),
                    None if index == 0 => path.join("::"),
                    None => at,
                };
            }
        }
    }
    // The path names a module, not an item in it: only the items that are used through it count.
    from.to_owned()
}

#[derive(Default)]
struct Module {
    children: Vec<String>,
    /// The path behind each name that a `use` brings in.
    imports: BTreeMap<String, Vec<String>>,
    /// Paths in code and in private `use` items. A re-export alone is no use.
    paths: Vec<Vec<String>>,
    /// How many inline modules the visitor is in.
    depth: usize,
}

impl Module {
    /// `path` as the file's own module would write it.
    fn outermost(&self, path: &[String]) -> Vec<String> {
        let up = path.iter().take(self.depth).take_while(|segment| *segment == "super").count();
        path[up..].to_vec()
    }

    fn import(&mut self, mut path: Vec<String>, tree: &syn::UseTree, private: bool) {
        let (last, alias) = match tree {
            syn::UseTree::Path(tree) => {
                path.push(tree.ident.to_string());
                return self.import(path, &tree.tree, private);
            }
            syn::UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.import(path.clone(), tree, private));
            }
            syn::UseTree::Name(tree) => (tree.ident.to_string(), None),
            syn::UseTree::Rename(tree) => (tree.ident.to_string(), Some(tree.rename.to_string())),
            syn::UseTree::Glob(_) => ("*".to_owned(), None),
        };
        path.extend((last != "self").then_some(last));
        let path = self.outermost(&path);
        let name = alias.unwrap_or_else(|| path.last().expect("a path has a segment").clone());
        if name != "*" {
            self.imports.entry(name).or_insert_with(|| path.clone());
        }
        self.paths.extend(private.then_some(path));
    }
}

/// Whether an item is compiled for tests or fuzzing only.
fn test_only(attributes: &[syn::Attribute]) -> bool {
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    let mut conditions = lists.filter(|list| list.path.is_ident("cfg"));
    conditions.any(|list| is_for_tests(&list.tokens.to_string().replace(' ', "")))
}

/// The same for the condition of a `cfg`, without spaces.
pub fn is_for_tests(condition: &str) -> bool {
    condition == "test" || condition.starts_with("all(test") || condition == "any(test,fuzzing)"
}

impl Visit<'_> for Module {
    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if test_only(&item.attrs) {
            return;
        }
        self.children.extend(item.content.is_none().then(|| item.ident.to_string()));
        self.depth += 1;
        visit::visit_item_mod(self, item);
        self.depth -= 1;
    }

    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        if !test_only(&item.attrs) {
            self.import(Vec::new(), &item.tree, matches!(item.vis, syn::Visibility::Inherited));
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let segments: Vec<String> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        self.paths.push(self.outermost(&segments));
        visit::visit_path(self, path);
    }
}

#[test]
fn a_cycle_is_found_through_a_re_export_and_not_through_tests() {
    let src = tempfile::tempdir().expect("a folder");
    let files = [
        ("lib.rs", "mod a; mod b; mod c; pub use a::A;"),
        ("a.rs", "use crate::{b, c::C}; pub struct A(b::B, C);"),
        ("b.rs", "pub struct B(Box<super::A>);"),
        ("c.rs", "use std::fs; pub struct C(fs::File); #[cfg(test)] mod tests { use crate::A; }"),
    ];
    for (name, text) in files {
        fs::write(src.path().join(name), text).expect("a file");
    }
    let graph = graph(src.path());
    assert_eq!(cycles(&graph), [vec!["crate::a", "crate::b"]].into());
    assert!(graph["crate::c"].contains("std::fs::File"), "{graph:?}");
}
