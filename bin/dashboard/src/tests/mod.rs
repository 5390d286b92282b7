//! Black-box tests of the dashboard, using the API's test harness and fake node.

mod administration;
#[path = "../../../api/src/tests/allocator.rs"]
mod allocator;
mod browser;
#[expect(dead_code, reason = "the API's tests use the rest")]
#[path = "../../../api/src/tests/fake.rs"]
mod fake;
#[expect(dead_code, reason = "the API's tests use the rest")]
#[path = "../../../api/src/tests/harness.rs"]
mod harness;
mod pages;
mod push_to_deploy;
mod releases;
mod roles;
mod routing;
mod stacks;
mod terminal_memory;

use std::path::Path;
use std::sync::Arc;

use shoal_api::ServeOptions;

use self::fake::Fake;
use self::harness::Server;

fn options() -> ServeOptions {
    ServeOptions { extensions: crate::router(), ..ServeOptions::default() }
}

/// Starts an API server with the dashboard mounted.
async fn start(fake: &Arc<Fake>, engine: Option<&Path>) -> Server {
    Server::with(fake, engine, options()).await
}
