//! The `shoal notify` commands.

use std::io::Read as _;
use std::path::Path;

use shoal_api_types::v1::operations::{
    AddNotificationTarget, ListNotificationTargets, RemoveNotificationTarget, TestNotificationTarget,
};
use shoal_api_types::v1::{NotificationTarget, NotificationTargetRequest};

use super::backup::unreadable;
use crate::args::{ListArgs, NotifyAdd, NotifyCommand};
use crate::client::Client;
use crate::error::{CliError, ClientError, Outcome};
use crate::output::{self, Format};

const SECRET_BYTES_MAX: u64 = 64 << 10;

pub(crate) async fn run(client: &Client, subcommand: NotifyCommand) -> Outcome {
    match subcommand {
        NotifyCommand::Add(flags) => add(client, *flags).await?,
        NotifyCommand::Ls { list } => ls(&client.call(ListNotificationTargets {}).await?, list),
        NotifyCommand::Test { names } => test(client, names).await?,
        NotifyCommand::Rm { names } => {
            for name in names {
                client.call(RemoveNotificationTarget { name: name.clone() }).await?;
                output::print(&name);
            }
        }
    }
    Ok(())
}

async fn add(client: &Client, flags: NotifyAdd) -> Outcome {
    let urls = [
        ("slack", flags.slack),
        ("ntfy", flags.ntfy),
        ("webhook", flags.webhook),
        ("email", flags.smtp),
        ("heartbeat", flags.heartbeat),
    ];
    let (kind, url) = urls.into_iter().find(|(_, url)| url.is_some()).unwrap_or_default();

    let request = NotificationTargetRequest {
        name: Some(flags.name),
        kind: Some(kind.to_owned()),
        url,
        secret: flags.secret_file.as_deref().map(read_secret).transpose()?,
        from: flags.from,
        to: Some(flags.email),
        all: Some(flags.all),
        stacks: Some(flags.stack),
        services: Some(flags.service),
        dashboard_url: flags.dashboard_url,
        skip_test: Some(flags.no_test),
    };

    let target = client.call(AddNotificationTarget { request }).await.map_err(|error| match error {
        CliError::Client(ClientError::Rejected { message, .. }) if message.contains("test message") => {
            CliError::Failed(format!(
                "{message}\nThe target was not added. To add it anyway, pass --no-test."
            ))
        }
        error => error,
    })?;

    let tested = if flags.no_test { "" } else { ", which has accepted a test message" };
    output::print(&format!("Added the target {}{tested}.", target.name));
    if !target.secret.is_empty() {
        output::print(&format!("Its signing secret is shown only once: {}", target.secret));
    }
    Ok(())
}

/// Reads a file, or stdin for `-`, without the final line end.
pub(super) fn read_secret(path: &Path) -> Outcome<String> {
    let mut text = String::new();
    let read = if path == Path::new("-") {
        std::io::stdin().take(SECRET_BYTES_MAX).read_to_string(&mut text)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(SECRET_BYTES_MAX).read_to_string(&mut text))
    };
    read.map_err(|error| unreadable(path, &error))?;

    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(CliError::Usage(format!("invalid file {path:?}: it is empty"))),
        secret => Ok(secret.to_owned()),
    }
}

async fn test(client: &Client, mut names: Vec<String>) -> Outcome {
    if names.is_empty() {
        let targets = client.call(ListNotificationTargets {}).await?;
        names.extend(targets.into_iter().map(|target| target.name));
    }
    if names.is_empty() {
        return Err(CliError::failed("the cluster has no notification target: run `shoal notify add`"));
    }

    let mut outcome = Ok(());
    for name in names {
        match client.call(TestNotificationTarget { name: name.clone() }).await {
            Ok(_) => output::print(&format!("{name}: the test message was accepted")),
            Err(error) => {
                print_status!("shoal: {name}: {error}");
                outcome = Err(CliError::Exited(1));
            }
        }
    }
    outcome
}

fn ls(targets: &[NotificationTarget], list: ListArgs) {
    if list.quiet {
        return targets.iter().for_each(|target| output::print(&target.name));
    }
    if list.format == Format::Json {
        return output::print(&output::json(&targets));
    }

    let row = |target: &NotificationTarget| {
        let scope = [&target.stacks[..], &target.services].concat().join(",");
        let events = match (target.kind.as_str(), target.all) {
            ("heartbeat", _) => "none",
            (_, true) => "all",
            (_, false) => "critical",
        };
        let events = if scope.is_empty() { events.to_owned() } else { format!("{events} of {scope}") };

        let status = match (target.error.as_str(), target.delivered_at.as_str()) {
            ("", "") => "nothing sent yet".to_owned(),
            ("", at) => format!("last sent {}", output::age(at, crate::clock::now())),
            (error, _) => format!("failing: {error}"),
        };
        vec![
            target.name.clone(),
            target.kind.clone(),
            target.destination.clone(),
            events,
            target.queued.to_string(),
            status,
        ]
    };

    let rows: Vec<_> = targets.iter().map(row).collect();
    output::print(&output::untruncated_table(
        &["NAME", "KIND", "DESTINATION", "EVENTS", "QUEUED", "STATUS"],
        &rows,
    ));
}
