//! DNS lookups of public names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_ok};
use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use shoal_agent::public_names::{Delegation, LookupFailure};
use shoal_net::dns::host_resolvers;
use shoal_state::ingress::DNS_PORT;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESSES_MAX: usize = 8;
/// Maximum number of name servers that are read from a response.
const SERVERS_MAX: usize = 13;
const RESPONSE_BYTES_MAX: u16 = 1232;
/// The texts of `EAI_AGAIN` in glibc and musl. The standard library does not keep the code.
const NO_NAME_SERVER: [&str; 2] = ["Temporary failure in name resolution", "Try again"];

/// A lookup cannot be cancelled, and must not take the threads that write to the disk.
static LOOKUPS: Semaphore = Semaphore::const_new(64);

/// Returns the addresses of a name, as a program on this host gets them.
pub(super) async fn resolve(name: &str) -> Result<Vec<IpAddr>, LookupFailure> {
    let name = name.to_owned();
    let lookup = async {
        let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
        let lookup = move || {
            let _permit = permit;
            (name.as_str(), 0).to_socket_addrs()
        };
        tokio::task::spawn_blocking(lookup).await?
    };

    match timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(addrs)) => Ok(addrs.take(ADDRESSES_MAX).map(|addr| addr.ip()).collect()),
        Ok(Err(error)) => {
            let cause = error.to_string();
            Err(LookupFailure {
                is_temporary: NO_NAME_SERVER.iter().any(|text| cause.ends_with(text)),
                cause,
            })
        }
        Err(_) => Err(LookupFailure { cause: "timed out".to_owned(), is_temporary: true }),
    }
}

/// Returns whether this host's resolver answers for the top-level domain of `name`.
pub(super) async fn has_resolver(name: &str) -> bool {
    let domain = name.rsplit('.').next().unwrap_or(name);
    ask_any(host_resolvers(), domain, RecordType::NS, true).await.is_some()
}

/// Returns whether a chain of CNAME records leads from `name` to `target`.
pub(super) async fn is_alias(name: &str, target: &str) -> bool {
    let Some(response) = ask_any(host_resolvers(), name, RecordType::A, true).await else { return false };

    let mut data = response.answers.iter().map(|record| &record.data);
    data.any(|data| matches!(data, RData::CNAME(alias) if text_of(&alias.0) == target))
}

/// Asks the parent zone's own servers, because a resolver would return the cluster's copy of the records.
pub(super) async fn delegation(name: &str) -> Option<Delegation> {
    let mut zone = name;
    let parents = loop {
        zone = zone.split_once('.')?.1;
        let servers = name_servers(&ask_any(host_resolvers(), zone, RecordType::NS, true).await?, zone);
        if !servers.is_empty() {
            break servers;
        }
    };

    let parents = join_all(Vec::from_iter(parents.iter().map(|parent| resolve(parent)))).await;
    let response = ask_any(parents.into_iter().flatten().flatten(), name, RecordType::NS, false).await?;

    let names = name_servers(&response, name);
    let addresses = join_all(Vec::from_iter(names.iter().map(|server| public_addresses(server)))).await;
    let servers: BTreeMap<_, _> =
        names.into_iter().zip(addresses).map(|(name, it)| Some((name, it?))).collect::<Option<_>>()?;

    let checks = Vec::from_iter(servers.values().flatten().map(|address| silence_of(*address, name)));
    let (silent, resolved) =
        tokio::join!(join_all(checks), ask_any(host_resolvers(), name, RecordType::A, true));

    let silent = silent.into_iter().flatten().collect();
    Some(Delegation { name: name.to_owned(), servers, silent, is_unresolved: resolved.is_none() })
}

/// Unlike [`resolve`], ignores `/etc/hosts`, in which a host often has its own name.
async fn public_addresses(name: &str) -> Option<BTreeSet<IpAddr>> {
    let ask = |kind| ask_any(host_resolvers(), name, kind, true);
    let (v4, v6) = tokio::join!(ask(RecordType::A), ask(RecordType::AAAA));

    let records = v4?.answers.into_iter().chain(v6?.answers);
    Some(records.filter_map(|record| record.data.ip_addr()).take(ADDRESSES_MAX).collect())
}

/// Returns `server` unless it answers for `name`. This host may lack IPv6, so only IPv4 counts.
async fn silence_of(server: IpAddr, name: &str) -> Option<IpAddr> {
    let server = Some(server).filter(IpAddr::is_ipv4)?;
    let connect = timeout(QUERY_TIMEOUT, TcpStream::connect((server, DNS_PORT)));

    match tokio::join!(ask_any([server].into_iter(), name, RecordType::A, false), connect) {
        (Some(_), Ok(Ok(_))) => None,
        _ => Some(server),
    }
}

/// Returns the NS records of `zone` in an answer or a referral.
fn name_servers(response: &Message, zone: &str) -> Vec<String> {
    let records = response.answers.iter().chain(&response.authorities);
    let servers = records.filter_map(|record| match &record.data {
        RData::NS(server) if text_of(&record.name) == zone => Some(text_of(&server.0)),
        _ => None,
    });
    servers.take(SERVERS_MAX).collect()
}

fn text_of(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

/// Returns the first conclusive response of some servers.
async fn ask_any(
    servers: impl Iterator<Item = IpAddr>,
    name: &str,
    kind: RecordType,
    is_recursive: bool,
) -> Option<Message> {
    let mut query = Message::query();
    query.metadata.recursion_desired = is_recursive;
    query.add_query(Query::query(Name::from_ascii(format!("{name}.")).ok()?, kind));
    query.edns.insert(Edns::new()).set_max_payload(RESPONSE_BYTES_MAX);

    let attempts = Vec::from_iter(servers.take(ADDRESSES_MAX).map(|server| ask(server, &query).boxed()));
    if attempts.is_empty() {
        return None;
    }
    Some(timeout(QUERY_TIMEOUT, select_ok(attempts)).await.ok()?.ok()?.0)
}

async fn ask(server: IpAddr, query: &Message) -> anyhow::Result<Message> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect((server, DNS_PORT)).await?;
    socket.send(&query.to_vec()?).await?;

    let mut bytes = vec![0; RESPONSE_BYTES_MAX.into()];
    let length = socket.recv(&mut bytes).await?;
    let response = Message::from_vec(&bytes[..length])?;

    let head = response.metadata;
    anyhow::ensure!(
        (head.id, head.message_type, head.truncation) == (query.metadata.id, MessageType::Response, false)
            && matches!(head.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
            && response.queries == query.queries,
        "the response is not conclusive"
    );
    Ok(response)
}
