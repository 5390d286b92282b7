//! Reads the module tree of a crate, and resolves the paths in its production code.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::tokens::{Token, production_tokens};

/// Returns the content of a source file, or `None` if it does not exist.
pub(crate) type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The modules of a crate by path, such as `crate::store::apply`.
#[derive(Default)]
pub(crate) struct Crate {
    pub(crate) modules: BTreeMap<String, Module>,
}

#[derive(Default)]
pub(crate) struct Module {
    pub(crate) file: PathBuf,
    pub(crate) references: Vec<Reference>,
    /// The items that the module defines or imports, by name.
    names: BTreeMap<String, Binding>,
    globs: Vec<Binding>,
}

/// A path or a single name in the code.
pub(crate) struct Reference {
    /// The item that contains the path, or the type of the `impl` block. Empty for imports.
    pub(crate) item: String,
    pub(crate) path: Vec<String>,
    is_import: bool,
}

struct Binding {
    /// The imported path. Empty for an item that the module defines.
    path: Vec<String>,
    is_public: bool,
}

/// A module, and a name that it defines or imports. The name is empty for the module itself.
pub(crate) struct Place {
    pub(crate) module: String,
    pub(crate) name: String,
}

const ITEM_KEYWORDS: [&str; 11] =
    ["const", "enum", "fn", "impl", "macro_rules", "mod", "static", "struct", "trait", "type", "use"];

/// Returns whether `module` is `ancestor` or one of its descendants.
pub(crate) fn is_within(module: &str, ancestor: &str) -> bool {
    module.strip_prefix(ancestor).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

impl Crate {
    /// Reads the crate whose root is the file `root`, following its `mod` declarations.
    pub(crate) fn read(root: &Path, read: ReadFile<'_>) -> Self {
        let source = read(root).unwrap_or_else(|| panic!("failed to read {}", root.display()));
        let mut this = Self::default();
        this.add("crate", root, &root.with_file_name(""), &production_tokens(&source), read);
        this
    }

    /// Adds a module and its descendants, whose files are in `directory`.
    fn add(&mut self, path: &str, file: &Path, directory: &Path, mut tokens: &[Token], read: ReadFile<'_>) {
        let mut module = Module { file: file.to_owned(), ..Module::default() };
        while !tokens.is_empty() {
            let item;
            (item, tokens) = tokens.split_at(item_length(tokens));
            let is_public = item.iter().any(|token| token.word() == Some("pub"));
            let (keyword, rest) = split_at_keyword(item).unwrap_or(("", item));
            let name = if keyword == "impl" { self_type(rest) } else { rest.iter().find_map(Token::word) };
            let name = name.unwrap_or_default();
            match (keyword, rest) {
                ("use", _) => module.add_imports("", Vec::new(), rest, is_public),
                ("mod", [_, Token::Group('{', body)]) => {
                    self.add(&format!("{path}::{name}"), file, &directory.join(name), body, read);
                }
                ("mod", _) => {
                    let directory = directory.join(name);
                    let candidates = match path_attribute(item) {
                        Some(relative) => vec![file.with_file_name(relative)],
                        None => vec![directory.with_extension("rs"), directory.join("mod.rs")],
                    };
                    let (source, file) = (candidates.iter().find_map(|file| Some((read(file)?, file))))
                        .unwrap_or_else(|| panic!("failed to read any of {candidates:?}"));
                    let directory =
                        if file.ends_with("mod.rs") { file.with_file_name("") } else { directory };
                    self.add(&format!("{path}::{name}"), file, &directory, &production_tokens(&source), read);
                }
                ("impl", _) => module.add_references(name, item),
                ("", _) => {
                    // A macro call usually defines the first type that it names.
                    let name = defined_by_macro(item).unwrap_or_default();
                    module
                        .names
                        .entry(name.to_owned())
                        .or_insert(Binding { path: Vec::new(), is_public: true });
                    module.add_references(name, item);
                }
                _ => {
                    module.names.insert(name.to_owned(), Binding { path: Vec::new(), is_public });
                    module.add_references(name, item);
                    if attributes(item).any(|attribute| attribute == [Token::Word("macro_export".into())]) {
                        let path = path.split("::").chain([name]).map(str::to_owned).collect();
                        let root = self.modules.entry("crate".to_owned()).or_default();
                        root.names.insert(name.to_owned(), Binding { path, is_public: true });
                    }
                }
            }
        }
        // Exported macros of the descendants are already in the root's entry.
        for (name, binding) in self.modules.remove(path).unwrap_or_default().names {
            module.names.entry(name).or_insert(binding);
        }
        self.modules.insert(path.to_owned(), module);
    }

    /// Returns the places that a reference in module `from` leads through: first the one that it
    /// names, then the target of each re-export. Returns nothing for other crates and variables.
    pub(crate) fn resolve(&self, from: &str, reference: &Reference) -> Vec<Place> {
        let places = self.resolve_path(from, &reference.path, &mut Vec::new());
        // Outside an import, a single word with the name of a module is a variable.
        let is_variable = !reference.is_import && reference.path.len() == 1;
        if is_variable && places.last().is_some_and(|place| place.name.is_empty()) {
            Vec::new()
        } else {
            places
        }
    }

    fn resolve_path(&self, from: &str, path: &[String], open: &mut Vec<(String, String)>) -> Vec<Place> {
        let mut module = from.to_owned();
        for (index, segment) in path.iter().enumerate() {
            match segment.as_str() {
                "self" => {}
                "crate" => module = segment.clone(),
                "super" => module.truncate(module.rfind("::").unwrap_or(module.len())),
                name => {
                    let is_last = index + 1 == path.len();
                    let places = self.find(&module, name, from, is_last, open);
                    match places.last() {
                        Some(place) if place.name.is_empty() && !is_last => module = place.module.clone(),
                        None if index > 0 => return vec![Place { module, name: name.to_owned() }],
                        _ => return places,
                    }
                }
            }
        }
        vec![Place { module, name: String::new() }]
    }

    /// Looks up `name` in the module `path`, as the module `viewer` sees it. `open` holds the
    /// lookups in progress, because imports can refer to each other.
    fn find(
        &self,
        path: &str,
        name: &str,
        viewer: &str,
        is_last: bool,
        open: &mut Vec<(String, String)>,
    ) -> Vec<Place> {
        let (module, child) = (&self.modules[path], format!("{path}::{name}"));
        let is_visible = |binding: &&Binding| binding.is_public || is_within(viewer, path);
        let binding = module.names.get(name).filter(is_visible);
        // A function can have the name of a module, but only ends a path.
        if self.modules.contains_key(&child) && !(is_last && binding.is_some()) {
            return vec![Place { module: child, name: String::new() }];
        }
        let key = (path.to_owned(), name.to_owned());
        if open.contains(&key) {
            return Vec::new();
        }
        open.push(key);
        let targets = match binding {
            Some(binding) if binding.path.is_empty() => Some(Vec::new()),
            Some(binding) => Some(self.resolve_path(path, &binding.path, open)),
            None => module.globs.iter().filter(is_visible).find_map(|glob| {
                let source = self.resolve_path(path, &glob.path, open).pop().filter(|p| p.name.is_empty())?;
                Some(self.find(&source.module, name, path, is_last, open)).filter(|found| !found.is_empty())
            }),
        };
        open.pop();
        let here = Place { module: path.to_owned(), name: name.to_owned() };
        targets.map_or_else(Vec::new, |targets| [here].into_iter().chain(targets).collect())
    }
}

impl Module {
    /// Records the `use` trees in `tokens`, which continue `prefix`.
    fn add_imports(&mut self, item: &str, prefix: Vec<String>, tokens: &[Token], is_public: bool) {
        for tree in tokens.split(|token| matches!(token, Token::Punctuation(',' | ';'))) {
            let words = tree.iter().filter_map(Token::word).take_while(|word| *word != "as");
            let mut path = prefix.clone();
            path.extend(words.filter(|word| *word != "self").map(str::to_owned));
            let binding = Binding { path: path.clone(), is_public };
            match tree.last() {
                Some(Token::Group(_, trees)) => {
                    self.add_imports(item, path, trees, is_public);
                    continue;
                }
                Some(Token::Word(last)) => {
                    let name = path.last().filter(|_| last == "self").unwrap_or(last);
                    self.names.entry(name.clone()).or_insert(binding);
                }
                Some(_) => self.globs.push(binding),
                None => continue,
            }
            self.references.push(Reference { item: item.to_owned(), path, is_import: true });
        }
    }

    /// Records the paths in `tokens`, which are part of `item`.
    fn add_references(&mut self, item: &str, mut tokens: &[Token]) {
        loop {
            tokens = match tokens {
                [] => return,
                [Token::Word(word), Token::Group('(', _), rest @ ..] if word == "pub" => rest,
                [Token::Word(word), rest @ ..] if word == "use" => {
                    let length = rest.iter().position(|token| *token == Token::Punctuation(';'));
                    // `use<..>` in a return type is not an import.
                    let length = length.filter(|_| rest[0].word().is_some()).unwrap_or(0);
                    self.add_imports(item, Vec::new(), &rest[..length], false);
                    &rest[length..]
                }
                [Token::Punctuation('.'), Token::Punctuation('.'), rest @ ..] => rest,
                // These words name methods, fields, parameters and associated items.
                [Token::Punctuation('.') | Token::Separator, Token::Word(_), rest @ ..]
                | [Token::Word(_), Token::Punctuation(':'), rest @ ..] => rest,
                [Token::Word(word), Token::Word(_), rest @ ..] if word == "fn" => rest,
                [Token::Word(first), rest @ ..] => {
                    let (mut path, mut rest) = (vec![first.clone()], rest);
                    while let [Token::Separator, Token::Word(segment), after @ ..] = rest {
                        path.push(segment.clone());
                        rest = after;
                    }
                    self.references.push(Reference { item: item.to_owned(), path, is_import: false });
                    rest
                }
                [Token::Group(_, inner), rest @ ..] => {
                    self.add_references(item, inner);
                    rest
                }
                [_, rest @ ..] => rest,
            };
        }
    }
}

/// Returns the number of tokens in the first item, including its attributes.
fn item_length(tokens: &[Token]) -> usize {
    let until =
        |is_end: fn(&Token) -> bool| tokens.iter().position(is_end).map_or(tokens.len(), |end| end + 1);
    let length = until(|token| matches!(token, Token::Punctuation(';') | Token::Group('{', _)));
    match split_at_keyword(&tokens[..length]) {
        Some(("const" | "static" | "use", _)) => until(|token| *token == Token::Punctuation(';')),
        _ => length,
    }
}

/// Returns the keyword that gives the kind of an item, and the tokens after it.
fn split_at_keyword(item: &[Token]) -> Option<(&str, &[Token])> {
    item.iter().enumerate().find_map(|(index, token)| {
        let (word, rest) = (token.word()?, &item[index + 1..]);
        let is_modifier = matches!(rest.first().and_then(Token::word), Some("fn" | "unsafe"));
        (ITEM_KEYWORDS.contains(&word) && !is_modifier).then_some((word, rest))
    })
}

/// Returns the name of the type in the header of an `impl` block.
fn self_type(header: &[Token]) -> Option<&str> {
    let mut depth = 0;
    let outside_generics = header.iter().filter(|token| {
        depth +=
            i32::from(**token == Token::Punctuation('<')) - i32::from(**token == Token::Punctuation('>'));
        depth <= 0
    });
    outside_generics.filter_map(Token::word).take_while(|word| *word != "where").last()
}

fn defined_by_macro(call: &[Token]) -> Option<&str> {
    let arguments = call.windows(2).rev().find_map(|pair| match pair {
        [Token::Punctuation('!'), Token::Group(_, arguments)] => Some(arguments),
        _ => None,
    })?;
    arguments.iter().filter_map(Token::word).find(|word| word.starts_with(char::is_uppercase))
}

fn attributes(item: &[Token]) -> impl Iterator<Item = &[Token]> {
    item.windows(2).filter_map(|pair| match pair {
        [Token::Punctuation('#'), Token::Group('[', attribute)] => Some(&attribute[..]),
        _ => None,
    })
}

fn path_attribute(item: &[Token]) -> Option<&str> {
    attributes(item).find_map(|attribute| match attribute {
        [Token::Word(name), _, Token::Text(path)] if name == "path" => Some(path.as_str()),
        _ => None,
    })
}
