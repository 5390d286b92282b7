//! Prints sources.

use shoal_api_types::v1::{GitSource, ObjectChange};

use crate::args::ListArgs;
use crate::clock;
use crate::output::{self, Format};

pub(super) fn ls(sources: &[GitSource], list: ListArgs) {
    if list.quiet {
        for source in sources {
            output::print(&source.name);
        }
    } else if list.format == Format::Json {
        output::print(&output::json(&sources));
    } else {
        let header = ["NAME", "BRANCH", "STATE", "COMMIT", "LAST POLL", "DRIFT", "ERROR"];
        output::print(&output::table(&header, &sources.iter().map(row).collect::<Vec<_>>()));
    }
}

fn row(source: &GitSource) -> Vec<String> {
    let drifted: Vec<&str> = source.drift.iter().map(|object| object.name.as_str()).collect();
    let error = general_error(source).or_else(|| source.branches.iter().find_map(|it| it.error.clone()));

    vec![
        source.name.clone(),
        source.branch.clone(),
        source.state.clone(),
        format!("{:.12}", source.commit),
        last_poll(source),
        drifted.join(","),
        error.unwrap_or_default(),
    ]
}

pub(super) fn describe(source: &GitSource) -> String {
    let mut fields = vec![
        ("Source", source.name.clone()),
        (if source.is_previews { "Previews of" } else { "Stack" }, source.stack.clone()),
        ("Repository", source.url.clone()),
        ("Branch", source.branch.clone()),
        ("Role", if source.is_administrator { "administrator" } else { "deployer" }.to_owned()),
        ("Build node", source.build_node.clone()),
        ("Webhook", webhook_url(source).unwrap_or_default()),
        ("Service", source.service.clone()),
        ("Image", source.image.clone()),
        ("State", source.state.clone()),
        ("Commit", source.commit.clone()),
        ("Last poll", last_poll(source)),
        ("Error", general_error(source).unwrap_or_default()),
    ];
    fields.retain(|(_, value)| !value.is_empty());

    for branch in &source.branches {
        let head = format!("{} at {:.12}", branch.name, branch.commit);
        fields.push(match &branch.error {
            Some(error) => ("Failed", format!("{head}: {error}")),
            None => ("Processed", head),
        });
    }
    fields.extend(source.drift.iter().map(|object| ("Drift", drift(object))));

    output::fields(&fields)
}

pub(super) fn webhook_url(source: &GitSource) -> Option<String> {
    (!source.webhook_host.is_empty()).then(|| format!("https://{}/", source.webhook_host))
}

/// Returns the error that no branch has. The cause of a failed release is in the stack's history.
fn general_error(source: &GitSource) -> Option<String> {
    let has_failed_release = source.state == "failed" && source.branches.iter().all(|it| it.error.is_none());
    let stack = if source.is_previews { "STACK" } else { source.stack.as_str() };
    let hint = has_failed_release.then(|| format!("a release failed: run `shoal stack history {stack}`"));

    source.error.clone().or(hint)
}

fn last_poll(source: &GitSource) -> String {
    source.polled_at.as_ref().map_or_else(|| "never".to_owned(), |at| output::age(at, clock::now()))
}

fn drift(ObjectChange { kind, name, action, fields, .. }: &ObjectChange) -> String {
    let changes: Vec<String> = fields.iter().map(output::field_change).collect();
    format!("{kind} {name}: {}", if changes.is_empty() { action.clone() } else { changes.join(", ") })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    #[test]
    fn failed_release_points_to_the_history() {
        for (state, has_hint) in [("failed", true), ("ok", false)] {
            let source: GitSource = fixture(json!({"Stack": "shop", "State": state}));

            for text in [row(&source).concat(), describe(&source)] {
                assert_eq!(text.contains("`shoal stack history shop`"), has_hint, "{text}");
            }
        }
    }
}
