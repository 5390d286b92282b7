//! Tests of the tenant that owns a stack's previews.

use std::time::Duration;

use shoal_model::labels::STACK_LABEL;
use shoal_model::{ServiceId, VolumeCopy, VolumeScope};

use super::tests::{mounting, report_volumes};
use super::{PreviewSettings, Quota, Tenant, previews, usage};
use crate::auth::tests::create_tenant;
use crate::ingress::{self, IngressSettings, IngressWrite};
use crate::store::{Command, State, Write};
use crate::testkit::catalog::{port, service};
use crate::testkit::{Cluster, node_id};

const LIFETIME: Duration = Duration::from_secs(3_600);

fn enable() -> Write {
    let mut tenant = Tenant::for_previews(PreviewSettings {
        parent: "shop".into(),
        domain: "preview.localhost".into(),
        count_max: 2,
        lifetime: LIFETIME,
    });
    tenant.grants.extend("network:net".parse());
    Write::Tenant(tenant.into())
}

fn cluster() -> Cluster {
    let mut cluster = Cluster::without_consul_api();
    cluster.write(enable());
    cluster
}

fn tenant(cluster: &Cluster) -> Tenant {
    cluster.state.tenants.of_previews("shop").unwrap().clone()
}

fn labeled(id: u128, name: &str, key: &str, value: &str) -> Write {
    let mut service = service(id, name, Vec::new(), &[]);
    service.spec.labels.insert(key.into(), value.into());
    Write::ServiceCreate(service.into())
}

fn create(id: u128, name: &str) -> Write {
    Write::ServiceCreate(service(id, name, Vec::new(), &[]).into())
}

/// Applies a write of an administrator.
fn attempt(cluster: &mut Cluster, write: Write) -> Result<(), String> {
    let command = Command { at: cluster.now, writes: vec![write], ..Command::default() };
    cluster.apply(command).map(drop).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_rejected(cluster: &mut Cluster, write: Write, expected: &str) {
    let error = attempt(cluster, write).unwrap_err();
    assert!(error.contains(expected), "expected {expected:?}, got {error:?}");
}

#[test]
fn pattern_reserves_the_stacks_of_previews() {
    let mut cluster = cluster();
    let loaded = State::from_records(cluster.state.records()).unwrap();

    assert!(loaded.tenants.of_stack("shop-preview-fix-1").is_some());
    assert!(loaded.tenants.reserving("SHOP-Preview-A_web").is_some());
    for stack in ["shop", "shop-previews", "shop-preview-", "shop-preview-A", "shop-preview-a_b"] {
        assert!(loaded.tenants.of_stack(stack).is_none(), "{stack}");
    }
    assert_rejected(&mut cluster, create_tenant("shop-preview-a"), "overlaps");
}

#[test]
fn enabling_takes_over_nothing() {
    for (existing, expected) in [
        (create(1, "shop-preview-a_web"), "service shop-preview-a_web has a name"),
        (labeled(1, "web", STACK_LABEL, "shop-preview-a"), "service web has a name"),
        (labeled(1, "shop_web", "shoal.route", "www.preview.localhost:80"), "host www.preview.localhost"),
        (create_tenant("shop-preview-a"), "overlaps"),
    ] {
        let mut cluster = Cluster::without_consul_api();
        cluster.write(existing);
        assert_rejected(&mut cluster, enable(), expected);
    }

    let mut cluster = Cluster::without_consul_api();
    report_volumes(&mut cluster, VolumeScope::Local, &["shop-preview-a_data"]);
    assert_rejected(&mut cluster, enable(), "volume shop-preview-a_data has a name");
}

#[test]
fn preview_is_limited_to_its_own_stack() {
    const WEB: &str = "shop-preview-a_web";
    let mut cluster = cluster();

    for (write, expected) in [
        (Write::ServiceCreate(service(1, WEB, vec![port(0, 80)], &[]).into()), "a published port"),
        (labeled(1, WEB, "shoal.schedule", "@daily"), "this label in a preview"),
        (labeled(1, WEB, "shoal.volume.backup", "1h"), "this label in a preview"),
        (labeled(1, WEB, "shoal.volume.replicas", "1"), "this label in a preview"),
        (labeled(1, WEB, "shoal.route", "shop.example.com:80"), "is not granted"),
        (labeled(1, WEB, STACK_LABEL, "shop-preview-b"), "a stack other than"),
        (mounting(1, WEB, "shop_data"), "is not granted"),
        (mounting(1, WEB, "shop-preview_data"), "is not granted"),
        (mounting(1, WEB, "shop-preview-{{.Task.Slot}}_data"), "is not granted"),
        (mounting(1, WEB, "shop-preview-b_data"), "belongs to another preview"),
        (create(1, "shop-preview_web"), "outside a preview"),
        (create(1, "shop-preview-A_web"), "lowercase DNS label"),
    ] {
        assert_rejected(&mut cluster, write, expected);
    }

    attempt(&mut cluster, mounting(1, WEB, "shop-preview-a_data")).unwrap();
    let update = Write::Tenant(tenant(&cluster).into());
    attempt(&mut cluster, update).unwrap();
    let confinement = cluster.state.service_named(WEB).unwrap().spec.task.confinement.as_ref().unwrap();
    assert!(confinement.stacks.iter().eq(["shop-preview-a"]));
}

#[test]
fn maximum_rejects_only_new_previews() {
    let mut cluster = cluster();
    attempt(&mut cluster, create(1, "shop-preview-a_web")).unwrap();
    attempt(&mut cluster, create(2, "shop-preview-b_web")).unwrap();
    assert_rejected(&mut cluster, create(3, "shop-preview-c_web"), "maximum number of previews");

    let mut lowered = tenant(&cluster);
    lowered.previews.as_mut().unwrap().count_max = 1;
    cluster.write(Write::Tenant(lowered.into()));
    cluster.now = cluster.now.plus(LIFETIME);
    let expires_at = cluster.now.plus(LIFETIME);
    attempt(&mut cluster, create(3, "shop-preview-b_db")).unwrap();

    let listed = previews(&cluster.state, &tenant(&cluster));
    assert!(listed.iter().map(|it| it.name.as_str()).eq(["a", "b"]));
    assert!(listed[0].expires_at < expires_at);
    assert_eq!(listed[1].expires_at, expires_at);
}

#[test]
fn volumes_of_previews_are_visible_and_counted() {
    let mut cluster = cluster();
    report_volumes(&mut cluster, VolumeScope::Local, &["shop-preview-a_data", "shop-preview-x", "shop_data"]);

    assert!(cluster.state.view_of(["shop-preview"]).volumes.keys().eq(["shop-preview-a_data"]));
    assert_eq!(usage(&cluster.state, &tenant(&cluster), cluster.now)[&Quota::Volumes], 1);
}

#[test]
fn tenant_keeps_its_purpose_and_outlives_its_previews() {
    let mut cluster = cluster();
    attempt(&mut cluster, create(1, "shop-preview-a_web")).unwrap();
    let copy =
        VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: Some("shop-preview-a_web".into()) };
    let added = [("shop-preview-a_data".to_owned(), copy)].into();
    cluster.write(Write::NodeVolumes { node: node_id(1), added, removed: Vec::new() });

    let mut mixed = tenant(&cluster);
    mixed.stacks.insert("shop".into());
    assert_rejected(&mut cluster, Write::Tenant(mixed.into()), "cannot have other stacks");

    let removal = Write::Tenant(Tenant { stacks: [].into(), ..tenant(&cluster) }.into());
    assert_rejected(&mut cluster, removal.clone(), "shoal preview rm shop a");
    cluster.write(Write::ServiceRemove(ServiceId::from_u128(1)));
    assert_rejected(&mut cluster, removal, "is not deleted yet");
}

#[test]
fn previews_share_one_certificate() {
    let mut cluster = cluster();
    let settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
    cluster.write(IngressWrite::Settings(settings).into());
    cluster.write(labeled(1, "shop-preview-a_web", "shoal.route", "web-a.preview.localhost:80"));
    cluster.write(labeled(2, "shop-preview-b_web", "shoal.route", "web-b.preview.localhost:80"));

    let needs = ingress::needs(&cluster.state, &ingress::routes(&cluster.state), cluster.now);
    assert!(needs.keys().eq(["*.preview.localhost"]), "{needs:?}");
}
