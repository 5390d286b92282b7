//! YAML tree with a source location for every node. Scalars are kept as text, because the meaning
//! of a value such as `010` depends on its key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Tag};
use serde_json::Value;

use super::budget::Budget;
use super::error::{ComposeError, ERRORS_MAX, Result, SourcePosition};

/// Maximum nesting depth, well beyond that of any hand-written file.
const DEPTH_MAX: usize = 64;
/// Approximate memory use of one YAML node in bytes, excluding its text.
pub(super) const NODE_BYTES: usize = 128;
/// Number of spaces added to an under-indented line of a flow collection or a quoted string.
const EXTRA_INDENT: usize = 32;
/// Maximum number of bytes that the correction of one quoted string adds.
const CORRECTION_BYTES_MAX: usize = 64 << 10;
/// Maximum number of times that a file is parsed again after a correction.
const RETRIES_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) location: SourcePosition,
    pub(crate) mark: MergeTag,
    pub(crate) data: Data,
}

/// How a value is combined with the one from an earlier file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MergeTag {
    /// Merges with the earlier value.
    #[default]
    Merge,
    /// `!reset`: removes the earlier value.
    Reset,
    /// `!override`: replaces the earlier value.
    Override,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Data {
    Null,
    /// A scalar. `is_plain` is set if it has no quotes or variables, so it may be a number or
    /// boolean.
    Text {
        text: String,
        is_plain: bool,
    },
    List(Vec<Node>),
    Map(Vec<Entry>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) location: SourcePosition,
    pub(crate) value: Node,
}

impl Node {
    pub(crate) fn new(location: &SourcePosition, data: Data) -> Self {
        Self { location: location.clone(), mark: MergeTag::Merge, data }
    }

    /// Returns the value of `key` if this node is a map that contains it.
    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        match &self.data {
            Data::Map(entries) => entries.iter().find(|entry| entry.key == key).map(|entry| &entry.value),
            _ => None,
        }
    }

    /// Removes `key` from a map, and returns its value.
    pub(crate) fn remove(&mut self, key: &str) -> Option<Self> {
        let Data::Map(entries) = &mut self.data else { return None };
        let at = entries.iter().position(|entry| entry.key == key)?;
        Some(entries.remove(at).value)
    }

    /// Removes the part at a path such as `.ports[0].mode`, and returns whether it existed. A list
    /// item is only marked, so that the others keep their indexes.
    pub(super) fn discard(&mut self, path: &str) -> bool {
        if path.strip_prefix('.').is_some_and(|key| self.remove(key).is_some()) {
            return true;
        }

        match &mut self.data {
            Data::Map(entries) => entries.iter_mut().any(|entry| {
                let rest = path.strip_prefix('.').and_then(|path| path.strip_prefix(entry.key.as_str()));
                rest.is_some_and(|rest| entry.value.discard(rest))
            }),
            Data::List(items) => {
                let (index, rest) =
                    path.strip_prefix('[').and_then(|it| it.split_once(']')).unwrap_or_default();
                let Some(item) = items.get_mut(index.parse().unwrap_or(usize::MAX)) else { return false };
                if rest.is_empty() {
                    return std::mem::replace(&mut item.mark, MergeTag::Reset) != MergeTag::Reset;
                }
                item.discard(rest)
            }
            Data::Null | Data::Text { .. } => false,
        }
    }

    pub(crate) fn as_text(&self) -> Option<&str> {
        match &self.data {
            Data::Text { text, .. } => Some(text),
            _ => None,
        }
    }

    /// Returns the approximate memory use of the node and its descendants in bytes.
    pub(super) fn bytes(&self) -> usize {
        NODE_BYTES
            + match &self.data {
                Data::Null => 0,
                Data::Text { text, .. } => text.len(),
                Data::List(items) => items.iter().map(Self::bytes).sum(),
                Data::Map(entries) => {
                    entries.iter().map(|it| NODE_BYTES + it.key.len() + it.value.bytes()).sum()
                }
            }
    }

    fn depth(&self) -> usize {
        match &self.data {
            Data::Null | Data::Text { .. } => 0,
            Data::List(items) => 1 + items.iter().map(Self::depth).max().unwrap_or_default(),
            Data::Map(entries) => 1 + entries.iter().map(|it| it.value.depth()).max().unwrap_or_default(),
        }
    }
}

/// Splits a file into its documents, without the empty ones. Leading blank lines preserve their line
/// numbers.
pub(crate) fn documents(text: &str, budget: &mut Budget) -> Result<Vec<String>, String> {
    let (mut all, mut current, mut has_content) = (Vec::new(), String::new(), false);
    for (index, line) in text.trim_start_matches('\u{feff}').split_inclusive('\n').enumerate() {
        let rest =
            line.strip_prefix("---").filter(|rest| rest.chars().next().is_none_or(char::is_whitespace));
        if rest.is_some() && std::mem::take(&mut has_content) {
            budget.spend(index)?;
            all.push(std::mem::replace(&mut current, "\n".repeat(index)));
        }

        has_content |= rest.unwrap_or(line).trim_start().starts_with(|it: char| !matches!(it, '#' | '%'));
        current.push_str(line);
    }

    all.extend(has_content.then_some(current));
    Ok(all)
}

/// Parses the first YAML document of a file.
///
/// The Docker CLI accepts some text that the YAML specification forbids. Such text is corrected,
/// and the file is parsed again. Duplicate keys and invalid merge keys are added to `errors`.
pub(crate) fn parse(
    file: &Arc<str>,
    text: &str,
    budget: &mut Budget,
    warnings: &mut BTreeSet<String>,
    errors: &mut Vec<ComposeError>,
) -> Result<Node> {
    // YAML counts a lone CR as a line break, and corrections find their line by counting LFs.
    let mut text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    let (mut first_error, mut retries) = (None, 0);
    loop {
        let before = budget.clone();
        let mut builder = Builder {
            file,
            open: Vec::new(),
            root: None,
            anchors: BTreeMap::new(),
            budget,
            warnings: BTreeSet::new(),
            errors: Vec::new(),
        };
        let Some(syntax) = builder.read(&text)? else {
            warnings.append(&mut builder.warnings);
            errors.append(&mut builder.errors);
            let start = SourcePosition { file: Arc::clone(file), line: 1 };
            return Ok(builder.root.unwrap_or_else(|| Node::new(&start, Data::Map(Vec::new()))));
        };
        // If corrections do not help, a bracket or quote is probably unclosed. Report the first
        // error, which is closest to it.
        let first = first_error.get_or_insert_with(|| builder.error(syntax.marker().line(), syntax.info()));
        let is_in_flow = builder.open.iter().any(|open| open.is_flow);
        *budget = before;
        retries += 1;
        if retries > RETRIES_MAX
            || budget.spend(text.len()).is_err()
            || correct(&mut text, &syntax, is_in_flow).is_none()
        {
            return Err(first.clone());
        }
    }
}

/// Parses a YAML file other than a stack file. Its scalars become strings.
pub(crate) fn parse_yaml(file: &str, text: &str) -> Result<Value> {
    let mut errors = Vec::new();
    let root = parse(&file.into(), text, &mut Budget::default(), &mut BTreeSet::new(), &mut errors)?;
    errors.pop().map_or_else(|| Ok(untyped_json(root)), Err)
}

fn untyped_json(node: Node) -> Value {
    match node.data {
        Data::Null => Value::Null,
        Data::Text { text, .. } => Value::String(text),
        Data::List(items) => items.into_iter().map(untyped_json).collect(),
        Data::Map(entries) => entries.into_iter().map(|it| (it.key, untyped_json(it.value))).collect(),
    }
}

/// Rewrites the text at `error` to valid YAML that means what the Docker CLI reads. Returns `None`
/// if the Docker CLI rejects it too. No line is added or removed.
fn correct(text: &mut String, error: &ScanError, is_in_flow: bool) -> Option<()> {
    let line: usize =
        text.split_inclusive('\n').take(error.marker().line().saturating_sub(1)).map(str::len).sum();
    let column = || Some(line + text[line..].char_indices().nth(error.marker().col())?.0);
    match error.info() {
        // Leading spaces are insignificant inside `[…]` and `{…}`.
        "invalid indentation" | "invalid indentation in flow construct" => {
            text.insert_str(line, &" ".repeat(EXTRA_INDENT));
        }
        "tabs disallowed within this context (block indentation)" if is_in_flow => {
            text.insert_str(line, &" ".repeat(EXTRA_INDENT));
        }
        "plain scalar cannot start with '-' followed by ,[]{}" => {
            let at = column().filter(|at| text[*at..].starts_with('-'))?;
            text.replace_range(at..=at, "'-'");
        }
        // For the Docker CLI, a colon is not part of the alias in `*name: value`.
        "while parsing node, found unknown anchor" => {
            let start = column()?;
            let name = text[start..].split_whitespace().next()?.strip_suffix(':')?;
            text.insert(start + name.len(), ' ');
        }
        "comments must be separated from other tokens by whitespace" => {
            let at = column().filter(|at| text[*at..].starts_with('#'))?;
            text.insert(at, ' ');
        }
        "invalid indentation in quoted scalar"
        | "while parsing a quoted scalar, found unknown escape character" => {
            let start = column()?;
            let (length, corrected) = correct_quoted(&text[start..])?;
            text.replace_range(start..start + length, &corrected);
        }
        _ => return None,
    }
    Some(())
}

/// Indents the continuation lines of the quoted string at the start of `text`, and replaces the
/// escape `\'`. Returns the string's length and its replacement, or `None` if nothing changes.
fn correct_quoted(text: &str) -> Option<(usize, String)> {
    let mut chars = text.char_indices().peekable();
    let (_, quote) = chars.next().filter(|(_, first)| matches!(first, '"' | '\''))?;
    let mut corrected = String::from(quote);
    while let Some((at, next)) = chars.next() {
        corrected.push(next);
        match (quote, next) {
            (_, '\n') => corrected.push_str(&" ".repeat(EXTRA_INDENT)),
            ('"', '\\') if chars.peek().is_some_and(|(_, it)| *it == '\'') => drop(corrected.pop()),
            ('"', '\\') => corrected.extend(chars.next_if(|(_, it)| *it != '\n').map(|(_, it)| it)),
            ('\'', '\'') if chars.next_if(|(_, it)| *it == '\'').is_some() => corrected.push('\''),
            _ if next == quote => return (corrected != text[..=at]).then_some((at + 1, corrected)),
            _ => {}
        }
        if corrected.len() > at + CORRECTION_BYTES_MAX {
            return None;
        }
    }
    None
}

/// A list or map that is still being parsed.
struct Open {
    node: Node,
    anchor: usize,
    /// Whether it is written in brackets or braces.
    is_flow: bool,
    /// The key awaiting its value, and whether it is the merge key `<<`.
    key: Option<(String, SourcePosition, bool)>,
    /// Line number of each key seen so far, for reporting duplicates.
    keys: BTreeMap<String, usize>,
    /// Values of the merge key `<<`.
    merged: Vec<Node>,
}

struct Builder<'a> {
    file: &'a Arc<str>,
    open: Vec<Open>,
    root: Option<Node>,
    anchors: BTreeMap<usize, Node>,
    budget: &'a mut Budget,
    warnings: BTreeSet<String>,
    errors: Vec<ComposeError>,
}

impl Builder<'_> {
    /// Builds the tree of the first document. Returns the syntax error that stopped it, if any.
    fn read(&mut self, text: &str) -> Result<Option<ScanError>> {
        let mut parser = Parser::new_from_str(text);
        // The end of the text, if its last line has no line break.
        let last_line = text.rsplit('\n').next().filter(|line| !line.trim().is_empty());
        let open_end = last_line.map(|line| (text.lines().count(), line.chars().count()));
        while let Some(next) = parser.next_event() {
            match next {
                Err(error) => return Ok(Some(error)),
                Ok((Event::DocumentStart(_), span)) if self.root.is_some() => {
                    self.warn(span.start.line(), "ignoring everything after the first YAML document");
                    break;
                }
                Ok((mut event, span)) => {
                    // Unlike the parser, the Docker CLI adds no line break that the file lacks.
                    if let Event::Scalar(value, ScalarStyle::Literal | ScalarStyle::Folded, ..) = &mut event
                        && open_end.is_some_and(|end| (span.end.line(), span.end.col()) >= end)
                        && value.ends_with('\n')
                    {
                        value.to_mut().pop();
                    }
                    let is_start = matches!(event, Event::SequenceStart(..) | Event::MappingStart(..));
                    self.take(event, span.start.line())?;
                    if let Some(open) = self.open.last_mut().filter(|_| is_start) {
                        // The start of a block collection has no text of its own.
                        open.is_flow = !span.is_empty();
                    }
                }
            }
        }
        Ok(None)
    }

    fn warn(&mut self, line: usize, problem: &str) {
        self.warnings.insert(self.error(line, problem).to_string());
    }

    /// Records an error, or fails if there are too many.
    fn reject(&mut self, line: usize, problem: &str) -> Result<()> {
        let error = self.error(line, problem);
        if self.errors.len() >= ERRORS_MAX {
            return Err(error);
        }
        self.errors.push(error);
        Ok(())
    }

    fn error(&self, line: usize, problem: &str) -> ComposeError {
        let location = SourcePosition { file: Arc::clone(self.file), line };
        ComposeError { location, path: String::new(), problem: problem.to_owned() }
    }

    fn spend(&mut self, bytes: usize, line: usize) -> Result<()> {
        self.budget.spend(bytes).map_err(|problem| self.error(line, &problem))
    }

    fn take(&mut self, event: Event<'_>, line: usize) -> Result<()> {
        let location = SourcePosition { file: Arc::clone(self.file), line };
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let mark = self.mark(tag.as_deref(), line);
                let is_plain =
                    style == ScalarStyle::Plain && !tag.is_some_and(|tag| tag.is_yaml_core_schema());
                let is_null = is_plain && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                let data =
                    if is_null { Data::Null } else { Data::Text { text: text.into_owned(), is_plain } };
                let node = Node { location, mark, data };
                self.spend(node.bytes(), line)?;
                self.put(node, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                self.begin(Data::List(Vec::new()), location, anchor, tag.as_deref())
            }
            Event::MappingStart(anchor, tag) => {
                self.begin(Data::Map(Vec::new()), location, anchor, tag.as_deref())
            }
            Event::SequenceEnd | Event::MappingEnd => match self.open.pop() {
                Some(open) => {
                    let anchor = open.anchor;
                    let node = self.close(open)?;
                    self.put(node, anchor)
                }
                None => Ok(()),
            },
            Event::Alias(anchor) => {
                let Some(node) = self.anchors.get(&anchor) else {
                    return Err(self.error(line, "alias refers to an undefined anchor"));
                };
                if self.open.len() + node.depth() > DEPTH_MAX {
                    return Err(
                        self.error(line, &format!("YAML is nested more than {DEPTH_MAX} levels deep"))
                    );
                }
                let node = node.clone();
                self.spend(node.bytes(), line)?;
                self.put(node, 0)
            }
            _ => Ok(()),
        }
    }

    fn mark(&mut self, tag: Option<&Tag>, line: usize) -> MergeTag {
        match tag.filter(|tag| !tag.is_yaml_core_schema()).map(|tag| tag.suffix.as_str()) {
            None => MergeTag::Merge,
            Some("reset") => MergeTag::Reset,
            Some("override") => MergeTag::Override,
            Some(other) => {
                self.warn(line, &format!("ignoring unknown tag {other:?}: expected !reset or !override"));
                MergeTag::Merge
            }
        }
    }

    fn begin(
        &mut self,
        data: Data,
        location: SourcePosition,
        anchor: usize,
        tag: Option<&Tag>,
    ) -> Result<()> {
        if self.open.len() >= DEPTH_MAX {
            return Err(
                self.error(location.line, &format!("YAML is nested more than {DEPTH_MAX} levels deep"))
            );
        }
        let mark = self.mark(tag, location.line);
        self.spend(NODE_BYTES, location.line)?;
        let node = Node { location, mark, data };
        self.open.push(Open {
            node,
            anchor,
            is_flow: false,
            key: None,
            keys: BTreeMap::new(),
            merged: Vec::new(),
        });
        Ok(())
    }

    /// Finishes a list or map. A map gets the entries from `<<` that it does not define itself.
    fn close(&mut self, open: Open) -> Result<Node> {
        let Open { mut node, mut keys, merged, .. } = open;
        let Data::Map(entries) = &mut node.data else { return Ok(node) };
        for source in merged {
            let line = source.location.line;
            let sources = match source.data {
                Data::List(list) => list,
                _ => vec![source],
            };
            for source in sources {
                let Data::Map(more) = source.data else {
                    self.reject(line, "invalid value for <<: expected a map or a list of maps")?;
                    continue;
                };
                for entry in more {
                    if keys.insert(entry.key.clone(), entry.location.line).is_none() {
                        entries.push(entry);
                    }
                }
            }
        }
        Ok(node)
    }

    fn put(&mut self, node: Node, anchor: usize) -> Result<()> {
        if anchor > 0 {
            self.spend(node.bytes(), node.location.line)?;
            self.anchors.insert(anchor, node.clone());
        }
        let line = node.location.line;
        let Some(open) = self.open.last_mut() else {
            self.root = Some(node);
            return Ok(());
        };
        match &mut open.node.data {
            Data::List(items) => items.push(node),
            Data::Map(entries) => match open.key.take() {
                None => {
                    let Data::Text { text, is_plain } = node.data else {
                        return Err(self.error(line, "invalid key: expected a string"));
                    };
                    let is_merge = is_plain && text == "<<";
                    let before = if is_merge { None } else { open.keys.insert(text.clone(), line) };
                    let problem = before
                        .map(|before| format!("duplicate key {text:?}, first defined on line {before}"));
                    if before.is_some() {
                        entries.retain(|entry| entry.key != text);
                    }
                    open.key = Some((text, node.location, is_merge));
                    if let Some(problem) = problem {
                        self.reject(line, &problem)?;
                    }
                }
                Some((_, _, true)) => open.merged.push(node),
                Some((key, location, false)) => entries.push(Entry { key, location, value: node }),
            },
            Data::Null | Data::Text { .. } => {}
        }
        Ok(())
    }
}
