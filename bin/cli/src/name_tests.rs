//! Tests of the names of commands: in the help, as aliases, and in messages and documentation.

use std::path::{Path, PathBuf};

use clap::Command;
use clap::error::ErrorKind;

use crate::args;

fn parse(line: &str) -> Result<String, clap::Error> {
    let words = std::iter::once("shoal").chain(line.split(' ')).map(Into::into).collect();
    args::parse_command_line(words).map(|cli| format!("{cli:?}"))
}

#[test]
fn overview_fits_one_screen_and_lists_every_command() {
    let help = parse("--help").unwrap_err().to_string();
    assert!(help.lines().count() <= 40 && help.lines().all(|line| line.len() <= 80), "{help}");

    let mut listed = Vec::new();
    for row in help.lines().take_while(|line| *line != "Options:").filter(|line| line.starts_with(' ')) {
        match row.split_once(':') {
            Some((_, names)) => listed.extend(names.split(',').map(str::trim)),
            None => listed.extend(row.split_whitespace().next()),
        }
    }

    let root = args::command();
    let mut visible: Vec<_> =
        root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
    listed.sort_unstable();
    visible.sort_unstable();
    assert_eq!(listed, visible);
}

#[test]
fn service_flags_are_in_short_groups() {
    let root = args::command();
    for name in ["create", "update"] {
        let command = root.find_subcommand("service").unwrap().find_subcommand(name).unwrap();
        let headings: Vec<_> = command.get_arguments().map(clap::Arg::get_help_heading).collect();

        for heading in &headings {
            assert!(headings.iter().filter(|it| *it == heading).count() <= 15, "{name}: {heading:?}");
        }
    }
}

#[test]
fn earlier_names_parse_like_the_current_ones() {
    for (earlier, current) in [
        ("swarm init", "cluster init"),
        ("swarm leave --force", "cluster leave --force"),
        ("swarm join-token -q worker", "cluster join-token -q worker"),
        ("backup key --rotate", "cluster backup key --rotate"),
        ("backup restore f --key-file k --trial", "cluster backup restore f --key-file k --dry-run"),
        ("up --no-demo", "demo up --no-demo"),
        ("down", "demo down"),
        ("migrate --back shop", "import-swarm --back shop"),
        ("token list", "consul-token ls"),
        ("user add ann --role viewer", "user create ann --role viewer"),
        ("service promote web", "service approve web"),
        ("volume promote data", "volume failover data"),
        ("stack up shop", "stack deploy shop"),
        ("stack down shop", "stack rm shop"),
        ("plan node lost a b", "simulate node lost a b"),
        ("plan --out f service create nginx", "service create --dry-run --out f nginx"),
        ("plan service update --image b web", "service update --image b web --dry-run"),
        ("plan service scale web=2", "service scale --dry-run web=2"),
        ("plan service rollback web", "service rollback --dry-run web"),
        ("plan service rm web", "service remove --dry-run web"),
        ("plan stack deploy --format json", "stack deploy --dry-run --format json"),
        ("plan stack rollback --to 2 shop", "stack rollback --dry-run --to 2 shop"),
        ("plan stack rm shop", "stack rm --dry-run shop"),
        ("plan node drain a", "node drain --dry-run a"),
        ("plan show f", "apply --dry-run f"),
    ] {
        assert_eq!(parse(earlier).unwrap(), parse(current).unwrap(), "{earlier}");
    }
}

#[test]
fn flags_are_not_ignored_with_or_without_a_dry_run() {
    for (line, expected) in [
        ("service rm --out f web", ErrorKind::MissingRequiredArgument),
        ("service rollback --dry-run --to 1 web", ErrorKind::ArgumentConflict),
        ("stack rm --dry-run --volumes shop", ErrorKind::ArgumentConflict),
        ("node drain --dry-run --with-volumes a", ErrorKind::ArgumentConflict),
    ] {
        assert_eq!(parse(line).unwrap_err().kind(), expected, "{line}");
    }
}

#[test]
fn unpredictable_flags_do_not_excuse_a_missing_dry_run() {
    let error = parse("stack rm --out f --volumes shop").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ArgumentConflict);
}

/// Returns whether the words, up to the first argument or placeholder, name a command in the help.
fn is_visible(mut command: &Command, words: &str) -> bool {
    let is_name =
        |word: &&str| !word.starts_with('-') && word.chars().all(|c| c.is_ascii_lowercase() || c == '-');

    for word in words.split_whitespace().filter(|word| *word != "\\").take_while(is_name) {
        match command.get_subcommands().find(|it| it.get_name() == word && !it.is_hide_set()) {
            Some(subcommand) => command = subcommand,
            // Other programs run `dial-stdio`, which has no other name.
            None => return !command.has_subcommands() || word == "dial-stdio",
        }
    }
    true
}

/// Returns the unknown and hidden commands in the code spans and examples of a text.
fn invalid_mentions(root: &Command, text: &str) -> Vec<String> {
    let mut invalid = Vec::new();
    for (start, end) in [
        ("`shoal ", '`'),
        ("code(\"shoal ", '"'),
        ("run: shoal ", '"'),
        ("\nshoal ", '\n'),
        ("$ shoal ", '\n'),
    ] {
        let mentions = text.split(start).skip(1).filter_map(|rest| rest.split(end).next());
        invalid.extend(mentions.filter(|words| !is_visible(root, words)).map(str::to_owned));
    }
    invalid
}

fn text_files(path: PathBuf) -> Vec<PathBuf> {
    if path.is_dir() {
        return path.read_dir().unwrap().flat_map(|entry| text_files(entry.unwrap().path())).collect();
    }

    let is_text = path.extension().is_some_and(|it| it == "rs" || it == "md");
    if is_text && !path.to_string_lossy().ends_with("tests.rs") { vec![path] } else { Vec::new() }
}

#[test]
fn messages_and_documentation_name_visible_commands() {
    let (root, repository) = (args::command(), Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    let places = ["README.md", "actors", "bin", "docs", "net", "runtime-docker"];

    let mut problems = Vec::new();
    for file in places.into_iter().flat_map(|place| text_files(repository.join(place))) {
        let text = std::fs::read_to_string(&file).unwrap();
        let lines: Vec<_> = text.lines().filter(|line| !line.trim_start().starts_with("//!")).collect();

        for words in invalid_mentions(&root, &lines.join("\n")) {
            problems.push(format!("{}: shoal {words}", file.display()));
        }
    }
    assert!(problems.is_empty(), "unknown or hidden commands:\n{}", problems.join("\n"));
}

#[test]
fn unknown_and_hidden_commands_are_detected() {
    let text = "`shoal swarm init`, `shoal node \\ eat`, `shoal logs web`, `shoal {kind} ls`\nshoal up\n";
    assert_eq!(invalid_mentions(&args::command(), text), ["swarm init", "node \\ eat", "up"]);
}
