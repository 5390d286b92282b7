//! Encodes and delivers notifications for each kind of target.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hyper::Uri;
use hyper::header::HeaderValue;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::{AsyncSmtpTransport, AsyncTransport as _, Tokio1Executor};
use ring::hmac;
use serde_json::{Value, json};
use shoal_actors::leader::autoscaler::Destinations;
use shoal_actors::leader::notifier::SendMessage;
use shoal_control::notify::{Item, Message};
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

async fn send(target: &Target, message: &Message, destinations: Destinations) -> Result<(), String> {
    let (url, secret) = (String::from_utf8_lossy(&target.url.0), String::from_utf8_lossy(&target.secret.0));
    let (content_type, body, headers) = match &target.channel {
        Channel::Heartbeat => return get(&url, destinations).await.map(drop),
        Channel::Email { from, to } => return Box::pin(send_email(&url, &secret, (from, to), message)).await,
        Channel::Slack => (JSON, json!({"text": chat_text(message)}).to_string(), Vec::new()),
        Channel::Ntfy => ("text/plain; charset=utf-8", message.text(), ntfy_headers(message, &secret)),
        Channel::Webhook => {
            let body = webhook_body(message).to_string();
            let id = message.items.last().map(|item| item.id.clone()).unwrap_or_default();
            let seconds = (shoal_api::extension::now().0 / 1000).to_string();
            let signature =
                (!secret.is_empty()).then(|| ("webhook-signature", sign(&secret, &id, &seconds, &body)));
            let headers = [("webhook-id", id), ("webhook-timestamp", seconds)].into_iter().chain(signature);
            (JSON, body, headers.collect())
        }
    };
    let mut request = post(&url, content_type, body)?;
    for (name, value) in headers {
        let value =
            HeaderValue::try_from(value).map_err(|_| format!("invalid value for the header {name}"))?;
        request.headers_mut().insert(name, value);
    }
    rejection(&http_client::send(request, destinations, None).await?).map_or(Ok(()), Err)
}

/// Computes the signature of [Standard Webhooks](https://www.standardwebhooks.com).
fn sign(secret: &str, id: &str, seconds: &str, body: &str) -> String {
    let decoded = secret.strip_prefix(SECRET_PREFIX).and_then(|key| BASE64_STANDARD.decode(key).ok());
    let key = hmac::Key::new(hmac::HMAC_SHA256, decoded.as_deref().unwrap_or(secret.as_bytes()));
    format!("v1,{}", BASE64_STANDARD.encode(hmac::sign(&key, format!("{id}.{seconds}.{body}").as_bytes())))
}

fn webhook_body(message: &Message) -> Value {
    let event = |Item { id, notice, link, log }: &Item| {
        let (kind, name) = match &notice.subject {
            Subject::Cluster => ("cluster", &message.cluster),
            Subject::Node(name) => ("node", name),
            Subject::Service(name, _) => ("service", name),
            Subject::Container(name) => ("container", name),
        };
        let log =
            log.iter().map(|it| json!({"Stream": it.stream.as_str(), "Text": format!("{:.1000}", it.text)}));
        json!({
            "ID": id, "Level": notice.level.as_str(), "Problem": notice.key, "Kind": kind, "Name": name,
            "At": shoal_api::time_text(notice.at), "Text": notice.text, "Link": link,
            "Log": log.collect::<Vec<_>>(),
        })
    };
    let events: Vec<_> = message.items.iter().map(event).collect();
    json!({"Cluster": message.cluster, "Title": message.title(), "Events": events, "Dropped": message.dropped})
}

/// Escapes the markup with which a container's output could mention users or forge links.
fn chat_text(message: &Message) -> String {
    let text = format!("[{}] {}", message.cluster, message.text());
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('@', "@\u{200b}")
}

fn ntfy_headers(message: &Message, token: &str) -> Vec<(&'static str, String)> {
    let Some(Item { notice, link, .. }) = message.main_item() else { return Vec::new() };
    let title = message.title().replace(|it: char| !it.is_ascii(), "-");
    let priority = if notice.level == Level::Critical { "high" } else { "default" };
    let token = if token.is_empty() { String::new() } else { format!("Bearer {token}") };
    let headers =
        [("title", title), ("priority", priority.into()), ("click", link.clone()), ("authorization", token)];
    headers.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

async fn send_email(
    url: &str,
    password: &str,
    (from, to): (&str, &[String]),
    message: &Message,
) -> Result<(), String> {
    type Transport = AsyncSmtpTransport<Tokio1Executor>;
    let mailbox = |text: &str| text.parse().map_err(|error| format!("invalid address {text:?}: {error}"));
    let mut email = lettre::Message::builder().from(mailbox(from)?).subject(message.title()).message_id(None);
    for address in to {
        email = email.to(mailbox(address)?);
    }
    let email =
        email.header(ContentType::TEXT_PLAIN).body(message.text()).map_err(|error| error.to_string())?;
    let uri: Uri = url.parse().map_err(|_| "the URL is invalid")?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let transport = match uri.scheme_str() {
        Some("smtps") => Transport::relay(host),
        Some("smtp+plain") => Ok(Transport::builder_dangerous(host)),
        _ => Transport::starttls_relay(host),
    };
    let mut transport = transport.map_err(|error| error.to_string())?;
    // Strict relays refuse the default greeting, which is a loopback address.
    if let Some(name) = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()) {
        transport = transport.hello_name(lettre::transport::smtp::extension::ClientId::Domain(name));
    }
    if let Some(port) = uri.port_u16() {
        transport = transport.port(port);
    }
    if let Some(user) = user_info(&uri) {
        transport = transport.credentials(Credentials::new(user, password.to_owned()));
    }
    transport.build::<Tokio1Executor>().send(email).await.map(drop).map_err(|error| error.to_string())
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
        let message = Message::direct(&State::default(), &Target::default(), NodeId::default(), &[event]);
        assert!(!chat_text(&message).contains("<!") && !chat_text(&message).contains("@here"));
    }
}
