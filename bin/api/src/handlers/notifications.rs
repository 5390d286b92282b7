//! `/shoal/v1/notifications`: the targets of notifications.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Uri;
use shoal_api_types::v1::operations::{
    AddNotificationTarget, ListNotificationTargets, RemoveNotificationTarget, TestNotificationTarget,
};
use shoal_api_types::v1::{NotificationTarget, NotificationTargetRequest};
use shoal_model::{ObjectId, Secret, is_word};
use shoal_state::notifications::{Channel, NotificationWrite, Target};
use shoal_state::store::State;

use crate::clock;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

const NAME_BYTES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 2 << 10;
const LIST_MAX: usize = 50;
const SECRET_BYTES: usize = 24;

fn json(state: &State, target: &Target) -> NotificationTarget {
    let outbox = state.notifications().outboxes.get(&target.name).cloned().unwrap_or_default();
    let destination = match &target.channel {
        Channel::Email { to, .. } => to.join(","),
        _ => Uri::try_from(&target.url.0[..]).unwrap_or_default().host().unwrap_or_default().to_owned(),
    };
    NotificationTarget {
        name: target.name.clone(),
        kind: target.channel.as_str().to_owned(),
        destination,
        all: target.gets_all,
        stacks: target.stacks.clone(),
        services: target.services.clone(),
        queued: outbox.queue.len() as u64,
        delivered_at: outbox.delivered_at.map(clock::text).unwrap_or_default(),
        error: outbox.error.clone().unwrap_or_default(),
        secret: String::new(),
    }
}

fn not_found(name: &str) -> HttpError {
    HttpError::not_found(format!("notification target {name} not found"))
}

pub(crate) async fn list(context: &Context, _: ListNotificationTargets) -> Handled<Vec<NotificationTarget>> {
    let snapshot = context.read().await?;
    let targets = shoal_control::notify::targets(&snapshot.state);
    let targets: Vec<_> = targets.iter().map(|target| json(&snapshot.state, target)).collect();
    Ok(snapshot.mark(Reply::json(&targets)))
}

pub(crate) async fn add(
    context: &Context,
    AddNotificationTarget { request }: AddNotificationTarget,
) -> Handled<NotificationTarget> {
    let skips_test = request.skip_test == Some(true);
    let mut target = target(request)?;

    let state = context.read().await?.state;
    state
        .notifications()
        .check_new_target(&target.name)
        .map_err(|error| HttpError::conflict(error.to_string()))?;

    let mut generated = String::new();
    if target.channel == Channel::Webhook && target.secret.0.is_empty() {
        let mut key = [0; SECRET_BYTES];
        context.with_rng(|rng| rng.fill_bytes(&mut key));
        generated = format!("whsec_{}", BASE64_STANDARD.encode(key));
        target.secret = Secret(generated.clone().into());
    }

    if !skips_test {
        context.api.test_target(Arc::new(target.clone())).await?;
    }

    let response = NotificationTarget { secret: generated, ..json(&state, &target) };
    let description = format!("added the notification target {} ({})", target.name, response.destination);
    context
        .propose_described(NotificationWrite::AddTarget(target).into(), ObjectId::Cluster, description)
        .await?;
    Ok(Reply::json(&response))
}

pub(crate) async fn remove(
    context: &Context,
    RemoveNotificationTarget { name }: RemoveNotificationTarget,
) -> Handled<NotificationTarget> {
    let state = context.read().await?.state;
    let target = state.notifications().targets.get(&name).ok_or_else(|| not_found(&name))?;
    let write = NotificationWrite::RemoveTarget(name.to_owned());
    let description = format!("removed the notification target {name}");
    context.propose_described(write.into(), ObjectId::Cluster, description).await?;
    Ok(Reply::json(&json(&state, target)))
}

pub(crate) async fn test(
    context: &Context,
    TestNotificationTarget { name }: TestNotificationTarget,
) -> Handled<NotificationTarget> {
    let state = context.read().await?.state;
    let target = shoal_control::notify::targets(&state).into_iter().find(|target| target.name == name);
    let target = target.ok_or_else(|| not_found(&name))?;
    context.api.test_target(Arc::clone(&target)).await?;
    Ok(Reply::json(&json(&state, &target)))
}

fn require(field: &str, is_valid: bool, expected: &str) -> Result<(), HttpError> {
    if is_valid { Ok(()) } else { Err(HttpError::field(field, format!("expected {expected}"))) }
}

/// Validates a request. The errors omit the values, which may be confidential.
fn target(request: NotificationTargetRequest) -> Result<Target, HttpError> {
    let [name, kind, url, secret, from, dashboard] =
        [request.name, request.kind, request.url, request.secret, request.from, request.dashboard_url]
            .map(Option::unwrap_or_default);
    let [to, stacks, services] =
        [request.to, request.stacks, request.services].map(Option::unwrap_or_default);

    let is_name = |name: &String| is_word(&name.replace('.', "-")) && name.len() <= NAME_BYTES_MAX;
    require("Name", is_name(&name) && !name.starts_with('.'), "1 to 64 letters, digits, -, _ and .")?;
    for (field, names) in [("Stacks", &stacks), ("Services", &services)] {
        require(field, names.len() <= LIST_MAX && names.iter().all(is_name), "up to 50 names")?;
    }

    let is_email = kind == "email";
    require("To", is_email || to.is_empty() && from.is_empty(), "addresses only for email")?;
    let channel = match kind.as_str() {
        "webhook" => Channel::Webhook,
        "slack" => Channel::Slack,
        "ntfy" => Channel::Ntfy,
        "heartbeat" => Channel::Heartbeat,
        "email" => email(from, to)?,
        _ => return Err(HttpError::field("Kind", "expected webhook, slack, ntfy, email or heartbeat")),
    };

    let uri = if is_email {
        parse_url("Url", &url, &["smtp", "smtps", "smtp+plain"])
    } else {
        parse_url("Url", &url, &HTTP)
    }?;
    check_credentials(&channel, &uri, &secret)?;

    let gets_all = request.all == Some(true);
    let has_scope = !stacks.is_empty() || !services.is_empty();
    require("Kind", channel != Channel::Heartbeat || !gets_all && !has_scope, "no filters for a heartbeat")?;

    if !dashboard.is_empty() {
        parse_url("DashboardUrl", &dashboard, &HTTP)?;
    }
    let dashboard = dashboard.trim_end_matches('/').trim_end_matches("/ui").to_owned();

    let url = Secret(url.into());
    let secret = Secret(secret.into());
    Ok(Target { name, channel, url, secret, gets_all, stacks, services, dashboard })
}

/// Checks that the channel uses the secret, and that an SMTP login does not expose it.
fn check_credentials(channel: &Channel, uri: &Uri, secret: &str) -> Result<(), HttpError> {
    let user = uri.authority().and_then(|it| it.as_str().rsplit_once('@')).map(|(user, _)| user);
    let takes_secret = match channel {
        Channel::Webhook | Channel::Ntfy => true,
        Channel::Slack | Channel::Heartbeat => false,
        Channel::Email { .. } => {
            let is_encrypted = uri.scheme_str() != Some("smtp+plain");
            require("Url", user.is_none_or(|user| !user.contains(':')), "a user without a password")?;
            require("Url", user.is_none() || is_encrypted, "encryption for a login")?;
            require("Secret", user.is_none() || !secret.is_empty(), "the password of the SMTP user")?;
            user.is_some()
        }
    };
    require("Secret", takes_secret || secret.is_empty(), "none, because this target would not use it")?;

    let is_line = secret.len() <= VALUE_BYTES_MAX && !secret.contains(char::is_control);
    require("Secret", is_line, "one line of text")
}

const HTTP: [&str; 2] = ["https", "http"];

fn parse_url(field: &str, text: &str, schemes: &[&str]) -> Result<Uri, HttpError> {
    let uri = text.parse::<Uri>().ok().filter(|uri| {
        text.len() <= VALUE_BYTES_MAX
            && uri.host().is_some_and(|host| !host.is_empty())
            && uri.scheme_str().is_some_and(|scheme| schemes.contains(&scheme))
    });
    uri.ok_or_else(|| {
        HttpError::field(field, format!("expected a URL that starts with {}://", schemes.join(":// or ")))
    })
}

fn email(from: String, to: Vec<String>) -> Result<Channel, HttpError> {
    let is_address = |text: &String| {
        let is_plain =
            text.len() <= 254 && text.bytes().all(|it| it.is_ascii_graphic() && !b"<>,;".contains(&it));
        is_plain && text.split_once('@').is_some_and(|(user, host)| !user.is_empty() && !host.is_empty())
    };
    require(
        "To",
        (1..=LIST_MAX).contains(&to.len()) && to.iter().all(is_address),
        "1 to 50 email addresses",
    )?;

    let from = if from.is_empty() { to[0].clone() } else { from };
    require("From", is_address(&from), "an email address")?;
    Ok(Channel::Email { from, to })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_target_is_rejected_by_field_without_its_values() {
        for (field, changes) in [
            ("Name", json!({"Name": "service:web"})),
            ("Kind", json!({"Kind": "pager"})),
            ("Url", json!({"Url": "ftp://hunter2"})),
            ("Secret", json!({"Secret": "hunter2"})),
            ("To", json!({"Kind": "email", "To": ["a@b\r\nBcc: c@d"]})),
            ("Url", json!({"Kind": "email", "To": ["a@b"], "Url": "smtp://u:hunter2@h"})),
            ("Url", json!({"Kind": "email", "To": ["a@b"], "Url": "smtp+plain://u@h", "Secret": "hunter2"})),
            ("Secret", json!({"Kind": "email", "To": ["a@b"], "Url": "smtps://u@h"})),
            ("DashboardUrl", json!({"DashboardUrl": "javascript:1"})),
        ] {
            let mut request = json!({"Name": "ops", "Kind": "slack", "Url": "https://chat/hunter2"});
            assert!(target(serde_json::from_value(request.clone()).unwrap()).is_ok());
            request.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
            let message = target(serde_json::from_value(request).unwrap()).unwrap_err().message;
            assert!(message.contains(&format!("{field}: ")) && !message.contains("hunter2"), "{message}");
        }
    }
}
