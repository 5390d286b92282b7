//! Runs a single node in the test process.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use shoal_model::labels::MIN_VERSION;
use shoal_model::time_scale::TimeScale;
use shoal_model::version::ShoalVersion;
use shoal_model::{Availability, ClusterSpec, ObjectId, Role, UnlockKey};
use shoal_net::EndpointConfig;
use shoal_net::runtime::task_scope::Scope;
use shoal_state::store::{Command, Write};
use tokio::sync::broadcast::error::RecvError;

use super::{Node, NodeConfig, Storage};
use crate::api::{ApiError, InitOptions, LocalState, NodeApi as _};
use crate::clock::system_clock;
use crate::task_runner::tests::fake::Fake;
use crate::task_runner::{Limits, MemoryTaskStore};
use shoal_raft::disk::{FaultyDisk, FileDisk};

/// A test host whose disks can be made full.
struct Machine {
    storage: Storage,
    files: Arc<FaultyDisk>,
    raft: Arc<FaultyDisk>,
}

impl Machine {
    fn new(dir: &Path) -> Self {
        std::fs::create_dir(dir.join("identity")).unwrap();
        let [files, raft] = [dir.to_owned(), dir.join("raft")]
            .map(|dir| FaultyDisk::new(Arc::new(FileDisk::open(&dir).unwrap())));
        let tasks = Some(Arc::new(MemoryTaskStore::default()) as _);
        let storage = Storage { files: Some(files.clone()), raft: Some(raft.clone()), tasks };
        Self { storage, files, raft }
    }

    async fn start(&self) -> Node {
        self.start_with(false).await
    }

    async fn start_with(&self, force_new_cluster: bool) -> Node {
        let (clock, any) = (system_clock(), SocketAddr::from(([127, 0, 0, 1], 0)));
        // Use a new port each time, because an earlier instance may still hold its port.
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
            force_new_cluster,
            socket: EndpointConfig {
                reset_key: None,
                wire: shoal_net::bind_udp(listen).unwrap(),
                scope: Scope::new(),
                clock,
            },
            storage: self.storage.clone(),
            backups: Default::default(),
            limits: Limits::default(),
            membership: None,
            mesh: None,
            engine: None,
            api_sockets: None,
            probe: None,
            inspect_host: None,
            acme: None,
            look_up_image: None,
            open_repository: None,
            logs: None,
            measures: None,
            time_scale: TimeScale::DEFAULT,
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
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < Duration::from_secs(30), "timed out after 30 s waiting for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn new_cluster_requires_the_version_of_its_creator_unless_another_is_given() {
    for (given, expected) in
        [(None, ShoalVersion::CURRENT), (Some(ShoalVersion::PREVIOUS), ShoalVersion::PREVIOUS)]
    {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::new(dir.path());
        let mut options = init();
        options.spec.labels.extend(given.map(|it| (MIN_VERSION.key.to_owned(), it.numbers())));

        actix_rt::System::new().block_on(async {
            let node = machine.start().await;
            node.init(options).await.unwrap();
            assert_eq!(node.state().unwrap().needs(), expected);
            node.stop().await;
        });
    }
}

#[test]
fn manager_on_full_disk_serves_api_and_resumes_later() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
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
            let rejected = node.leave(true).await;
            assert!(matches!(rejected, Err(ApiError::Conflict(_))), "{rejected:?}");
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
fn node_waiting_for_disk_space_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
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

#[test]
fn force_new_cluster_setting_applies_once_until_it_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
    actix_rt::System::new().block_on(async {
        let mut node = machine.start().await;
        node.init(init()).await.unwrap();
        let starts =
            [(true, Role::Worker), (true, Role::Manager), (false, Role::Manager), (true, Role::Worker)];
        for (number, (is_set, expected)) in (1..).zip(starts) {
            let id = shoal_model::NodeId::from_u128(number);
            let mut other = shoal_model::Node { id, ..Default::default() };
            other.spec.role = Role::Manager;
            let writes = vec![Write::NodeCreate(Box::new(other))];
            node.propose(Command { writes, ..Command::default() }).await.unwrap();
            node.stop().await;
            drop(node);
            node = machine.start_with(is_set).await;
            node.propose(Command::default()).await.unwrap();
            assert_eq!(node.state().unwrap().node(id).unwrap().spec.role, expected, "start {number}");
        }
        node.stop().await;
    });
}

#[test]
fn late_notice_of_a_removal_does_not_undo_a_leave() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
    actix_rt::System::new().block_on(async {
        let node = machine.start().await;
        node.init(init()).await.unwrap();
        let member = node.member().unwrap();

        node.leave(true).await.unwrap();
        node.removed(&member, "removed").await;

        assert_eq!(node.local().state, LocalState::Inactive);
        node.stop().await;
    });
}

fn forced() -> InitOptions {
    InitOptions { force_new_cluster: true, ..init() }
}

#[test]
fn forced_cluster_applies_autolock_and_rejects_other_changes() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
    actix_rt::System::new().block_on(async {
        let node = machine.start().await;
        node.init(init()).await.unwrap();

        for (field, options) in [
            ("ListenAddr", InitOptions { listen: Some("127.0.0.1:1".into()), ..forced() }),
            ("AdvertiseAddr", InitOptions { advertise: Some("127.0.0.1:1".into()), ..forced() }),
            ("Availability", InitOptions { availability: Availability::Drain, ..forced() }),
        ] {
            let error = node.init(options).await.unwrap_err().to_string();
            assert!(error.contains(field), "{error}");
        }

        let key = UnlockKey::new([1; 32]);
        let advertise = Some("127.0.0.1".into());
        node.init(InitOptions { advertise, unlock_key: Some(key), ..forced() }).await.unwrap();
        until("the keys to be sealed", || locks(dir.path()) == [true, true]).await;
        node.stop().await;
        drop(node);

        let node = machine.start().await;
        assert!(matches!(node.init(forced()).await, Err(ApiError::Locked)));
        node.stop().await;
    });
}

#[test]
fn forced_cluster_succeeds_after_a_failed_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
    actix_rt::System::new().block_on(async {
        let node = machine.start().await;
        let id = node.init(init()).await.unwrap();

        machine.raft.full.store(true, SeqCst);
        node.init(forced()).await.unwrap_err();
        machine.raft.full.store(false, SeqCst);

        assert_eq!(node.init(forced()).await.unwrap(), id);
        node.stop().await;
    });
}

#[test]
fn listen_address_of_a_failed_init_is_not_used_silently() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
    actix_rt::System::new().block_on(async {
        let node = machine.start().await;
        let other = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();

        let (listen, advertise) = (Some(other.to_string()), Some("no address".into()));
        node.init(InitOptions { listen: listen.clone(), advertise, ..init() }).await.unwrap_err();

        let error = node.init(init()).await.unwrap_err().to_string();
        assert!(error.contains(&format!("--listen-addr {other}")), "{error}");
        node.init(InitOptions { listen, ..init() }).await.unwrap();
        node.stop().await;
    });
}

/// Returns whether the data keys and the node's private key are encrypted.
fn locks(dir: &Path) -> [bool; 2] {
    ["raft/key", "identity/node.key"]
        .map(|name| shoal_raft::encryption_key_id(&std::fs::read(dir.join(name)).unwrap()).is_some())
}

#[test]
fn autolocked_manager_resumes_only_with_correct_key() {
    let dir = tempfile::tempdir().unwrap();
    let (machine, own_key) = (Machine::new(dir.path()), dir.path().join("identity/node.key"));
    let key = |byte| UnlockKey::new([byte; 32]);
    actix_rt::System::new().block_on(async {
        let node = machine.start().await;
        let id = node.init(InitOptions { unlock_key: Some(key(1)), ..init() }).await.unwrap();
        until("both key files to be encrypted", || locks(dir.path()) == [true; 2]).await;
        assert!(matches!(node.unlock(key(1)).await, Err(ApiError::NotLocked)));
        node.stop().await;
        drop(node);

        let node = machine.start().await;
        let local = node.local();
        assert_eq!((local.state, local.node_id, local.is_manager), (LocalState::Locked, None, false));
        assert!(matches!(node.read().await, Err(ApiError::Locked)));
        assert!(matches!(node.leave(false).await, Err(ApiError::Locked)));
        for _ in 0..super::locked_start::TRIES.1 {
            assert!(matches!(node.unlock(key(2)).await, Err(ApiError::WrongUnlockKey)));
        }
        assert!(matches!(node.unlock(key(1)).await, Err(ApiError::TooManyAttempts)));
        assert_eq!(node.local().state, LocalState::Locked);
        node.stop().await;
        drop(node);

        // A full disk only delays the startup after an unlock. The unlock itself succeeds.
        let node = machine.start().await;
        machine.files.full.store(true, SeqCst);
        node.unlock(key(1)).await.unwrap();
        assert!(node.local().error.contains("has no space"), "{:?}", node.local());
        machine.files.full.store(false, SeqCst);
        until("a leader", || node.leader() == Some(id)).await;
        assert_eq!((node.local().state, locks(dir.path())), (LocalState::Active, [true; 2]));
        let sealed = std::fs::read(&own_key).unwrap();

        // Turn autolock off and on again, then restore the plaintext node key to simulate a
        // crash between writing the two files.
        let change = |key| Command { writes: vec![Write::UnlockKey(key)], ..Command::default() };
        node.propose(change(None)).await.unwrap();
        until("both key files to be decrypted", || locks(dir.path()) == [false; 2]).await;
        let clear = std::fs::read(&own_key).unwrap();
        node.propose(change(Some(key(3)))).await.unwrap();
        until("both key files to be encrypted again", || locks(dir.path()) == [true; 2]).await;
        assert_ne!(std::fs::read(&own_key).unwrap(), sealed);
        node.stop().await;
        drop(node);
        std::fs::write(&own_key, clear).unwrap();
        let node = machine.start().await;
        assert_eq!(node.local().state, LocalState::Locked);
        assert!(matches!(node.unlock(key(1)).await, Err(ApiError::WrongUnlockKey)));
        node.unlock(key(3)).await.unwrap();
        until("the plaintext node key to be encrypted", || locks(dir.path()) == [true; 2]).await;
        node.stop().await;
        drop(node);

        // Without the unlock key, the node can still force-leave and create a new cluster.
        let node = machine.start().await;
        node.leave(true).await.unwrap();
        assert_eq!(node.local().state, LocalState::Inactive);
        node.init(init()).await.unwrap();
        assert_eq!(locks(dir.path()), [false; 2]);
        node.stop().await;
    });
}

/// Reads a stream until it ends.
async fn drain<T>(what: &str, mut recv: impl AsyncFnMut() -> Result<T, RecvError>) {
    let ended = async { while !matches!(recv().await, Err(RecvError::Closed)) {} };
    let ended = tokio::time::timeout(Duration::from_secs(30), ended).await;
    assert!(ended.is_ok(), "{what} should end with the manager role");
}

#[test]
fn each_manager_period_has_its_own_events_and_frees_its_raft_instance() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
    actix_rt::System::new().block_on(async {
        let node = machine.start().await;
        node.init(init()).await.unwrap();
        for (number, leaves) in [(1, true), (2, false), (3, true)] {
            let (mut events, raft) = (node.events().unwrap(), node.raft().unwrap());
            let id = shoal_model::NodeId::from_u128(number);
            let writes = vec![Write::NodeCreate(Box::new(shoal_model::Node { id, ..Default::default() }))];
            node.propose(Command { writes, ..Command::default() }).await.unwrap();
            while !events.recv().await.unwrap().iter().any(|event| event.object == ObjectId::Node(id)) {}

            if leaves {
                node.leave(true).await.unwrap();
            }
            node.init(InitOptions { force_new_cluster: !leaves, ..init() }).await.unwrap();
            // `raft` stands for a request that is still in progress.
            drain("the event stream", async || events.recv().await).await;
            // This channel closes only when the last handle of the instance is gone.
            let mut of_instance = raft.events();
            drop(raft);
            drain("the Raft instance", async || of_instance.recv().await).await;
        }
        node.stop().await;
    });
}

#[test]
fn init_keeps_the_state_of_a_manager_that_has_lost_its_key_file() {
    let dir = tempfile::tempdir().unwrap();
    let (machine, own_key) = (Machine::new(dir.path()), dir.path().join("identity/node.key"));
    actix_rt::System::new().block_on(async {
        let node = machine.start().await;
        let id = node.init(init()).await.unwrap();
        node.stop().await;
        drop(node);

        let key = std::fs::read(&own_key).unwrap();
        std::fs::remove_file(&own_key).unwrap();
        let node = machine.start().await;
        let error = node.init(init()).await.unwrap_err();
        assert!(error.to_string().contains("has the data of a cluster"), "{error}");
        node.stop().await;
        drop(node);

        std::fs::write(&own_key, key).unwrap();
        let node = machine.start().await;
        until("a leader", || node.leader() == Some(id)).await;
        node.stop().await;
    });
}

#[test]
fn interrupted_restore_keeps_the_checkpoint_for_the_next_attempt() {
    let dir = tempfile::tempdir().unwrap();
    let machine = Machine::new(dir.path());
    for name in [crate::files::RESTORING, crate::files::CHECKPOINT] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }

    actix_rt::System::new().block_on(async { machine.start().await.stop().await });

    assert!(!dir.path().join(crate::files::RESTORING).exists());
    assert!(dir.path().join(crate::files::CHECKPOINT).exists());
}
