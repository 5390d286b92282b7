//! The cluster endpoint, which presents all nodes as one Docker host.

mod build;
pub(crate) mod containers;
mod events;
mod images;
mod networks;
mod objects;
pub(crate) mod routes;
mod shapes;
mod system;
mod volumes;

/// Prefix of the labels by which Compose finds its objects.
const COMPOSE_PREFIX: &str = "com.docker.compose.";
