//! The rules for the marks of new fields, which are checked on the lines that `layouts` produces.

use std::collections::BTreeSet;

/// The number of the workspace's version, as in a mark.
pub(crate) const CURRENT: u16 = number(env!("CARGO_PKG_VERSION_MAJOR"), env!("CARGO_PKG_VERSION_MINOR"));
const FIRST_RELEASE: u16 = number("0", "3");

/// The field with which tests play the next version.
const TEST_FIELD: &str = "next_version_field";

/// The types in which workers receive parts of the state, each with its package.
const SENT_TO_WORKERS: [(&str, &str); 7] = [
    ("shoal-wire", "ToNode"),
    ("shoal-wire", "ContainerCall"),
    ("shoal-wire", "VolumeCall"),
    ("shoal-agent", "Routes"),
    ("shoal-agent", "Update"),
    ("shoal-agent", "Input"),
    ("shoal-model", "Network"),
];

/// Types that a package does not use, although it uses another one of the same name. The role in
/// messages is that of a node, and not that of a user.
const NOT_USED_BY: [(&str, (&str, &str)); 1] = [("shoal-wire", ("shoal-state", "Role"))];

pub(crate) const fn number(major: &str, minor: &str) -> u16 {
    match (u8::from_str_radix(major, 10), u8::from_str_radix(minor, 10)) {
        (Ok(major), Ok(minor)) => u16::from_be_bytes([major, minor]),
        _ => panic!("invalid version"),
    }
}

/// An attribute such as `#[serde(with="Since::<4>")]`.
pub(crate) struct Mark<'a> {
    name: &'a str,
    pub(crate) version: u16,
    has_default: bool,
    /// The rest of the line, which starts with the field.
    field: &'a str,
}

impl<'a> Mark<'a> {
    pub(crate) fn find_all(text: &'a str) -> impl Iterator<Item = Self> {
        text.split("#[serde(").skip(1).filter_map(Self::parse)
    }

    fn parse(text: &'a str) -> Option<Self> {
        let (arguments, field) = text.split_once(")]")?;
        let with = arguments.trim_start_matches("default, ").trim_end_matches(", default");
        let (path, version) = with.strip_prefix("with=\"")?.strip_suffix(">\"")?.split_once("::<")?;

        let name =
            path.rsplit("::").next().filter(|it| ["Since", "ManagersSince", "InfoSince"].contains(it))?;
        let version = if version == "NEXT" { CURRENT + 1 } else { version.parse().ok()? };
        Some(Self { name, version, has_default: with != arguments, field: field.trim_start() })
    }
}

/// A struct, a variant or an alias.
struct Line<'a> {
    package: &'a str,
    name: &'a str,
    /// The words of its fields, some of which name types.
    words: Vec<&'a str>,
    text: &'a str,
}

impl<'a> Line<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (package, rest) = text.split_once(' ')?;
        let mut words =
            rest.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
        let is_enum = words.next()? == "enum";
        let name = words.next()?;

        let mut words: Vec<_> = words.collect();
        if is_enum {
            // The name of the variant follows its index.
            let index = words.iter().position(|word| word.parse::<u32>().is_ok())?;
            words.drain(..index + 2);
        }
        Some(Self { package, name, words, text })
    }

    const fn key(&self) -> (&'a str, &'a str) {
        (self.package, self.name)
    }
}

/// Returns `roots` and the types within them. A name refers to a type of its own package if there
/// is one, and otherwise to all types with that name, except for [`NOT_USED_BY`].
fn contained<'a>(lines: &[Line<'a>], mut roots: Vec<(&'a str, &'a str)>) -> BTreeSet<(&'a str, &'a str)> {
    let types: BTreeSet<_> = lines.iter().map(Line::key).collect();
    let mut found = BTreeSet::new();
    while let Some(root) = roots.pop() {
        if !found.insert(root) {
            continue;
        }
        for word in lines.iter().filter(|line| line.key() == root).flat_map(|line| &line.words) {
            match types.get(&(root.0, *word)) {
                Some(own) => roots.push(*own),
                None => roots.extend(
                    types.iter().filter(|it| it.1 == *word && !NOT_USED_BY.contains(&(root.0, **it))),
                ),
            }
        }
    }
    found
}

/// Describes each wrong mark in the layouts `all`, of which those in `json` are stored as JSON.
pub(crate) fn violations(all: &str, json: &str) -> Vec<String> {
    let lines: Vec<_> = all.lines().filter_map(Line::parse).collect();
    let on_workers = contained(&lines, SENT_TO_WORKERS.to_vec());
    let in_json = contained(&lines, json.lines().filter_map(Line::parse).map(|line| line.key()).collect());

    let mut found = Vec::new();
    for line in &lines {
        for mark in Mark::find_all(line.text) {
            let is_known = (FIRST_RELEASE + 1..=CURRENT).contains(&mark.version);
            let problem = if !is_known && !mark.field.starts_with(TEST_FIELD) {
                "expected the workspace's version"
            } else if mark.name == "ManagersSince" && on_workers.contains(&line.key()) {
                "workers receive this type, so use `Since`"
            } else if !mark.has_default && in_json.contains(&line.key()) {
                "this type is also stored as JSON, so add `default`"
            } else {
                continue;
            };
            found.push(format!("{} in {}: {problem}", mark.name, line.name));
        }
    }
    found
}

#[test]
fn marks_with_a_wrong_version_or_wrong_readers_are_found() {
    let mark = |name: &str, version: u16| format!("#[serde(with=\"{name}::<{version}>\")] a: u8");
    let json = "shoal-net struct File { stamp: Stamp }";
    let all = [
        "shoal-wire enum ToNode 000 Plan(Vec<Spec>)".to_owned(),
        json.to_owned(),
        format!("shoal-model struct Early {{ {} }}", mark("Since", FIRST_RELEASE)),
        format!("shoal-model struct Late {{ {} }}", mark("InfoSince", CURRENT + 1)),
        format!("shoal-model struct Plan {{ {} }}", mark("ManagersSince", CURRENT)),
        format!(
            "shoal-model struct Spec {{ {}, {} }}",
            mark("Since", CURRENT),
            mark("ManagersSince", CURRENT)
        ),
        format!("shoal-model struct Stamp {{ {} }}", mark("Since", CURRENT)),
    ];
    let expected = [
        "Since in Early: expected the workspace's version",
        "InfoSince in Late: expected the workspace's version",
        "ManagersSince in Spec: workers receive this type, so use `Since`",
        "Since in Stamp: this type is also stored as JSON, so add `default`",
    ];
    assert_eq!(violations(&all.join("\n"), json), expected);
}
