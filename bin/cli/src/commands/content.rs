//! The `shoal secret` and `shoal config` commands.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use shoal_api_types::{Content, ContentCreated, ContentSpec, Driver};
use shoal_stack::compose::Host;
use time::OffsetDateTime;

use crate::args::{ContentCommand, ContentCreate, ConvergeArgs};
use crate::client::{Client, encode};
use crate::compose::STACK_LABEL;
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, decode, get_list, optional_map, without_json};
use crate::output::{self, Format};
use crate::progress::{Goal, watch_all};
use crate::versions::{self, Rotation};

/// Runs a subcommand. `noun` is `secrets` or `configs`.
pub(crate) async fn run(client: &Client, noun: &str, subcommand: ContentCommand) -> Outcome {
    match subcommand {
        ContentCommand::Create(flags) => {
            let created = client.post(&format!("/{noun}/create"), &body(&flags, &read(&flags.file)?)).await?;
            super::service::warn(client, &created);
            output::print(&decode::<ContentCreated>(&created)?.id);
            Ok(())
        }
        ContentCommand::Update { name, file, converge } => {
            update(client, noun, &name, &read(&file)?, &converge).await
        }
        ContentCommand::Ls { list } => {
            let all: Vec<WithJson<Content>> = get_list(client, &format!("/{noun}")).await?;
            if list.quiet {
                all.iter().for_each(|one| output::print(one.id()));
            } else if list.format == Format::Json {
                output::print(&output::json(&all));
            } else {
                output::print(&table(&without_json(all), OffsetDateTime::now_utc()));
            }
            Ok(())
        }
        ContentCommand::Inspect { wanted, .. } => {
            let mut found = Vec::new();
            for one in wanted {
                found.push(client.get(&format!("/{noun}/{}", encode(&one))).await?);
            }
            output::print(&output::json(&found));
            Ok(())
        }
        ContentCommand::Rm { wanted } => {
            for one in wanted {
                client.delete(&format!("/{noun}/{}", encode(&one))).await?;
                output::print(&one);
            }
            Ok(())
        }
    }
}

pub(crate) fn read(file: &Path) -> Outcome<Vec<u8>> {
    Host::Local.read_data(file).map_err(|error| CliError::failed(format!("{}: {error}", file.display())))
}

/// Creates a new version of a secret or config and updates every service that uses an earlier
/// version.
async fn update(client: &Client, noun: &str, name: &str, content: &[u8], flags: &ConvergeArgs) -> Outcome {
    let Rotation { version, updates } = versions::rotate(client, noun, name, content).await?;
    output::print(&format!("{name} is now {}", version.name));
    let mut changed = Vec::new();
    for (service, request) in updates {
        request.send(client).await?;
        output::print(&format!("changed service {}", service.name()));
        changed.push((service.id().to_owned(), service.name().to_owned()));
    }
    watch_all(client, &changed, flags, Goal::Stable).await
}

fn body(flags: &ContentCreate, content: &[u8]) -> Value {
    let stack = flags.stack.iter().map(|stack| (STACK_LABEL.to_owned(), stack.clone()));
    let labels: Vec<_> = flags.label.iter().cloned().chain(stack).collect();
    json!(ContentSpec {
        name: Some(flags.name.clone()),
        labels: optional_map(&labels),
        data: Some(STANDARD.encode(content)),
        driver: None,
        templating: flags.template_driver.clone().map(|name| Driver { name: Some(name), options: None }),
    })
}

fn table(all: &[Content], now: OffsetDateTime) -> String {
    let row = |one: &Content| {
        vec![
            one.id().to_owned(),
            one.name().to_owned(),
            output::age(one.created_at(), now),
            output::age(one.updated_at(), now),
        ]
    };
    let mut rows: Vec<Vec<String>> = all.iter().map(row).collect();
    rows.sort_by(|a, b| a[1].cmp(&b[1]));
    output::table(&["ID", "NAME", "CREATED", "UPDATED"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::fixture;

    #[test]
    fn create_body_has_base64_data_labels_and_templating() {
        let flags = ContentCreate {
            name: "key".into(),
            file: "-".into(),
            label: vec![("a".into(), "b".into())],
            stack: Some("shop".into()),
            template_driver: Some("golang".into()),
        };
        assert_eq!(
            body(&flags, b"x"),
            json!({
                "Name": "key", "Data": "eA==", "Labels": {"a": "b", STACK_LABEL: "shop"},
                "Templating": {"Name": "golang"},
            })
        );
    }

    #[test]
    fn table_is_sorted_by_name() {
        let one = |name: &str| {
            fixture(json!({"ID": "7", "Spec": {"Name": name}, "CreatedAt": "2026-01-01T00:00:00Z"}))
        };
        let now = OffsetDateTime::from_unix_timestamp(1_767_225_660).unwrap();
        let shown = table(&[one("b"), one("a")], now);
        let lines: Vec<&str> = shown.lines().collect();
        assert!(
            lines[1].starts_with("7    a      60 seconds ago") && lines[2].starts_with("7    b"),
            "{shown}"
        );
    }
}
