//! Renders the registry as the label reference.

use super::{CopyRule, Entry, JobRule, PreviewRule, REGISTRY, ReaderRule, RollbackRule, Scope, TenantRule};

const INTRODUCTION: &str = "\
Shoal stores the settings that Docker's API has no fields for in labels, so every Docker client can
set them. Set service labels with `--label`, or under `deploy.labels` in a stack file. Set container
labels with `--container-label`, or under `labels`. Set node labels with `node update --label-add`.
For autoscaling, schedules, update strategies, priorities and the failure policy,
`shoal service create` and `shoal service update` also have flags.

Durations are written as `90`, `90s`, `1m30s`, `1.5m` or `250ms`, with larger units first. Sizes are
written as `64m` or `1.5g`, in powers of 1024. Lists are separated by commas. A service with an
unknown `shoal.*` label is rejected.
";

/// Returns the label reference as a Markdown page.
#[must_use]
pub fn reference_page() -> String {
    let mut page = format!(
        "# Labels\n\n<!-- Generated. To update: UPDATE_DOCS=1 cargo test -p shoal-model labels -->\n\n\
         {INTRODUCTION}"
    );
    for section in sections() {
        page += &format!("\n## {}\n\n", section[0].section);
        page += "| Label | Set on | Description | Value | Default |\n|---|---|---|---|---|\n";
        for entry in section {
            let default =
                if entry.default.is_empty() { String::new() } else { format!("`{}`", entry.default) };
            page += &format!(
                "| `{}` | {} | {} | {} | {default} |\n",
                key(entry),
                scopes(entry),
                entry.help.trim(),
                entry.expected.replace('*', "\\*"),
            );
        }
    }
    page + &rules_section()
}

const RULES_INTRODUCTION: &str = "
## Service labels in other features

The columns show whether a [tenant](access.md) may set a label, which version it needs, whether the
jobs of `shoal run` and `pre_start` inherit it, whether a copy or a preview of a project gets it from
the files, and which value a service with backups has after a rollback of its stack.

| Label | Tenants | Needs | One-off jobs | Copies | Previews | Rollbacks |
|---|---|---|---|---|---|---|
";

fn rules_section() -> String {
    let mut section = RULES_INTRODUCTION.to_owned();

    for (entry, rules) in REGISTRY.iter().filter_map(|entry| Some((entry, entry.rules?))) {
        let tenants = match rules.tenants {
            TenantRule::Allow => "yes",
            TenantRule::Grant => "with a grant",
            TenantRule::Forbid => "no",
        };
        let needs = match rules.readers {
            ReaderRule::Any => String::new(),
            ReaderRule::Managers(version) => format!("managers of {version}"),
            ReaderRule::Nodes(version) => format!("nodes of {version}"),
        };
        let jobs = match rules.jobs {
            JobRule::Keep => "yes",
            JobRule::Omit => "no",
        };
        let copies = match rules.copies {
            CopyRule::Keep => "yes",
            CopyRule::Omit => "no",
            CopyRule::IfRouted => "with a route",
            CopyRule::IfProtected => "with backups or replicas",
        };
        let previews = match rules.previews {
            PreviewRule::Keep => copies,
            PreviewRule::Omit => "no",
            PreviewRule::Forbid => "forbidden",
        };
        let rollbacks = match rules.rollbacks {
            RollbackRule::Restore => "earlier",
            RollbackRule::Keep => "current",
            RollbackRule::FillIn => "earlier, if that had backups",
        };

        section += &format!(
            "| `{}` | {tenants} | {needs} | {jobs} | {copies} | {previews} | {rollbacks} |\n",
            key(entry)
        );
    }
    section
}

/// Returns the label reference as plain text for a terminal.
#[must_use]
pub fn reference_text() -> String {
    let mut text = INTRODUCTION.to_owned();
    for section in sections() {
        text += &format!("\n{}:\n", section[0].section);
        for entry in section {
            text += &format!("  {} (on {})\n", key(entry), scopes(entry));
            text += &indent(entry.help);
            text += &indent(&format!("Value: {}", entry.expected));
            if !entry.default.is_empty() {
                text += &indent(&format!("Default: {}", entry.default));
            }
        }
    }
    text
}

fn sections() -> impl Iterator<Item = &'static [Entry]> {
    REGISTRY.chunk_by(|a, b| a.section == b.section)
}

fn key(entry: &Entry) -> String {
    format!("{}{}", entry.key, if entry.key.ends_with('.') { "PORT" } else { "" })
}

fn scopes(entry: &Entry) -> String {
    entry.scopes.iter().map(Scope::to_string).collect::<Vec<_>>().join(", ")
}

/// Indents a paragraph and wraps it at 100 columns.
fn indent(paragraph: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < 100 => *line += &format!(" {word}"),
            _ => lines.push(format!("      {word}")),
        }
    }
    lines.join("\n") + "\n"
}
