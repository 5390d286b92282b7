//! Encodes and delivers notifications for each kind of target.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Uri;
use hyper::header::HeaderValue;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Tokio1Executor};
use ring::hmac;
use serde_json::{Value, json};
use shoal_actors::leader::autoscaler::Destinations;
use shoal_actors::leader::notifier::{SendError, SendMessage};
use shoal_agent::logs::LogLine;
use shoal_control::notify::{Item, Message};
use shoal_model::problems::ProblemKind;
use shoal_state::notifications::{Channel, Level, Subject, Target};

use crate::http_client::{self, get, post, rejection, user_info};

const JSON: &str = "application/json";
/// Prefix of a secret whose rest is the key in Base64.
const SECRET_PREFIX: &str = "whsec_";

pub(crate) fn send_message() -> SendMessage {
    Arc::new(|target, message, destinations| {
        Box::pin(async move { send(&target, &message, destinations).await })
    })
}

/// The content of a POST request.
struct Post {
    content_type: &'static str,
    body: String,
    headers: Vec<Header>,
}

struct Header {
    name: &'static str,
    value: String,
}

fn http_error(cause: String) -> SendError {
    SendError::Http { cause }
}

fn email_error(cause: impl ToString) -> SendError {
    SendError::Email { cause: cause.to_string() }
}

async fn send(target: &Target, message: &Message, destinations: Destinations) -> Result<(), SendError> {
    let url = String::from_utf8_lossy(&target.url.0);
    let secret = String::from_utf8_lossy(&target.secret.0);

    let content = match &target.channel {
        Channel::Heartbeat => return get(&url, destinations).await.map(drop).map_err(http_error),
        Channel::Email { from, to } => {
            let email = compose_email(from, to, message)?;
            return Box::pin(submit_email(&url, &secret, email)).await;
        }
        Channel::Slack => slack_post(message),
        Channel::Ntfy => ntfy_post(message, &secret),
        Channel::Webhook => webhook_post(message, &secret),
    };

    let mut request = post(&url, content.content_type, content.body).map_err(http_error)?;
    for Header { name, value } in content.headers {
        let value =
            HeaderValue::from_bytes(value.as_bytes()).map_err(|_| SendError::InvalidHeader { name })?;
        request.headers_mut().insert(name, value);
    }

    let response = http_client::send(request, destinations, None).await.map_err(http_error)?;
    rejection(&response).map_or(Ok(()), |cause| Err(http_error(cause)))
}

fn webhook_post(message: &Message, secret: &str) -> Post {
    let body = webhook_body(message).to_string();
    let seconds = (shoal_api::extension::now().0 / 1000).to_string();

    let mut headers = Vec::new();
    if !secret.is_empty() {
        headers.push(Header { name: "webhook-signature", value: sign(secret, &message.id, &seconds, &body) });
    }
    headers.push(Header { name: "webhook-id", value: message.id.clone() });
    headers.push(Header { name: "webhook-timestamp", value: seconds });

    Post { content_type: JSON, body, headers }
}

/// Computes the signature of [Standard Webhooks](https://www.standardwebhooks.com).
fn sign(secret: &str, id: &str, seconds: &str, body: &str) -> String {
    let decoded = secret.strip_prefix(SECRET_PREFIX).and_then(|key| BASE64_STANDARD.decode(key).ok());
    let key = hmac::Key::new(hmac::HMAC_SHA256, decoded.as_deref().unwrap_or(secret.as_bytes()));
    format!("v1,{}", BASE64_STANDARD.encode(hmac::sign(&key, format!("{id}.{seconds}.{body}").as_bytes())))
}

pub(crate) fn webhook_body(message: &Message) -> Value {
    let events: Vec<_> = message.items.iter().map(|item| webhook_event(&message.cluster, item)).collect();
    json!({"Cluster": message.cluster, "Title": message.title(), "Events": events, "Dropped": message.dropped})
}

fn webhook_event(cluster: &str, item: &Item) -> Value {
    let notice = &item.notice;
    let (kind, name) = match &notice.subject {
        Subject::Cluster => ("cluster", cluster),
        Subject::Node(name) => ("node", name.as_str()),
        Subject::Service(name, _) => ("service", name.as_str()),
        Subject::Container(name) => ("container", name.as_str()),
    };

    let line =
        |line: &LogLine| json!({"Stream": line.stream.as_str(), "Text": format!("{:.1000}", line.text)});
    let log: Vec<_> = item.log.iter().map(line).collect();
    let summarized: Vec<_> = item.summarized.iter().map(|event| webhook_event(cluster, event)).collect();

    json!({
        "ID": item.id,
        "Level": notice.level.as_str(),
        "Problem": notice.key,
        "ProblemKind": item.kind.map(ProblemKind::name).unwrap_or_default(),
        "Kind": kind,
        "Name": name,
        "At": shoal_api::time_text(notice.at),
        "Text": notice.text,
        "Remedy": item.remedy().unwrap_or_default(),
        "Link": item.link,
        "Log": log,
        "Summarized": summarized,
    })
}

fn slack_post(message: &Message) -> Post {
    Post { content_type: JSON, body: json!({"text": chat_text(message)}).to_string(), headers: Vec::new() }
}

/// Escapes the markup with which a container's output could mention users or forge links.
fn chat_text(message: &Message) -> String {
    let text = format!("[{}] {}", message.cluster, message.text());
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('@', "@\u{200b}")
}

fn ntfy_post(message: &Message, token: &str) -> Post {
    let mut headers = Vec::new();

    if let Some(Item { notice, link, .. }) = message.main_item() {
        let priority = if notice.level == Level::Critical { "high" } else { "default" };
        headers
            .push(Header { name: "title", value: message.title().replace(|it: char| !it.is_ascii(), "-") });
        headers.push(Header { name: "priority", value: priority.to_owned() });

        if !link.is_empty() {
            headers.push(Header { name: "click", value: link.clone() });
        }
    }

    if !token.is_empty() {
        headers.push(Header { name: "authorization", value: format!("Bearer {token}") });
    }

    Post { content_type: "text/plain; charset=utf-8", body: message.text(), headers }
}

fn mailbox(address: &str) -> Result<Mailbox, SendError> {
    let parsed = address.parse::<Mailbox>();
    parsed
        .map_err(|error| SendError::InvalidAddress { address: address.to_owned(), cause: error.to_string() })
}

fn compose_email(from: &str, to: &[String], message: &Message) -> Result<lettre::Message, SendError> {
    let mut email = lettre::Message::builder().from(mailbox(from)?).subject(message.title()).message_id(None);
    for address in to {
        email = email.to(mailbox(address)?);
    }

    email.header(ContentType::TEXT_PLAIN).body(message.text()).map_err(email_error)
}

async fn submit_email(url: &str, password: &str, email: lettre::Message) -> Result<(), SendError> {
    type Transport = AsyncSmtpTransport<Tokio1Executor>;

    let uri: Uri = url.parse().map_err(|_| SendError::InvalidUrl)?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let mut transport = match uri.scheme_str() {
        Some("smtps") => Transport::relay(host).map_err(email_error)?,
        Some("smtp+plain") => Transport::builder_dangerous(host),
        _ => Transport::starttls_relay(host).map_err(email_error)?,
    };

    // Strict relays refuse the default greeting, which is a loopback address.
    if let Some(name) = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()) {
        transport = transport.hello_name(ClientId::Domain(name));
    }
    if let Some(port) = uri.port_u16() {
        transport = transport.port(port);
    }
    if let Some(user) = user_info(&uri) {
        transport = transport.credentials(Credentials::new(user, password.to_owned()));
    }

    transport.build::<Tokio1Executor>().send(email).await.map(drop).map_err(email_error)
}

#[cfg(test)]
mod tests {
    use shoal_control::notify::notice;
    use shoal_model::{NodeId, Timestamp};
    use shoal_state::store::State;

    use super::*;

    #[test]
    fn signature_matches_the_example_of_standard_webhooks() {
        let (secret, id) = ("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "msg_p5jXN8AQM9LWM0D4loKWxJek");
        let signature = sign(secret, id, "1614265330", r#"{"test": 2432232314}"#);
        assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }

    #[test]
    fn chat_message_cannot_mention_users() {
        let event = notice(String::new(), Level::Info, Subject::Cluster, "<!channel> @here", Timestamp(0));
        let message =
            Message::direct(&State::default(), &Target::default(), NodeId::default(), None, &[event]);
        assert!(!chat_text(&message).contains("<!") && !chat_text(&message).contains("@here"));
    }
}
