//! Serves the entry name on port 53. Like all traffic, its queries reach only the sandboxed process.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::health;
use crate::dns::entry::{Arrival, EntryServer};
use crate::limits::rate::RateLimiter;
use crate::mesh::Shared;

/// The UDP queries that are answered in a second, in total and for each subnet.
const QUERIES_MAX: (usize, usize) = (10_000, 200);
/// The prefix lengths of an IPv4 and an IPv6 subnet, as in BIND's response rate limiting.
const SUBNET_PREFIXES: (u8, u8) = (24, 56);
/// The lifetime of a TCP connection. RFC 7766 lets a server close it at any time.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(10);
const QUERY_BYTES_MAX: usize = 1_024;

pub(super) struct QueryLimit(Mutex<RateLimiter<IpNet>>);

impl Default for QueryLimit {
    fn default() -> Self {
        Self(Mutex::new(RateLimiter::new(Duration::from_secs(1), QUERIES_MAX)))
    }
}

impl QueryLimit {
    fn allows(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        let prefix = if client.is_ipv4() { SUBNET_PREFIXES.0 } else { SUBNET_PREFIXES.1 };

        IpNet::new(client, prefix).is_ok_and(|subnet| self.0.lock().allows(subnet.trunc(), Instant::now()))
    }
}

fn respond(shared: &Shared, query: &[u8], from: SocketAddr, arrival: Arrival) -> Option<Vec<u8>> {
    let site = shared.ingress.site();
    let zone = site.config.listeners.as_ref()?.entry.as_ref().filter(|_| query.len() <= QUERY_BYTES_MAX)?;

    let addresses = zone.addresses.get(&shared.node).map(Vec::as_slice).unwrap_or_default();

    // The only name server has nobody to leave its visitors to.
    let is_alone = zone.entry.name_servers.len() == 1;
    let is_healthy = !addresses.is_empty() && (is_alone || health::wants_visitors(shared, &site));
    EntryServer { entry: &zone.entry, addresses, is_healthy }.respond(query, from, arrival)
}

/// Returns the response to a datagram, if it gets one.
pub(in crate::mesh) fn respond_to_datagram(
    shared: &Shared,
    query: &[u8],
    from: SocketAddr,
) -> Option<Vec<u8>> {
    let is_allowed = shared.ingress.query_limit.allows(from.ip());
    respond(shared, query, from, if is_allowed { Arrival::Udp } else { Arrival::Excessive })
}

/// Answers the queries of a TCP connection.
pub(in crate::mesh) async fn serve_queries(shared: &Shared, mut stream: TcpStream, from: SocketAddr) {
    let serve = async {
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        loop {
            let length = stream.read_u16().await?.into();
            let query = buffer.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
            stream.read_exact(query).await?;

            let Some(response) = respond(shared, query, from, Arrival::Tcp) else {
                return io::Result::Ok(());
            };
            let length = u16::try_from(response.len()).map_err(io::Error::other)?;
            stream.write_all(&[&length.to_be_bytes(), &response[..]].concat()).await?;
        }
    };
    let _ = timeout(CONNECTION_TIME_MAX, serve).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flood_from_one_subnet_leaves_the_others_their_answers() {
        let limit = QueryLimit::default();

        let allowed =
            (0..100_000_u32).filter(|number| limit.allows([192, 0, 2, *number as u8].into())).count();
        assert_eq!(allowed, QUERIES_MAX.1);
        assert!(limit.allows([192, 0, 3, 1].into()));
    }
}
