//! Template functions: Docker's additions, and Go's built-in functions except `html`, `js`,
//! `urlquery`, `call` and `slice`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::budget::{Budget, Output};
use super::value::Value;
use super::{Problem, TaskFile};
use crate::objects::ContentKind;

/// Maximum length of a string that a function returns.
const STRING_BYTES_MAX: usize = 1 << 20;
const ARGUMENT_COUNT: Problem = Problem::Invalid("wrong number of arguments");

/// The data read by the `env`, `secret` and `config` functions, which are available only in secret
/// and config templates.
#[derive(Default)]
pub(super) struct Sources<'a> {
    env: BTreeMap<&'a str, &'a str>,
    /// Secret contents by target path.
    secrets: BTreeMap<&'a str, &'a [u8]>,
    configs: BTreeMap<&'a str, &'a [u8]>,
}

impl<'a> Sources<'a> {
    pub(super) fn new(env: &'a [String], files: impl Iterator<Item = &'a TaskFile>) -> Self {
        let mut sources = Self::default();
        for (name, value) in env.iter().filter_map(|line| line.split_once('=')) {
            sources.env.entry(name).or_insert(value);
        }
        for TaskFile { grant, data } in files {
            let by_target = match grant.kind {
                ContentKind::Secret => &mut sources.secrets,
                ContentKind::Config => &mut sources.configs,
            };
            by_target.entry(&grant.target).or_insert(&data.0);
        }
        sources
    }

    fn call(
        &self,
        function: &str,
        arguments: &[Value<'_>],
        budget: &mut Budget,
    ) -> Result<Value<'a>, Problem> {
        let [name] = arguments else { return Err(ARGUMENT_COUNT) };
        let name = name.as_text()?;
        budget.charge(name.len())?;
        let data = *match function {
            "env" => return Ok(Value::text(self.env.get(name).copied().unwrap_or_default())),
            "secret" => self.secrets.get(name).ok_or(Problem::Invalid("secret target not found"))?,
            _ => self.configs.get(name).ok_or(Problem::Invalid("config target not found"))?,
        };
        budget.charge(data.len())?;
        if let Ok(text) = std::str::from_utf8(data) {
            return Ok(Value::text(text));
        }
        // An invalid byte becomes a replacement character of three bytes.
        budget.charge(3 * data.len())?;
        Ok(Value::text(String::from_utf8_lossy(data)))
    }
}

pub(super) fn call<'a>(
    name: &str,
    mut arguments: Vec<Value<'a>>,
    sources: Option<&Sources<'a>>,
    budget: &mut Budget,
) -> Result<Value<'a>, Problem> {
    if let ("env" | "secret" | "config", Some(sources)) = (name, sources) {
        return sources.call(name, &arguments, budget);
    }
    let mut out = Output::new(STRING_BYTES_MAX);
    match (name, arguments.as_slice()) {
        ("index", [first, keys @ ..]) => return index(first, keys, budget),
        ("and" | "or", [.., _]) => {
            let decisive = arguments.iter().position(|value| value.is_true() == (name == "or"));
            let at = decisive.unwrap_or(arguments.len() - 1);
            return Ok(arguments.swap_remove(at));
        }
        ("not", [value, ..]) => return Ok(Value::Bool(!value.is_true())),
        ("len", [value, ..]) => {
            let length = value.as_map().map(|map| map.len()).or_else(|_| value.as_text().map(str::len))?;
            return Ok(Value::Number(i64::try_from(length).unwrap_or(i64::MAX)));
        }
        ("eq", [first, others @ ..]) if !others.is_empty() => {
            for other in others {
                if order(first, other, budget)? == Some(Ordering::Equal) {
                    return Ok(Value::Bool(true));
                }
            }
            return Ok(Value::Bool(false));
        }
        ("ne" | "lt" | "le" | "gt" | "ge", [a, b, ..]) => return compare(name, a, b, budget),
        ("print", values) => join(&Value::text(""), values, &mut out, budget)?,
        ("println", values) => {
            join(&Value::text(" "), values, &mut out, budget)?;
            out.push(budget, "\n")?;
        }
        ("join", [separator, values @ ..]) => join(separator, values, &mut out, budget)?,
        ("printf", [format, values @ ..]) => printf(format.as_text()?, values, &mut out, budget)?,
        (
            "index" | "and" | "or" | "not" | "len" | "eq" | "ne" | "lt" | "le" | "gt" | "ge" | "join"
            | "printf",
            _,
        ) => return Err(ARGUMENT_COUNT),
        _ => return Err(Problem::unknown("function", name)),
    }
    Ok(Value::text(out.finish()))
}

fn index<'a>(first: &Value<'a>, keys: &[Value<'a>], budget: &mut Budget) -> Result<Value<'a>, Problem> {
    let mut value = first.copy(budget)?;
    for key in keys {
        let key = key.as_text()?;
        budget.charge(key.len())?;
        // As in Go, a missing key yields the empty string.
        value = value.as_map()?.get(key).unwrap_or_else(|| Value::text(""));
    }
    Ok(value)
}

/// Compares two values. Returns `None` if their types are not comparable.
fn order(a: &Value<'_>, b: &Value<'_>, budget: &mut Budget) -> Result<Option<Ordering>, Problem> {
    Ok(match (a, b) {
        (Value::Text(a), Value::Text(b)) => {
            budget.charge(a.len().min(b.len()))?;
            Some(str::cmp(a, b))
        }
        (Value::Number(a), Value::Number(b)) => Some(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        _ => None,
    })
}

fn compare<'a>(name: &str, a: &Value<'_>, b: &Value<'_>, budget: &mut Budget) -> Result<Value<'a>, Problem> {
    let order = order(a, b, budget)?.filter(|_| name == "ne" || !matches!(a, Value::Bool(_)));
    let order = order.ok_or_else(|| Problem::Incomparable(a.type_name(), b.type_name()))?;
    Ok(Value::Bool(match name {
        "ne" => order.is_ne(),
        "lt" => order.is_lt(),
        "le" => order.is_le(),
        "gt" => order.is_gt(),
        _ => order.is_ge(),
    }))
}

fn join(
    separator: &Value<'_>,
    values: &[Value<'_>],
    out: &mut Output,
    budget: &mut Budget,
) -> Result<(), Problem> {
    for (at, value) in values.iter().enumerate() {
        if at > 0 {
            separator.print(out, budget)?;
        }
        value.print(out, budget)?;
    }
    Ok(())
}

fn printf(
    mut format: &str,
    values: &[Value<'_>],
    out: &mut Output,
    budget: &mut Budget,
) -> Result<(), Problem> {
    budget.charge(format.len())?;
    let mut values = values.iter();
    while let Some((literal, rest)) = format.split_once('%') {
        out.push(budget, literal)?;
        let mut rest = rest.chars();
        match rest.next() {
            Some('%') => out.push(budget, "%")?,
            Some('s' | 'v' | 'd') => values.next().ok_or(ARGUMENT_COUNT)?.print(out, budget)?,
            Some('q') => {
                let mut plain = Output::new(STRING_BYTES_MAX);
                values.next().ok_or(ARGUMENT_COUNT)?.print(&mut plain, budget)?;
                out.format(budget, format_args!("{:?}", plain.finish()))?;
            }
            _ => return Err(Problem::Invalid("unsupported printf verb: expected %s, %v, %d, %q or %%")),
        }
        format = rest.as_str();
    }
    out.push(budget, format)
}
