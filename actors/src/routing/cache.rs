//! The last known routes on disk.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_agent::mesh::Route;
use shoal_model::NodeId;
use shoal_raft::disk::Disk;

use crate::cache_file;

pub(crate) const ROUTES_FILE: &str = "routes.bin";

#[derive(Serialize, Deserialize)]
enum Stored {
    V1 { node: NodeId, routes: Vec<Arc<Route>> },
}

pub(crate) struct RouteCache {
    pub(crate) disk: Arc<dyn Disk>,
    /// This node's ID. A cache written under another ID may belong to another cluster and is
    /// ignored.
    pub(crate) node: NodeId,
}

impl RouteCache {
    /// Loads the cached routes, or returns `None` if there is no usable cache. A corrupt file is
    /// renamed to `routes.bin.corrupt`.
    pub(super) async fn load(&self) -> Option<Vec<Arc<Route>>> {
        let Stored::V1 { node, routes } = cache_file::load(&*self.disk, ROUTES_FILE).await?;
        (node == self.node).then_some(routes)
    }

    /// Writes the routes to disk and returns their encoded size in bytes.
    pub(super) async fn save(&self, routes: Vec<Arc<Route>>) -> io::Result<usize> {
        cache_file::save(&*self.disk, ROUTES_FILE, Stored::V1 { node: self.node, routes }).await
    }
}

#[cfg(test)]
mod tests {
    use ring::digest::SHA256_OUTPUT_LEN;
    use shoal_agent::mesh::{Backends, Options, RouteOwner};
    use shoal_model::ServiceId;

    use super::*;
    use shoal_raft::disk::FileDisk;

    fn routes() -> Vec<Arc<Route>> {
        vec![Arc::new(Route {
            owner: RouteOwner::Service(ServiceId::from_u128(6)),
            name: "web".into(),
            ports: Vec::new(),
            options: Options::default(),
            backends: Backends::default(),
            networks: Vec::new(),
            others: Backends::default(),
            stack: None,
            http: Default::default(),
            next_version_field: false,
        })]
    }

    fn cache(dir: &tempfile::TempDir, node: u128) -> RouteCache {
        RouteCache { disk: Arc::new(FileDisk::open(dir.path()).unwrap()), node: NodeId::from_u128(node) }
    }

    #[tokio::test]
    async fn routes_are_loaded_only_by_the_node_that_saved_them() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(cache(&dir, 1).load().await, None);
        cache(&dir, 1).save(routes()).await.unwrap();
        assert_eq!(cache(&dir, 1).load().await, Some(routes()));
        assert_eq!(cache(&dir, 2).load().await, None);
        let golden = b"\x00\x01\x01\x00\x06\x03web\x00\x3c\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00";
        assert_eq!(&std::fs::read(dir.path().join(ROUTES_FILE)).unwrap()[SHA256_OUTPUT_LEN..], golden);
    }

    #[tokio::test]
    async fn corrupt_route_cache_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let (cache, path) = (cache(&dir, 1), dir.path().join(ROUTES_FILE));
        cache.save(routes()).await.unwrap();
        let intact = std::fs::read(&path).unwrap();
        for offset in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[offset] ^= 1;
            for damaged in [&flipped, &intact[..offset]] {
                std::fs::write(&path, damaged).unwrap();
                assert_eq!(cache.load().await, None);
                assert!(!path.exists());
                assert_eq!(std::fs::read(dir.path().join("routes.bin.corrupt")).unwrap(), damaged);
            }
        }
    }
}
