//! Asks an address for a number, such as the length of a queue, or Prometheus for the answer to a query; and tells addresses what became of
//! services.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::http::request::Builder;
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use shoal_actors::autoscaler::AskNumber;
use shoal_actors::healer::Tell;
use shoal_core::heal::Message;
use tokio::net::TcpStream;

/// No number, and no answer of Prometheus with one, is longer.
const ANSWER_BYTES_MAX: usize = 64 << 10;

pub(crate) fn ask() -> AskNumber {
    Arc::new(|url| {
        Box::pin(async move {
            let answer = send(Request::builder(), &url, String::new()).await;
            if let Err(error) = &answer {
                tracing::debug!(url, error, "no number comes from there");
            }
            number(&answer.ok()?)
        })
    })
}

/// Tells an address by a POST what became of a service, as JSON.
pub(crate) fn tell() -> Tell {
    Arc::new(|Message { url, service, at, text }| {
        Box::pin(async move {
            let body = json!({ "Service": service, "At": crate::http::time_text(at), "Text": text });
            send(Request::builder().method(Method::POST), &url, body.to_string()).await.map(drop)
        })
    })
}

async fn send(request: Builder, url: &str, body: String) -> Result<Bytes, String> {
    let uri: Uri = url.parse().map_err(|error: hyper::http::uri::InvalidUri| error.to_string())?;
    let host = uri.host().ok_or("it names no host")?;
    let port = uri.port_u16().unwrap_or(80);
    let text = |error: &dyn std::error::Error| error.to_string();
    let stream =
        TcpStream::connect((host.trim_matches(['[', ']']), port)).await.map_err(|error| text(&error))?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|error| text(&error))?;
    // It ends with the sender.
    tokio::spawn(connection);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let authority = uri.authority().map_or(host, |authority| authority.as_str());
    let mut request = request.uri(path).header(HOST, authority);
    if !body.is_empty() {
        request = request.header(CONTENT_TYPE, "application/json");
    }
    let request = request.body(Full::new(Bytes::from(body))).map_err(|error| text(&error))?;
    let answer = sender.send_request(request).await.map_err(|error| text(&error))?;
    if !answer.status().is_success() {
        return Err(format!("it answers {}", answer.status()));
    }
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    Ok(body.map_err(|error| error.to_string())?.to_bytes())
}

/// A plain number, or the first value of what Prometheus answers.
fn number(answer: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(answer).ok()?.trim();
    if let Ok(number) = text.parse() {
        return Some(number);
    }
    let answer: Value = serde_json::from_str(text).ok()?;
    let result = &answer["data"]["result"];
    // A vector has series with values, a scalar is a value: each with its time before it.
    let value = result.pointer("/0/value/1").or_else(|| result.get(1))?;
    value.as_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn numbers_are_read_plain_and_as_prometheus_has_them() {
        let vector = r#"{"status":"success","data":{"resultType":"vector","result":[{"metric":{},"value":[1,"42.5"]}]}}"#;
        let scalar = r#"{"status":"success","data":{"resultType":"scalar","result":[1,"7"]}}"#;
        let empty = r#"{"status":"success","data":{"resultType":"vector","result":[]}}"#;
        let read = ["12\n", vector, scalar, empty, "many", "{}", ""].map(|text| number(text.as_bytes()));
        assert_eq!(read, [Some(12.0), Some(42.5), Some(7.0), None, None, None, None]);
    }

    #[tokio::test]
    async fn an_address_is_asked_and_an_error_is_no_number() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/length?of=mail", listener.local_addr().unwrap());
        let serving = tokio::spawn(async move {
            for status in ["200 OK", "500 Oops"] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let read = stream.read(&mut request).await.unwrap();
                assert!(request[..read].starts_with(b"GET /length?of=mail HTTP/1.1"));
                let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 2\r\n\r\n17");
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        assert_eq!((ask()(url.clone()).await, ask()(url).await), (Some(17.0), None));
        serving.await.unwrap();
    }
}
