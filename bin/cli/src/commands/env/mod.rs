//! The `shoal env` commands.

mod change;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::path::Path;

use shoal_api_types::v1::operations::{InspectStack, ListPreviews};
use shoal_model::preview::tenant_name;
use shoal_model::variables::PROJECT;
use shoal_stack::deploy::change::{Change, Values, values_of_file};
use shoal_stack::deploy::edit::Editor;
use shoal_stack::deploy::record::Record;
use shoal_stack::objects::check_name;

pub(crate) use self::change::apply;
use crate::args::{EnvCommand, EnvEdit, EnvScope, ListArgs};
use crate::client::Client;
use crate::commands::stack::code::current_person;
use crate::compose::Host;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};
use crate::project;

pub(crate) async fn run(client: &Client, command: EnvCommand) -> Outcome {
    match command {
        EnvCommand::Ls { scope, list } => ls(client, &scope, list).await,
        EnvCommand::Get { name, scope } => get(client, &scope, &name).await,
        EnvCommand::Set { variables, edit } => change(client, &edit, assignments(&variables)?, false).await,
        EnvCommand::Rm { names, edit } => {
            change(client, &edit, names.into_iter().map(|name| (name, None)).collect(), false).await
        }
        EnvCommand::Import { source, edit } => change(client, &edit, read_file(&source)?, true).await,
        EnvCommand::Apply { project, converge } => {
            let scope = EnvScope { project, ..EnvScope::default() };
            change(client, &EnvEdit { scope, no_deploy: false, converge }, Values::new(), false).await
        }
    }
}

/// Returns the name of the record that has the variables.
async fn owner(client: &Client, scope: &EnvScope) -> Outcome<String> {
    let stack = project::stack_name(&scope.project)?;
    check_name(&stack).map_err(CliError::Usage)?;
    if !scope.previews {
        return Ok(stack);
    }

    if client.call(ListPreviews {}).await?.iter().all(|previews| previews.stack != stack) {
        return Err(CliError::Failed(format!(
            "previews of {stack} are not available: run `shoal preview enable {stack} --domain DOMAIN`, or ask \
             for access to the tenant {stack}-preview"
        )));
    }
    Ok(tenant_name(&stack))
}

/// Returns the path of `--file` as the stack has it.
fn path(scope: &EnvScope) -> Option<&str> {
    scope.file.as_deref().map(|path| path.trim_start_matches("./"))
}

async fn ls(client: &Client, scope: &EnvScope, list: ListArgs) -> Outcome {
    let name = owner(client, scope).await?;
    let mut stack = match client.call(InspectStack { name: name.clone() }).await {
        Err(CliError::Client(error)) if error.is_not_found() => return Err(change::too_old()),
        stack => stack?,
    };
    if !stack.is_stored && stack.latest_release == 0 && !scope.previews {
        return Err(CliError::Failed(format!(
            "stack {name} not found: name another with -p, or run `shoal stack ls`"
        )));
    }

    stack.variables.retain(|variable| path(scope).is_none_or(|only| only == variable.path));
    let mut by_name: BTreeMap<&str, (Vec<&str>, bool)> = BTreeMap::new();
    for variable in &stack.variables {
        let (places, is_pending) = by_name.entry(&variable.name).or_default();
        places.push(if variable.path == PROJECT { "Compose files" } else { &variable.path });
        *is_pending |= variable.is_pending;
    }

    if list.quiet {
        by_name.keys().for_each(|name| output::print(name));
    } else if list.format == Format::Json {
        output::print(&output::json(&stack.variables));
    } else {
        let row = |(name, (places, is_pending)): (&str, (Vec<&str>, bool))| {
            vec![name.to_owned(), places.join(", "), if is_pending { "pending" } else { "" }.to_owned()]
        };
        let rows = Vec::from_iter(by_name.into_iter().map(row));
        output::print(&output::untruncated_table(&["NAME", "STORED FOR", "STATUS"], &rows));
    }
    Ok(())
}

async fn get(client: &Client, scope: &EnvScope, name: &str) -> Outcome {
    let owner = owner(client, scope).await?;
    let record = Record::fetch(client, &owner, &owner).await?;
    if record.is_legacy {
        return Err(change::too_old());
    }

    let editor = Editor { stored: &record.variables, usage: None, path: path(scope) };
    let keys = editor.find(name).map_err(CliError::failed)?;
    let value = keys.first().and_then(|key| record.variables.value(key)).unwrap_or_default();

    // Another deployer has chosen the value, which must not control this terminal.
    if io::stdout().is_terminal() {
        output::print(value);
        return Ok(());
    }
    io::Write::write_all(&mut io::stdout(), format!("{value}\n").as_bytes()).map_err(CliError::failed)
}

async fn change(client: &Client, edit: &EnvEdit, values: Values, is_import: bool) -> Outcome {
    let change = Change {
        stack: owner(client, &edit.scope).await?,
        values,
        path: path(&edit.scope).map(str::to_owned),
        omits_unused: is_import,
        is_deferred: edit.no_deploy,
        person: current_person(),
        ..Change::default()
    };
    Box::pin(apply(client, &change, &edit.converge)).await
}

fn assignments(arguments: &[String]) -> Outcome<Values> {
    if let [name] = arguments
        && !name.contains('=')
    {
        if io::stdin().is_terminal() {
            print_status!("Type the value, and end it with Enter and Ctrl-D:");
        }

        let text = read_text(Path::new("-"))?;
        if text.is_empty() {
            return Err(CliError::Usage("standard input is empty: write NAME= for an empty value".into()));
        }
        let line = text.strip_suffix('\n').map(|it| it.strip_suffix('\r').unwrap_or(it));
        return Ok([(name.clone(), Some(line.unwrap_or(&text).to_owned()))].into());
    }

    // An argument without `=` may be a value, so the error does not repeat it.
    let assignment = |(position, text): (usize, &String)| match text.split_once('=') {
        Some((name, value)) => Ok((name.to_owned(), Some(value.to_owned()))),
        None => Err(CliError::Usage(format!("invalid argument {}: expected NAME=VALUE", position + 1))),
    };
    arguments.iter().enumerate().map(assignment).collect()
}

fn read_text(path: &Path) -> Outcome<String> {
    let text = Host::decrypting().read_data(path).and_then(|data| io::read_to_string(&data[..]));
    text.map_err(|error| CliError::Usage(format!("failed to read {}: {error}", path.display())))
}

fn read_file(path: &Path) -> Outcome<Values> {
    values_of_file(&read_text(path)?).map_err(|(line, problem)| {
        let line = line.map(|number| format!(":{number}")).unwrap_or_default();
        CliError::Usage(format!("{}{line}: {problem}", path.display()))
    })
}
