use std::time::Duration;

use shoal_model::labels::STACK_LABEL;
use shoal_model::{
    AuditKind, AuditRecord, Author, Content, ContentId, ContentKind, Meta, MountKind, Secret, ServiceId,
    ServiceMode, Slot, TaskId, TaskState, Timestamp, VolumeCopy, VolumeScope,
};

use super::*;
use crate::auth::tests::{create_tenant, create_user};
use crate::auth::{AUDIT_RECORDS_MAX, Claim, Credential, Sender};
use crate::discovery::{Query, Source};
use crate::store::{Expect, NewTask, SpecSource};
use crate::testkit::catalog::{port, service, setting};
use crate::testkit::{Cluster, data_mount, node_id};

const WEB: ServiceId = ServiceId::from_u128(1);

/// Returns a cluster with the tenant `shop`, which may use the network `net`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::with_consul_api();
    cluster.write(create_tenant("shop"));
    change_tenant(&mut cluster, |tenant| tenant.grants.extend("network:net".parse()));
    cluster
}

fn change_tenant(cluster: &mut Cluster, change: impl FnOnce(&mut Tenant)) {
    let mut tenant = cluster.state.tenants.get("shop").unwrap().clone();
    change(&mut tenant);
    cluster.write(Write::Tenant(tenant.into()));
}

fn as_deployer(cluster: &mut Cluster, write: Write) -> Result<(), ApplyError> {
    let expects = vec![Expect::Tenant("shop".into())];
    cluster.apply(Command { term: None, at: cluster.now, expects, writes: vec![write] }).map(drop)
}

fn owners(state: &State) -> Vec<ObjectId> {
    state.tenants.objects("shop").collect()
}

#[test]
fn grant_has_one_text_form() {
    for text in [
        "port:8080",
        "host:*.example.com",
        "network:proxy",
        "secret:tls",
        "config:site",
        "volume:data.{{.Task.Slot}}",
        "label:traefik.*",
        "resource:gpu",
        "node:pool=previews",
        "outbound:10.0.0.5@5432",
        "outbound:169.254.0.0/16",
    ] {
        assert_eq!(text.parse::<TenantGrant>().unwrap().to_string(), text);
    }
    for text in [
        "",
        "port:0",
        "host:*",
        "host:a*",
        "label:*",
        "secret:*",
        "volume:{{.Node.ID}}",
        "outbound:a",
        "node:a",
    ] {
        assert!(text.parse::<TenantGrant>().is_err(), "{text}");
    }
}

#[test]
fn prefix_is_reserved_in_any_case_and_only_up_to_an_underscore() {
    let state = cluster().state;
    for (name, is_reserved) in [
        ("shop_a", true),
        ("SHOP_a_b", true),
        ("shop_", true),
        ("shop", false),
        ("shop2_a", false),
        ("a_shop_b", false),
    ] {
        assert_eq!(state.tenants.reserving(name).is_some(), is_reserved, "{name}");
    }
}

#[test]
fn deployer_can_make_no_write_outside_its_objects() {
    let mut cluster = cluster();
    cluster.deploy(service(1, "blog_web", Vec::new(), &[]));
    let spec = cluster.state.service(WEB).unwrap().spec.clone();
    for write in [
        setting(false),
        create_tenant("blog"),
        create_user("eve", "e"),
        Write::NodeRemove(node_id(2)),
        Write::TaskRemove(TaskId::from_u128(1)),
        Write::ServiceSpec(WEB, spec),
        Write::ServiceUpdate(WEB, None),
        Write::Rollout(WEB, None),
        Write::JobRerun(WEB),
        Write::ServiceRemove(WEB),
    ] {
        let result = as_deployer(&mut cluster, write.clone());
        assert!(matches!(result, Err(ApplyError::Denied(_))), "{write:?}: {result:?}");
    }
}

#[test]
fn owner_survives_a_snapshot_and_ends_with_the_last_task() {
    let mut cluster = cluster();
    change_tenant(&mut cluster, |tenant| tenant.grants.extend("port:80".parse()));
    cluster.deploy(service(1, "shop_web", Vec::new(), &[]));
    cluster.deploy(service(2, "blog_web", Vec::new(), &[]));
    for write in [Write::ServiceRemove(WEB), Write::TaskRemove(TaskId::from_u128(1))] {
        let loaded = State::from_records(cluster.state.records()).unwrap();
        assert_eq!(loaded.tenants, cluster.state.tenants);
        assert_eq!(owners(&loaded), [ObjectId::Service(WEB)]);
        cluster.write(write);
    }
    assert_eq!(owners(&cluster.state), []);
}

#[test]
fn assigned_port_is_not_one_that_a_tenant_has_reserved() {
    let (mut cluster, first) = (cluster(), *crate::store::DYNAMIC_PORTS.start());
    change_tenant(&mut cluster, |tenant| _ = tenant.grants.insert(TenantGrant::Port(first)));
    cluster.deploy(service(1, "blog_web", vec![port(0, 80)], &[]));
    assert_eq!(cluster.state.service(WEB).unwrap().spec.endpoint.ports[0].published_port, first + 1);
}

#[test]
fn granted_port_can_be_bound_only_to_loopback_once_all_managers_allow_it() {
    let mut cluster = cluster();
    change_tenant(&mut cluster, |tenant| tenant.grants.extend("port:80".parse()));
    cluster.deploy(service(1, "shop_web", Vec::new(), &[]));
    let may_bind = |cluster: &mut Cluster, number: u16, addresses: &str| {
        let mut spec = service(1, "shop_web", vec![port(80, 80)], &[]).spec;
        spec.labels.insert(format!("shoal.publish.{number}/tcp"), addresses.into());
        as_deployer(cluster, Write::ServiceSpec(WEB, spec)).is_ok()
    };

    assert!(!may_bind(&mut cluster, 80, "127.0.0.1"));
    cluster.state.needs = Releases::SINCE;
    assert!(!may_bind(&mut cluster, 80, "127.0.0.1,10.0.0.1"));
    assert!(!may_bind(&mut cluster, 81, "127.0.0.1"));
    assert!(may_bind(&mut cluster, 80, "127.0.0.1,::1"));
}

fn web_rollback_target(cluster: &Cluster) -> Option<ServiceSpec> {
    rollback_target(&cluster.state, cluster.state.service(WEB).unwrap())
}

#[test]
fn automatic_rollback_needs_room_in_the_quota() {
    let mut cluster = cluster();
    cluster.deploy(service(1, "shop_web", Vec::new(), &[]));
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::TaskMemory, 8 << 30));
    cluster.change_task(WEB, |task| task.resources.reservations.memory_bytes = 6 << 30);
    cluster.change_task(WEB, |task| task.resources.reservations.memory_bytes = 1 << 30);
    assert!(web_rollback_target(&cluster).is_some());
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::Memory, 4 << 30));
    assert_eq!(web_rollback_target(&cluster), None);
}

#[test]
fn automatic_rollback_creates_no_volume_above_the_quota() {
    let mut cluster = cluster();
    cluster.deploy(service(1, "shop_web", Vec::new(), &[]));
    cluster.change_task(WEB, |task| task.container.mounts = vec![data_mount(MountKind::Volume, "shop_old")]);
    cluster.change_task(WEB, |task| task.container.mounts = vec![data_mount(MountKind::Volume, "shop_new")]);
    assert!(web_rollback_target(&cluster).is_some());
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::Volumes, 0));
    assert_eq!(web_rollback_target(&cluster), None);
}

#[test]
fn automatic_rollback_restores_only_a_confined_spec_that_passes_the_profile() {
    let mut cluster = cluster();
    let mut web = service(1, "blog_web", Vec::new(), &[]);
    web.spec.labels.insert(STACK_LABEL.into(), "blog".into());
    cluster.deploy(web);
    cluster.change_task(WEB, |task| task.force_update += 1);
    change_tenant(&mut cluster, |tenant| _ = tenant.stacks.insert("blog".into()));
    let mut web = Service::clone(cluster.state.service(WEB).unwrap());
    assert!(rollback_target(&cluster.state, &web).unwrap().task.confinement.is_some());
    let previous = Arc::make_mut(&mut web.previous_spec.as_mut().unwrap().task);
    previous.container.mounts.push(data_mount(MountKind::Bind, "/"));
    assert_eq!(rollback_target(&cluster.state, &web), None);
}

#[test]
fn overlapping_runs_of_a_job_stay_within_the_quota() {
    let (mut cluster, mut job) = (cluster(), service(1, "shop_job", Vec::new(), &[]));
    job.spec.mode = ServiceMode::ReplicatedJob { concurrent: 2, completions: 2 };
    cluster.write(Write::ServiceCreate(job.into()));
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::Tasks, 5));
    assert_eq!([0, 1, 2].map(|active| allows_run(&cluster.state, WEB, active)), [true, true, false]);
}

/// Names and ports can come from different revisions, or from before the Consul API was enabled.
#[test]
fn catalog_ignores_a_name_outside_the_tenant() {
    let mut cluster = cluster();
    cluster.write(setting(false));
    cluster.deploy(service(1, "shop_a", vec![port(0, 80)], &["SERVICE_NAME=vault"]));
    cluster.deploy(service(2, "shop_b", vec![port(0, 80)], &["SERVICE_NAME=shop_site"]));
    cluster.deploy(service(3, "shop_c", Vec::new(), &["SERVICE_80_NAME=bank_web"]));
    cluster.write(setting(true));
    let published = service(3, "shop_c", vec![port(0, 80)], &[]).spec;
    as_deployer(&mut cluster, Write::ServiceSpec(ServiceId::from_u128(3), published)).unwrap();
    assert_eq!(cluster.names(), ["shop_a", "shop_c", "shop_site"]);
    cluster.write(Write::TaskDesired(TaskId::from_u128(3), TaskState::Shutdown));
    assert!(!cluster.names().contains(&"bank_web"));
    change_tenant(&mut cluster, |tenant| tenant.grants.extend("host:vault".parse()));
    assert!(cluster.names().contains(&"vault"));
}

#[test]
fn deployer_reads_only_the_catalog_entries_of_its_tenant() {
    let mut cluster = cluster();
    cluster.write(create_user("dan", "d"));
    cluster.deploy(service(1, "shop_web", vec![port(0, 80)], &[]));
    cluster.deploy(service(2, "blog_web", vec![port(0, 80)], &[]));
    let credential = Credential::User([b'd'; 32]);
    let claim = Claim::new(Sender::Manager(node_id(1)), &credential, Source::Host, |_| [0; 32]);
    let caller = claim.authenticate(&cluster.state, Timestamp(0)).unwrap();
    for query in [Query::Services { node_meta: Vec::new() }, Query::Node(Some("h1".into())), Query::Checks] {
        let text = format!("{:?}", cluster.read(&caller, query));
        assert!(text.contains("shop_web") && !text.contains("blog"), "{text}");
    }
    assert!(cluster.entries(&caller, "blog_web").is_empty());
}

#[test]
fn audit_records_of_a_tenant_cannot_be_displaced_for_a_week() {
    let mut cluster = cluster();
    cluster.deploy(service(1, "shop_web", Vec::new(), &[]));
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::Changes, 2));
    let record = |object, kind, text: &str| {
        let by = Author::Client { name: "dan".into(), node: String::new() };
        Write::audit(object, AuditRecord { kind, ..AuditRecord::new(by, text) })
    };
    let exec = |text| record(Some(ObjectId::Service(WEB)), AuditKind::Exec, text);
    as_deployer(&mut cluster, exec("evidence")).unwrap();
    as_deployer(&mut cluster, exec("second")).unwrap();
    assert!(matches!(as_deployer(&mut cluster, exec("third")), Err(ApplyError::Denied(_))));
    // Records without an object, such as those of denied or Consul requests, have no quota.
    let flood = vec![record(None, AuditKind::Exec, "flood"); AUDIT_RECORDS_MAX + 1];
    cluster.try_commit(vec![Expect::Tenant("shop".into())], flood).unwrap();
    assert!(cluster.state.audit_log().iter().any(|it| it.description == "evidence"));
    assert_eq!(State::from_records(cluster.state.records()).unwrap().audit_log(), cluster.state.audit_log());

    cluster.pass(Duration::from_secs(7 * 86_400));
    as_deployer(&mut cluster, exec("third")).unwrap();
    assert!(cluster.state.audit_log().iter().count() <= AUDIT_RECORDS_MAX + 2);
}

#[test]
fn completed_job_needs_its_quota_again_only_for_a_rerun() {
    let (mut cluster, mut job) = (cluster(), service(1, "shop_job", Vec::new(), &[]));
    job.spec.mode = ServiceMode::ReplicatedJob { concurrent: 1, completions: 1 };
    Arc::make_mut(&mut job.spec.task).resources.reservations.nano_cpus = Quota::Cpu.default_limit();
    let other =
        Service::new(ServiceId::from_u128(2), ServiceSpec { name: "shop_b".into(), ..job.spec.clone() });
    cluster.deploy(job);
    assert!(as_deployer(&mut cluster, Write::ServiceCreate(other.clone().into())).is_err());
    cluster.report(TaskId::from_u128(1), TaskState::Complete);
    as_deployer(&mut cluster, Write::ServiceCreate(other.into())).unwrap();
    assert!(as_deployer(&mut cluster, Write::JobRerun(WEB)).is_err());
}

#[test]
fn task_cannot_reserve_more_than_it_may_use() {
    let (mut cluster, mut web) = (cluster(), service(1, "shop_web", Vec::new(), &[]));
    Arc::make_mut(&mut web.spec.task).resources.reservations.memory_bytes = 3 << 30;
    let error = as_deployer(&mut cluster, Write::ServiceCreate(web.into())).unwrap_err();
    assert!(error.to_string().contains("quota task-memory"), "{error}");
}

pub(super) fn report_volumes(cluster: &mut Cluster, scope: VolumeScope, names: &[&str]) {
    let copy = |name: &&str| ((*name).to_owned(), VolumeCopy { scope, stamp: None, created_by: None });
    let added = names.iter().map(copy).collect();
    cluster.write(Write::NodeVolumes { node: node_id(1), added, removed: Vec::new() });
}

pub(super) fn mounting(id: u128, name: &str, source: &str) -> Write {
    let mut service = service(id, name, Vec::new(), &[]);
    Arc::make_mut(&mut service.spec.task).container.mounts.push(data_mount(MountKind::Volume, source));
    Write::ServiceCreate(service.into())
}

#[test]
fn volumes_count_even_without_a_service() {
    let mut cluster = cluster();
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::Volumes, 2));
    report_volumes(&mut cluster, VolumeScope::Local, &["shop_a", "shop_b", "blog_a"]);
    as_deployer(&mut cluster, mounting(1, "shop_old", "shop_a")).unwrap();
    for (source, problem) in [
        ("shop_c", "quota volumes"),
        ("shop_c{{.Task.Slot}}", "quota volumes"),
        ("Shop_c", "missing grant volume:Shop_c"),
    ] {
        let error = as_deployer(&mut cluster, mounting(2, "shop_new", source)).unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
}

#[test]
fn replicas_count_toward_the_volume_quota() {
    let mut cluster = cluster();
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::Volumes, 2));
    let mut create = |replicas: &str| {
        let Write::ServiceCreate(mut service) = mounting(1, "shop_db", "shop_a") else { unreachable!() };
        service.spec.labels.insert("shoal.volume.replicas".into(), replicas.into());
        as_deployer(&mut cluster, Write::ServiceCreate(service))
    };
    assert!(create("2").unwrap_err().to_string().contains("quota volumes"));
    create("1").unwrap();
}

#[test]
fn template_does_not_hide_the_volume_that_a_mount_uses() {
    let mut cluster = cluster();
    report_volumes(&mut cluster, VolumeScope::Shared, &["shop_d1"]);
    for write in
        [mounting(1, "shop_db", "shop_d{{.Task.Slot}}"), mounting(1, "shop", "{{.Service.Name}}_data")]
    {
        let command = Command { writes: vec![write], ..Command::default() };
        assert!(matches!(cluster.apply(command), Err(ApplyError::Denied(_))));
    }
}

#[test]
fn change_of_a_tenant_applies_to_new_tasks_without_an_update() {
    let mut cluster = cluster();
    cluster.deploy(service(1, "shop_web", Vec::new(), &[]));
    let before = Service::clone(cluster.state.service(WEB).unwrap());
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::TaskPids, 100));
    let after = cluster.state.service(WEB).unwrap();
    assert_eq!((after.meta, after.task_spec_version), (before.meta, before.task_spec_version));
    assert_eq!(after.spec.task.confinement.as_ref().unwrap().pids, 100);
}

/// Returns a cluster in which the administrators run the service `blog_db`.
fn before_adoption() -> Cluster {
    let (mut cluster, mut db) = (cluster(), service(1, "blog_db", Vec::new(), &[]));
    db.spec.labels.insert(STACK_LABEL.into(), "blog".into());
    cluster.deploy(db);
    cluster
}

#[test]
fn adopted_service_is_confined_by_its_first_change() {
    let mut cluster = before_adoption();
    change_tenant(&mut cluster, |tenant| _ = tenant.stacks.insert("blog".into()));
    let is_confined_by = |needs, change: fn(&mut ServiceSpec)| {
        let mut cluster = cluster.clone();
        cluster.state.needs = needs;
        let mut spec = cluster.state.service(WEB).unwrap().spec.clone();
        change(&mut spec);
        as_deployer(&mut cluster, Write::ServiceSpec(WEB, spec)).unwrap();
        cluster.state.service(WEB).unwrap().spec.task.confinement.is_some()
    };

    assert!(!is_confined_by(Releases::SINCE, |_| {}));
    assert!(is_confined_by(shoal_model::version::ShoalVersion::BASE, |_| {}));
    assert!(is_confined_by(Releases::SINCE, |spec| Arc::make_mut(&mut spec.task).force_update += 1));
    assert!(is_confined_by(Releases::SINCE, |spec| _ = spec.labels.insert("a".into(), "b".into())));
    assert!(is_confined_by(Releases::SINCE, |spec| spec.mode = ServiceMode::Replicated { replicas: 9 }));
}

#[test]
fn adoption_does_not_limit_the_memory_of_a_service_without_a_limit() {
    let mut cluster = before_adoption();
    let node = cluster.state.nodes.get_mut(&node_id(1)).unwrap();
    Arc::make_mut(node).description.get_or_insert_default().resources.memory_bytes = 512 << 30;
    let blog = Tenant { name: "blog".into(), stacks: ["blog".into()].into(), ..Tenant::default() };
    assert_eq!(adopt(&cluster.state, blog.clone()).limit(Quota::TaskMemory), 512 << 30);

    cluster.change_task(WEB, |task| task.resources.limits.memory_bytes = 1 << 30);
    assert_eq!(adopt(&cluster.state, blog).limit(Quota::TaskMemory), Quota::TaskMemory.default_limit());
}

#[test]
fn existing_tenant_keeps_its_task_limits_when_it_adopts_a_stack() {
    for memory_bytes in [0, 64 << 30] {
        let mut cluster = before_adoption();
        let node = cluster.state.nodes.get_mut(&node_id(1)).unwrap();
        Arc::make_mut(node).description.get_or_insert_default().resources.memory_bytes = 512 << 30;
        cluster.change_task(WEB, |task| task.resources.limits.memory_bytes = memory_bytes);

        let mut shop = cluster.state.tenants.get("shop").unwrap().clone();
        shop.stacks.insert("blog".into());
        let shop = adopt(&cluster.state, shop);
        assert_eq!(shop.limit(Quota::TaskMemory), Quota::TaskMemory.default_limit());

        // The service can still be isolated with its own limit.
        cluster.write(Write::Tenant(shop.into()));
        let mut spec = cluster.state.service(WEB).unwrap().spec.clone();
        Arc::make_mut(&mut spec.task).force_update += 1;
        as_deployer(&mut cluster, Write::ServiceSpec(WEB, spec)).unwrap();
    }
}

#[test]
fn copy_of_a_task_from_before_the_adoption_is_confined() {
    let mut cluster = before_adoption();
    change_tenant(&mut cluster, |tenant| _ = tenant.stacks.insert("blog".into()));
    cluster.scale(WEB, 2);
    let (old, id) = (TaskId::from_u128(1), TaskId::from_u128(2));
    let copy = NewTask { source: SpecSource::SameAs(old), ..NewTask::new(id, WEB, Slot::Replica(2)) };
    cluster.write(Write::TaskCreate(copy));
    let is_confined = |id| cluster.state.task(id).unwrap().spec.confinement.is_some();
    assert_eq!([old, id].map(is_confined), [false, true]);
}

#[test]
fn nothing_that_a_tenant_has_prepared_takes_effect_when_it_is_removed() {
    let mut cluster = cluster();
    cluster.write_all(vec![create_tenant("blog"), setting(false)]);
    let env = ["SERVICE_NAME=blog_web", "SERVICE_TAGS=traefik.enable=true,urlprefix-/,blue"];
    cluster.deploy(service(1, "shop_web", vec![port(0, 80)], &env));
    let spec = ContentSpec {
        kind: ContentKind::Config,
        name: format!("shop{STACK_FILE_SUFFIX}"),
        labels: [(STACK_LABEL.into(), "shop".into())].into(),
        is_template: false,
        data: Secret(b"services: {}".to_vec()),
    };
    let file = Content { meta: Meta::default(), id: ContentId::from_u128(1), spec };
    cluster.write_all(vec![Write::ContentCreate(file.into()), setting(true)]);
    change_tenant(&mut cluster, |tenant| tenant.stacks.clear());

    assert_eq!(cluster.state.contents(ContentKind::Config).count(), 0);
    let instances =
        cluster.state.catalog().instances().map(|it| (&*it.service.name, it.service.tags.join(",")));
    assert_eq!(Vec::from_iter(instances), [("shop_web", "blue".to_owned())]);
    // This is how the leader rolls back.
    let writes = vec![Write::ServiceSpec(WEB, service(1, "shop_web", Vec::new(), &[]).spec)];
    cluster.apply(Command { term: Some(1), at: cluster.now, expects: Vec::new(), writes }).unwrap();
    assert!(cluster.state.service(WEB).unwrap().spec.task.confinement.is_some());
}

#[test]
fn rejection_names_the_cause_and_the_remedy() {
    let mut cluster = cluster();
    cluster.write(create_user("dan", "d"));
    change_tenant(&mut cluster, |tenant| _ = tenant.limits.insert(Quota::Tasks, 0));
    let create = |name, ports| Write::ServiceCreate(service(1, name, ports, &[]).into());
    let tenant = cluster.state.tenants.get("shop").unwrap().clone();

    for (write, expected) in [
        (
            create("blog_web", Vec::new()),
            "Spec.Name: tenant shop may change only its own objects, whose names start with shop_",
        ),
        (
            create("shop_web", vec![port(81, 80), port(82, 80)]),
            "Spec.EndpointSpec.Ports: port 81 is not granted: missing grant port:81 (an administrator can \
             run `shoal tenant update shop --allow 'port:81' --allow 'port:82'`)",
        ),
        (
            mounting(1, "shop_web", "{{.Node.ID}}"),
            "Spec.TaskTemplate.ContainerSpec.Mounts: the volume name {{.Node.ID}} is not allowed (in tenant \
             shop)",
        ),
        (
            create("shop_web", Vec::new()),
            "quota tasks of tenant shop exceeded: the limit is 0, the usage is 0 and the request is 1 (an \
             administrator can run `shoal tenant update shop --quota tasks=LIMIT`)",
        ),
    ] {
        assert_eq!(as_deployer(&mut cluster, write), Err(ApplyError::Denied(expected.to_owned())));
    }

    for (changed, cause) in [
        (Tenant { version: 0, ..tenant.clone() }, "it was changed during the request, try again"),
        (Tenant { stacks: [].into(), ..tenant }, "it has users: run `shoal user rm dan` first"),
    ] {
        let command = Command { writes: vec![Write::Tenant(changed.into())], ..Command::default() };
        let expected = ApplyError::TenantConflict(format!("failed to change tenant shop: {cause}"));
        assert_eq!(cluster.apply(command).map(drop), Err(expected));
    }
}
