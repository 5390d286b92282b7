//! The servers outside the cluster that the ingress's configuration names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::time::Instant;

use crate::mesh::messages::Refusal;

/// How long the result of a lookup is used, even if it has failed.
const LOOKUP_TTL: Duration = Duration::from_secs(2);

/// A host and a port.
type Server = (String, u16);
/// Each server has its own lock, so that a slow name takes one thread and delays no other.
type LastLookup = Arc<tokio::sync::Mutex<Option<Lookup>>>;

struct Lookup {
    addresses: Result<Vec<SocketAddr>, String>,
    at: Instant,
}

#[derive(Default)]
pub(super) struct ExternalServers(Mutex<BTreeMap<Server, LastLookup>>);

impl ExternalServers {
    /// Replaces the allowed servers.
    pub(super) fn allow(&self, servers: BTreeSet<Server>) {
        let mut known = self.0.lock();
        known.retain(|server, _| servers.contains(server));
        for server in servers {
            known.entry(server).or_default();
        }
    }

    /// Returns an allowed server's address with this index.
    pub(super) async fn address(&self, server: Server, index: usize) -> Result<SocketAddr, Refusal> {
        let last = self.0.lock().get(&server).cloned();
        let last = last.ok_or_else(|| Refusal::Denied("no route names this server".into()))?;

        let mut last = last.lock().await;
        let lookup = match last.take().filter(|lookup| lookup.at.elapsed() < LOOKUP_TTL) {
            Some(lookup) => lookup,
            None => look_up(&server).await,
        };

        match &last.insert(lookup).addresses {
            Ok(addresses) => addresses.get(index).copied().ok_or(Refusal::Gone),
            Err(why) => Err(Refusal::Denied(why.clone())),
        }
    }
}

async fn look_up((host, port): &Server) -> Lookup {
    let found = lookup_host((host.trim_matches(['[', ']']).to_owned(), *port)).await;
    let addresses = found.map(Vec::from_iter).map_err(|error| format!("failed to resolve {host}: {error}"));
    Lookup { addresses, at: Instant::now() }
}
