//! Helpers for the scenarios in which an attacker uses the protocol between nodes.
//!
//! Unlike the other end-to-end tests, these import the product, and are rebuilt when it changes.

#![forbid(unsafe_code)]

#[path = "../../../net/tests/support/messages.rs"]
pub mod messages;
#[path = "../../../net/tests/support/speaker.rs"]
#[allow(clippy::unwrap_used, reason = "test helpers may panic")]
pub mod speaker;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use shoal_model::{BoxFuture, Timestamp};
use shoal_net::pki::identity::{CA_FILE, Credentials, KEY_FILE};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{Caller, EndpointConfig, FrameReceiver, FrameSender, Handler, Kind, Rejection, bind_udp};
use shoal_tests::lab::{Host, address};

/// Reads the key and the certificate of the node on `host`.
pub fn credentials(host: &Host) -> Result<Credentials> {
    let read = |name| std::fs::read(host.node_data().join("identity").join(name)).context(name);
    Ok(Credentials::from_files(&read(KEY_FILE)?, read(CA_FILE)?)?)
}

pub fn block_on_new_runtime<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

/// Returns the settings of an endpoint on any free port.
pub fn config() -> Result<EndpointConfig> {
    let clock = || {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    };
    let wire = bind_udp(SocketAddr::from(([0, 0, 0, 0], 0)))?;
    Ok(EndpointConfig { wire, reset_key: None, scope: Scope::new(), clock: Arc::new(clock) })
}

/// Returns the cluster address of the node on `host`.
pub fn at(host: usize) -> Result<SocketAddr> {
    Ok(format!("{}:2377", address(host)).parse()?)
}

/// A handler that responds to every request with success.
pub struct Claims;

impl Handler for Claims {
    fn call(&self, _: Caller, _: Kind, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Rejection>> {
        Box::pin(std::future::ready(Ok(vec![1; 16])))
    }

    fn stream(
        &self,
        _: Caller,
        _: Kind,
        _: Vec<u8>,
        _: FrameSender,
        _: FrameReceiver,
    ) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}
