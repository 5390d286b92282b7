//! `shoal stack history`: lists the releases of a stack, or shows one of them.

use shoal_api_types::v1::operations::{InspectRelease, ListReleases};
use shoal_api_types::v1::{FieldChange, ObjectChange, Release, ReleaseStep};
use time::OffsetDateTime;

use crate::args::ListArgs;
use crate::client::Client;
use crate::clock;
use crate::error::Outcome;
use crate::output::{self, Format, sanitize};
use crate::progress::{describe_failure, phase_text};

const HEADINGS: [&str; 6] = ["RELEASE", "STATUS", "CREATED", "AUTHOR", "COMMIT", "DESCRIPTION"];

pub(super) async fn list(client: &Client, stack: String, flags: ListArgs) -> Outcome {
    let releases = client.list_with_json(ListReleases { name: stack.clone() }).await?;
    if flags.quiet {
        releases.iter().for_each(|release| output::print(&release.number.to_string()));
    } else if flags.format == Format::Json {
        output::print(&output::json(&releases));
    } else {
        let earlier = |index: usize| releases.get(index + 1).map(|it| &**it);
        let rows = releases.iter().enumerate().map(|(index, it)| row(it, earlier(index), clock::now()));
        let rows = Vec::from_iter(rows);
        output::print(&output::table(&HEADINGS, &rows));

        if releases.is_empty() {
            print_status!("{stack} has no releases: `shoal stack deploy` creates the first.");
        }
        for release in releases.iter().filter(|release| !release.drift.is_empty()) {
            print_status!("warning: drift from release {}: {}", release.number, summary(&release.drift));
        }
    }
    Ok(())
}

pub(super) async fn show(client: &Client, stack: String, number: u32, format: Format) -> Outcome {
    let release = client.call_with_json(InspectRelease { name: stack, number: number.to_string() }).await?;
    if format == Format::Json {
        output::print(&output::json(&release));
        return Ok(());
    }

    output::print(&details(&release, clock::now()));
    if let Some(failure) = &release.failure {
        output::print(&format!("\nFailure: {}", describe_failure(client, failure).await));
    }
    Ok(())
}

fn describe(release: &Release, earlier: Option<&Release>) -> String {
    let has_new_commit = earlier.is_none_or(|it| it.commit != release.commit || it.failure.is_some());
    let subject =
        release.code.iter().map(|code| code.subject.clone()).filter(|it| has_new_commit && !it.is_empty());

    let variables = Some(release.changed_variables.join(", ")).filter(|names| !names.is_empty());
    let causes = Vec::from_iter(subject.chain(variables.map(|names| format!("variables: {names}"))));

    match (&release.failure, release.rollback_to) {
        (Some(failure), _) => failure.message.clone(),
        (None, Some(to)) => format!("rollback to release {to}"),
        (None, None) if !causes.is_empty() => causes.join("; "),
        (None, None) if release.changes.is_empty() && release.number == 1 => "first release".to_owned(),
        (None, None) if release.changes.is_empty() => "redeployed without changes".to_owned(),
        (None, None) => summary(&release.changes),
    }
}

fn row(release: &Release, earlier: Option<&Release>, now: OffsetDateTime) -> Vec<String> {
    let mark = if release.has_uncommitted_changes() { "+changes" } else { "" };
    vec![
        release.number.to_string(),
        status(release),
        output::age(&release.created_at, now),
        release.made_by(),
        format!("{:.8}{mark}", release.commit),
        describe(release, earlier),
    ]
}

fn status(release: &Release) -> String {
    format!("{}{}", phase_text(&release.phase), if release.is_current { " (current)" } else { "" })
}

/// Formats changes on one line, such as `web: image, ports; worker: added`.
fn summary(changes: &[ObjectChange]) -> String {
    let one = |change: &ObjectChange| {
        let fields: Vec<&str> = change.fields.iter().map(|field| field.field.as_str()).collect();
        match change.action.as_str() {
            "create" => format!("{}: added", change.name),
            "remove" => format!("{}: removed", change.name),
            _ if fields.is_empty() => format!("{}: changed", change.name),
            _ => format!("{}: {}", change.name, fields.join(", ")),
        }
    };
    changes.iter().map(one).collect::<Vec<_>>().join("; ")
}

fn details(release: &Release, now: OffsetDateTime) -> String {
    let mut fields = vec![
        ("Release", release.number.to_string()),
        ("Status", status(release)),
        ("Created", output::age(&release.created_at, now)),
        ("Author", release.made_by()),
        ("Commit", release.commit.clone()),
        ("Subject", release.code.as_ref().map(|code| code.subject.clone()).unwrap_or_default()),
        (
            "Checkout",
            if release.has_uncommitted_changes() { "had uncommitted changes" } else { "" }.to_owned(),
        ),
        ("Changed variables", release.changed_variables.join(", ")),
        ("Rollback to", release.rollback_to.map(|to| to.to_string()).unwrap_or_default()),
    ];
    fields.retain(|(_, value)| !value.is_empty());

    let step = |it: &ReleaseStep| {
        vec![
            it.name.clone(),
            phase_text(&it.phase),
            it.task_id.clone(),
            [&it.progress, &it.obstacle, &it.warning].map(String::as_str).concat(),
        ]
    };
    let steps: Vec<_> = release.steps.iter().map(step).collect();
    let mut sections = vec![
        output::fields(&fields),
        output::untruncated_table(&["STEP", "STATUS", "TASK", "PROGRESS"], &steps),
    ];

    for (title, changes) in [("Changes", &release.changes), ("Drift", &release.drift)] {
        let lines: Vec<String> = changes.iter().flat_map(change_lines).map(|line| sanitize(&line)).collect();
        if !lines.is_empty() {
            sections.push(format!("{title}:\n  {}\n", lines.join("\n  ")));
        }
    }
    sections.join("\n")
}

fn change_lines(change: &ObjectChange) -> Vec<String> {
    if change.action != "change" || change.fields.is_empty() {
        return vec![summary(std::slice::from_ref(change))];
    }
    let line = |field: &FieldChange| format!("{}.{}", change.name, output::field_change(field));
    change.fields.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    #[test]
    fn release_is_described_by_its_failure_its_origin_or_its_changes() {
        let image = json!({"Field": "image", "From": "app:1", "To": "app:2"});
        let changes =
            json!([{"Name": "web", "Does": "change", "Fields": [image]}, {"Name": "db", "Does": "create"}]);
        let mut release: Release = fixture(json!({"Changes": changes}));
        let now = OffsetDateTime::UNIX_EPOCH;
        assert_eq!(describe(&release, None), "web: image; db: added");
        assert!(details(&release, now).contains("Changes:\n  web.image: app:1"));

        release.changes.clear();
        assert_eq!(describe(&release, None), "redeployed without changes");

        release.number = 1;
        assert_eq!(describe(&release, None), "first release");

        release.rollback_to = Some(2);
        assert_eq!(describe(&release, None), "rollback to release 2");

        release.failure = fixture(json!({"Message": "web crashed"}));
        assert_eq!(describe(&release, None), "web crashed");
    }
}
