//! `sim differ`: finds the first event that differs between two runs of the same plan.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, bail};

use crate::cli;
use crate::jobs;
use crate::outcome::EXIT_NONDETERMINISTIC;

/// Number of context events shown before the first difference.
const BEFORE: usize = 8;

/// Runs `sim differ`.
pub(crate) fn run(args: &cli::Differ) -> anyhow::Result<ExitCode> {
    let dir = tempfile::tempdir().context("failed to create a directory for the events")?;
    let plan = dir.path().join("plan.json");
    args.source.plan()?.write(&plan)?;
    let files = [dir.path().join("one"), dir.path().join("two")];
    let mut both = Vec::new();
    for file in &files {
        let options = ["replay", "--json", "--events"].map(str::to_owned).into_iter();
        let paths = [file, &plan].map(|path| path.display().to_string());
        let all: Vec<String> = options.chain(paths).collect();
        both.push(jobs::start((), &all)?);
    }
    let mut outcomes = Vec::new();
    while let Some(ended) = jobs::any(&mut both)? {
        outcomes.push(ended.outcome);
    }
    let [one, two] = &outcomes[..] else { bail!("a run produced no result") };
    match first(&files[0], &files[1])? {
        None if one.fingerprint() != two.fingerprint() => {
            println!("the runs differ, although their recorded events are identical:");
            println!("< {}\n> {}", one.line(), two.line());
            Ok(ExitCode::from(EXIT_NONDETERMINISTIC))
        }
        None => {
            println!("both runs are identical: {}", args.source.again());
            Ok(ExitCode::SUCCESS)
        }
        Some((number, before, one, two)) => {
            before.iter().for_each(|line| println!("  {line}"));
            println!("event {number} differs:\n< {one}\n> {two}");
            Ok(ExitCode::from(EXIT_NONDETERMINISTIC))
        }
    }
}

/// The first differing line's number, the preceding lines and both versions of the line.
type Difference = (usize, Vec<String>, String, String);

fn first(one: &Path, two: &Path) -> anyhow::Result<Option<Difference>> {
    let open = |path: &Path| -> anyhow::Result<_> {
        Ok(BufReader::new(std::fs::File::open(path).context("failed to open the event file of a run")?)
            .lines())
    };
    let (mut one, mut two) = (open(one)?, open(two)?);
    let mut before: Vec<String> = Vec::new();
    for number in 1.. {
        let (a, b) = (one.next().transpose()?, two.next().transpose()?);
        if a != b {
            let end = || "(end of trace)".to_owned();
            return Ok(Some((number, before, a.unwrap_or_else(end), b.unwrap_or_else(end))));
        }
        let Some(line) = a else { break };
        if before.len() == BEFORE {
            before.remove(0);
        }
        before.push(line);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_differing_line_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let (a, b, c) = (file("a", "1\n2\n3\n"), file("b", "1\n2\n4\n"), file("c", "1\n2\n"));
        assert!(first(&a, &a).unwrap().is_none());
        let (number, before, one, two) = first(&a, &b).unwrap().unwrap();
        assert_eq!((number, before.len(), one.as_str(), two.as_str()), (3, 2, "3", "4"));
        assert_eq!(first(&a, &c).unwrap().unwrap().3, "(end of trace)");
    }
}
