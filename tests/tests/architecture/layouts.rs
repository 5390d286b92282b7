//! A type that a release has serialized must keep its layout, apart from the fields that are marked
//! with a later version. See `docs/internals/formats.md`.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use cargo_metadata::Target;

use crate::files::repository;
use crate::marks::{self, CURRENT, Mark};
use crate::modules::Crate;
use crate::packages::metadata;
use crate::released::{released, released_paths};
use crate::tokens::{Token, production_tokens};

/// The code that defines formats. Like the following lists, it has prefixes of paths.
const INCLUDED: [&str; 4] = ["actors/", "bin/src/", "net/", "runtime-docker/"];

/// Types that only mirror the JSON of other programs.
const EXCLUDED: [&str; 6] = [
    "bin/src/doctor.rs",
    "bin/src/engine",
    "bin/src/restic/output.rs",
    "net/src/driver/protocol.rs",
    "runtime-docker/src/images/archive.rs",
    "runtime-docker/src/logs/",
];

/// Types that are only encoded as JSON, so they may gain fields with `#[serde(default)]`.
const JSON: [&str; 3] =
    ["net/src/driver/endpoints.rs", "runtime-docker/process/", "runtime-docker/src/volume_data/"];

/// The package in which every type alias is the body of a message.
const WIRE: &str = "shoal-wire";

#[derive(Clone)]
struct Source {
    package: String,
    tokens: Vec<Token>,
    is_json: bool,
    /// One line for each struct and each variant.
    layouts: Vec<String>,
}

impl Source {
    fn new(package: &str, text: &str, is_json: bool) -> Self {
        let tokens = production_tokens(text);
        Self { package: package.to_owned(), layouts: layouts(&tokens, is_json, u16::MAX), tokens, is_json }
    }

    /// Returns the source as `version` has it, without the fields of later versions.
    fn as_of(&self, version: u16) -> Self {
        Self { layouts: layouts(&self.tokens, self.is_json, version), ..self.clone() }
    }

    /// Returns whether a layout has `name` after the name of its type.
    fn mentions(&self, name: &str) -> bool {
        let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
        self.layouts.iter().any(|line| line.split(is_separator).skip(2).any(|word| word == name))
    }

    /// Returns a line for each type alias of this file that a layout in `all` may use.
    fn aliases(&self, all: &[Self]) -> Vec<String> {
        let mut lines = Vec::new();
        for item in self.tokens.split(|token| matches!(token, Token::Punctuation(';') | Token::Group('{', _)))
        {
            let Some(at) = item.iter().position(|token| token.word() == Some("type")) else { continue };
            let (before, rest) = item.split_at(at);
            let [_, Token::Word(name), Token::Punctuation('='), target @ ..] = rest else { continue };
            let is_used = match before {
                [.., Token::Word(_)] => self.package == WIRE || all.iter().any(|it| it.mentions(name)),
                [.., Token::Group('(', _)] => {
                    all.iter().any(|it| it.package == self.package && it.mentions(name))
                }
                _ => self.mentions(name),
            };
            if is_used {
                lines.push(format!("type {name} = {}", render(target)));
            }
        }
        lines
    }
}

/// Returns the production files of all packages that define formats.
fn sources() -> Vec<Source> {
    let metadata = metadata();
    let read = |file: &Path| fs::read_to_string(repository().join(file)).ok();
    let is_production = |it: &&Target| !(it.is_test() || it.is_bench() || it.is_example());
    let mut files = BTreeSet::<(String, PathBuf)>::new();
    for package in metadata.workspace_packages() {
        for target in package.targets.iter().filter(is_production) {
            let root = target.src_path.strip_prefix(&metadata.workspace_root).unwrap_or(&target.src_path);
            let modules = Crate::read(root.as_std_path(), &read).modules.into_values();
            files.extend(modules.map(|module| (package.name.to_string(), module.file)));
        }
    }
    let mut found = Vec::new();
    for (package, file) in files {
        let is_in =
            |prefixes: &[&str]| prefixes.iter().any(|prefix| file.to_string_lossy().starts_with(*prefix));
        if is_in(&INCLUDED) && !is_in(&EXCLUDED) {
            let text = read(&file).expect("failed to read a source file");
            found.push(Source::new(&package, &text, is_in(&JSON)));
        }
    }
    found
}

/// Returns the sorted lines of all layouts and aliases in `version`, each with its package.
fn describe(sources: &[Source], version: u16) -> String {
    let sources = &Vec::from_iter(sources.iter().map(|source| source.as_of(version)));
    let mut lines = Vec::<String>::new();
    for source in sources {
        let aliases = source.aliases(sources);
        lines
            .extend(source.layouts.iter().chain(&aliases).map(|line| format!("{} {line}\n", source.package)));
    }
    lines.sort();
    lines.concat()
}

/// Describes the types that derive `Serialize` or `Deserialize`, also inside functions and macros.
fn layouts(tokens: &[Token], is_json: bool, version: u16) -> Vec<String> {
    let (mut lines, mut is_serialized, mut attributes) = (Vec::new(), false, Vec::new());
    for (index, token) in tokens.iter().enumerate() {
        match token {
            Token::Group('[', attribute) => match &attribute[..] {
                [Token::Word(name), Token::Group(_, traits)] if name == "derive" => {
                    is_serialized |=
                        traits.iter().any(|it| matches!(it.word(), Some("Serialize" | "Deserialize")));
                }
                [Token::Word(name), ..] if name == "serde" => {
                    attributes.push(format!(" #[{}]", render(attribute)))
                }
                _ => {}
            },
            Token::Group(_, inner) => lines.extend(layouts(inner, is_json, version)),
            Token::Word(word) if word == "struct" || word == "enum" => {
                if is_serialized {
                    lines.extend(layout(&tokens[index..], &attributes.concat(), is_json, version));
                }
                is_serialized = false;
                attributes.clear();
            }
            _ => {}
        }
    }
    lines
}

/// Describes the type whose keyword starts `tokens`.
fn layout(tokens: &[Token], attributes: &str, is_json: bool, version: u16) -> Vec<String> {
    let end = tokens.iter().position(|token| matches!(token, Token::Group(..) | Token::Punctuation(';')));
    let (head, rest) = tokens.split_at(end.expect("a type should have a body or a semicolon"));
    let head = render(head);
    let Token::Group(open, body) = &rest[0] else { return vec![format!("{head}{attributes}")] };
    if head.starts_with("enum") {
        let variant = |tokens: &[Token]| match tokens {
            [name @ .., Token::Group(open @ ('(' | '{'), fields)] => {
                let fields = fields_in(fields, version).join(", ");
                format!("{}{}", render(name), enclose(*open, &fields))
            }
            _ => render(tokens),
        };
        split_list(body)
            .into_iter()
            .map(variant)
            .enumerate()
            .map(|(index, variant)| format!("{head}{attributes} {index:03} {variant}"))
            .collect()
    } else {
        let mut fields = fields_in(body, version);
        fields.retain(|field| !(is_json && field.contains("#[serde(default)]")));
        vec![format!("{head}{}{attributes}", enclose(*open, &fields.join(", ")))]
    }
}

/// Describes the fields that `version` has.
fn fields_in(tokens: &[Token], version: u16) -> Vec<String> {
    let fields = split_list(tokens).into_iter().map(render);
    fields.filter(|field| Mark::find_all(field).all(|mark| mark.version <= version)).collect()
}

/// Splits at the commas outside of generic arguments.
fn split_list(tokens: &[Token]) -> Vec<&[Token]> {
    let mut depth = 0;
    let parts = tokens.split(|token| {
        depth += i32::from(*token == Token::Punctuation('<')) - i32::from(*token == Token::Punctuation('>'));
        depth == 0 && *token == Token::Punctuation(',')
    });
    parts.filter(|part| !part.is_empty()).collect()
}

fn enclose(open: char, content: &str) -> String {
    match open {
        '(' => format!("({content})"),
        '[' => format!("[{content}]"),
        _ => format!(" {{ {content} }}"),
    }
}

/// Formats tokens without visibility, module paths, trailing commas and attributes other than serde's.
fn render(mut tokens: &[Token]) -> String {
    let starts_with = |group: &[Token], words: &[&str]| {
        group.first().and_then(Token::word).is_some_and(|word| words.contains(&word))
    };
    let mut text = String::new();
    loop {
        tokens = match tokens {
            [] | [Token::Punctuation(',')] => return text,
            [Token::Punctuation(','), rest @ ..] if rest.first() == Some(&Token::Punctuation('>')) => rest,
            [Token::Punctuation('#'), Token::Group(_, attribute), rest @ ..]
                if !starts_with(attribute, &["serde"]) =>
            {
                rest
            }
            [Token::Word(word), Token::Group('(', scope), rest @ ..]
                if word == "pub" && starts_with(scope, &["crate", "super", "in"]) =>
            {
                rest
            }
            [Token::Word(word), rest @ ..] if word == "pub" => rest,
            [Token::Word(word), Token::Separator, rest @ ..] if word.starts_with(char::is_lowercase) => rest,
            [token, rest @ ..] => {
                let is_word = matches!(token, Token::Word(_) | Token::Punctuation('$'));
                if is_word && text.ends_with(|c: char| c.is_alphanumeric() || c == ']') {
                    text.push(' ');
                }
                text.push_str(&match token {
                    Token::Word(word) => word.clone(),
                    Token::Text(literal) => format!("\"{literal}\""),
                    Token::Separator => "::".to_owned(),
                    Token::Punctuation(mark @ (',' | ':' | ';')) => format!("{mark} "),
                    Token::Punctuation(mark) => mark.to_string(),
                    Token::Group(open, inner) => enclose(*open, &render(inner)),
                });
                rest
            }
        };
    }
}

/// Omits the fields of a struct that is encoded as its text.
fn encoded_part(line: &str) -> Cow<'_, str> {
    const AS_TEXT: &str = r#" #[serde(try_from="String", into="String")]"#;
    match line.strip_suffix(AS_TEXT).and_then(|layout| layout.split_once(['(', '{'])) {
        Some((name, _)) => format!("{}{AS_TEXT}", name.trim_end()).into(),
        None => line.into(),
    }
}

/// Returns the lines of `recorded` that `current` lacks. Types in different modules can have equal
/// lines, so each line counts once.
fn missing<'a>(recorded: &'a str, current: &str) -> Vec<&'a str> {
    let mut unused: Vec<_> = current.lines().map(encoded_part).collect();
    let mut lost = Vec::new();
    for line in recorded.lines() {
        let wanted = encoded_part(line);
        if let Some(index) = unused.iter().position(|other| *other == wanted) {
            unused.remove(index);
        } else {
            lost.push(line);
        }
    }
    lost
}

#[test]
fn released_layouts_are_unchanged() {
    let sources = sources();
    let current = describe(&sources, CURRENT);
    assert!(current.contains("shoal-model struct NodeSpec {"), "the list of layouts is incomplete");

    let contents = released("layouts.txt", current.as_bytes());
    for (path, recorded) in released_paths("layouts.txt").iter().zip(contents) {
        let release = path.parent().and_then(Path::file_name).unwrap().to_string_lossy();
        let (major, minor) = release.split_once('.').unwrap();
        let recorded = String::from_utf8(recorded).unwrap();

        let lost = missing(&recorded, &describe(&sources, marks::number(major, minor)));
        assert!(
            lost.is_empty(),
            "layouts of {release} have changed. Mark a new field with a version that is not released, as \
             in #[serde(with = \"Since::<{CURRENT}>\")]; see docs/internals/formats.md: {lost:#?}"
        );
    }
}

#[test]
fn marks_suit_their_types() {
    let sources = sources();
    let json = describe(&Vec::from_iter(sources.iter().filter(|it| it.is_json).cloned()), u16::MAX);
    let all = describe(&sources, u16::MAX);
    assert!(Mark::find_all(&all).count() >= 2, "the marks of `ContainerSpec` and `Route` should be found");
    assert_eq!(marks::violations(&all, &json), Vec::<String>::new());
}

#[test]
fn layout_has_only_what_affects_the_encoding() {
    let text = "
        type Ports = Vec<u16>;
        type Unused = u8;
        struct Plain(u8);
        #[derive(Debug, serde::Serialize)]
        #[serde(transparent)]
        pub struct Id(pub(crate) [u8; 4]);
        #[derive(Deserialize)]
        enum Event { #[default] None, Open { at: crate::time::Time, ports: Map<Id, Ports,>, }, }
        #[derive(Serialize)]
        struct File { pub name: String, #[serde(default)] added: Map<u8, u8> }";
    let expected = [
        "a enum Event 000 None",
        "a enum Event 001 Open { at: Time, ports: Map<Id, Ports> }",
        "a struct File { name: String }",
        "a struct Id([u8; 4]) #[serde(transparent)]",
        "a type Ports = Vec<u16>",
    ];
    assert_eq!(describe(&[Source::new("a", text, true)], CURRENT).lines().collect::<Vec<_>>(), expected);
}

fn lines(item: &str, version: u16) -> String {
    describe(&[Source::new("a", &format!("#[derive(Serialize)] {item}"), false)], version)
}

#[test]
fn only_fields_that_are_marked_with_a_later_version_keep_a_layout() {
    for (attribute, count) in [
        (r#"#[serde(with = "Since::<4>")]"#, 0),
        (r#"#[serde(default, with = "fields::ManagersSince::<4>")]"#, 0),
        (r#"#[serde(with = "InfoSince::<5>", default)]"#, 0),
        ("", 1),
        (r#"#[serde(with = "Since::<3>")]"#, 1),
        (r#"#[serde(with = "Other::<4>")]"#, 1),
        (r#"#[serde(with = "Since::<4>", skip_serializing_if = "f")]"#, 1),
    ] {
        for (before, after) in [
            (
                "struct A { b: u8, d: u8 }",
                format!("struct A {{ b: u8, {attribute} pub c: Map<u8, u8>, d: u8 }}"),
            ),
            ("struct A(u8, u8);", format!("struct A(u8, {attribute} u16, u8);")),
            ("enum A { B { c: u8 } }", format!("enum A {{ B {{ c: u8, {attribute} d: u8 }} }}")),
        ] {
            assert_eq!(missing(&lines(before, 3), &lines(&after, 3)).len(), count, "{after}");
        }
    }
}

#[test]
fn released_mark_cannot_change() {
    let marked = |mark: &str| lines(&format!(r#"struct A {{ b: u8, #[serde(with = "{mark}")] c: u8 }}"#), 4);
    assert_eq!(missing(&marked("Since::<4>"), &marked("Since::<4>")).len(), 0);
    assert_eq!(missing(&marked("Since::<4>"), &marked("Since::<5>")).len(), 1);
}

#[test]
fn only_appended_variants_keep_a_layout() {
    for (before, after, count) in [
        ("struct A { b: u8, c: u8 }", "struct A { c: u8, b: u8 }", 1),
        ("struct A { b: u8 }", "struct A { b: u8, #[serde(default)] c: u8 }", 1),
        ("enum A { B, C(u8) }", "enum A { C(u8), B }", 2),
        ("enum A { B, C(u8) }", "enum A { B, C(u16) }", 1),
        ("enum A { B, C(u8) }", "enum A { B, C(u8), D }", 0),
    ] {
        assert_eq!(missing(&lines(before, 3), &lines(after, 3)).len(), count, "{after}");
    }
}
