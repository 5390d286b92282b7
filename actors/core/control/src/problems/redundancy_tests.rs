use shoal_model::labels::{INGRESS, STACK_LABEL, VOLUME_BACKUP, VOLUME_REPLICAS};
use shoal_model::{
    Digest, EngineImage, ManagerStatus, MountKind, Role, ServiceId, Slot, TaskId, TaskSpec, TaskState,
    Timestamp, Upload, UploadRef,
};
use shoal_state::ingress::{IngressSettings, IngressWrite};
use shoal_state::notifications::{NotificationWrite, Target};
use shoal_state::storage::pin_change;
use shoal_state::store::{NewTask, Write};
use shoal_state::testkit::{Cluster, assign, create_node, data_mount, node, node_id};
use shoal_state::uploads::UploadWrite;

use super::*;

/// Creates a cluster with the ingress, whose first nodes are managers.
fn cluster(nodes: u128, managers: u128) -> Cluster {
    let mut cluster = Cluster::at(Timestamp(1_000_000));
    for number in 1..=nodes {
        let mut node = node(number);
        if number <= managers {
            node.role = Role::Manager;
            node.spec.role = Role::Manager;
            node.manager = Some(ManagerStatus::default());
        }
        cluster.write(create_node(node));
    }

    let settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
    cluster.write(IngressWrite::Settings(settings).into());
    cluster
}

/// Creates the service `sNUMBER`, with a running task on each of `nodes`.
fn deploy(cluster: &mut Cluster, number: u128, spec: TaskSpec, nodes: &[u128]) -> ServiceId {
    let service = ServiceId::from_u128(number);
    cluster.create(service, ServiceMode::Replicated { replicas: nodes.len() as u64 }, spec);

    for (slot, node) in (1..).zip(nodes) {
        let task = TaskId::from_u128(cluster.next_id());
        cluster.write(Write::TaskCreate(NewTask::new(task, service, Slot::Replica(slot))));
        cluster.write(assign(task, node_id(*node), cluster.now));
        cluster.report(task, TaskState::Running);
    }
    service
}

fn kinds(cluster: &Cluster) -> Vec<ProblemKind> {
    risks(&cluster.state, &PublicNames::default()).into_keys().collect()
}

fn names(cluster: &Cluster, risk: ProblemKind) -> String {
    Vec::from_iter(risks(&cluster.state, &PublicNames::default()).remove(&risk).unwrap_or_default())
        .join(", ")
}

#[test]
fn one_node_stands_for_the_risks_that_need_more_hosts() {
    let mut cluster = cluster(1, 1);
    deploy(&mut cluster, 1, TaskSpec::default(), &[1, 1]);
    assert_eq!(
        kinds(&cluster),
        [ProblemKind::OneNode, ProblemKind::NoBackupDestination, ProblemKind::NoNotifications]
    );

    cluster.add_node(2);
    assert_eq!(
        kinds(&cluster)[..3],
        [ProblemKind::OneManager, ProblemKind::OneIngressNode, ProblemKind::ReplicasOnOneNode]
    );

    cluster.label(node_id(2), INGRESS.key, "true");
    assert_eq!(names(&cluster, ProblemKind::OneIngressNode), "");
}

#[test]
fn only_a_heartbeat_reports_the_loss_of_the_cluster() {
    let mut cluster = cluster(3, 3);
    let chat = Target { name: "chat".into(), ..Target::default() };
    cluster.write(NotificationWrite::AddTarget(chat).into());
    assert_eq!(kinds(&cluster), [ProblemKind::NoBackupDestination, ProblemKind::NoHeartbeat]);

    let heartbeat = Target { name: "alive".into(), channel: Channel::Heartbeat, ..Target::default() };
    cluster.write(NotificationWrite::AddTarget(heartbeat).into());
    assert_eq!(kinds(&cluster), [ProblemKind::NoBackupDestination]);
}

#[test]
fn service_on_one_node_is_listed_under_its_cause() {
    let mut cluster = cluster(3, 3);
    let mut constrained = TaskSpec::default();
    constrained.placement.constraints.push("node.hostname==h3".parse().unwrap());

    deploy(&mut cluster, 1, TaskSpec::default(), &[1, 2]);
    deploy(&mut cluster, 2, TaskSpec::default(), &[2, 2]);
    deploy(&mut cluster, 3, TaskSpec::default(), &[1]);
    deploy(&mut cluster, 4, constrained, &[3, 3]);
    deploy(&mut cluster, 5, TaskSpec::default(), &[]);

    assert_eq!(names(&cluster, ProblemKind::ReplicasOnOneNode), "s2 on h2");
    assert_eq!(names(&cluster, ProblemKind::OneReplica), "s3 on h1");
    assert_eq!(names(&cluster, ProblemKind::OneEligibleNode), "s4 on h3");
}

#[test]
fn database_needs_both_copies_of_its_volume_instead_of_more_tasks() {
    let cases = [
        (VOLUME_BACKUP.key, "1h", ProblemKind::PinnedService, ProblemKind::NoVolumeReplica),
        (VOLUME_REPLICAS.key, "1", ProblemKind::ManualFailover, ProblemKind::NoVolumeBackup),
    ];

    for (key, value, of_service, risk) in cases {
        let mut cluster = cluster(3, 3);
        let mut spec = TaskSpec::default();
        spec.container.mounts.push(data_mount(MountKind::Volume, "data"));
        let database = deploy(&mut cluster, 1, spec, &[2]);
        cluster.write(Write::VolumePin(Box::new(pin_change(&cluster.state, "s1", "data", node_id(2)))));
        cluster.change(database, |spec| spec.labels.extend([(key.to_owned(), value.to_owned())]));

        assert_eq!(kinds(&cluster)[..2], [of_service, risk]);
        assert_eq!(names(&cluster, risk), "data on h2");
    }
}

#[test]
fn image_is_safe_in_a_registry_or_on_a_second_node() {
    let mut cluster = cluster(3, 3);
    for (number, digest, node) in [(1, None, 1), (2, None, 2), (3, Some(Digest([2; 32])), 1)] {
        let image = EngineImage { node: node_id(1), id: Digest([1; 32]), digest, size: 1 };
        let mut spec = TaskSpec::default();
        spec.container.resolved_image = Some(ResolvedImage::Engine(image));
        deploy(&mut cluster, number, spec, &[node]);
    }

    assert_eq!(names(&cluster, ProblemKind::ImageOnOneNode), "s1 on h1");
}

#[test]
fn upload_is_safe_on_a_second_manager() {
    let mut cluster = cluster(3, 3);
    let image = UploadRef { id: Digest([1; 32]), manifest: Digest([2; 32]) };
    let upload = Upload {
        stack: "shop".into(),
        image,
        architecture: "amd64".into(),
        layers: Vec::new(),
        holders: BTreeSet::from([node_id(1)]),
        renewed_at: Timestamp(0),
    };
    cluster.write(UploadWrite::Add(upload).into());

    let web = deploy(&mut cluster, 1, TaskSpec::default(), &[]);
    cluster.change(web, |spec| spec.labels.extend([(STACK_LABEL.to_owned(), "shop".to_owned())]));
    cluster.change_task(web, |task| task.container.uploaded_image.extend([("amd64".to_owned(), image)]));
    assert_eq!(names(&cluster, ProblemKind::UploadOnOneNode), "s1 on h1");

    cluster.write(UploadWrite::Holder { id: image.id, node: node_id(2), has_copy: true }.into());
    assert_eq!(names(&cluster, ProblemKind::UploadOnOneNode), "");
}

#[test]
fn remedy_for_a_service_without_a_project_deploys_nothing() {
    let mut cluster = cluster(1, 1);
    let service = deploy(&mut cluster, 1, TaskSpec::default(), &[1]);

    let problem = Problem::new(ProblemKind::NoVolumeBackup, Subject::Cluster, String::new());
    let problem = naming_protection(&cluster.state, problem, cluster.state.service(service).map(|it| &**it));
    assert!(problem.remedy().contains("`shoal service update --label-add shoal.volume.backup=daily s1`"));
}
