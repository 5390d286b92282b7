//! Looks up the host names of the routes, and tests where they lead.

mod lookup;
mod validation;

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use shoal_actors::name_watch::NameProber;
use shoal_agent::public_names::{AddressCheck, Delegation, NameCheck};
use shoal_control::certificates::{ProbeTarget, Reach};
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::validation::is_cluster;
use crate::acme::Client;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[async_trait]
impl NameProber for Client {
    async fn probe(&self, target: &ProbeTarget) -> Reach {
        validation::probe(target).await
    }

    async fn check(&self, target: &ProbeTarget, is_https: bool, entry_name: Option<&str>) -> NameCheck {
        let is_delegated = async {
            let Some(entry_name) = entry_name else { return false };
            target.name == entry_name || lookup::is_alias(&target.name, entry_name).await
        };

        let (addresses, is_delegated) = match tokio::join!(lookup::resolve(&target.name), is_delegated) {
            (Ok(addresses), is_delegated) => (addresses, is_delegated),
            (Err(mut failure), _) => {
                // If the resolver works, the name's own servers are at fault.
                failure.is_temporary = failure.is_temporary && !lookup::has_resolver(&target.name).await;
                return NameCheck { failure: Some(failure), ..NameCheck::default() };
            }
        };

        let checks =
            Vec::from_iter(addresses.iter().map(|address| check_address(target, *address, is_https)));
        let addresses = addresses.into_iter().zip(join_all(checks).await).collect();
        NameCheck { addresses, failure: None, is_delegated }
    }

    async fn delegation(&self, name: &str) -> Option<Delegation> {
        lookup::delegation(name).await
    }
}

async fn check_address(target: &ProbeTarget, address: IpAddr, is_https: bool) -> AddressCheck {
    if !target.allows(address) {
        return AddressCheck::Skipped("it is not public".to_owned());
    }

    // A router can forward the default ports to those of the ingress.
    let (http_port, https_port) = target.ports;
    let ask = |port| in_time(is_cluster(target, address, port));
    let is_forwarded = async { http_port != HTTP_PORT && ask(HTTP_PORT).await.unwrap_or(false) };

    let port = match tokio::join!(ask(http_port), is_forwarded) {
        (Ok(true), _) => https_port,
        (_, true) => HTTPS_PORT,
        // A CDN may redirect all plain requests.
        _ if is_https && ask(HTTPS_PORT).await.unwrap_or(false) => return AddressCheck::Passed,
        (Ok(false), _) => {
            return AddressCheck::Failed(format!("another server responds on port {http_port}"));
        }
        (Err(error), _) if address.is_ipv6() && has_no_route(&error) => {
            return AddressCheck::Skipped("this manager has no IPv6".to_owned());
        }
        (Err(error), _) => return AddressCheck::Failed(format!("port {http_port}: {error}")),
    };

    if is_https && let Err(error) = in_time(TcpStream::connect((address, port))).await {
        return AddressCheck::Failed(format!("port {port}: {error}"));
    }
    AddressCheck::Passed
}

async fn in_time<T>(request: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(REQUEST_TIMEOUT, request).await?
}

fn has_no_route(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn internal_address_of_a_tenants_name_is_not_checked() {
        let target = ProbeTarget { is_tenants: true, ..ProbeTarget::default() };

        let result = check_address(&target, [127, 0, 0, 1].into(), true).await;
        assert_eq!(result, AddressCheck::Skipped("it is not public".into()));
    }
}
