//! Serves the TLS API that `shoal remote enable` configures, for as long as this node is a manager.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::PrivateKeyDer;
use shoal_model::RootCa;
use shoal_net::limits::LogLimit;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Server;
use crate::context::Context;
use crate::http::listen::{Access, ApiListener};
use crate::http::shutdown::stopped;
use crate::http::tls::{self, is_host};

/// Interval at which the listeners are compared with the settings, and a failed one is retried.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Age at which a manager replaces its certificate.
const RENEWAL_AGE: Duration = Duration::from_secs(300 * 24 * 3600);

/// The settings of one listener. It is restarted when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Endpoint {
    addr: SocketAddr,
    access: Access,
    /// The names and addresses in the certificate.
    hosts: Vec<String>,
    ca: RootCa,
}

/// A listener that stops gracefully when this is dropped.
struct Running {
    endpoint: Endpoint,
    started_at: Instant,
    _stop: watch::Sender<bool>,
}

/// Keeps the listeners on `ip` in line with the cluster's settings until the server stops.
pub(crate) async fn run(server: Server, ip: IpAddr) {
    let (mut running, mut loops) = (Vec::<Running>::new(), JoinSet::new());
    let (failures, mut stop) = (LogLimit::default(), server.context.stop.clone());
    loop {
        let wanted = endpoints(&server.context, ip);
        running.retain(|it| wanted.contains(&it.endpoint) && it.started_at.elapsed() < RENEWAL_AGE);
        for endpoint in wanted {
            if running.iter().any(|it| it.endpoint == endpoint) {
                continue;
            }
            match bind(&endpoint) {
                Ok(listener) => {
                    tracing::info!(api = %listener.addr(), "TLS API ready");
                    let (stop, stopped) = watch::channel(false);
                    loops.spawn(server.stopping_on(stopped).listen(listener));
                    running.push(Running { endpoint, started_at: Instant::now(), _stop: stop });
                }
                Err(error) if failures.should_log().is_some() => {
                    tracing::warn!(addr = %endpoint.addr, %error, "failed to serve the TLS API; retrying");
                }
                Err(_) => {}
            }
        }
        let is_serving = !running.is_empty();
        let next_check = async {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !is_serving {
                server.context.api.until_manager().await;
            }
        };
        tokio::select! {
            biased;
            () = stopped(&mut stop) => break,
            Some(_) = loops.join_next() => {}
            () = next_check => {}
        }
    }
    drop(running);
    loops.join_all().await;
}

fn endpoints(context: &Context, ip: IpAddr) -> Vec<Endpoint> {
    let settings = context.api.state().ok().and_then(|state| state.remote_api().cloned());
    let Some(settings) = settings.filter(|it| it.is_enabled) else { return Vec::new() };
    let local = context.api.local();
    let mut hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    hosts.extend(local.addr.map(|addr| addr.ip().to_string()));
    hosts.extend(local.description.map(|it| it.hostname).filter(|name| is_host(name)));
    hosts.extend(settings.names.iter().cloned());
    let endpoint = |(port, access): (Option<u16>, Access)| {
        Some(Endpoint {
            addr: SocketAddr::new(ip, port?),
            access,
            hosts: hosts.clone(),
            ca: settings.ca.clone(),
        })
    };
    [(Some(settings.port), Access::Full), (settings.cluster_port, Access::Cluster)]
        .into_iter()
        .filter_map(endpoint)
        .collect()
}

fn bind(endpoint: &Endpoint) -> Result<ApiListener, Box<dyn std::error::Error + Send + Sync>> {
    // Bind first, so that a port that stays in use does not cause a new key on every attempt.
    let socket = shoal_net::handover::listen(endpoint.addr)?;
    let (certificate, key) =
        shoal_net::pki::web::for_server(&endpoint.ca, "Shoal manager", endpoint.hosts.clone())?;
    let verifier = Arc::new(tls::KeyVerifier::new(&endpoint.ca.cert_der));
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let acceptor = tls::acceptor_of(verifier, vec![certificate.der().clone()], key)?;
    Ok(ApiListener::for_users(socket, acceptor, endpoint.addr, endpoint.access))
}
