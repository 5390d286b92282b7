//! Clients that start standalone containers on cluster networks through their host's node.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use shoal_actors::api::{ContainerApi as _, NodeApi as _};
use shoal_agent::attach::AttachRequest;
use shoal_model::{AttachmentId, NetworkRequest};
use tokio::time::timeout;

use crate::report::event::EventKind;
use crate::workload::client::{NETWORKS, host_of, pick};
use crate::workload::clients::Workload;

/// Timeout for requests to the node.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A client crashes with probability `1 / KILLED` before creating its container, and with the same
/// probability before reporting the created container to the node.
const KILLED: u32 = 12;

impl Workload {
    /// Starts a container on a running host, attached to up to three networks if they exist.
    pub(crate) async fn run_container(&self, number: u64) {
        let up: Vec<_> = self.nodes.borrow().values().cloned().collect();
        let Some(node) = pick(&up, number) else { return };
        let host = host_of(node);
        let Some(engine) = self.engines.get(host.wrapping_sub(1)) else { return };
        let mut rng = ChaCha8Rng::seed_from_u64(number);
        let id = AttachmentId::random(&mut rng);
        let names: BTreeSet<String> =
            (0..rng.random_range(1..=3)).map(|_| format!("n{}", rng.random_range(0..NETWORKS))).collect();
        let networks = names
            .iter()
            .map(|network| NetworkRequest { network: network.clone(), aliases: Vec::new() })
            .collect();
        let killed = rng.random_range(0..KILLED);
        let request =
            AttachRequest::Attach { id, container: Default::default(), networks, addresses: Vec::new() };
        let attachments = timeout(CALL_TIMEOUT, node.attach(request)).await;
        let answer = match &attachments {
            Ok(Ok(attachments)) if attachments.is_empty() => "rejected: no such network".to_owned(),
            Ok(Ok(_)) => "done".to_owned(),
            Ok(Err(error)) => format!("refused: {error}"),
            Err(_) => "unknown".to_owned(),
        };
        self.trace.event(EventKind::Operation { host, text: format!("attach {id} to {names:?}"), answer });
        let Ok(Ok(attachments)) = attachments else { return };
        let Some(membership) = attachments.first().filter(|_| killed != 0) else { return };
        let entered =
            membership.networks.iter().map(|membership| membership.network.name.to_string()).collect();
        if engine.is_unavailable() {
            let _ = timeout(CALL_TIMEOUT, node.attach(AttachRequest::Detach { id, network: None })).await;
            return;
        }
        let container = engine.standalone.run(host, id, entered);
        self.trace.note(Some(host), format!("run {} in {names:?}", container.0));
        let name = container.0.clone();
        if killed != 1
            && let Ok(Ok(_)) =
                timeout(CALL_TIMEOUT, node.attach(AttachRequest::Created { id, container })).await
            && let Some(by) = node.local().node_id
        {
            engine.standalone.promised(&name, by);
        }
    }

    /// Removes a standalone container or disconnects it from a network, even if its node is down.
    pub(crate) fn remove_or_disconnect_container(&self, number: u64) {
        let Some(engine) = pick(&self.engines, number) else { return };
        if !engine.is_unavailable()
            && let Some(container) = engine.standalone.disturb(number / self.engines.len() as u64)
        {
            self.trace
                .note(Some(engine.host), format!("{container} is removed or disconnected from a network"));
        }
    }
}
