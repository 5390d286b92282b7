//! Types for `/shoal/v1/notifications`.

use super::responses;
use crate::object;

object! {
    /// A request to add a target of notifications.
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    NotificationTargetRequest {
        name: String,
        /// `webhook`, `slack`, `ntfy`, `email` or `heartbeat`.
        kind: String,
        /// An `http://` or `https://` URL. For email, `smtp://[USER@]HOST[:PORT]` with STARTTLS,
        /// `smtps://` with TLS, or `smtp+plain://` without encryption.
        url: String,
        /// The signing secret of a webhook, the access token of ntfy, or the SMTP password.
        secret: String,
        /// For email, the sender. The default is the first recipient.
        from: String,
        /// For email, the recipients.
        to: Vec<String>,
        /// Whether to send warnings and automatic actions too.
        all: bool,
        /// Limits the events to those of these stacks, and of `Services`.
        stacks: Vec<String>,
        services: Vec<String>,
        /// The dashboard's address for links. The default is that of the remote API.
        dashboard_url: String,
        /// Whether to add the target without first sending a test message.
        skip_test: bool,
    }
}

responses! {
    /// A target of notifications. Its URL and its secret cannot be read.
    pub struct NotificationTarget {
        pub name: String,
        pub kind: String,
        /// The host in the URL, or the recipients of an email.
        pub destination: String,
        pub all: bool,
        pub stacks: Vec<String>,
        pub services: Vec<String>,
        /// Number of undelivered events.
        pub queued: u64,
        /// The time of the last delivery. Empty if there was none.
        pub delivered_at: String,
        /// The cause, if the last attempt has failed.
        pub error: String,
        /// A webhook's generated signing secret. Only the response that adds the target has it.
        pub secret: String,
    }
}
