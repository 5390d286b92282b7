//! Spells the WebSocket headers as RFC 6455 does. Many embedded servers and clients do not
//! recognize `Sec-Websocket-Key`.

use std::convert::Infallible;
use std::future::pending;
use std::sync::{LazyLock, OnceLock};

use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::http::Extensions;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;

const SAMPLE: &[u8] = b"GET / HTTP/1.1\r\n\
    Sec-WebSocket-Accept: x\r\n\
    Sec-WebSocket-Extensions: x\r\n\
    Sec-WebSocket-Key: x\r\n\
    Sec-WebSocket-Protocol: x\r\n\
    Sec-WebSocket-Version: x\r\n\r\n";

/// Makes hyper use the standard spelling for the message with these extensions.
pub(super) fn apply(extensions: &mut Extensions) {
    static SPELLING: LazyLock<Extensions> = LazyLock::new(parse_sample);
    extensions.extend(Extensions::clone(&SPELLING));
}

/// hyper takes spellings from a private extension that only its parser creates. Enabling that for
/// clients would cost every request an allocation for each header.
fn parse_sample() -> Extensions {
    let parsed = OnceLock::new();
    let service = service_fn(|request: Request<Incoming>| {
        parsed.get_or_init(|| request.extensions().clone());
        pending::<Result<Response<String>, Infallible>>()
    });

    let stream = TokioIo::new(tokio::io::join(SAMPLE, Vec::<u8>::new()));
    let mut builder = Builder::new();
    builder.preserve_header_case(true).header_read_timeout(None);
    let _ = builder.serve_connection(stream, service).now_or_never();

    parsed.get().cloned().unwrap_or_default()
}
