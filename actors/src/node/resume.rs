//! How a node takes up its membership at its start, and waits if its disk has no space for that.

use parking_lot::Mutex;
use std::error::Error;
use std::sync::Arc;

use shoal_core::model::Role;
use tokio::sync::{Notify, OwnedMutexGuard};

use super::files::Saved;
use super::lifecycle_loop::SETTLE;
use super::locked_start::Opened;
use super::relocation::Location;
use super::{Node, internal};
use crate::api::ApiError;
use crate::disk::{is_full, with_room};
use crate::task_runner::TaskStore;

/// How far a resumption is that has to wait.
#[derive(Debug, Default)]
pub(super) struct Resumption {
    /// Notified whenever the disk is full.
    waits: Notify,
    /// What the node waits for, while the disk is full.
    full: Mutex<Option<String>>,
    /// Why it failed after a wait, when the start had returned already.
    failed: Mutex<Option<String>>,
}

impl Resumption {
    pub(super) fn waits_for(&self) -> Option<String> {
        self.full.lock().clone()
    }

    /// Whether the membership can be changed: a resumption that waits holds the lifecycle lock.
    pub(super) fn has_room(&self) -> Result<(), ApiError> {
        self.waits_for().map_or(Ok(()), |why| Err(ApiError::Conflict(why)))
    }

    /// The node cannot go on, after its start had returned already.
    pub(super) fn fail(&self, why: String) {
        *self.failed.lock() = Some(why);
    }

    fn set_full(&self, why: Option<String>) {
        let is_full = why.is_some();
        *self.full.lock() = why;
        if is_full {
            self.waits.notify_one();
        }
    }
}

impl Node {
    /// Why this node cannot go on, if so: a restart may help.
    #[must_use]
    pub fn failed(&self) -> Option<String> {
        let failed = self.0.resumption.failed.lock().clone();
        failed.or_else(|| self.raft()?.metrics().failed)
    }

    /// Resume the membership. If the disk is full, return, and do the rest once there is space. `guard` is the lifecycle's: the leader
    /// may name this node's role before its raft is open; that is no promotion, and must wait.
    pub(super) async fn resume_or_wait(
        self,
        guard: OwnedMutexGuard<()>,
        opened: Opened,
        saved: Saved,
        force_new_cluster: bool,
    ) -> Result<(), ApiError> {
        let mut resumed = Box::pin(self.clone().resume(guard, opened, saved, force_new_cluster));
        tokio::select! {
            biased;
            resumed = &mut resumed => return resumed,
            () = self.0.resumption.waits.notified() => {}
        }
        let node = self.clone();
        self.spawn_on_actor_thread(async move {
            if let Err(error) = resumed.await
                && !*node.0.stopping.borrow()
            {
                node.0.resumption.fail(error.to_string());
            }
        });
        Ok(())
    }

    async fn resume(
        self,
        _guard: OwnedMutexGuard<()>,
        opened: Opened,
        saved: Saved,
        force_new_cluster: bool,
    ) -> Result<(), ApiError> {
        let tasks = self.with_room(|| std::future::ready(self.open_tasks())).await?;
        let location = self.locate(&saved, self.0.data.address().await)?;
        self.resume_at(location, opened, saved, tasks, force_new_cluster).await
    }

    /// The caller holds the lifecycle lock.
    pub(super) async fn resume_at(
        &self,
        location: Location,
        Opened { credentials, keys, own_key }: Opened,
        mut saved: Saved,
        tasks: Arc<dyn TaskStore>,
        force_new_cluster: bool,
    ) -> Result<(), ApiError> {
        let (id, credentials) = (credentials.identity().node_id, Arc::new(credentials));
        if let Some(old) = location.moved_from()
            && self.is_running_at(&credentials, old).await
        {
            return self.disable_duplicate(id, old, saved, tasks).await;
        }
        if let Some(own) = saved.managers.iter_mut().find(|manager| manager.node_id == id) {
            own.addr = location.current.advertised.to_string();
        }
        saved.incarnation = saved.incarnation.saturating_add(1);
        self.with_room(|| self.0.data.save(&saved)).await?;
        let member = self.start_member(location, credentials, saved, tasks).await?;
        member.lock.found(keys, own_key);
        if member.identity().role == Role::Manager {
            let raft = self.with_room(|| self.open_raft(&member, force_new_cluster)).await?;
            self.start_manager(&member, raft);
            if force_new_cluster {
                self.forget_other_managers(&member).await?;
            }
            self.begin_life(&member, SETTLE);
            return Ok(());
        }
        if force_new_cluster {
            return Err(ApiError::Invalid(
                "--force-new-cluster: this node is a worker, it has no state to begin from".into(),
            ));
        }
        // It may have gone down after its demotion, before its log was forgotten.
        member.orders.set_keeps_log(true);
        self.begin_life(&member, SETTLE);
        Ok(())
    }

    /// Do something that needs space on the disk, as soon as there is some.
    async fn with_room<T, E: Error + 'static, F: Future<Output = Result<T, E>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, ApiError> {
        match attempt().await {
            Err(error) if is_full(&error) => {}
            done => return done.map_err(internal),
        }
        let folder = self.0.data.root();
        let report = |error: &E| {
            let why = format!("{} has no space: the node waits for some ({error})", folder.display());
            self.0.resumption.set_full(Some(why));
        };
        let done = tokio::select! {
            biased;
            () = self.to_stop() => Err(ApiError::Internal("the node is stopping".into())),
            done = with_room(folder, report, attempt) => done.map_err(internal),
        };
        self.0.resumption.set_full(None);
        done
    }
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::Ordering::SeqCst;
    use std::time::{Duration, Instant};

    use shoal_core::model::{Availability, ClusterSpec, UnlockKey};
    use shoal_core::store::{Command, Write};
    use shoal_core::time_scale::TimeScale;
    use shoal_net::EndpointConfig;
    use shoal_net::task_scope::Scope;

    use super::super::{NodeConfig, Storage};
    use super::*;
    use crate::api::{InitOptions, LocalState, NodeApi as _};
    use crate::clock::system_clock;
    use crate::disk::FileDisk;
    use crate::raft::tests::disks::FaultyDisk;
    use crate::task_runner::tests::fake::Fake;
    use crate::task_runner::{Limits, MemoryTaskStore};

    /// A machine whose disks may be full.
    struct Machine {
        storage: Storage,
        files: Arc<FaultyDisk>,
        raft: Arc<FaultyDisk>,
    }

    impl Machine {
        fn new(folder: &Path) -> Self {
            std::fs::create_dir(folder.join("identity")).unwrap();
            let [files, raft] = [folder.to_owned(), folder.join("raft")]
                .map(|folder| FaultyDisk::new(Arc::new(FileDisk::open(&folder).unwrap())));
            let tasks = Some(Arc::new(MemoryTaskStore::default()) as _);
            let storage = Storage { files: Some(files.clone()), raft: Some(raft.clone()), tasks };
            Self { storage, files, raft }
        }

        async fn start(&self) -> Node {
            let (clock, any) = (system_clock(), SocketAddr::from(([127, 0, 0, 1], 0)));
            // Another port each time: an earlier start may still hold its own.
            let listen = UdpSocket::bind(any).unwrap().local_addr().unwrap();
            let config = NodeConfig {
                data_dir: "/nowhere".into(),
                listen,
                advertise: None,
                hostname: "h".into(),
                labels: Default::default(),
                controller: Arc::new(|_| Arc::new(Fake::default())),
                clock: clock.clone(),
                seed: 1,
                force_new_cluster: false,
                socket: EndpointConfig {
                    reset_key: None,
                    wire: shoal_net::bind_udp(listen).unwrap(),
                    scope: Scope::new(),
                    clock,
                },
                storage: self.storage.clone(),
                limits: Limits::default(),
                membership: None,
                mesh: None,
                engine: None,
                api_socket: None,
                measures: None,
                time_scale: TimeScale::USUAL,
            };
            Node::start(config).await.unwrap()
        }
    }

    fn init() -> InitOptions {
        InitOptions {
            listen: None,
            advertise: None,
            spec: ClusterSpec::default(),
            availability: Availability::Active,
            force_new_cluster: false,
            unlock_key: None,
        }
    }

    async fn until(what: &str, holds: impl Fn() -> bool) {
        let begun = Instant::now();
        while !holds() {
            assert!(begun.elapsed() < Duration::from_secs(30), "{what}: not within 30 s");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[test]
    fn a_manager_that_is_started_on_a_full_disk_answers_and_leads_once_there_is_space() {
        let folder = tempfile::tempdir().unwrap();
        let machine = Machine::new(folder.path());
        actix_rt::System::new().block_on(async {
            let node = machine.start().await;
            let id = node.init(init()).await.unwrap();
            node.stop().await;
            drop(node);
            for full in [&machine.files, &machine.raft] {
                full.full.store(true, SeqCst);
                let node = machine.start().await;
                let local = node.local();
                assert!(!local.is_manager && local.error.contains("/nowhere has no space"), "{local:?}");
                let refused = node.leave(true).await;
                assert!(matches!(refused, Err(ApiError::Conflict(_))), "{refused:?}");
                full.full.store(false, SeqCst);
                until("a leader", || node.leader() == Some(id)).await;
                let local = node.local();
                assert_eq!((local.state, local.error.as_str()), (LocalState::Active, ""));
                assert_eq!(node.failed(), None);
                node.stop().await;
            }
        });
    }

    #[test]
    fn a_node_that_waits_for_space_can_be_stopped() {
        let folder = tempfile::tempdir().unwrap();
        let machine = Machine::new(folder.path());
        actix_rt::System::new().block_on(async {
            let node = machine.start().await;
            node.init(init()).await.unwrap();
            node.stop().await;
            drop(node);
            machine.files.full.store(true, SeqCst);
            let node = machine.start().await;
            assert_eq!(node.local().state, LocalState::Pending);
            tokio::time::timeout(Duration::from_secs(10), node.stop()).await.unwrap();
            assert_eq!(node.failed(), None);
        });
    }

    /// Whether the data keys and the node's own key are locked.
    fn locks(folder: &Path) -> [bool; 2] {
        ["raft/key", "identity/node.key"]
            .map(|name| crate::raft::sealed_under(&std::fs::read(folder.join(name)).unwrap()).is_some())
    }

    #[test]
    fn a_manager_with_autolock_starts_locked_and_goes_on_with_its_key_alone() {
        let folder = tempfile::tempdir().unwrap();
        let (machine, own_key) = (Machine::new(folder.path()), folder.path().join("identity/node.key"));
        let key = |byte| UnlockKey::new([byte; 32]);
        actix_rt::System::new().block_on(async {
            let node = machine.start().await;
            let id = node.init(InitOptions { unlock_key: Some(key(1)), ..init() }).await.unwrap();
            until("the lock", || locks(folder.path()) == [true; 2]).await;
            assert!(matches!(node.unlock(key(1)).await, Err(ApiError::NotLocked)));
            node.stop().await;
            drop(node);

            let node = machine.start().await;
            let local = node.local();
            assert_eq!((local.state, local.node_id, local.is_manager), (LocalState::Locked, None, false));
            assert!(matches!(node.read().await, Err(ApiError::Locked)));
            assert!(matches!(node.leave(false).await, Err(ApiError::Locked)));
            for _ in 0..super::super::locked_start::TRIES.1 {
                assert!(matches!(node.unlock(key(2)).await, Err(ApiError::WrongUnlockKey)));
            }
            assert!(matches!(node.unlock(key(1)).await, Err(ApiError::TooManyTries)));
            assert_eq!(node.local().state, LocalState::Locked);
            node.stop().await;
            drop(node);

            // A disk without space holds it up, and no more.
            let node = machine.start().await;
            machine.files.full.store(true, SeqCst);
            node.unlock(key(1)).await.unwrap();
            assert!(node.local().error.contains("has no space"), "{:?}", node.local());
            machine.files.full.store(false, SeqCst);
            until("a leader", || node.leader() == Some(id)).await;
            assert_eq!((node.local().state, locks(folder.path())), (LocalState::Active, [true; 2]));
            let sealed = std::fs::read(&own_key).unwrap();

            // Turned off, and on again: as if the node had ended between the two files, its own key is still in the clear.
            let change = |key| Command { writes: vec![Write::UnlockKey(key)], ..Command::default() };
            node.propose(change(None)).await.unwrap();
            until("no lock", || locks(folder.path()) == [false; 2]).await;
            let clear = std::fs::read(&own_key).unwrap();
            node.propose(change(Some(key(3)))).await.unwrap();
            until("another lock", || locks(folder.path()) == [true; 2]).await;
            assert_ne!(std::fs::read(&own_key).unwrap(), sealed);
            node.stop().await;
            drop(node);
            std::fs::write(&own_key, clear).unwrap();
            let node = machine.start().await;
            assert_eq!(node.local().state, LocalState::Locked);
            assert!(matches!(node.unlock(key(1)).await, Err(ApiError::WrongUnlockKey)));
            node.unlock(key(3)).await.unwrap();
            until("the lock of both", || locks(folder.path()) == [true; 2]).await;
            node.stop().await;
            drop(node);

            // Who has lost the key can leave, and begin anew.
            let node = machine.start().await;
            node.leave(true).await.unwrap();
            assert_eq!(node.local().state, LocalState::Inactive);
            node.init(init()).await.unwrap();
            assert_eq!(locks(folder.path()), [false; 2]);
            node.stop().await;
        });
    }
}
