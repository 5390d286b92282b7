//! Evaluates a parsed template.

use super::budget::{Budget, NODE_COST, Output, STEP_COST};
use super::functions::{self, Sources};
use super::syntax::{self, Block, Operand, Part, Pipeline};
use super::value::{Map, Object, Value};
use super::{Expansion, Problem, TemplateError};

/// Expands `source` to at most `bytes_max` bytes.
pub(super) fn expand(
    source: &str,
    data: &Expansion<'_>,
    sources: Option<&Sources<'_>>,
    bytes_max: usize,
    budget: &mut Budget,
) -> Result<String, TemplateError> {
    if !source.contains("{{") {
        return Ok(source.to_owned());
    }
    let parts = syntax::parse(source, budget)?;
    let (root, out) = (Map::Object(data, Object::Root), Output::new(bytes_max));
    let mut evaluator = Evaluator { root, sources, variables: Vec::new(), offset: 0, out, budget };
    match evaluator.parts(&parts, &Value::Map(root)) {
        Ok(()) => Ok(evaluator.out.finish()),
        Err(problem) => Err(TemplateError::at(source, evaluator.offset, problem)),
    }
}

struct Evaluator<'a, 'b> {
    root: Map<'a>,
    sources: Option<&'a Sources<'a>>,
    /// Variables in scope, innermost last.
    variables: Vec<(&'a str, Value<'a>)>,
    /// Byte offset of the current action.
    offset: usize,
    out: Output,
    budget: &'b mut Budget,
}

impl<'a> Evaluator<'a, '_> {
    fn parts(&mut self, parts: &'a [Part<'a>], dot: &Value<'a>) -> Result<(), Problem> {
        let outer = self.variables.len();
        for part in parts {
            self.budget.charge(STEP_COST)?;
            self.part(part, dot)?;
        }
        self.variables.truncate(outer);
        Ok(())
    }

    fn part(&mut self, part: &'a Part<'a>, dot: &Value<'a>) -> Result<(), Problem> {
        match part {
            Part::Text(text) => self.out.push(self.budget, text),
            Part::Print(pipeline) => self.pipeline(pipeline, dot)?.print(&mut self.out, self.budget),
            Part::Set(name, pipeline) => {
                let value = self.pipeline(pipeline, dot)?;
                self.declare(name, value)
            }
            Part::If(branches, otherwise) => {
                for (condition, body) in branches {
                    if self.pipeline(condition, dot)?.is_true() {
                        return self.parts(body, dot);
                    }
                }
                self.parts(otherwise, dot)
            }
            Part::With(block) => match self.pipeline(&block.value, dot)? {
                value if value.is_true() => self.parts(&block.body, &value),
                _ => self.parts(&block.otherwise, dot),
            },
            Part::Range(block) => self.range(block, dot),
        }
    }

    fn range(&mut self, block: &'a Block<'a>, dot: &Value<'a>) -> Result<(), Problem> {
        let map = self.pipeline(&block.value, dot)?.as_map()?;
        if map.len() == 0 {
            return self.parts(&block.otherwise, dot);
        }
        let outer = self.variables.len();
        for (key, value) in map.entries() {
            self.budget.charge(STEP_COST)?;
            if let Some(name) = block.names.0 {
                self.declare(name, Value::text(key))?;
            }
            if let Some(name) = block.names.1 {
                let value = value.copy(self.budget)?;
                self.declare(name, value)?;
            }
            self.parts(&block.body, &value)?;
            self.variables.truncate(outer);
        }
        Ok(())
    }

    fn declare(&mut self, name: &'a str, value: Value<'a>) -> Result<(), Problem> {
        self.budget.charge(NODE_COST)?;
        self.variables.push((name, value));
        Ok(())
    }

    fn variable(&mut self, name: &str) -> Result<Value<'a>, Problem> {
        if name.is_empty() {
            return Ok(Value::Map(self.root));
        }
        for (declared, value) in self.variables.iter().rev() {
            self.budget.charge(if declared.len() == name.len() { name.len() } else { 1 })?;
            if *declared == name {
                return value.copy(self.budget);
            }
        }
        Err(Problem::unknown("variable", name))
    }

    fn pipeline(&mut self, pipeline: &'a Pipeline<'a>, dot: &Value<'a>) -> Result<Value<'a>, Problem> {
        self.offset = pipeline.offset;
        let mut piped = None;
        for command in &pipeline.commands {
            piped = Some(match (&**command, piped) {
                ([Operand::Function(name), operands @ ..], piped) => {
                    self.budget.charge(STEP_COST)?;
                    let mut arguments = Vec::with_capacity(operands.len() + 1);
                    for operand in operands {
                        arguments.push(self.operand(operand, dot)?);
                    }
                    arguments.extend(piped);
                    functions::call(name, arguments, self.sources, self.budget)?
                }
                ([operand], None) => self.operand(operand, dot)?,
                _ => return Err(Problem::Invalid("only functions take arguments")),
            });
        }
        piped.ok_or(Problem::Invalid("missing value"))
    }

    fn operand(&mut self, operand: &'a Operand<'a>, dot: &Value<'a>) -> Result<Value<'a>, Problem> {
        self.budget.charge(STEP_COST)?;
        let (mut value, path) = match operand {
            Operand::Text(text) => return Ok(Value::text(&**text)),
            Operand::Number(number) => return Ok(Value::Number(*number)),
            Operand::Bool(is) => return Ok(Value::Bool(*is)),
            Operand::Function(name) => return functions::call(name, Vec::new(), self.sources, self.budget),
            Operand::Field(path) => (dot.copy(self.budget)?, path),
            Operand::Variable(name, path) => (self.variable(name)?, path),
            Operand::Nested(pipeline, path) => (self.pipeline(pipeline, dot)?, path),
        };
        self.budget.charge(path.len())?;
        for name in path.split('.').skip(1) {
            let field = value.as_map().ok().and_then(|map| map.get(name));
            value = field.ok_or_else(|| Problem::unknown("field", path))?;
        }
        Ok(value)
    }
}
