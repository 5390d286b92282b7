//! Generates `docs/reference/cli.md` from the clap definitions and checks that it is up to date.

use clap::{Arg, Command};

use crate::args;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
const INTRODUCTION: &str = "\
# Command line

<!-- Generated from the help texts. Run `UPDATE_DOCS=1 cargo test --workspace cli_reference`. -->

Shoal has two programs: the client [`shoal`](#shoal) and the daemon [`node`](#node). Every command
accepts `--help`, and the connection options of `shoal` apply to all of its subcommands.

`create` makes something new, such as a cluster or a user. `add` connects something that exists
outside the cluster, such as a host or a Git repository.

Docker's names and those of earlier versions work too, but the help omits them:

| Alias | Name |
|---|---|
| `swarm`, `backup` | `cluster`, `cluster backup` |
| `up`, `down` | `demo up`, `demo down` |
| `migrate` | `import-swarm` |
| `token` | `consul-token` |
| `user add` | `user create` |
| `service promote`, `volume promote` | `service approve`, `volume failover` |
| `service logs`, `stack logs` | `logs`. The aliases keep Docker's flags and output |
| `plan service`, `plan stack`, `plan show` | `--dry-run` on `service`, `stack` and `apply` commands |
| `plan node`, `plan load`, `plan container` | `simulate` |
| `list`, `remove` | `ls`, `rm` |
";

#[test]
fn cli_reference_is_up_to_date() {
    let mut blocks = Vec::new();
    for command in [args::command(), shoal_config::command()] {
        let mut command = command.disable_help_flag(true);
        command.build();
        describe(&command, &[], &mut blocks);
    }
    let expected = format!("{INTRODUCTION}\n{}\n", blocks.join("\n\n"));
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(PATH, &expected).expect("the file should be written");
    }
    assert!(
        std::fs::read_to_string(PATH).is_ok_and(|actual| actual == expected),
        "docs/reference/cli.md is outdated: run `UPDATE_DOCS=1 cargo test --workspace cli_reference`"
    );
}

/// Appends the Markdown blocks that describe a command and its subcommands.
fn describe(command: &Command, parents: &[&Command], blocks: &mut Vec<String>) {
    let commands = [parents, &[command]].concat();
    let path: Vec<_> = commands.iter().map(|command| command.get_name()).collect();
    let name = path.join(" ");
    blocks.push(format!("{} {name}", "#".repeat(path.len().min(3) + 1)));
    blocks.extend(command.get_long_about().or_else(|| command.get_about()).map(sentences));
    let usage = command.clone().render_usage().to_string();
    blocks.push(format!("```text\n{}\n```", usage.trim_start_matches("Usage: ")));

    let subcommands: Vec<_> = command.get_subcommands().filter(|it| !it.is_hide_set()).collect();
    blocks.extend(table(
        "Command",
        subcommands.iter().map(|subcommand| {
            let link = format!("[`{0}`](#{1}-{0})", subcommand.get_name(), path.join("-"));
            (link, subcommand.get_about().map(sentences).unwrap_or_default())
        }),
    ));
    // A global option is listed only for the command that defines it.
    let is_inherited = |arg: &Arg| {
        let mut inherited = parents.iter().flat_map(|parent| parent.get_arguments());
        inherited.any(|other| other.is_global_set() && other.get_id() == arg.get_id())
    };
    let is_listed = |arg: &&Arg| !arg.is_hide_set() && !is_inherited(arg);
    let arguments = command.get_arguments().filter(is_listed);
    blocks.extend(table("Argument", arguments.map(|arg| (syntax(arg), description(arg)))));
    blocks.extend(command.get_after_long_help().or_else(|| command.get_after_help()).map(sentences));

    for subcommand in subcommands {
        describe(subcommand, &commands, blocks);
    }
}

/// Returns a table with two columns, or `None` if there are no rows.
fn table(heading: &str, rows: impl Iterator<Item = (String, String)>) -> Option<String> {
    let cell = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let rows: Vec<_> = rows.map(|(name, text)| format!("| {} | {} |", cell(&name), cell(&text))).collect();
    (!rows.is_empty()).then(|| format!("| {heading} | Description |\n|---|---|\n{}", rows.join("\n")))
}

fn syntax(arg: &Arg) -> String {
    match arg.get_short() {
        Some(short) if arg.get_long().is_some() => format!("`-{short}`, `{arg}`"),
        _ => format!("`{arg}`"),
    }
}

fn description(arg: &Arg) -> String {
    let mut parts = Vec::from_iter(arg.get_long_help().or_else(|| arg.get_help()).map(sentences));
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values.iter().filter(|it| !it.is_hide_set()).map(|it| it.get_name()).collect();
        if !values.is_empty() {
            parts.push(format!("Values: {}.", code_list(values)));
        }
        let defaults = arg.get_default_values().iter().filter_map(|value| value.to_str());
        let defaults: Vec<_> = defaults.filter(|value| !value.is_empty()).collect();
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            parts.push(format!("Default: {}.", code_list(defaults)));
        }
    }
    parts.extend(arg.get_env().map(|name| format!("Environment variable: `{}`.", name.display())));
    parts.join(" ")
}

fn code_list(items: Vec<&str>) -> String {
    items.iter().map(|item| format!("`{item}`")).collect::<Vec<_>>().join(", ")
}

/// Converts help text to Markdown, and restores the final period that clap removes.
fn sentences(text: impl ToString) -> String {
    let mut markdown = String::new();
    let mut in_code = false;
    for character in text.to_string().trim().trim_end_matches('.').chars() {
        in_code ^= character == '`';
        if !in_code && "<*[]~\\".contains(character) {
            markdown.push('\\');
        }
        markdown.push(character);
    }
    markdown + "."
}
