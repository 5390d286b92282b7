//! Variable interpolation (`${VAR}`) and parsing of env files.

use std::collections::{BTreeMap, BTreeSet};

use super::budget::Budget;
use super::dialect::Dialect;
use super::tree::NODE_BYTES;

/// Maximum nesting depth of default values.
const DEPTH_MAX: usize = 16;
/// Maximum size of one value after interpolation.
const BYTES_MAX: usize = 4 << 20;

/// A project's variables, and the names that were referenced but not set.
#[derive(Debug, Default)]
pub(crate) struct Variables {
    dialect: Dialect,
    /// The process environment, which takes precedence.
    environment: BTreeMap<String, String>,
    /// Variables from `.env` and `--env-file`.
    values: BTreeMap<String, String>,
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
}

impl Variables {
    pub(crate) fn new(environment: BTreeMap<String, String>, dialect: Dialect) -> Self {
        Self { dialect, environment, ..Self::default() }
    }

    /// Returns the variables of a file that has no environment.
    pub(crate) fn none() -> Self {
        Self { is_closed: true, ..Self::default() }
    }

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
    }

    /// Starts a scope in which files can add variables, but not override the current ones.
    pub(crate) fn enter(&mut self, budget: &mut Budget) -> Result<Scope, String> {
        budget.spend(self.values.iter().map(|(name, value)| NODE_BYTES + name.len() + value.len()).sum())?;

        let mut visible = self.values.clone();
        visible.extend(self.environment.clone());
        let environment = std::mem::replace(&mut self.environment, visible);
        Ok(Scope { environment, values: std::mem::take(&mut self.values) })
    }

    pub(crate) fn leave(&mut self, scope: Scope) {
        (self.environment, self.values) = (scope.environment, scope.values);
    }

    /// Adds a file's variable. In the Compose dialect the last value wins, and otherwise the first.
    fn define(&mut self, name: &str, value: &str) {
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
        if let Some(value) = self.get(name) {
            return Ok(value.to_owned());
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
        let value = self.get(name).filter(|value| empty_is_unset || !value.is_empty());
        let operator = rest.chars().next();
        let word = rest.get(1..).unwrap_or_default();
        match (operator, value) {
            (None, _) if empty_is_unset => self.or_empty(name),
            (Some('-'), Some(value)) | (Some('?'), Some(value)) => Ok(value.to_owned()),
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
    let mut found = Vec::new();
    let is_compose = variables.dialect.is_compose();
    let mut lines = text.lines().enumerate();
    while let Some((at, line)) = lines.next() {
        let invalid = |problem: String| (at + 1, problem);
        let line = line.trim().trim_start_matches('\u{feff}');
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
            found.push((key.to_owned(), None));
            continue;
        };
        let value = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let mut quoted = value[1..].to_owned();
                let mut line_start = 0;
                let end = loop {
                    if let Some(end) = end_of_quote(&quoted[line_start..], quote, is_compose) {
                        break line_start + end;
                    }
                    let Some((_, more)) = lines.next() else {
                        return Err(invalid(format!("unterminated quote in the value of {key}")));
                    };
                    quoted.push('\n');
                    line_start = quoted.len();
                    quoted.push_str(more);
                };
                quoted.truncate(end);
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
        budget.spend(2 * value.len()).map_err(invalid)?;
        variables.define(key, &value);
        found.push((key.to_owned(), Some(value)));
    }
    Ok(found)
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

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in "[$A{}:?+'\"\\\\=#\n é-]{0,40}") {
            let _ = (some().expand(&text), read_file(&text, &mut some(), &mut Budget::default()));
        }
    }
}
