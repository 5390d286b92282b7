//! Variable interpolation (`${VAR}`) and parsing of env files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use shoal_model::variables::{Key, PROJECT, is_local};

use super::budget::Budget;
use super::dialect::Dialect;
use super::sops::has_ciphertext;
use super::stored::{Ledger, Origin};
use super::tree::NODE_BYTES;

/// Maximum nesting depth of default values.
const DEPTH_MAX: usize = 16;
/// Maximum size of one value after interpolation.
const BYTES_MAX: usize = 4 << 20;

/// A project's variables, and the names that were referenced but not set.
#[derive(Debug, Default)]
pub(crate) struct Variables {
    dialect: Dialect,
    /// The process environment and the stack's variables, which take precedence.
    pub(super) environment: BTreeMap<String, String>,
    /// Variables from `.env` and `--env-file`.
    pub(super) values: BTreeMap<String, String>,
    pub(super) origins: BTreeMap<String, Origin>,
    /// The stored sets that could supply a variable, from the outermost.
    pub(super) sets: Vec<String>,
    pub(super) ledger: Ledger,
    /// Whether a required variable may be missing, because the stack's are not known yet.
    pub(super) is_lenient: bool,
    /// Whether a variable without a default is an error, because nothing can set it.
    is_closed: bool,
    /// Whether `FILE.preview` replaces a file with variables or a secret.
    pub(crate) is_preview: bool,
    pub(crate) unset: BTreeSet<String>,
    /// Warnings about expressions that the Docker CLI and a shell would read differently.
    pub(crate) warnings: BTreeSet<String>,
}

/// The variables to restore after reading files whose variables are private.
pub(crate) struct Scope {
    environment: BTreeMap<String, String>,
    values: BTreeMap<String, String>,
    origins: BTreeMap<String, Origin>,
    sets: Vec<String>,
}

impl Variables {
    pub(crate) fn new(environment: BTreeMap<String, String>, dialect: Dialect) -> Self {
        let origins = environment.keys().map(|name| (name.clone(), Origin::Shell)).collect();
        Self { dialect, environment, origins, ..Self::default() }
    }

    /// Returns the variables of a file that has no environment.
    pub(crate) fn none() -> Self {
        Self { is_closed: true, ..Self::default() }
    }

    /// Returns a copy that records nothing.
    pub(super) fn scratch(&self) -> Self {
        Self { dialect: self.dialect, environment: self.environment.clone(), ..Self::default() }
    }

    /// Returns a variable that becomes a part of the project, and records that.
    pub(super) fn read(&mut self, name: &str) -> Option<String> {
        let value = self.get(name).map(str::to_owned);
        if self.ledger.stored.is_none() || self.is_lenient {
            return value;
        }

        self.record_reference(name);
        let ledger = &mut self.ledger;
        ledger.read.insert(name.to_owned());
        ledger.places.entry(name.to_owned()).or_default().insert(ledger.place.clone());

        if let Some((origin, value)) = self.origins.get(name).zip(value.as_ref()) {
            ledger.record_use(name, origin, value);
        }
        if !matches!(self.origins.get(name), Some(Origin::Stack { .. } | Origin::Shell)) {
            ledger.foreign.extend(ledger.derived.get(name).into_iter().flatten().cloned());
        }
        value
    }

    /// Runs `read`, which gets the variables of the value at `path`.
    pub(super) fn at<T>(&mut self, path: Option<&str>, read: impl FnOnce(&mut Self) -> T) -> T {
        self.ledger.place = path.map(str::to_owned);
        let result = read(self);

        self.ledger.place = None;
        result
    }

    /// Returns the value of a secret, and whether only this machine has it. Such a value is not
    /// stored with the variables, which the API returns.
    pub(super) fn read_secret(&mut self, name: &str) -> Option<(String, bool)> {
        let Some(stored) = &self.ledger.stored else { return Some((self.get(name)?.to_owned(), false)) };
        if stored.variables.get(&Key::new(PROJECT, name)).is_some() {
            return Some((self.read(name)?, false));
        }

        match self.get(name) {
            Some(value) => Some((value.to_owned(), self.origins.contains_key(name))),
            None => Some((self.ledger.untracked.get(name)?.clone(), true)),
        }
    }

    /// Adds the variables that were unset `before` an entry to those of that entry. A name that is
    /// probably the end of a password is replaced by a warning without it.
    fn report_unset(&mut self, key: &str, written: &str, before: BTreeSet<String>) {
        let is_password =
            |name: &String| name.contains(char::is_lowercase) && written.contains(&format!("${name}"));

        if self.dialect.is_compose() && self.unset.extract_if(.., is_password).count() > 0 {
            self.warnings.insert(format!(
                "the value of {key} loses the text after a $, which is read as a variable: put it in single quotes"
            ));
        }
        self.unset.extend(before);
    }

    fn record_reference(&mut self, name: &str) {
        let keys = self.sets.iter().filter(|_| !is_local(name)).map(|path| Key::new(path, name));
        self.ledger.findings.usage.keys.extend(keys);
    }

    /// Returns a variable that only affects how the project is loaded.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.in_environment(name).or_else(|| self.in_files(name))
    }

    pub(crate) fn in_environment(&self, name: &str) -> Option<&str> {
        self.environment.get(name).map(String::as_str)
    }

    pub(crate) fn non_empty(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Returns a variable's value in the files, even if the environment overrides it.
    pub(crate) fn in_files(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    pub(crate) fn is_in_environment(&self, name: &str) -> bool {
        self.environment.get(name).is_some_and(|value| !value.is_empty())
    }

    /// Sets a variable that no file can override.
    pub(crate) fn fix(&mut self, name: &str, value: &str) {
        self.environment.insert(name.to_owned(), value.to_owned());
        self.origins.remove(name);
    }

    /// Starts a scope in which files can add variables, but not override the current ones.
    pub(crate) fn enter(&mut self, budget: &mut Budget) -> Result<Scope, String> {
        budget.spend(self.values.iter().map(|(name, value)| NODE_BYTES + name.len() + value.len()).sum())?;

        let mut visible = self.values.clone();
        visible.extend(self.environment.clone());
        let environment = std::mem::replace(&mut self.environment, visible);
        let values = std::mem::take(&mut self.values);
        Ok(Scope { environment, values, origins: self.origins.clone(), sets: self.sets.clone() })
    }

    pub(crate) fn leave(&mut self, scope: Scope) {
        Scope {
            environment: self.environment,
            values: self.values,
            origins: self.origins,
            sets: self.sets,
        } = scope;
    }

    /// Adds a file's variable. In the Compose dialect the last value wins, and otherwise the first.
    pub(super) fn define(&mut self, name: &str, value: &str) {
        if self.dialect.is_compose() || !self.values.contains_key(name) {
            self.values.insert(name.to_owned(), value.to_owned());
        }
    }

    /// Interpolates variables in `text`. Supports `$A`, `${A}`, `${A:-default}`, `${A-default}`,
    /// `${A:?error}`, `${A?error}`, `${A:+alt}` and `${A+alt}`. `$$` is a literal `$`.
    pub(crate) fn expand(&mut self, text: &str) -> Result<String, String> {
        self.expand_nested(text, 0, false)
    }

    /// Implements `expand`. Inside a default value (`is_default`), only `${…}` is expanded: the
    /// Docker CLI treats the rest as literal, and password hashes rely on that.
    fn expand_nested(&mut self, text: &str, depth: usize, is_default: bool) -> Result<String, String> {
        if depth > DEPTH_MAX {
            return Err(format!("variable defaults are nested more than {DEPTH_MAX} levels deep"));
        }
        let is_compose = self.dialect.is_compose();
        let (mut out, mut rest) = (String::new(), text);
        let (mut has_stray_dollar, mut has_unset) = (false, false);
        while let Some(at) = rest.find('$') {
            out.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            let (name, after) = rest.split_at(name_length(rest));
            if let Some(inner) = rest.strip_prefix('{') {
                let end = is_compose
                    .then(|| closing(inner, "{"))
                    .flatten()
                    .or_else(|| closing(inner, "${"))
                    .ok_or("invalid interpolation: ${ has no closing }; write $$ for a dollar sign")?;
                out.push_str(&self.braced(&inner[..end], depth)?);
                rest = &inner[end + 1..];
            } else if is_default && !is_compose {
                out.push('$');
                if self.get(name).is_some() {
                    self.warnings.insert(format!("${name} in a default is not expanded: write ${{{name}}}"));
                }
            } else if name.is_empty() {
                out.push('$');
                has_stray_dollar |= !rest.starts_with('$');
                rest = rest.strip_prefix('$').unwrap_or(rest);
            } else {
                if !is_compose && after.strip_prefix(':').unwrap_or(after).starts_with(['-', '?']) {
                    self.warnings.insert(format!(
                        "the Docker CLI reads the text after ${name} as a default or an error \
                         message: write ${{{name}}}"
                    ));
                }
                has_unset |= self.get(name).is_none();
                out.push_str(&self.or_empty(name)?);
                rest = after;
            }
            if out.len() > BYTES_MAX {
                return Err("value is too long after interpolation".to_owned());
            }
        }
        if has_stray_dollar && has_unset && !is_compose {
            // Probably a password hash such as `$2y$05$abc`, which would be silently truncated.
            return Err(
                "invalid interpolation: a $ is followed by an unset variable; write $$ for each dollar sign"
                    .to_owned(),
            );
        }
        out.push_str(rest);
        Ok(out)
    }

    fn or_empty(&mut self, name: &str) -> Result<String, String> {
        if let Some(value) = self.read(name) {
            return Ok(value);
        }
        if self.is_closed {
            return Err(format!(
                "the variable {name} has no value here: write the value itself, ${{{name}:-DEFAULT}}, or $$ \
                 for a dollar sign"
            ));
        }
        self.unset.insert(name.to_owned());
        Ok(String::new())
    }

    fn braced(&mut self, inner: &str, depth: usize) -> Result<String, String> {
        let (name, rest) = inner.split_at(name_length(inner));
        if name.is_empty() {
            return Err(format!(
                "invalid interpolation ${{{inner}}}: expected a variable name; write $$ for a \
                 dollar sign"
            ));
        }
        let (rest, empty_is_unset) = rest.strip_prefix(':').map_or((rest, true), |rest| (rest, false));
        let value = self.read(name).filter(|value| empty_is_unset || !value.is_empty());
        let operator = rest.chars().next();
        let word = rest.get(1..).unwrap_or_default();
        match (operator, value) {
            (None, _) if empty_is_unset => self.or_empty(name),
            (Some('-'), Some(value)) | (Some('?'), Some(value)) => Ok(value),
            (Some('?'), None) if self.is_lenient => Ok(String::new()),
            (Some('-'), None) => self.expand_nested(word, depth + 1, true),
            (Some('+'), Some(_)) => self.expand_nested(word, depth + 1, false),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => {
                let why = self.expand_nested(word, depth + 1, true)?;
                let why = if why.is_empty() { String::new() } else { format!(": {why}") };
                Err(format!("required variable {name} is missing a value{why}"))
            }
            _ => Err(format!(
                "invalid interpolation ${{{inner}}}: expected ${{{name}}} or ${{{name}:-default}}"
            )),
        }
    }
}

/// Returns the position of the `}` that closes a `${`, skipping pairs that start with `opener`.
fn closing(text: &str, opener: &str) -> Option<usize> {
    let mut depth = 0;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if text[..=at].ends_with(opener) => depth += 1,
            b'}' if depth == 0 => return Some(at),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

fn name_length(text: &str) -> usize {
    let is_digit_first = text.starts_with(|c: char| c.is_ascii_digit());
    let end = text.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(text.len());
    if is_digit_first { 0 } else { end }
}

/// Entries of an env file, in order. A key without `=` has no value.
pub(crate) type EnvEntries = Vec<(String, Option<String>)>;

/// Parses `KEY=VALUE` lines, interpreting quotes and variables. Errors include the line number.
pub(crate) fn read_file(
    text: &str,
    variables: &mut Variables,
    budget: &mut Budget,
) -> Result<EnvEntries, (usize, String)> {
    let entries = read_entries(text, variables, budget)?;
    Ok(entries.into_iter().map(|entry| (entry.key, entry.value)).collect())
}

/// The content of a variable file.
pub struct VariableFile {
    pub values: BTreeMap<String, String>,
    /// Whether a value refers to a variable that the file does not set.
    pub is_incomplete: bool,
}

/// Parses a variable file as Compose does.
///
/// # Errors
/// Returns the number of the first invalid line, and its problem.
pub fn parse_file(text: &str) -> Result<VariableFile, (usize, String)> {
    let mut variables = Variables::new(BTreeMap::new(), Dialect::Compose);
    read_file(text, &mut variables, &mut Budget::default())?;

    let is_incomplete = !variables.unset.is_empty() || !variables.warnings.is_empty();
    Ok(VariableFile { values: variables.values, is_incomplete })
}

pub(super) struct FileEntry {
    pub(super) key: String,
    pub(super) value: Option<String>,
    /// The indexes of its lines.
    pub(super) lines: Range<usize>,
}

/// Implements [`read_file`].
pub(super) fn read_entries(
    text: &str,
    variables: &mut Variables,
    budget: &mut Budget,
) -> Result<Vec<FileEntry>, (usize, String)> {
    let mut found = Vec::new();
    let is_compose = variables.dialect.is_compose();
    let mut lines = text.lines().enumerate();
    while let Some((at, line)) = lines.next() {
        let invalid = |problem: String| (at + 1, problem);
        let line = line.trim_start().trim_start_matches('\u{feff}');
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line).trim_start();
        let pair = line.split_once(|it: char| it == '=' || (is_compose && it == ':'));
        let (key, value) = pair.map_or((line, None), |(key, value)| (key, Some(value)));
        let key = key.trim_end();
        if key.is_empty() || key.contains(char::is_whitespace) {
            return Err(invalid("invalid line: expected KEY=VALUE".to_owned()));
        }
        budget.spend(NODE_BYTES).map_err(invalid)?;
        let Some(value) = value.map(str::trim_start) else {
            found.push(FileEntry { key: key.to_owned(), value: None, lines: at..at + 1 });
            continue;
        };
        if is_compose && has_ciphertext(value) {
            return Err(invalid(format!(
                "the value of {key} is encrypted, but the file does not end with the metadata of SOPS: edit it \
                 with `sops edit`"
            )));
        }

        if is_compose && !line[key.len()..].trim_start().starts_with('=') && is_yaml_block(value) {
            return Err(invalid(format!("the value of {key} is a block of YAML: expected KEY=VALUE")));
        }

        let mut last = at;
        let unset = std::mem::take(&mut variables.unset);
        variables.ledger.foreign.clear();

        let parsed = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let mut quoted = value[1..].to_owned();
                let mut line_start = 0;
                let end = loop {
                    if let Some(end) = end_of_quote(&quoted[line_start..], quote, is_compose) {
                        break line_start + end;
                    }
                    let Some((index, more)) = lines.next() else {
                        return Err(invalid(format!("unterminated quote in the value of {key}")));
                    };
                    last = index;
                    quoted.push('\n');
                    line_start = quoted.len();
                    quoted.push_str(more);
                };

                let rest = quoted.split_off(end);
                if is_compose && rest[1..].split('#').next().is_some_and(|it| it.contains(['"', '\'', '\\']))
                {
                    return Err(invalid(format!("the value of {key} continues after its closing quote")));
                }

                if quote == '"' {
                    variables.expand(&unescape(&quoted)).map_err(invalid)?
                } else {
                    quoted.replace("\\'", "'")
                }
            }
            _ => {
                let end = value.find(" #").unwrap_or(value.len());
                let bare = if value.starts_with('#') && !is_compose { "" } else { value[..end].trim_end() };
                variables.expand(bare).map_err(invalid)?
            }
        };
        variables.report_unset(key, value, unset);

        let foreign = std::mem::take(&mut variables.ledger.foreign);
        if !foreign.is_empty() {
            variables.ledger.derived.entry(key.to_owned()).or_default().extend(foreign);
        }

        budget.spend(2 * parsed.len()).map_err(invalid)?;
        variables.define(key, &parsed);
        found.push(FileEntry { key: key.to_owned(), value: Some(parsed), lines: at..last + 1 });
    }
    Ok(found)
}

fn is_yaml_block(value: &str) -> bool {
    matches!(value.trim_end(), "|" | "|-" | "|+" | ">" | ">-" | ">+")
}

/// Parses an `env_file` like the Docker CLI: each value is the rest of its line, including quotes,
/// `$` and `#`. Errors include the line number.
pub(crate) fn read_raw_file(text: &str, budget: &mut Budget) -> Result<EnvEntries, (usize, String)> {
    let mut found = Vec::new();
    for (at, line) in text.trim_start_matches('\u{feff}').lines().map(str::trim_start).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (key, value) = line.split_once('=').map_or((line, None), |(key, value)| (key, Some(value)));
        if key.is_empty() || key.contains([' ', '\t']) {
            return Err((at + 1, "invalid line: expected KEY=VALUE without spaces in KEY".to_owned()));
        }
        budget.spend(NODE_BYTES).map_err(|problem| (at + 1, problem))?;
        found.push((key.to_owned(), value.map(str::to_owned)));
    }
    Ok(found)
}

fn end_of_quote(text: &str, quote: char, is_compose: bool) -> Option<usize> {
    let mut is_escaped = false;
    text.char_indices().find_map(|(at, c)| {
        let ends = c == quote && !is_escaped;
        is_escaped = (is_compose || quote == '"') && c == '\\' && !is_escaped;
        ends.then_some(at)
    })
}

fn unescape(text: &str) -> String {
    let (mut out, mut chars) = (String::new(), text.chars());
    while let Some(c) = chars.next() {
        match (c, c == '\\') {
            (_, true) => match chars.next() {
                Some('n') => out.push('\n'),
                Some('r') => out.push('\r'),
                Some('t') => out.push('\t'),
                Some('$') => out.push_str("$$"),
                Some(other @ ('"' | '\\')) => out.push(other),
                Some(other) => out.extend(['\\', other]),
                None => out.push('\\'),
            },
            (other, false) => out.push(other),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn some() -> Variables {
        Variables::new(
            BTreeMap::from([("A".into(), "a".into()), ("E".into(), String::new())]),
            Dialect::Stack,
        )
    }

    #[test]
    fn interpolation_follows_compose_specification() {
        for (text, expected) in [
            ("$A ${A}b $$A $ 5$", "a ab $A $ 5$"),
            ("${E:-x}${E-x}${N-x}${N:-${A}y}", "xxay"),
            ("${A:+x}${E:+x}${E+x}${N+x}", "xx"),
            ("${N:-${M:-z}}!", "z!"),
            ("${A?must}", "a"),
            ("$N", ""),
        ] {
            assert_eq!(some().expand(text).as_deref(), Ok(expected), "{text}");
        }
        let mut variables = some();
        variables.expand("$N ${M:-x}").unwrap();
        assert_eq!(variables.unset, BTreeSet::from(["N".to_owned()]));
        assert_eq!(
            some().expand("${N:?say why}").unwrap_err(),
            "required variable N is missing a value: say why"
        );
        for text in ["${A", "${}", "${A:x}", "${-x}"] {
            assert!(some().expand(text).is_err(), "{text}");
        }
    }

    #[test]
    fn default_values_keep_their_dollar_signs() {
        for hash in ["$2y$05$abc/def", "$apr1$A$xyz", "a$$b", "5$"] {
            assert_eq!(some().expand(&format!("${{N:-{hash}}}")).as_deref(), Ok(hash));
        }
    }

    #[test]
    fn unescaped_password_hash_is_rejected_instead_of_truncated() {
        assert!(some().expand("$2y$05$abc/def").unwrap_err().contains("write $$"));
        assert!(read_file("H=$2y$05$abc", &mut some(), &mut Budget::default()).is_err());
    }

    #[test]
    fn env_file_supports_quotes_comments_and_variables() {
        let text =
            "# c\nexport B=1 # one\nC=\"x ${B}\\n\\$B\"\nD='$B # \\'\nF=\n  G = a#b\nH\nI=\"two\nlines\"\n";
        let found = read_file(text, &mut some(), &mut Budget::default()).unwrap();
        let found: Vec<(&str, Option<&str>)> =
            found.iter().map(|(key, value)| (key.as_str(), value.as_deref())).collect();
        let expected = [
            ("B", Some("1")),
            ("C", Some("x 1\n$B")),
            ("D", Some("$B # \\")),
            ("F", Some("")),
            ("G", Some("a#b")),
            ("H", None),
            ("I", Some("two\nlines")),
        ];
        assert_eq!(found, expected);
        assert_eq!(read_file("A=1\nB='x", &mut some(), &mut Budget::default()).unwrap_err().0, 2);
    }

    #[test]
    fn quoted_value_keeps_the_spaces_before_a_line_break() {
        let file = parse_file("A='x \ny' \nB=z \n").unwrap();

        assert_eq!(Vec::from_iter(file.values.values()), ["x \ny", "z"]);
    }

    #[test]
    fn value_is_never_shortened_without_notice() {
        for text in ["A=\"\"\"one\"\"\"", "A='it'\\''s'", "A: |-\n  one"] {
            assert!(parse_file(text).is_err(), "{text}");
        }
        assert_eq!(parse_file("A='one' # It's fine.\nB=|").unwrap().values["B"], "|");

        let mut variables = Variables::new(BTreeMap::new(), Dialect::Compose);
        read_file("A=pa$secret", &mut variables, &mut Budget::default()).unwrap();
        assert!(variables.unset.is_empty());
        assert!(variables.warnings.first().is_some_and(|it| it.contains("of A") && !it.contains("secret")));
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in "[$A{}:?+'\"\\\\=#\n é-]{0,40}") {
            let _ = (some().expand(&text), read_file(&text, &mut some(), &mut Budget::default()));
        }
    }
}
