//! Values in templates. Task data is borrowed, or computed when a template reads it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::budget::{Budget, Output, STEP_COST};
use super::{Expansion, Problem};
use crate::objects::Slot;

/// A template value. Not `Clone`, so that every copy goes through [`Value::copy`] and counts
/// against the budget.
pub(super) enum Value<'a> {
    Text(Cow<'a, str>),
    Number(i64),
    Bool(bool),
    Map(Map<'a>),
}

#[derive(Clone, Copy)]
pub(super) enum Map<'a> {
    Labels(&'a BTreeMap<String, String>),
    Object(&'a Expansion<'a>, Object),
}

/// The template objects that Docker documents.
#[derive(Clone, Copy)]
pub(super) enum Object {
    Root,
    Service,
    Node,
    Platform,
    Task,
}

impl Object {
    const fn fields(self) -> &'static [&'static str] {
        match self {
            Self::Root => &["Node", "Service", "Task"],
            Self::Service => &["ID", "Labels", "Name"],
            Self::Node => &["Hostname", "ID", "Platform"],
            Self::Platform => &["Architecture", "OS"],
            Self::Task => &["ID", "Name", "Slot"],
        }
    }
}

impl<'a> Map<'a> {
    pub(super) fn len(self) -> usize {
        match self {
            Self::Labels(labels) => labels.len(),
            Self::Object(_, object) => object.fields().len(),
        }
    }

    pub(super) fn get(self, key: &str) -> Option<Value<'a>> {
        let (data, object) = match self {
            Self::Labels(labels) => return labels.get(key).map(|label| Value::text(label.as_str())),
            Self::Object(data, object) => (data, object),
        };
        let (task, node) = (data.task, data.node);
        let nested = |object| Value::Map(Self::Object(data, object));
        Some(match (object, key) {
            (Object::Root, "Node") => nested(Object::Node),
            (Object::Root, "Service") => nested(Object::Service),
            (Object::Root, "Task") => nested(Object::Task),
            (Object::Service, "ID") => Value::text(task.service_id.to_string()),
            (Object::Service, "Labels") => Value::Map(Self::Labels(data.service_labels)),
            (Object::Service, "Name") => Value::text(&*task.service_name),
            (Object::Node, "Hostname") => Value::text(node.hostname),
            (Object::Node, "ID") => Value::text(node.id.to_string()),
            (Object::Node, "Platform") => nested(Object::Platform),
            (Object::Platform, "Architecture") => Value::text(node.architecture),
            (Object::Platform, "OS") => Value::text(node.os),
            (Object::Task, "ID") => Value::text(task.id.to_string()),
            (Object::Task, "Name") => Value::text(task.name()),
            (Object::Task, "Slot") => Value::text(match task.slot {
                Slot::Replica(number) => number.to_string(),
                Slot::Node(node) => node.to_string(),
            }),
            _ => return None,
        })
    }

    /// Returns the entries sorted by key.
    pub(super) fn entries(self) -> Box<dyn Iterator<Item = (&'a str, Value<'a>)> + 'a> {
        match self {
            Self::Labels(labels) => {
                Box::new(labels.iter().map(|(key, label)| (key.as_str(), Value::text(label.as_str()))))
            }
            Self::Object(_, object) => {
                Box::new(object.fields().iter().filter_map(move |key| Some((*key, self.get(key)?))))
            }
        }
    }
}

impl<'a> Value<'a> {
    pub(super) fn text(text: impl Into<Cow<'a, str>>) -> Self {
        Self::Text(text.into())
    }

    /// Returns the type name. Errors show it instead of the value, which may be a secret.
    pub(super) const fn type_name(&self) -> &'static str {
        match self {
            Self::Text(_) => "string",
            Self::Number(_) => "number",
            Self::Bool(_) => "boolean",
            Self::Map(_) => "map",
        }
    }

    /// Returns whether the value is true in a condition, following Go's rules.
    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Text(text) => !text.is_empty(),
            Self::Number(number) => *number != 0,
            Self::Bool(is) => *is,
            Self::Map(map) => map.len() > 0,
        }
    }

    pub(super) fn as_text(&self) -> Result<&str, Problem> {
        match self {
            Self::Text(text) => Ok(text),
            other => Err(Problem::Type { expected: "string", found: other.type_name() }),
        }
    }

    pub(super) fn as_map(&self) -> Result<Map<'a>, Problem> {
        match self {
            Self::Map(map) => Ok(*map),
            other => Err(Problem::Type { expected: "map", found: other.type_name() }),
        }
    }

    pub(super) fn copy(&self, budget: &mut Budget) -> Result<Self, Problem> {
        Ok(match self {
            Self::Text(Cow::Borrowed(text)) => Self::text(*text),
            Self::Text(Cow::Owned(text)) => {
                budget.charge(text.len())?;
                Self::text(text.clone())
            }
            Self::Number(number) => Self::Number(*number),
            Self::Bool(is) => Self::Bool(*is),
            Self::Map(map) => Self::Map(*map),
        })
    }

    /// Appends the value in Go's default format.
    pub(super) fn print(&self, out: &mut Output, budget: &mut Budget) -> Result<(), Problem> {
        match self {
            Self::Text(text) => out.push(budget, text),
            Self::Number(number) => out.format(budget, format_args!("{number}")),
            Self::Bool(is) => out.format(budget, format_args!("{is}")),
            Self::Map(map) => {
                out.push(budget, "map[")?;
                for (at, (key, value)) in map.entries().enumerate() {
                    budget.charge(STEP_COST)?;
                    out.format(budget, format_args!("{}{key}:", if at == 0 { "" } else { " " }))?;
                    value.print(out, budget)?;
                }
                out.push(budget, "]")
            }
        }
    }
}
