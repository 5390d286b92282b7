//! Loads pages and submits forms as a browser would.

use std::sync::Arc;

use serde_json::Value;
use shoal_api::extension::escape;

use super::fake::Fake;
use super::harness::Server;

pub(super) struct Browser {
    pub(super) fake: Arc<Fake>,
    pub(super) server: Server,
    /// The `Authorization` header, or empty for a local administrator.
    pub(super) authorization: String,
}

#[derive(Debug)]
pub(super) struct Document {
    pub(super) status: u16,
    /// The HTML, with character references resolved.
    pub(super) text: String,
    html: String,
}

fn unescape(html: &str) -> String {
    let references = [("&#34;", "\""), ("&#39;", "'"), ("&#60;", "<"), ("&#62;", ">"), ("&#38;", "&")];
    references.iter().fold(html.to_owned(), |text, (reference, character)| text.replace(reference, character))
}

impl Document {
    fn between(&self, start: &str, end: &str) -> &str {
        let (_, rest) = self.html.split_once(start).unwrap_or_else(|| panic!("no {start} in {}", self.text));
        rest.split_once(end).unwrap().0
    }

    pub(super) fn hidden(&self, name: &str) -> String {
        unescape(self.between(&format!(r#"type="hidden" name="{name}" value=""#), "\""))
    }

    pub(super) fn text_area(&self) -> String {
        unescape(self.between("<textarea", "</textarea>").split_once(">\n").unwrap().1)
    }

    #[track_caller]
    pub(super) fn expect(self, status: u16, texts: &[&str]) -> Self {
        assert_eq!(self.status, status, "{}", self.text);
        for text in texts {
            assert!(self.text.contains(text), "no {text:?} in {}", self.text);
        }
        self
    }
}

impl Browser {
    pub(super) async fn start() -> Self {
        let fake = Fake::manager();
        Self { server: super::start(&fake, None).await, fake, authorization: String::new() }
    }

    /// Creates a user on the Users page, and makes all later page requests as that user.
    pub(super) async fn become_user(&mut self, role: &str, stacks: &str) {
        self.become_named(role, role, stacks).await;
    }

    pub(super) async fn become_named(&mut self, name: &str, role: &str, stacks: &str) {
        self.authorization.clear();
        assert_eq!(self.server.call("POST", "/shoal/v1/remote", "{}").await.status, 200);
        let fields =
            [("do", "create"), ("name", name), ("role", role), ("stacks", stacks), ("ExpiresIn", "30d")];
        let created = self.post("/ui/users", &fields).await.expect(200, &["cannot be shown again"]);
        let token = created.between(r#"<pre class="code">"#, "<");
        assert!(!self.get("/ui/users").await.expect(200, &[role]).text.contains(token));
        self.authorization = format!("Authorization: Bearer {token}\r\n");
    }

    async fn request(&self, method: &str, path: &str, body: &str) -> Document {
        let headers = format!("Sec-Fetch-Site: same-origin\r\n{}", self.authorization);
        let reply = self.server.request_with(method, path, &headers, body).await;
        let html = String::from_utf8(reply.body).unwrap();
        Document { status: reply.status, text: unescape(&html), html }
    }

    pub(super) async fn get(&self, path: &str) -> Document {
        self.request("GET", path, "").await
    }

    pub(super) async fn post(&self, path: &str, fields: &[(&str, &str)]) -> Document {
        let field = |(name, value): &(&str, &str)| format!("{name}={}", escape(&value.replace('\n', "\r\n")));
        self.request("POST", path, &fields.iter().map(field).collect::<Vec<_>>().join("&")).await
    }

    /// Fetches an object from the API.
    pub(super) async fn object(&self, path: &str) -> Value {
        self.server.call("GET", path, "").await.json()
    }
}
