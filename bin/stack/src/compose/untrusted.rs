//! Limits and error messages for a stack file from the dashboard.
//!
//! [`Host::Denied`](super::Host) keeps such a file from reading anything. The checks here find
//! the keys that would try to, in order to report them at their line and with a remedy.

use std::time::{Duration, Instant};

use super::budget::Budget;
use super::error::Result;
use super::fields::At;
use super::tree::{Data, Node};

/// The name of the file in errors and warnings.
pub const FILE_NAME: &str = "stack.yml";
/// Maximum size of the file.
pub const BYTES_MAX: usize = 256 << 10;
const EXPANDED_BYTES_MAX: usize = 8 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);

const NO_FILES: &str = "the dashboard cannot read other files";
const NO_VARIABLES: &str = "the dashboard has no environment variables";
const USE_SECRET: &str = "create the secret on the Secrets page and use `external: true`";
const USE_CONFIG: &str = "use `content`, or create the config on the Configs page and use `external: true`";

/// Forbidden keys, each with the reason and the remedy. `*` stands for any key.
const FORBIDDEN: [(&str, &str, &str); 9] = [
    ("include", NO_FILES, "copy their contents into this file"),
    ("services.*.extends.file", NO_FILES, "copy the base service into this file"),
    ("services.*.env_file", NO_FILES, "list the variables under `environment`"),
    ("services.*.label_file", NO_FILES, "list the labels under `labels`"),
    ("secrets.*.file", NO_FILES, USE_SECRET),
    ("secrets.*.environment", NO_VARIABLES, USE_SECRET),
    ("secrets.*.content", "this file is saved, and would reveal the secret", USE_SECRET),
    ("configs.*.file", NO_FILES, USE_CONFIG),
    ("configs.*.environment", NO_VARIABLES, USE_CONFIG),
];

pub(super) fn budget() -> Budget {
    Budget::new(EXPANDED_BYTES_MAX, TIMEOUT)
}

pub(super) fn budget_until(deadline: Instant) -> Budget {
    Budget::new(EXPANDED_BYTES_MAX, deadline.saturating_duration_since(Instant::now()))
}

pub(super) fn check_size(text: &str) -> Result<(), String> {
    if text.len() > BYTES_MAX {
        return Err(format!("the file is larger than {} KiB: deploy it with the CLI", BYTES_MAX >> 10));
    }
    Ok(())
}

/// Rejects everything in a normalized file that refers to the machine that loads it.
pub(super) fn check(root: &Node) -> Result<()> {
    for (pattern, reason, remedy) in FORBIDDEN {
        reject(find(root, pattern), |node| node.data != Data::Null, &format!("{reason}: {remedy}"))?;
    }
    let problem = format!("{NO_VARIABLES} to take the value from: write a value, or \"\" for an empty one");
    reject(find(root, "services.*.environment.*"), |node| node.data == Data::Null, &problem)?;
    for step in items(root, "services.*.pre_start") {
        reject(find(step.node, "environment.*"), |node| node.data == Data::Null, &problem)?;
    }
    let problem =
        "the dashboard has no directory to resolve this path in: use a named volume or an absolute path";
    reject(items(root, "services.*.volumes"), is_relative_bind, problem)?;
    let problem = format!("{NO_FILES}: deploy a seccomp profile with the CLI");
    reject(items(root, "services.*.security_opt"), is_seccomp_file, &problem)
}

fn reject(found: Vec<At<'_>>, is_forbidden: fn(&Node) -> bool, problem: &str) -> Result<()> {
    found.iter().find(|at| is_forbidden(at.node)).map_or(Ok(()), |at| Err(at.error(problem)))
}

/// Returns the values at a key path. Values of the wrong type are left for the conversion to report.
fn find<'a>(root: &'a Node, pattern: &str) -> Vec<At<'a>> {
    let mut found = vec![At::new("", root)];
    for wanted in pattern.split('.') {
        let entries = found.iter().flat_map(|at| at.entries().unwrap_or_default());
        let matching = entries.filter(|(key, _)| wanted == "*" || *key == wanted);
        found = matching.map(|(_, at)| At::new(at.path.trim_start_matches('.'), at.node)).collect();
    }
    found
}

/// Returns the items of the lists at a key path.
fn items<'a>(root: &'a Node, pattern: &str) -> Vec<At<'a>> {
    find(root, pattern).iter().flat_map(|at| at.items().unwrap_or_default()).collect()
}

fn is_relative_bind(volume: &Node) -> bool {
    let field = |key| volume.get(key).and_then(Node::as_text);
    match volume.as_text() {
        Some(short) => short.starts_with(['.', '~']),
        None => field("type") == Some("bind") && field("source").is_some_and(|it| !it.starts_with('/')),
    }
}

fn is_seccomp_file(option: &Node) -> bool {
    option.as_text().is_some_and(|text| text.starts_with("seccomp") && !text.ends_with("unconfined"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::super::{Host, Project, load_untrusted, project};
    use super::*;

    fn read(text: &str) -> Result<Project> {
        project(&mut load_untrusted(text)?, "app", &BTreeSet::new()).map_err(|mut errors| errors.0.remove(0))
    }

    #[test]
    fn references_to_the_host_are_rejected_at_their_line() {
        for (line, remedy) in [
            ("include: [/etc/passwd]", "copy their contents"),
            ("    extends: {file: /etc/passwd, service: a}", "copy the base"),
            ("    env_file: /etc/passwd", "under `environment`"),
            ("    <<: {env_file: [{path: /etc/passwd, required: false}]}", "under `environment`"),
            ("    label_file: /etc/passwd", "under `labels`"),
            ("    environment: [PATH]", "write a value"),
            ("    environment: {PATH: }", "write a value"),
            ("    command: echo $PATH", "write the value itself"),
            ("    command: echo ${A:-${PATH}}", "write the value itself"),
            ("    volumes: [./a:/a]", "named volume"),
            ("    volumes: [\"${A:-~}:/a\"]", "named volume"),
            ("    volumes: [{type: bind, source: a, target: /a}]", "named volume"),
            ("    security_opt: seccomp=/etc/passwd", "with the CLI"),
            ("secrets: {a: {file: /etc/passwd}}", "Secrets page"),
            ("secrets: {a: {environment: PATH}}", "Secrets page"),
            ("secrets: {a: {content: hunter2}}", "Secrets page"),
            ("configs: {a: {file: /etc/passwd}}", "Configs page"),
            ("configs: {a: {environment: PATH}}", "Configs page"),
        ] {
            let error = read(&format!("services:\n  web:\n    image: a\n{line}\n")).unwrap_err();
            assert!(error.location.line == 4 && error.problem.contains(remedy), "{line}: {error}");
        }
    }

    #[test]
    fn defaults_and_empty_values_ignore_the_environment() {
        let text = "services: {web: {image: a, environment: {A: '${PATH:-none}', PATH: '', B: $$C}}}";
        let spec = &read(text).unwrap().services[0].spec;
        assert_eq!(spec.env(), ["A=none", "B=$C", "PATH="]);
    }

    #[test]
    fn denied_host_reads_nothing() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        assert!(Host::Local.read_data(&file).is_ok() && Host::Denied.read_data(&file).is_err());
        assert!(Host::Denied.read_text(&file, &mut Budget::default()).is_err());
        assert_eq!(Host::Denied.absolute("~/a", Path::new("/b")), "~/a");
    }

    #[test]
    fn only_the_host_module_uses_files_and_the_environment() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let files = [source.join("compose"), source].into_iter().flat_map(|it| it.read_dir().unwrap());
        for path in files.map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
            if ["host.rs", "tests.rs", "testing.rs", "compose/mod.rs"]
                .iter()
                .any(|exempt| path.ends_with(exempt))
            {
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]").next().unwrap();
            for access in ["fs::", "env::", "stdin()", "process::", ".exists()"] {
                assert!(!code.contains(access), "{} uses {access}", path.display());
            }
        }
    }

    #[test]
    fn size_nesting_expansion_and_time_are_limited() {
        let problem = |text: &str| read(text).unwrap_err().problem;
        assert!(problem(&"#".repeat(BYTES_MAX + 1)).contains("larger than 256 KiB"));
        assert!(problem(&format!("a: {}{}", "[".repeat(100), "]".repeat(100))).contains("nested"));
        let doubling = (1..40).map(|n| format!("x-{n}: &a{n} [*a{0}, *a{0}]\n", n - 1));
        assert!(
            problem(&format!("x-0: &a0 a\n{}", doubling.collect::<String>())).contains("more than 8 MiB")
        );
        assert!(Budget::new(1, Duration::ZERO).spend(0).unwrap_err().contains("too long"));
    }
}
