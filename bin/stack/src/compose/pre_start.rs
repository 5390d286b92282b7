//! Converts a service's `pre_start` steps.

use shoal_api_types::v1::PreStart;

use super::error::Result;
use super::fields::{At, Fields};
use super::project::Context;
use super::service::{familiar_image, words};
use super::tree::Data;

const SHELL_OPERATORS: [&str; 6] = ["&&", "||", "|", "<", ">", ">>"];

pub(super) fn steps(context: &mut Context<'_>, service: &mut Fields<'_>) -> Result<Vec<PreStart>> {
    let Some(at) = service.take("pre_start") else { return Ok(Vec::new()) };
    at.items()?.iter().map(|at| step(context, at)).collect()
}

fn step(context: &mut Context<'_>, at: &At<'_>) -> Result<PreStart> {
    let mut fields = at.fields()?;
    if let Some(at) = fields.take("per_replica")
        && at.flag()?
    {
        return Err(at.error("this is not supported: remove it to run the step once for the whole service"));
    }

    let command = fields.take("command").map(|at| arguments(&at)).transpose()?.unwrap_or_default();
    context.spend(at, command.len() * size_of::<String>())?;
    let step = PreStart {
        command: (!command.is_empty()).then_some(command),
        image: fields.text("image")?.as_deref().map(familiar_image),
        user: fields.text("user")?,
        working_dir: fields.text("working_dir")?,
        env: fields.take("environment").map(|at| environment(context, &at)).transpose()?,
        privileged: fields.take("privileged").map(|at| at.flag()).transpose()?,
        registry_auth: None,
    };
    fields.finish()?;

    // The step would start a second copy of the service itself.
    if step.command.is_none() && step.image.is_none() {
        return Err(at.error("expected command or image"));
    }
    Ok(step)
}

/// No shell runs the command, so `migrate && seed` could succeed without running `seed`.
fn arguments(at: &At<'_>) -> Result<Vec<String>> {
    let words = words(at)?;
    if at.node.as_text().is_some()
        && let Some(operator) = words.iter().find(|word| SHELL_OPERATORS.contains(&word.as_str()))
    {
        return Err(at.error(format!(
            "`{operator}` needs a shell: use `sh -c '...'`, or a list to pass it as an argument"
        )));
    }
    Ok(words)
}

/// Returns `NAME=value` lines. A name without a value takes that of the project's variable, if any.
fn environment(context: &mut Context<'_>, at: &At<'_>) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for (name, at) in at.entries()? {
        let value = match at.node.data {
            Data::Null => context.variables.read(name),
            _ => Some(at.value(&mut context.warnings)?),
        };
        if let Some(value) = value {
            context.spend(&at, value.len())?;
            lines.push(context.literal(format!("{name}={value}")));
        }
    }
    Ok(lines)
}
