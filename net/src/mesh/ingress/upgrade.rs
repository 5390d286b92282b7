//! Switches a connection to another protocol, such as WebSocket.

use futures_util::future::OptionFuture;
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::body::{self, Response, ResponseBody};
use super::downstream::Downstream;
use super::exchange::Exchange;
use super::lease::Lease;
use super::{hop, spelling};

/// A client's request to switch protocols.
pub(super) struct Upgrade {
    protocol: HeaderValue,
    client: OnUpgrade,
}

impl Upgrade {
    pub(super) fn take_from(exchange: &mut Exchange) -> Option<Self> {
        let client = exchange.head.extensions.remove::<OnUpgrade>();
        Some(Self { protocol: exchange.upgrade.take()?, client: client? })
    }

    fn is_granted_by(&self, response: &hyper::Response<Incoming>) -> bool {
        let granted = response.headers().get(UPGRADE);
        granted.is_some_and(|granted| granted.as_bytes().eq_ignore_ascii_case(self.protocol.as_bytes()))
    }
}

/// Passes on a 101 response, after which the client's connection relays bytes in both directions.
pub(super) fn switch_protocols(
    downstream: &Downstream,
    requested: Option<Upgrade>,
    mut response: hyper::Response<Incoming>,
    mut lease: Option<Lease>,
) -> Response {
    let Some(Upgrade { protocol, client }) = requested.filter(|it| it.is_granted_by(&response)) else {
        return body::status(StatusCode::BAD_GATEWAY);
    };

    // The connection is no longer a request, for which a drain would wait longer.
    if let Some(lease) = &mut lease {
        lease.token = None;
    }
    let server = hyper::upgrade::on(&mut response);
    *downstream.tunnel.lock() = Some(Box::pin(tunnel(client, server, lease)));

    hop::detach(&mut response);
    spelling::apply(response.extensions_mut());
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response.headers_mut().insert(UPGRADE, protocol);
    response.map(|_| ResponseBody::default())
}

async fn tunnel(client: OnUpgrade, server: OnUpgrade, lease: Option<Lease>) {
    let Ok((client, server)) = tokio::try_join!(client, server) else { return };
    let mut client = TokioIo::new(client);
    let mut server = TokioIo::new(server);

    let cut = OptionFuture::from(lease.as_ref().map(|lease| lease.counted.cut()));
    tokio::select! {
        biased;
        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
        Some(()) = cut => {}
    }
    drop(lease);
}
