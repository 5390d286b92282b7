use shoal_agent::image::cleanup::{UsageQuery, keys_in_use};
use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::labels::{MIN_VERSION, STACK_LABEL};
use shoal_model::problems::ProblemKind;
use shoal_model::release::{
    Release, ReleasePhase, ReleaseService, StepChange, StepKind, StepPhase, StepStatus,
};
use shoal_model::{Author, EngineNetwork, ManagerStatus, ReleaseId, Service, UploadLayer};
use shoal_state::releases::{Progress, ReleaseWrite};
use shoal_state::tenancy::Tenant;
use shoal_state::testkit::{self, Cluster, node_id};

use super::*;
use crate::problems::problems;

/// Returns a cluster with the managers 1 to 3.
fn cluster() -> Cluster {
    let mut cluster = Cluster::at(Timestamp(1_000_000_000));
    for number in 1..=3 {
        let mut node = testkit::node(number);
        node.spec.role = Role::Manager;
        node.role = Role::Manager;
        node.manager = Some(ManagerStatus { addr: format!("192.0.2.{number}:2377") });
        cluster.write(testkit::create_node(node));
    }
    cluster
}

/// Returns an image whose layers have their sizes as digests.
fn described(id: u8, layers: &[u8], holders: &[u128]) -> Upload {
    Upload {
        stack: "shop".into(),
        image: UploadRef { id: Digest([id; 32]), manifest: Digest([!id; 32]) },
        architecture: "amd64".into(),
        layers: layers.iter().map(|&it| UploadLayer { digest: Digest([it; 32]), size: it.into() }).collect(),
        holders: holders.iter().copied().map(node_id).collect(),
        renewed_at: Timestamp(0),
    }
}

fn add(cluster: &mut Cluster, id: u8, layers: &[u8], holders: &[u128]) -> Arc<Upload> {
    let upload = described(id, layers, holders);
    cluster.write(UploadWrite::Add(upload.clone()).into());
    Arc::new(upload)
}

fn web(upload: &Upload) -> Service {
    let mut service = testkit::service(1, &format!("{}_web", upload.stack));
    service.spec.labels.insert(STACK_LABEL.into(), upload.stack.clone());

    let task = Arc::make_mut(&mut service.spec.task);
    task.engine_network = Some(EngineNetwork::None);
    task.container.uploaded_image.insert("amd64".into(), upload.image);
    service
}

fn survey(upload: &Upload, answers: &[(u128, bool)]) -> Survey {
    let found = |has_copy: bool| BTreeSet::from_iter(has_copy.then_some(upload.image));
    Survey { found: answers.iter().map(|&(node, has_copy)| (node_id(node), found(has_copy))).collect() }
}

fn ids_after_expiry(cluster: &mut Cluster) -> Vec<u8> {
    cluster.write_all(Vec::from_iter(expiry(&cluster.state, cluster.now)));
    cluster.state.uploads().iter().map(|upload| upload.image.id.0[0]).collect()
}

#[test]
fn layer_counts_once_only_above_the_same_layers() {
    let mut cluster = cluster();
    for (id, layers) in [(1, [100, 1]), (2, [10, 1]), (3, [100, 2]), (4, [100, 1])] {
        add(&mut cluster, id, &layers, &[]);
    }

    assert_eq!(uploads::stored_bytes(cluster.state.uploads().iter()), 100 + 1 + 2 + 10 + 1);
}

#[test]
fn second_copy_goes_to_the_manager_with_the_most_layers() {
    let mut cluster = cluster();
    add(&mut cluster, 1, &[100, 1], &[1, 3]);
    let upload = add(&mut cluster, 2, &[100, 2], &[1]);
    let targets = |answers: &[(u128, bool)]| survey(&upload, answers).targets(&cluster.state, &upload);

    assert_eq!(targets(&[(1, true), (2, false), (3, false)]), [node_id(3), node_id(2)]);
    assert_eq!(targets(&[(1, true), (2, false)]), [node_id(2)]);
    assert!(targets(&[(1, true), (2, true), (3, false)]).is_empty());
}

#[test]
fn only_uploads_that_lack_copies_are_repaired_each_with_its_own_backoff() {
    let mut cluster = cluster();
    let [first, second] = [1, 2].map(|id| web(&add(&mut cluster, id, &[id], &[u128::from(id), 3])));
    cluster.write(Write::ServiceCreate(Box::new(first)));
    cluster.write(Write::ServiceSpec(second.id, second.spec));

    let mut repairs = Repairs::default();
    let mut due = |cluster: &Cluster| -> Vec<u8> {
        let due = repairs.start_due(&cluster.state, Shortage::TooFewCopies, cluster.now);
        due.iter().map(|upload| upload.image.id.0[0]).collect()
    };
    let lose =
        |id: u8, node| UploadWrite::Holder { id: Digest([id; 32]), node: node_id(node), has_copy: false };
    assert!(due(&cluster).is_empty());

    for id in [1, 2] {
        cluster.write(lose(id, 3).into());
        assert_eq!(due(&cluster), [id]);
    }

    cluster.write(lose(1, 1).into());
    cluster.pass(RETRY.min_delay());
    assert_eq!(due(&cluster), [2]);
    assert_eq!(lacking(&cluster.state, Shortage::NoCopy).len(), 1);
}

#[test]
fn deleted_copy_is_forgotten_and_a_silent_holder_is_not() {
    let mut cluster = cluster();
    let upload = add(&mut cluster, 1, &[1], &[1, 2]);

    cluster.write_all(survey(&upload, &[(2, false), (3, true)]).corrections(&cluster.state, &upload));

    let holders = &cluster.state.uploads().find(upload.image.id).unwrap().holders;
    assert_eq!(*holders, BTreeSet::from([node_id(1), node_id(3)]));
}

#[test]
fn demoted_manager_holds_an_upload_until_it_is_replaced() {
    let mut cluster = cluster();
    let upload = add(&mut cluster, 1, &[1], &[1, 2]);
    cluster.write(Write::NodeManager(node_id(1), None));

    let before = survey(&upload, &[(1, true), (2, true), (3, false)]);
    assert!(before.corrections(&cluster.state, &upload).is_empty());
    assert_eq!(before.targets(&cluster.state, &upload), [node_id(3)]);

    let after = survey(&upload, &[(1, true), (2, true), (3, true)]);
    cluster.write_all(after.corrections(&cluster.state, &upload));
    let uploads = Vec::from_iter(cluster.state.uploads().iter().cloned());
    assert_eq!(Survey::nodes(&cluster.state, &uploads), [node_id(2), node_id(3)]);
}

#[test]
fn upload_expires_once_no_service_rollback_or_release_needs_it() {
    let mut cluster = cluster();
    let [previous, current, released, _] = [1, 2, 3, 4].map(|id| web(&add(&mut cluster, id, &[id], &[1])));
    let services = vec![ReleaseService::new("web", released.id, released.spec)];
    cluster.write(Write::ServiceCreate(Box::new(previous)));
    cluster.write(Write::ServiceSpec(current.id, current.spec));
    cluster.write(
        ReleaseWrite::Submit(Release::new(ReleaseId::from_u128(1), "shop", Author::Cluster, services)).into(),
    );
    assert_eq!(ids_after_expiry(&mut cluster), [1, 2, 3, 4]);

    cluster.pass(GRACE);
    assert_eq!(ids_after_expiry(&mut cluster), [1, 2, 3]);

    cluster.write(ReleaseWrite::RemoveAll { stack: "shop".into() }.into());
    assert_eq!(ids_after_expiry(&mut cluster), [1, 2]);

    cluster.write(Write::ServiceRemove(current.id));
    assert!(ids_after_expiry(&mut cluster).is_empty());
}

#[test]
fn late_expiry_spares_uploads_that_were_renewed_or_deployed() {
    let mut cluster = cluster();
    let [deployed, ..] = [1, 2, 3].map(|id| add(&mut cluster, id, &[id], &[1]));
    cluster.pass(GRACE);
    let decided = expiry(&cluster.state, cluster.now).unwrap();

    cluster.write(Write::ServiceCreate(Box::new(web(&deployed))));
    add(&mut cluster, 2, &[2], &[]);
    cluster.write(decided);

    assert_eq!(ids_after_expiry(&mut cluster), [1, 2]);
}

#[test]
fn upload_of_a_service_without_a_ready_holder_is_a_problem() {
    let mut cluster = cluster();
    let upload = add(&mut cluster, 1, &[1], &[2, 3]);
    cluster.write(Write::ServiceCreate(Box::new(web(&upload))));

    for (node, is_lost) in [(2, false), (3, true)] {
        cluster.node_state(node_id(node), NodeState::Down);
        let found = problems(&cluster.state, None, &MetricsCache::default(), None, cluster.now);
        assert_eq!(found.iter().any(|it| it.kind == ProblemKind::UploadLost), is_lost);
    }
}

/// Uploads an image to `stack`, and ends its release in `phase`.
fn release(cluster: &mut Cluster, stack: &str, id: u8, layers: &[u8], phase: ReleasePhase) {
    let upload = Upload { stack: stack.into(), ..described(id, layers, &[1]) };
    cluster.write(UploadWrite::Add(upload.clone()).into());
    cluster.pass(Duration::from_secs(1));

    let service = web(&upload);
    let services = vec![ReleaseService::new("web", service.id, service.spec.clone())];
    let release = Release::new(ReleaseId::from_u128(cluster.next_id()), stack, Author::Cluster, services);
    cluster.write(ReleaseWrite::Submit(release).into());

    for phase in [ReleasePhase::Running, phase] {
        let latest = cluster.state.releases().latest(stack).unwrap();
        cluster.write(ReleaseWrite::Progress(Progress { phase: Some(phase), ..Progress::of(latest) }).into());
    }
}

/// Returns an empty disk on which the history may take `bytes`.
fn disk_for(bytes: u64) -> DiskSpace {
    DiskSpace { free_bytes: bytes * 10, ..DiskSpace::default() }
}

fn ids_after_eviction(cluster: &mut Cluster, history_bytes: u64) -> Vec<u8> {
    cluster.write_all(evictions(&cluster.state, node_id(1), &disk_for(history_bytes)));
    cluster.state.uploads().iter().map(|upload| upload.image.id.0[0]).collect()
}

fn finalized() -> Cluster {
    let mut cluster = cluster();
    cluster.write(Write::Cluster(testkit::cluster_record(&[(MIN_VERSION.key, "0.5")])));
    cluster
}

#[test]
fn oldest_releases_go_until_their_own_layers_fit() {
    let mut cluster = finalized();
    for id in 1..=6 {
        release(&mut cluster, "shop", id, &[200, 40 + id], ReleasePhase::Succeeded);
    }

    assert_eq!(ids_after_eviction(&mut cluster, 200), [1, 2, 3, 4, 5, 6]);
    assert_eq!(ids_after_eviction(&mut cluster, 100), [3, 4, 5, 6]);
    let numbers: Vec<_> = cluster.state.releases().of_stack("shop").map(|it| it.number).collect();
    assert_eq!(numbers, [3, 4, 5, 6]);

    assert!(evictions(&cluster.state, node_id(2), &disk_for(0)).is_empty(), "node 2 holds nothing");
}

#[test]
fn eviction_waits_until_the_upgrade_is_finalized() {
    let mut cluster = cluster();
    (1..=3).for_each(|id| release(&mut cluster, "shop", id, &[id], ReleasePhase::Succeeded));

    assert_eq!(ids_after_eviction(&mut cluster, 0), [1, 2, 3]);
}

#[test]
fn late_eviction_spares_an_upload_that_was_renewed_or_deployed() {
    let mut cluster = finalized();
    (1..=5).for_each(|id| release(&mut cluster, "shop", id, &[id], ReleasePhase::Succeeded));
    let decided = evictions(&cluster.state, node_id(1), &disk_for(0));

    add(&mut cluster, 1, &[1], &[]);
    cluster.write(Write::ServiceCreate(Box::new(web(&described(2, &[2], &[])))));
    cluster.write_all(decided);

    assert_eq!(ids_after_eviction(&mut cluster, 0), [1, 2, 4, 5]);
}

#[test]
fn large_history_of_a_tenant_does_not_displace_a_small_one() {
    let mut cluster = finalized();
    let tenant = Tenant { name: "blog".into(), stacks: ["blog".into()].into(), ..Tenant::default() };
    cluster.write(Write::Tenant(tenant.into()));

    (1..=4).for_each(|id| release(&mut cluster, "shop", id, &[id], ReleasePhase::Succeeded));
    (11..=15).for_each(|id| release(&mut cluster, "blog", id, &[id + 80], ReleasePhase::Succeeded));

    assert_eq!(ids_after_eviction(&mut cluster, 100), [13, 14, 15, 1, 2, 3, 4]);
}

#[test]
fn large_history_of_a_stack_does_not_displace_that_of_another() {
    let mut cluster = finalized();
    (1..=4).for_each(|id| release(&mut cluster, "shop", id, &[id], ReleasePhase::Succeeded));
    (11..=14).for_each(|id| release(&mut cluster, "blog", id, &[id + 200], ReleasePhase::Succeeded));

    assert_eq!(ids_after_eviction(&mut cluster, 100), [13, 14, 1, 2, 3, 4]);
}

#[test]
fn repeated_deployment_does_not_displace_the_target_of_a_rollback() {
    let mut cluster = finalized();
    [1, 2, 3, 3, 3]
        .into_iter()
        .for_each(|id| release(&mut cluster, "shop", id, &[id], ReleasePhase::Succeeded));

    assert_eq!(ids_after_eviction(&mut cluster, 0), [2, 3]);
}

#[test]
fn upload_waits_for_its_release_while_another_overtakes_it() {
    let mut cluster = finalized();
    release(&mut cluster, "shop", 1, &[1], ReleasePhase::Succeeded);
    add(&mut cluster, 2, &[2], &[1]);
    release(&mut cluster, "shop", 3, &[3], ReleasePhase::Succeeded);

    assert_eq!(ids_after_eviction(&mut cluster, 0), [1, 2, 3]);
}

#[test]
fn failed_release_stays_while_it_has_left_a_service() {
    let mut cluster = finalized();
    release(&mut cluster, "shop", 1, &[1], ReleasePhase::Succeeded);
    release(&mut cluster, "shop", 2, &[2], ReleasePhase::Running);

    let latest = cluster.state.releases().latest("shop").unwrap();
    let step = StepStatus::new("shop_web", StepKind::Deploy, StepPhase::Running, StepChange::Updated);
    let failure = Progress { phase: Some(ReleasePhase::Failed), steps: vec![step], ..Progress::of(latest) };
    cluster.write(ReleaseWrite::Progress(failure).into());

    release(&mut cluster, "shop", 3, &[3], ReleasePhase::Failed);
    assert_eq!(ids_after_eviction(&mut cluster, 0), [1, 2, 3]);

    release(&mut cluster, "shop", 4, &[4], ReleasePhase::Succeeded);
    assert_eq!(ids_after_eviction(&mut cluster, 0), [1, 4]);
}

#[test]
fn engine_keeps_an_excess_upload_that_no_manager_can_supply() {
    let mut cluster = finalized();
    (1..=3).for_each(|id| release(&mut cluster, "shop", id, &[id], ReleasePhase::Succeeded));

    let keys = BTreeSet::from([1, 2, 3].map(|id| Digest([id; 32]).to_string()));
    let kept = |cluster: &Cluster, cached_bytes| {
        keys_in_use(&cluster.state, &UsageQuery { keys: keys.clone(), cached_bytes }).len()
    };
    assert_eq!([None, Some(2), Some(0)].map(|bytes| kept(&cluster, bytes)), [3, 2, 1]);

    cluster.node_state(node_id(1), NodeState::Down);
    assert_eq!(kept(&cluster, Some(0)), 3);
}

proptest::proptest! {
    #[test]
    fn eviction_keeps_the_newest_release_and_the_target_of_a_rollback(
        results in proptest::collection::vec(proptest::bool::ANY, 1..20),
    ) {
        let mut cluster = finalized();
        let mut succeeded = Vec::new();

        for (id, is_success) in (1..).zip(results) {
            let phase = if is_success { ReleasePhase::Succeeded } else { ReleasePhase::Failed };
            release(&mut cluster, "shop", id, &[id], phase);
            succeeded.extend(is_success.then_some(id));

            let expected: BTreeSet<_> = succeeded.iter().rev().take(2).copied().chain([id]).collect();
            proptest::prop_assert_eq!(ids_after_eviction(&mut cluster, 0), Vec::from_iter(expected));
        }
    }
}
