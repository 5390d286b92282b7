//! Parses the subset of Go's `text/template` that is used with Docker. The tree borrows the source.

use std::borrow::Cow;

use super::budget::{Budget, NODE_COST};
use super::{Problem, TemplateError};

/// Maximum nesting of blocks, and of parentheses. Bounds the stack of the parser and the evaluator.
const DEPTH_MAX: usize = 32;
const TOO_DEEP: Problem = Problem::Invalid("nested too deeply");
const MISSING_END: Problem = Problem::Invalid("missing {{end}}");

#[derive(Debug)]
pub(super) enum Part<'a> {
    Text(&'a str),
    Print(Pipeline<'a>),
    /// Declares a variable.
    Set(&'a str, Pipeline<'a>),
    /// The `if` and `else if` branches, followed by the `else` body.
    If(Vec<(Pipeline<'a>, Parts<'a>)>, Parts<'a>),
    Range(Box<Block<'a>>),
    With(Box<Block<'a>>),
}

pub(super) type Parts<'a> = Box<[Part<'a>]>;

/// The contents of a `range` or `with`.
#[derive(Debug)]
pub(super) struct Block<'a> {
    /// Variables for the key and the value of each item of a `range`.
    pub(super) names: (Option<&'a str>, Option<&'a str>),
    pub(super) value: Pipeline<'a>,
    pub(super) body: Parts<'a>,
    pub(super) otherwise: Parts<'a>,
}

/// Commands, each of which receives the result of the previous one as its last argument.
#[derive(Debug)]
pub(super) struct Pipeline<'a> {
    /// Byte offset of its action in the source.
    pub(super) offset: usize,
    pub(super) commands: Box<[Command<'a>]>,
}

/// A function with its arguments, or one value.
pub(super) type Command<'a> = Box<[Operand<'a>]>;

/// A value or function name in a command. Field paths are kept as written (`.A.B`), and are empty
/// if there are no fields.
#[derive(Debug)]
pub(super) enum Operand<'a> {
    /// `.A.B`, or the dot itself.
    Field(&'a str),
    /// `$x.A.B`. The name is empty for `$`, the root.
    Variable(&'a str, &'a str),
    Text(Cow<'a, str>),
    Number(i64),
    Bool(bool),
    Function(&'a str),
    /// A parenthesized pipeline with an optional field path: `(…).A.B`.
    Nested(Pipeline<'a>, &'a str),
}

enum Terminator<'a> {
    Eof,
    End,
    Else,
    ElseIf(Pipeline<'a>),
}

pub(super) fn parse<'a>(source: &'a str, budget: &mut Budget) -> Result<Parts<'a>, TemplateError> {
    let mut parser = Parser { source, rest: source, offset: 0, trims_next: false, budget };
    let parsed = parser.budget.charge(source.len()).and_then(|()| match parser.parts(0)? {
        (parts, Terminator::Eof) => Ok(parts),
        (_, Terminator::End) => Err(Problem::Invalid("unexpected {{end}}")),
        (_, Terminator::Else | Terminator::ElseIf(_)) => Err(Problem::Invalid("unexpected {{else}}")),
    });
    parsed.map_err(|problem| TemplateError::at(source, parser.offset, problem))
}

struct Parser<'a, 'b> {
    source: &'a str,
    rest: &'a str,
    /// Byte offset of the current action.
    offset: usize,
    /// Whether the previous action ended in `-}}`.
    trims_next: bool,
    budget: &'b mut Budget,
}

impl<'a> Parser<'a, '_> {
    fn parts(&mut self, depth: usize) -> Result<(Parts<'a>, Terminator<'a>), Problem> {
        if depth >= DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        let mut parts = Vec::new();
        loop {
            let Some((before, inside)) = self.rest.split_once("{{") else {
                let text = std::mem::take(&mut self.rest);
                self.text(&mut parts, text, false)?;
                return Ok((parts.into(), Terminator::Eof));
            };
            self.offset = self.source.len() - self.rest.len() + before.len();
            let trimmed = inside.strip_prefix('-').filter(|rest| rest.starts_with(char::is_whitespace));
            self.text(&mut parts, before, trimmed.is_some())?;
            let (action, rest) = split_action(trimmed.unwrap_or(inside))?;
            self.rest = rest;
            let trimmed = action.strip_suffix('-').filter(|action| action.ends_with(char::is_whitespace));
            self.trims_next = trimmed.is_some();
            let action = trimmed.unwrap_or(action).trim();
            if action.starts_with("/*") && action.ends_with("*/") {
                continue;
            }
            self.budget.charge(NODE_COST)?;
            if let Some(end) = self.action(action, &mut parts, depth)? {
                return Ok((parts.into(), end));
            }
        }
    }

    fn text(&mut self, parts: &mut Vec<Part<'a>>, text: &'a str, trims_end: bool) -> Result<(), Problem> {
        let text = if std::mem::take(&mut self.trims_next) { text.trim_start() } else { text };
        let text = if trims_end { text.trim_end() } else { text };
        if !text.is_empty() {
            self.budget.charge(NODE_COST)?;
            parts.push(Part::Text(text));
        }
        Ok(())
    }

    /// Parses an action and appends it to `parts`. For `end`, `else` and `else if`, returns the
    /// terminator instead.
    fn action(
        &mut self,
        action: &'a str,
        parts: &mut Vec<Part<'a>>,
        depth: usize,
    ) -> Result<Option<Terminator<'a>>, Problem> {
        let (keyword, rest) = action.split_once(char::is_whitespace).unwrap_or((action, ""));
        let rest = rest.trim();
        parts.push(match keyword {
            "end" if rest.is_empty() => return Ok(Some(Terminator::End)),
            "else" if rest.is_empty() => return Ok(Some(Terminator::Else)),
            "else" => {
                let condition = rest.strip_prefix("if").filter(|rest| rest.starts_with(char::is_whitespace));
                let condition = condition.ok_or(Problem::Invalid("expected if after else"))?;
                return Ok(Some(Terminator::ElseIf(self.whole_pipeline(condition)?)));
            }
            "if" => self.branches(rest, depth + 1)?,
            "range" => {
                let (names, value) = range_variables(rest);
                Part::Range(Box::new(Block { names, ..self.block(value, depth + 1)? }))
            }
            "with" => Part::With(Box::new(self.block(rest, depth + 1)?)),
            _ => match action.split_once(":=").and_then(|(name, value)| Some((variable(name)?, value))) {
                Some((name, value)) => Part::Set(name, self.whole_pipeline(value)?),
                None => Part::Print(self.whole_pipeline(action)?),
            },
        });
        Ok(None)
    }

    fn branches(&mut self, condition: &'a str, depth: usize) -> Result<Part<'a>, Problem> {
        let mut branches = Vec::with_capacity(1);
        let mut condition = self.whole_pipeline(condition)?;
        loop {
            let (body, end) = self.parts(depth)?;
            branches.push((condition, body));
            match end {
                Terminator::ElseIf(next) => condition = next,
                end => return Ok(Part::If(branches, self.otherwise(&end, depth)?)),
            }
        }
    }

    fn block(&mut self, value: &'a str, depth: usize) -> Result<Block<'a>, Problem> {
        let value = self.whole_pipeline(value)?;
        let (body, end) = self.parts(depth)?;
        Ok(Block { names: (None, None), value, body, otherwise: self.otherwise(&end, depth)? })
    }

    /// Parses the `else` branch of a block whose body ended with `end`.
    fn otherwise(&mut self, end: &Terminator<'a>, depth: usize) -> Result<Parts<'a>, Problem> {
        match end {
            Terminator::End => Ok(Parts::default()),
            Terminator::Else => match self.parts(depth)? {
                (parts, Terminator::End) => Ok(parts),
                _ => Err(MISSING_END),
            },
            Terminator::ElseIf(_) | Terminator::Eof => Err(MISSING_END),
        }
    }

    fn whole_pipeline(&mut self, mut text: &'a str) -> Result<Pipeline<'a>, Problem> {
        let pipeline = self.pipeline(&mut text, 0)?;
        if text.is_empty() { Ok(pipeline) } else { Err(Problem::Invalid("unexpected closing parenthesis")) }
    }

    /// Consumes `text` up to its end or a closing parenthesis.
    fn pipeline(&mut self, text: &mut &'a str, depth: usize) -> Result<Pipeline<'a>, Problem> {
        if depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        let mut commands = Vec::new();
        loop {
            self.budget.charge(NODE_COST)?;
            let mut operands = Vec::new();
            *text = text.trim_start();
            while !text.is_empty() && !text.starts_with([')', '|']) {
                self.budget.charge(NODE_COST)?;
                operands.push(self.operand(text, depth)?);
                *text = text.trim_start();
            }
            if operands.is_empty() {
                return Err(Problem::Invalid("missing value"));
            }
            commands.push(Command::from(operands));
            if !skip(text, '|') {
                return Ok(Pipeline { offset: self.offset, commands: commands.into() });
            }
        }
    }

    fn operand(&mut self, text: &mut &'a str, depth: usize) -> Result<Operand<'a>, Problem> {
        if text.starts_with('.') {
            return Ok(Operand::Field(path(text)?));
        }
        if skip(text, '$') {
            return Ok(Operand::Variable(word(text), path(text)?));
        }
        if skip(text, '(') {
            let inner = self.pipeline(text, depth + 1)?;
            if !skip(text, ')') {
                return Err(Problem::Invalid("parenthesis is not closed"));
            }
            return Ok(Operand::Nested(inner, path(text)?));
        }
        if skip(text, '"') {
            // The result is no longer than its source, which was already charged.
            return quoted(text).map(|string| Operand::Text(string.into()));
        }
        if skip(text, '`') {
            let (raw, rest) = text.split_once('`').ok_or(Problem::Invalid("string is not closed"))?;
            *text = rest;
            return Ok(Operand::Text(raw.into()));
        }
        let start = *text;
        let is_number = skip(text, '-') || text.starts_with(|char: char| char.is_ascii_digit());
        match word(text) {
            _ if is_number => {
                let number = start[..start.len() - text.len()].parse();
                number.map(Operand::Number).map_err(|_| Problem::Invalid("invalid number"))
            }
            "" => Err(Problem::Invalid("unexpected character")),
            "true" => Ok(Operand::Bool(true)),
            "false" => Ok(Operand::Bool(false)),
            name => Ok(Operand::Function(name)),
        }
    }
}

/// Splits at the first `}}` outside quotes.
fn split_action(text: &str) -> Result<(&str, &str), Problem> {
    let mut quote = None;
    let mut is_escaped = false;
    for (at, char) in text.char_indices() {
        match quote {
            Some(_) if std::mem::take(&mut is_escaped) => {}
            Some('"') if char == '\\' => is_escaped = true,
            Some(open) if char == open => quote = None,
            Some(_) => {}
            None if char == '"' || char == '`' => quote = Some(char),
            None if text[at..].starts_with("}}") => return Ok((&text[..at], &text[at + 2..])),
            None => {}
        }
    }
    Err(Problem::Invalid("action is not closed"))
}

/// Splits off `$key, $value :=` or `$value :=`, if present.
fn range_variables(text: &str) -> ((Option<&str>, Option<&str>), &str) {
    let declared = text.split_once(":=").and_then(|(names, value)| {
        let names = match names.split_once(',') {
            Some((key, item)) => (Some(variable(key)?), Some(variable(item)?)),
            None => (None, Some(variable(names)?)),
        };
        Some((names, value))
    });
    declared.unwrap_or(((None, None), text))
}

/// Returns the name in `$name`.
fn variable(text: &str) -> Option<&str> {
    text.trim().strip_prefix('$').filter(|name| !name.is_empty() && name.chars().all(is_in_name))
}

fn is_in_name(char: char) -> bool {
    char.is_alphanumeric() || char == '_'
}

/// Consumes `char` if `text` starts with it.
fn skip(text: &mut &str, char: char) -> bool {
    text.strip_prefix(char).map(|rest| *text = rest).is_some()
}

fn word<'a>(text: &mut &'a str) -> &'a str {
    let (word, rest) = text.split_at(text.find(|char| !is_in_name(char)).unwrap_or(text.len()));
    *text = rest;
    word
}

/// Consumes `.A.B`. A single dot is an empty path.
fn path<'a>(text: &mut &'a str) -> Result<&'a str, Problem> {
    let start = *text;
    while skip(text, '.') {
        if word(text).is_empty() {
            let is_dot = start.len() - text.len() == 1;
            return if is_dot {
                Ok("")
            } else {
                Err(Problem::Invalid("expected a field name after the dot"))
            };
        }
    }
    Ok(&start[..start.len() - text.len()])
}

/// Consumes the rest of a string in double quotes.
fn quoted(text: &mut &str) -> Result<String, Problem> {
    let (mut string, mut chars) = (String::new(), text.chars());
    while let Some(char) = chars.next() {
        string.push(match char {
            '"' => {
                *text = chars.as_str();
                string.shrink_to_fit();
                return Ok(string);
            }
            '\\' => match chars.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                Some('r') => '\r',
                Some(same @ ('"' | '\\')) => same,
                _ => return Err(Problem::Invalid("unknown escape sequence")),
            },
            char => char,
        });
    }
    Err(Problem::Invalid("string is not closed"))
}
