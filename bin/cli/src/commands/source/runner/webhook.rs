//! Receives webhooks. An authentic request only triggers a poll, and its content is not parsed.

use std::sync::Arc;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use ring::hmac;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::http_server::{self, constant_time_eq};
use crate::output::hex;

/// The size of GitHub's largest payload.
const BODY_BYTES_MAX: usize = 25 << 20;
/// Sent by GitHub, Gitea and Forgejo.
const SIGNATURE_HEADER: &str = "x-hub-signature-256";
const TOKEN_HEADER: &str = "x-gitlab-token";

pub(super) async fn serve(listener: TcpListener, secret: Arc<str>, pushed: Arc<Notify>) {
    let handle = move |request: Request<Incoming>| respond(request, Arc::clone(&secret), Arc::clone(&pushed));
    http_server::serve(listener, handle).await;
}

async fn respond(request: Request<Incoming>, secret: Arc<str>, pushed: Arc<Notify>) -> Response<String> {
    let status = verify(request, &secret).await;
    if status.is_success() {
        pushed.notify_one();
    }

    let mut response = Response::new(format!("{status}\n"));
    *response.status_mut() = status;
    // The ingress must not reuse a connection whose lifetime is about to end.
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn verify(request: Request<Incoming>, secret: &str) -> StatusCode {
    let (head, mut body) = request.into_parts();
    if head.method != Method::POST {
        return StatusCode::METHOD_NOT_ALLOWED;
    }

    let mut digest = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()));
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else { return StatusCode::BAD_REQUEST };
        let data = frame.into_data().unwrap_or_default();

        bytes += data.len();
        if bytes > BODY_BYTES_MAX {
            return StatusCode::PAYLOAD_TOO_LARGE;
        }
        digest.update(&data);
    }

    let signature = format!("sha256={}", hex(digest.sign().as_ref()));
    let has = |name: &str, expected: &str| {
        head.headers
            .get(name)
            .and_then(|it| it.to_str().ok())
            .is_some_and(|it| constant_time_eq(it, expected))
    };
    let is_authentic = !secret.is_empty() && (has(SIGNATURE_HEADER, &signature) || has(TOKEN_HEADER, secret));
    if is_authentic { StatusCode::ACCEPTED } else { StatusCode::UNAUTHORIZED }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn only_authentic_requests_trigger_a_poll() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let pushed = Arc::new(Notify::new());
        tokio::spawn(serve(listener, Arc::from("secret"), Arc::clone(&pushed)));

        let signed =
            "X-Hub-Signature-256: sha256=c50b1e90ac5d7de5b8cf336cb5018ec5aa9a92455cfa60a9f30d736546171a7e";
        for (header, body, status) in [
            (signed, "push", 202),
            (signed, "fake", 401),
            ("X-Gitlab-Token: secret", "push", 202),
            ("X-Gitlab-Token: secre", "push", 401),
            ("Accept: text/plain", "push", 401),
        ] {
            let request = format!("POST / HTTP/1.1\r\n{header}\r\nContent-Length: 4\r\n\r\n{body}");
            let mut response = String::new();
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            stream.read_to_string(&mut response).await.unwrap();

            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{header}: {response}");
            assert_eq!(pushed.notified().now_or_never().is_some(), status == 202);
        }
    }
}
