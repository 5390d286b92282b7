//! `--dry-run` for the commands whose effect a manager can predict.
//!
//! Such a command is parsed as a [`PlanCommand`] instead, so its code cannot overlook the flag.

use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, FromArgMatches as _};

use super::{CliCommand, NodeCommand, NodeNames, PlanArgs, PlanCommand, PlanFlags, PlanNodeCommand};

const ID: &str = "plan_instead";

/// The path of each command, and the IDs of its flags whose effect cannot be predicted.
const COMMANDS: [(&[&str], &[&str]); 10] = [
    (&["service", "create"], &[]),
    (&["service", "update"], &[]),
    (&["service", "scale"], &[]),
    (&["service", "rollback"], &["to"]),
    (&["service", "rm"], &[]),
    (&["stack", "deploy"], &[]),
    (&["stack", "rollback"], &[]),
    (&["stack", "rm"], &["volumes"]),
    (&["node", "drain"], &["with_volumes"]),
    (&["apply"], &[]),
];

/// Adds `--dry-run` and its options, if the command at this path supports them.
pub(super) fn add_flags(command: Command, path: &[&str]) -> Command {
    let Some((_, conflicts)) = COMMANDS.into_iter().find(|(known, _)| *known == path) else {
        return command;
    };

    let flag = Arg::new(ID)
        .long("dry-run")
        .action(ArgAction::SetTrue)
        .display_order(0)
        .help("Show which tasks would start, stop or move, and change nothing");
    let plan = PlanFlags::augment_args(Command::new("plan"));
    let options = plan.get_arguments().map(|arg| arg.clone().global(false).requires(ID));

    // The options need the conflicts too, because clap does not require a flag that would conflict.
    let flags = std::iter::once(flag).chain(options);
    command.args(flags.map(|arg| arg.conflicts_with_all(conflicts.iter().copied()).help_heading("Dry run")))
}

/// Replaces a command with its plan if it has `--dry-run`. `root` is the whole command line.
pub(super) fn resolve(command: CliCommand, root: &ArgMatches) -> Result<CliCommand, clap::Error> {
    let mut leaf = root;
    while let Some((_, matches)) = leaf.subcommand() {
        leaf = matches;
    }
    if !matches!(leaf.try_get_one::<bool>(ID), Ok(Some(true))) {
        return Ok(command);
    }

    let subcommand = match command {
        CliCommand::Apply(args) => PlanCommand::Show { file: args.file },
        CliCommand::Node(NodeCommand::Drain { node, .. }) => {
            let names = NodeNames { nodes: vec![node] };
            PlanCommand::Node(PlanNodeCommand::Drain { names, drain_deadline: None })
        }
        // The plans of services and stacks have the names and arguments of their commands.
        _ => PlanCommand::from_arg_matches(root)?,
    };
    Ok(CliCommand::Plan(Box::new(PlanArgs { flags: PlanFlags::from_arg_matches(leaf)?, subcommand })))
}
