//! Runs openraft's storage test suite.

use std::sync::Arc;

use openraft::AnyError;
use openraft::testing::{StoreBuilder, Suite};
use shoal_model::NodeId;

use super::disks::MemDisk;
use crate::disk::Disk;
use crate::health::Health;
use crate::log::key::DataKey;
use crate::log::key_ring::KeyRing;
use crate::log::snapshot::SnapshotStore;
use crate::log::state_machine::{StateMachine, View};
use crate::log::store::LogStore;
use crate::log::type_config::TypeConfig;
use crate::types::{StorageError, StorageIoError};

struct Stores;

impl StoreBuilder<TypeConfig, LogStore, StateMachine> for Stores {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError> {
        let failed = |error| StorageError::from(StorageIoError::read(AnyError::new(&error)));
        let disk: Arc<dyn Disk> = Arc::new(MemDisk::default());
        let keys = KeyRing::of(Arc::clone(&disk), DataKey::new([7; 32]));
        let (health, counters) = (Arc::<Health>::default(), Arc::default());
        let (snapshots, found) = SnapshotStore::open(
            Arc::clone(&disk),
            Arc::clone(&keys),
            Arc::clone(&health),
            Arc::clone(&counters),
        )
        .await
        .map_err(failed)?;
        let log = LogStore::open(disk, keys, NodeId::default(), health, Arc::clone(&counters)).await;
        let machine = StateMachine::new(Arc::new(View::new()), Arc::new(snapshots), counters, found);
        Ok(((), log.map_err(failed)?, machine))
    }
}

#[test]
fn storage_passes_openraft_suite() {
    Suite::test_all(Stores).unwrap();
}
