//! Constructs the components of a manager, and gives each the handles that it uses.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use actix::{Actor as _, Addr, Recipient};
use parking_lot::Mutex;
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha12Rng;
use shoal_control::containers::ContainerReconciler;
use shoal_control::orchestrator::Orchestrator;
use shoal_control::scheduler::Scheduler;
use shoal_model::{Node, NodeId};
use shoal_net::Endpoint;
use shoal_net::limits::ConcurrencyLimit;
use shoal_net::runtime::task_scope::Scope;
use shoal_raft::RaftHandle;
use shoal_wire::v1::RestoreNotice;
use tokio::sync::{Semaphore, watch};

use super::manager::{Manager, ManagerRole};
use super::{Member, NodeParts};
use crate::attachments::AttachmentServer;
use crate::backup::offsite::OffsiteBackups;
use crate::backup::schedule::ManagerBackups;
use crate::clock::LeaderClock;
use crate::containers::{CREATES_MAX, ClusterContainers, RecordServer};
use crate::discovery::agent::Feed;
use crate::discovery::sessions::Sessions;
use crate::discovery::{Server, ServerParts};
use crate::dispatcher::{DispatcherActor, DispatcherParts};
use crate::error::internal;
use crate::identity::{CaServer, PeerCheck};
use crate::leader::announce::Announcer;
use crate::leader::autoscaler::{self, Waker};
use crate::leader::certificates::CertificateLoop;
use crate::leader::departures::Drainer;
use crate::leader::healer::HealerLoop;
use crate::leader::image_updates::ImageUpdateLoop;
use crate::leader::notifier::Notifications;
use crate::leader::preparations::{Preparer, SharedResults};
use crate::leader::previews::PreviewReaper;
use crate::leader::recovery::{OwnReport, ReportCollector};
use crate::leader::releases::{ReleaseInputs, ReleaseReconciler, TrafficSource};
use crate::leader::volume_moves::VolumeMover;
use crate::leader::volume_protection::VolumeProtector;
use crate::leader::{
    LeaderActor, Reconciler, StopActor, container_jobs, feed, session_timers, sources, uploads, voters,
};
use crate::metrics::definitions::LeaderMetrics;
use crate::name_watch::NameWatch;
use crate::peering::Peering;
use crate::state_check::StateCheck;
use crate::uploads::UploadKeeper;
use crate::volumes::VolumeCaller;

/// Maximum number of streams with forwarded requests, as (total, per node). A node needs one, but
/// the stream of a restarted daemon stays open until it times out.
const DISCOVERY_STREAMS_MAX: (usize, usize) = (usize::MAX, 4);

/// The users of a manager's random numbers. Each has its own generator.
#[derive(Clone, Copy)]
enum Purpose {
    Scheduler = 1,
    Orchestrator,
    Challenges,
    Containers,
    SessionIds,
    VolumeTickets,
    Healer,
    Releases,
    ImageUpdates,
}

/// The handles from which a manager's components are constructed. Their tasks run in `scope`.
struct Wiring<'a> {
    parts: &'a NodeParts,
    member: &'a Arc<Member>,
    node: NodeId,
    raft: RaftHandle,
    seed: u64,
    scope: Scope,
}

/// Starts the manager's components. Those of the leader are idle until this manager leads.
pub(super) fn start(member: &Arc<Member>, raft: RaftHandle) -> ManagerRole {
    let parts = &*member.node.0;
    let seed = member.node.random(|rng| rng.next_u64());
    Wiring { parts, member, node: member.node_id(), raft, seed, scope: parts.scope.child() }.start()
}

impl Wiring<'_> {
    fn rng(&self, purpose: Purpose) -> ChaCha12Rng {
        ChaCha12Rng::seed_from_u64(self.seed ^ ((purpose as u64) << 56))
    }

    fn start(self) -> ManagerRole {
        let Self { parts, member, raft, scope, .. } = &self;
        let NodeParts { clock, endpoint, time_scale, .. } = parts;
        let peering = Peering::start(raft.clone(), endpoint.clone(), clock.clone(), *time_scale, scope);
        let sessions = Arc::new(Sessions::new(raft.clone(), *time_scale));
        scope.spawn(session_timers::run(raft.clone(), Arc::clone(&sessions), clock.clone(), *time_scale));
        let volumes = self.volume_caller();
        let (dispatcher, actors) = self.start_actors(&volumes);
        self.start_image_updates();
        scope.spawn(sources::run(raft.clone(), clock.clone()));
        scope.spawn(watch_members(raft.clone(), endpoint.clone()));
        let peers = Arc::new(PeerCheck::new(raft.clone()));
        scope.spawn(Arc::clone(&peers).run(*time_scale));
        let discovery = ServerParts {
            raft: raft.clone(),
            clock: clock.clone(),
            sessions: Arc::clone(&sessions),
            peering: peering.clone(),
            metrics: parts.metrics.discovery.clone(),
            rng: Mutex::new(self.rng(Purpose::SessionIds)),
            time_scale: *time_scale,
        };
        let backups = self.start_backups();
        scope.spawn(PreviewReaper { volumes: Arc::clone(&volumes), clock: clock.clone() }.run());
        let (alive, role) = watch::channel(());
        let manager = Arc::new(Manager {
            raft: raft.clone(),
            ca: CaServer::new(raft.clone(), clock.clone()),
            discovery: Arc::new(Server::start(discovery, scope)),
            discovery_streams: Arc::new(ConcurrencyLimit::new(DISCOVERY_STREAMS_MAX)),
            feed: Feed::start(raft.clone(), peering.imports(), scope),
            attachments: AttachmentServer { raft: raft.clone(), clock: clock.clone() },
            records: Arc::new(RecordServer::new(raft.clone(), clock.clone())),
            recovery: self.start_recovery(),
            uploads: self.start_uploads(),
            state_check: self.start_state_check(),
            containers: self.start_containers(),
            waker: self.start_metrics_loops(),
            name_watch: self.start_name_watch(),
            notifications: self.start_notifications(),
            offsite: self.start_volumes(Arc::clone(&volumes), &backups),
            volumes,
            backups,
            dispatcher,
            peers,
            peering,
            sessions,
            role,
        });
        scope.spawn(Arc::clone(&member.stored).run_autolock_loop(raft.clone()));
        ManagerRole {
            manager,
            actors,
            consensus: parts.consensus.clone(),
            scope: scope.clone(),
            _alive: alive,
        }
    }

    fn start_image_updates(&self) {
        let Some(look_up) = self.parts.look_up_image.clone() else { return };

        let updates = ImageUpdateLoop {
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            look_up,
            lookups: self.parts.metrics.image_lookups.clone(),
        };
        self.scope.spawn(updates.run(self.rng(Purpose::ImageUpdates)));
    }

    fn start_state_check(&self) -> Arc<StateCheck> {
        let check = Arc::new(StateCheck {
            node: self.node,
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            endpoint: self.parts.endpoint.clone(),
            addresses: self.member.addresses.clone(),
            time_scale: self.parts.time_scale,
            uses_thread: self.parts.storage.raft.is_none(),
            digest: watch::Sender::default(),
            findings: Mutex::default(),
        });
        self.scope.spawn(Arc::clone(&check).run());
        check
    }

    fn start_uploads(&self) -> Arc<UploadKeeper> {
        let keeper = Arc::new(UploadKeeper {
            node: self.node,
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            images: Arc::clone(&self.member.components.images),
        });
        self.scope.spawn(uploads::run(Arc::clone(&keeper)));
        self.scope.spawn(Arc::clone(&keeper).limit_history());
        keeper
    }

    /// Starts the leader's actors and the loop for the voters, which share the leader's clock.
    fn start_actors(&self, caller: &Arc<VolumeCaller>) -> (Addr<DispatcherActor>, [Recipient<StopActor>; 5]) {
        let Self { parts, member, raft, scope, .. } = self;
        let (clock, metrics) = (LeaderClock::new(parts.clock.clone()), &parts.metrics);
        let scheduler =
            self.start_reconciler::<Scheduler>(&clock, Purpose::Scheduler, &metrics.scheduler, ());
        let orchestrator =
            self.start_reconciler::<Orchestrator>(&clock, Purpose::Orchestrator, &metrics.orchestrator, ());
        let containers = self.start_reconciler::<ContainerReconciler>(
            &clock,
            Purpose::Containers,
            &metrics.container_reconciler,
            (),
        );
        let node_metrics = member.components.metrics.node_metrics.clone();
        let traffic =
            node_metrics.map(|node_metrics| TrafficSource { node_metrics, clock: parts.clock.clone() });
        let results = SharedResults::default();
        let releases = self.start_reconciler::<ReleaseReconciler>(
            &clock,
            Purpose::Releases,
            &metrics.release_reconciler,
            ReleaseInputs { traffic, prepared: Arc::clone(&results) },
        );
        scope.spawn(
            Preparer { caller: Arc::clone(caller), results, reconciler: releases.clone().recipient() }.run(),
        );
        let mut secret = [0; 32];
        self.rng(Purpose::Challenges).fill_bytes(&mut secret);
        let (ingress_index, served) = watch::channel(0);
        if let Some(acme) = parts.acme.clone() {
            let (raft, clock, registering) = (raft.clone(), parts.clock.clone(), Default::default());
            scope.spawn(CertificateLoop { raft, clock, acme, served, registering }.run());
        }
        let dispatcher = DispatcherActor::new(DispatcherParts {
            ingress_index,
            raft: raft.clone(),
            clock: clock.reading(),
            addresses: member.addresses.clone(),
            node_id: self.node,
            endpoint: parts.endpoint.clone(),
            secret,
            metrics: metrics.dispatcher.clone(),
            time_scale: parts.time_scale,
            has_known_leader: Arc::clone(&parts.has_known_leader),
        })
        .start();
        scope.spawn(feed(raft.events(), dispatcher.clone()));
        scope.spawn(voters::run(raft.clone(), clock.reading(), member.addresses.clone(), parts.time_scale));
        let announcer = Announcer {
            raft: raft.clone(),
            clock,
            addresses: member.addresses.clone(),
            endpoint: parts.endpoint.clone(),
            time_scale: parts.time_scale,
            has_known_leader: Arc::clone(&parts.has_known_leader),
            dispatcher: dispatcher.clone().recipient(),
            reconcilers: [
                orchestrator.clone().recipient(),
                scheduler.clone().recipient(),
                containers.clone().recipient(),
                releases.clone().recipient(),
            ],
        };
        scope.spawn(announcer.run());
        let actors = [
            scheduler.recipient(),
            orchestrator.recipient(),
            containers.recipient(),
            releases.recipient(),
            dispatcher.clone().recipient(),
        ];
        (dispatcher, actors)
    }

    fn start_reconciler<D: Reconciler>(
        &self,
        clock: &LeaderClock,
        purpose: Purpose,
        metrics: &LeaderMetrics,
        inputs: D::Inputs,
    ) -> Addr<LeaderActor<D>> {
        let actor =
            LeaderActor::new(self.raft.clone(), clock.reading(), self.rng(purpose), metrics.clone(), inputs)
                .start();
        self.scope.spawn(feed(self.raft.events(), actor.clone()));
        actor
    }

    fn start_backups(&self) -> Arc<ManagerBackups> {
        let backups = Arc::new(ManagerBackups {
            node: self.node,
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            backups: Arc::clone(&self.parts.backups),
            data: self.parts.data.clone(),
            last_backup: Mutex::default(),
            key_seen_at: Mutex::default(),
        });
        self.scope.spawn(Arc::clone(&backups).run());
        backups
    }

    fn start_recovery(&self) -> Arc<ReportCollector> {
        let member = Arc::downgrade(self.member);
        let own_report: OwnReport = Box::new(move |notice: RestoreNotice| {
            let member = member.upgrade();
            Box::pin(async move {
                let member = member.ok_or_else(|| internal("the node is stopping"))?;
                member.report_to(member.identity(), false, notice).await
            })
        });
        let collector = Arc::new(ReportCollector {
            node: self.node,
            addr: self.member.addr(),
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            endpoint: self.parts.endpoint.clone(),
            membership: self.member.membership.clone(),
            own_report,
            hints: Mutex::default(),
            problems: Mutex::default(),
        });
        self.scope.spawn(Arc::clone(&collector).run());
        collector
    }

    fn start_containers(&self) -> Arc<ClusterContainers> {
        let containers = Arc::new(ClusterContainers {
            node: self.node,
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            endpoint: self.parts.endpoint.clone(),
            addresses: self.member.addresses.clone(),
            local: Arc::clone(&self.member.components.containers),
            metrics: self.parts.metrics.containers.clone(),
            creates: Arc::new(Semaphore::new(CREATES_MAX)),
            scope: self.scope.clone(),
        });
        self.scope.spawn(container_jobs::run(Arc::clone(&containers)));
        containers
    }

    fn volume_caller(&self) -> Arc<VolumeCaller> {
        Arc::new(VolumeCaller {
            node: self.node,
            raft: self.raft.clone(),
            endpoint: self.parts.endpoint.clone(),
            addresses: self.member.addresses.clone(),
            local: Arc::clone(&self.member.components.volumes),
            rng: Mutex::new(self.rng(Purpose::VolumeTickets)),
        })
    }

    /// Starts the moves, replicas and backups of volumes.
    fn start_volumes(
        &self,
        caller: Arc<VolumeCaller>,
        backups: &Arc<ManagerBackups>,
    ) -> Option<Arc<OffsiteBackups>> {
        let (raft, clock) = (&self.raft, &self.parts.clock);
        let offsite = self.parts.open_repository.clone().map(|open| {
            Arc::new(OffsiteBackups {
                caller: Arc::clone(&caller),
                open,
                backups: Arc::clone(backups),
                images: Arc::clone(&self.member.components.images),
            })
        });
        self.scope.spawn(
            VolumeMover { raft: raft.clone(), clock: clock.clone(), caller: Arc::clone(&caller) }.run(),
        );
        self.scope.spawn(Drainer { caller: Arc::clone(&caller), clock: clock.clone() }.run());
        self.scope.spawn(
            VolumeProtector {
                raft: raft.clone(),
                clock: clock.clone(),
                metrics: self.parts.metrics.slots.clone(),
                caller,
                offsite: offsite.clone(),
            }
            .run(),
        );
        offsite
    }

    fn start_name_watch(&self) -> Option<Arc<NameWatch>> {
        let watch = Arc::new(NameWatch {
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            prober: self.parts.acme.clone()?,
            node_metrics: self.member.components.metrics.node_metrics.clone()?,
        });
        self.scope.spawn(Arc::clone(&watch).run());
        Some(watch)
    }

    fn start_notifications(&self) -> Option<Arc<Notifications>> {
        let components = &self.member.components;
        let notifications = Arc::new(Notifications {
            node: self.node,
            raft: self.raft.clone(),
            clock: self.parts.clock.clone(),
            node_metrics: components.metrics.node_metrics.clone()?,
            logs: Arc::clone(&components.logs),
            send: Arc::clone(&self.parts.measures.as_ref()?.send_message),
            time_scale: self.parts.time_scale,
        });
        notifications.start(&self.scope);
        Some(notifications)
    }

    /// Starts the autoscaler and the healer, unless metrics are disabled.
    fn start_metrics_loops(&self) -> Waker {
        let Self { parts, member, raft, scope, .. } = self;
        let waker = Waker::default();
        if let (Some(node_metrics), Some(measures)) =
            (&member.components.metrics.node_metrics, &parts.measures)
        {
            let (clock, query) = (parts.clock.clone(), Arc::clone(&measures.query));
            scope.spawn(autoscaler::run(raft.clone(), Arc::clone(node_metrics), clock, query, waker.clone()));
            let healer = HealerLoop {
                raft: raft.clone(),
                clock: parts.clock.clone(),
                node_metrics: Arc::clone(node_metrics),
            };
            scope.spawn(healer.run(self.rng(Purpose::Healer)));
        }
        waker
    }
}

/// Keeps the endpoint's peer lists in line with the cluster state. Removed nodes are banned and
/// disconnected. Members' addresses are registered, so that members can connect even during a flood
/// of unauthenticated peers.
async fn watch_members(raft: RaftHandle, endpoint: Endpoint) {
    let mut applied = raft.applied();
    let (mut removed, mut members) = (usize::MAX, usize::MAX);
    let address = |node: &Arc<Node>| node.description.as_ref()?.addr.parse::<SocketAddr>().ok();
    loop {
        applied.borrow_and_update();
        let state = raft.state();
        if state.removed_nodes().len() != removed {
            removed = state.removed_nodes().len();
            endpoint.set_banned(state.removed_nodes().map(|(id, _)| id).collect::<BTreeSet<_>>());
        }
        if state.nodes().len() != members {
            members = state.nodes().len();
            endpoint.set_member_hosts(state.nodes().filter_map(address).map(|address| address.ip()));
        }
        if applied.changed().await.is_err() {
            return;
        }
    }
}
