//! Builds graphs of the imports inside a crate, and finds their cycles.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::modules::{Crate, Place, is_within};

/// Suffix of the nodes that stand for an item of the crate root instead of a module.
const ROOT_ITEM: &str = " in the crate root";

/// The imported names, by the file that imports them.
pub(crate) type Names = BTreeMap<String, BTreeSet<String>>;

/// The edges of an import graph: the names, by importer and then by imported module.
#[derive(Default)]
pub(crate) struct Imports(BTreeMap<String, BTreeMap<String, Names>>);

impl Imports {
    /// Returns the imports between the children of the module `parent`, each with its descendants.
    /// A re-export counts as an import of its target.
    ///
    /// Each item of the crate root is a node too, so that it cannot hide a cycle. The items of
    /// other parents are not, because a module and its children form one unit.
    pub(crate) fn between_children(source: &Crate, parent: &str) -> Self {
        let prefix = format!("{parent}::");
        let child =
            |module: &str| Some(format!("{prefix}{}", module.strip_prefix(&prefix)?.split("::").next()?));
        let root_item = |module: &str, name: &str| {
            (module == "crate" && parent == "crate" && !name.is_empty()).then(|| format!("{name}{ROOT_ITEM}"))
        };
        Self::collect(source, parent, |module, item, places| {
            let (last, from) = (places.last()?, child(module).or_else(|| root_item(module, item))?);
            let mut children = places.iter().filter(|p| p.module != module).filter_map(|p| child(&p.module));
            Some((from, children.next().or_else(|| root_item(&last.module, &last.name))?))
        })
    }

    /// Returns the imports between all files under the module `scope`. A re-export is an import of
    /// the file that contains it, so a module's children cannot use it if it re-exports them.
    pub(crate) fn between_files(source: &Crate, scope: &str) -> Self {
        // An inline module counts as the outermost module of its file.
        let file_module = |module: &str| {
            let file = &source.modules[module].file;
            source.modules.iter().find(|(_, other)| other.file == *file).map(|(path, _)| path.clone())
        };
        Self::collect(source, scope, |module, _, places| {
            let target = places.first().filter(|place| place.module != module)?;
            Some((file_module(module)?, file_module(&target.module)?))
        })
    }

    /// Calls `edge` with the module, the item and the places of each reference under `scope`.
    fn collect(
        source: &Crate,
        scope: &str,
        edge: impl Fn(&str, &str, &[Place]) -> Option<(String, String)>,
    ) -> Self {
        let mut imports = Self::default();
        for (path, module) in source.modules.iter().filter(|(path, _)| is_within(path, scope)) {
            for reference in &module.references {
                let places = source.resolve(path, reference);
                let Some((from, to)) = edge(path, &reference.item, &places).filter(|(a, b)| a != b) else {
                    continue;
                };
                let files = imports.0.entry(from).or_default().entry(to).or_default();
                let names = files.entry(module.file.display().to_string()).or_default();
                let name = places.last().map(|place| &place.name).filter(|name| !name.is_empty());
                names.extend(name.or_else(|| reference.path.last()).cloned());
            }
        }
        imports
    }

    /// Returns the edges that are part of a cycle. The root's items are in one file, so they can
    /// refer to each other freely.
    pub(crate) fn cyclic_edges(&self) -> Vec<(&str, &str, &Names)> {
        let edges = self.0.iter().flat_map(|(from, edges)| edges.iter().map(move |edge| (from, edge)));
        let edges = edges.map(|(from, (to, names))| (from.as_str(), to.as_str(), names));
        let edges = edges.filter(|(from, to, _)| !(from.ends_with(ROOT_ITEM) && to.ends_with(ROOT_ITEM)));
        edges.filter(|(from, to, _)| self.shortest_path(to, from).is_some()).collect()
    }

    /// Describes the shortest cycle, with one line for each import. Among cycles of the same
    /// length, selects the one with the import of the fewest names, which is the likeliest mistake.
    pub(crate) fn shortest_cycle(&self) -> Option<String> {
        let cycles = self.cyclic_edges().into_iter().filter_map(|(from, to, names)| {
            let path = [vec![from], self.shortest_path(to, from)?].concat();
            Some((path.len(), names.values().map(BTreeSet::len).sum::<usize>(), path))
        });
        let (_, _, path) = cycles.min()?;
        let lines = path.windows(2).map(|pair| describe(pair[0], pair[1], &self.0[pair[0]][pair[1]]));
        Some(lines.collect::<Vec<_>>().join("\n"))
    }

    /// Returns the nodes from `from` to `to`, including both.
    fn shortest_path<'a>(&'a self, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
        let (mut seen, mut open) = (BTreeSet::from([from]), VecDeque::from([vec![from]]));
        while let Some(path) = open.pop_front() {
            let last = path[path.len() - 1];
            if last == to {
                return Some(path);
            }
            let next = self.0.get(last).into_iter().flat_map(BTreeMap::keys).map(String::as_str);
            open.extend(next.filter(|node| seen.insert(node)).map(|node| [&path[..], &[node]].concat()));
        }
        None
    }
}

/// Formats an edge as `from -> to: file (names), ...`, with at most four files and four names each.
pub(crate) fn describe(from: &str, to: &str, names: &Names) -> String {
    fn abbreviate(items: impl ExactSizeIterator<Item = String>) -> String {
        let more = (items.len() > 4).then(|| format!("{} more", items.len() - 4));
        items.take(4).chain(more).collect::<Vec<_>>().join(", ")
    }
    let files = names.iter().map(|(file, names)| format!("{file} ({})", abbreviate(names.iter().cloned())));
    format!("{from} -> {to}: {}", abbreviate(files))
}
