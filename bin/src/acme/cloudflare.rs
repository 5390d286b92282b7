//! Changes TXT records through version 4 of Cloudflare's API.

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Method, Request};
use serde_json::{Value, json};
use shoal_actors::leader::autoscaler::Destinations;

use super::dns::{Change, RECORD_TTL, UpdateError};
use crate::http_client;

/// Returns the `result` of a successful call.
async fn call(method: Method, url: String, token: &str, body: Option<Value>) -> Result<Value, UpdateError> {
    let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
    let request = Request::builder()
        .method(method)
        .uri(url)
        .header(AUTHORIZATION, format!("Bearer {token}"))
        .header(CONTENT_TYPE, "application/json")
        .body(body)
        .map_err(|_| UpdateError::InvalidToken)?;

    let response =
        http_client::exchange(request, Destinations::Any, None).await.map_err(UpdateError::ApiUnreachable)?;
    let mut body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
    if response.status().is_success() && body.is_object() && body["success"] != false {
        return Ok(body["result"].take());
    }

    let message = body["errors"][0]["message"].as_str().unwrap_or_default();
    Err(UpdateError::ApiRejected { status: response.status(), message: message.to_owned() })
}

/// Returns the ID of the record in a list that has `value`.
fn find_record<'a>(records: &'a Value, value: &str) -> Option<&'a str> {
    let has_value =
        |record: &&Value| record["content"].as_str().is_some_and(|it| it.trim_matches('"') == value);
    records.as_array()?.iter().find(has_value)?["id"].as_str()
}

/// Returns the ID of the closest zone that contains `domain`.
async fn find_zone(api: &str, mut domain: &str, token: &str) -> Result<String, UpdateError> {
    while let Some((_, parent)) = domain.split_once('.') {
        let zones = call(Method::GET, format!("{api}/zones?name={domain}"), token, None).await?;
        if let Some(id) = zones[0]["id"].as_str() {
            return Ok(id.to_owned());
        }
        domain = parent;
    }
    Err(UpdateError::ZoneHidden)
}

pub(super) async fn apply(api: &str, change: Change<'_>) -> Result<(), UpdateError> {
    let Change { zone, name, value, credentials: token, is_present } = change;

    let zone_id = find_zone(api, zone, token).await?;
    let url = format!("{api}/zones/{zone_id}/dns_records");

    let records = call(Method::GET, format!("{url}?type=TXT&name={name}"), token, None).await?;
    match find_record(&records, value) {
        None if is_present => {
            let record =
                json!({"type": "TXT", "name": name, "content": format!("\"{value}\""), "ttl": RECORD_TTL});
            call(Method::POST, url, token, Some(record)).await?;
        }
        Some(id) if !is_present => {
            call(Method::DELETE, format!("{url}/{id}"), token, None).await?;
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Changes the value `new` in a zone that has these records. Returns the result and the last
    /// request.
    async fn change(is_present: bool, token: &str, records: Value) -> (Result<(), UpdateError>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (api, mut last) = (format!("http://{}", listener.local_addr().unwrap()), String::new());
        let serve = async {
            loop {
                let (mut stream, mut buffer) = (listener.accept().await.unwrap().0, [0; 4_096]);
                let count = stream.read(&mut buffer).await.unwrap();
                last = String::from_utf8_lossy(&buffer[..count]).into_owned();
                let body = match &last {
                    it if !it.contains("Bearer good") => {
                        json!({"success": false, "errors": [{"message": "Invalid token"}]})
                    }
                    it if it.starts_with("GET /zones?name=a.test ") => json!({"result": [{"id": "z"}]}),
                    it if it.starts_with("GET /zones?") => json!({"result": []}),
                    _ => json!({"result": records}),
                };
                stream
                    .write_all(format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}").as_bytes())
                    .await
                    .unwrap();
            }
        };
        let change = Change {
            zone: "www.a.test",
            name: "_acme-challenge.www.a.test",
            value: "new",
            credentials: token,
            is_present,
        };
        let result = tokio::select! {
            result = apply(&api, change) => result,
            never = serve => never,
        };
        (result, last)
    }

    #[tokio::test]
    async fn only_the_own_value_is_added_and_removed() {
        let (other, own) = (json!({"id": "1", "content": "other"}), json!({"id": "2", "content": "\"new\""}));
        for (is_present, records, expected) in [
            (true, json!([other]), "POST /zones/z/dns_records "),
            (true, json!([other, own]), "GET "),
            (false, json!([other, own]), "DELETE /zones/z/dns_records/2 "),
            (false, json!([other]), "GET "),
        ] {
            let (result, last) = change(is_present, "good", records).await;
            assert!(result.is_ok() && last.starts_with(expected), "{result:?}: {last}");
        }
        assert!(change(true, "bad", Value::Null).await.0.unwrap_err().to_string().ends_with("Invalid token"));
    }
}
