//! Tests of selecting a proxy, and of tunnels.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

fn select(url: &str, variables: &[(&str, &str)]) -> Result<Option<Proxy>, ProxyError> {
    let env = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
    Proxy::select(&url.parse().unwrap(), env)
}

#[test]
fn scheme_selects_the_variable() {
    let variables = [("HTTPS_PROXY", ""), ("https_proxy", "secure:3128"), ("HTTP_PROXY", "http://plain")];

    assert_eq!(select("https://a", &variables).unwrap().unwrap().address, "secure:3128");
    assert_eq!(select("http://a", &variables).unwrap().unwrap().address, "plain:80");
    assert!(select("https://a", &variables[2..]).unwrap().is_none());
}

#[test]
fn loopback_and_exceptions_are_direct() {
    for (host, exceptions, expected) in [
        ("localhost", "", true),
        ("[::1]", "", true),
        ("10.0.0.1", "", false),
        ("10.0.0.1", "*", true),
        ("10.0.0.1", "a, 10.0.0.0/8", true),
        ("10.0.0.1", "10.0.0.1:2376", true),
        ("10.0.0.1", "10.0.0.1:443", false),
        ("a.example.com", "*.example.com", true),
        ("anexample.com", "example.com", false),
    ] {
        let proxy =
            select(&format!("https://{host}:2376"), &[("HTTPS_PROXY", "p:1"), ("no_proxy", exceptions)]);
        assert_eq!(proxy.unwrap().is_none(), expected, "{host} with {exceptions:?}");
    }
}

#[test]
fn unusable_proxy_is_an_error_without_its_password() {
    for url in ["socks5://me:secret@p:1", "https://p", "http://me:secret/x@p", "http://me:x@secret@p", "a b"]
    {
        let error = select("https://a", &[("HTTPS_PROXY", url)]).expect_err(url).to_string();
        assert!(error.starts_with("invalid HTTPS_PROXY") && !error.contains("secret"), "{error}");
    }
}

/// Returns the client's result and the proxy's end of a tunnel whose request gets `status`.
async fn tunnel(status: &str) -> (Result<TcpStream, ProxyError>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://me:a%40b@{}", listener.local_addr().unwrap());
    let proxy = select("https://manager", &[("HTTPS_PROXY", &url)]).unwrap().unwrap();

    let serve = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        assert!(head.starts_with("CONNECT manager:2376 ") && head.contains("Basic bWU6YUBi"), "{head}");

        stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n").as_bytes()).await.unwrap();
        stream
    };
    tokio::join!(proxy.tunnel("manager:2376"), serve)
}

#[tokio::test]
async fn tunnel_carries_data() {
    let (near, mut far) = tunnel("200 Connection established").await;

    near.unwrap().write_u8(7).await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn rejected_tunnel_reports_the_status() {
    let error = tunnel("403 No").await.0.unwrap_err().to_string();
    assert!(error.contains("403 Forbidden") && error.contains("NO_PROXY"), "{error}");
}
