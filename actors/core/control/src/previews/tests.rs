use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use shoal_model::labels::STACK_LABEL;
use shoal_model::release::{Release, ReleaseService};
use shoal_model::{
    Author, Content, ContentId, ContentKind, ContentSpec, Digest, EngineNetwork, ImplicitMount,
    ImplicitSource, Meta, Network, NetworkId, NetworkSpec, NodeState, ReleaseId, Secret, Upload, UploadRef,
    VolumeScope,
};
use shoal_state::ingress::{Certificate, IngressSettings, IngressWrite, Issued, Source};
use shoal_state::storage::pin_change;
use shoal_state::store::{ApplyError, Expect, Record};
use shoal_state::tenancy::{PreviewSettings, Tenant, TenantGrant};
use shoal_state::testkit::{self, Cluster, node_id};
use shoal_state::uploads::UploadWrite;

use super::*;
use crate::certificates::{self, Probes};

const LIFETIME: Duration = Duration::from_secs(3_600);
const FIRST: &str = "shop-preview-a";
/// Its name starts with that of [`FIRST`].
const SECOND: &str = "shop-preview-a-b";
const DATA: &str = "shop-preview-a_data";

/// Returns a cluster with two nodes, and the stack `shop` with previews enabled.
fn cluster() -> Cluster {
    let mut cluster = Cluster::at(Timestamp(1_000_000_000));
    cluster.write(Write::Cluster(testkit::cluster_record(&[])));
    cluster.add_node(1);
    cluster.add_node(2);
    deploy(&mut cluster, "shop", 1).unwrap();

    let settings = PreviewSettings {
        parent: "shop".into(),
        domain: "preview.example.com".into(),
        count_max: 5,
        lifetime: LIFETIME,
    };
    cluster.write(Write::Tenant(Box::new(Tenant::for_previews(settings))));
    cluster
}

/// Submits a release. The first one creates an object of each kind, and a volume on `node`.
fn deploy(cluster: &mut Cluster, stack: &str, node: u128) -> Result<(), ApplyError> {
    let id = cluster.next_id();
    let name = format!("{stack}_db");
    let mut service = testkit::service(id, &name);
    service.spec.labels.insert(STACK_LABEL.into(), stack.into());
    Arc::make_mut(&mut service.spec.task).engine_network = Some(EngineNetwork::None);

    let services = vec![ReleaseService::new("db", service.id, service.spec.clone())];
    let release = Release::new(ReleaseId::from_u128(id), stack, Author::Cluster, services);
    cluster.try_write(ReleaseWrite::Submit(release).into())?;
    if cluster.state.service_named(&name).is_some() {
        return Ok(());
    }

    let spec = NetworkSpec { name: name.clone(), ..NetworkSpec::default() };
    let upload = Upload {
        stack: stack.into(),
        image: UploadRef { id: Digest([1; 32]), manifest: Digest([2; 32]) },
        architecture: "amd64".into(),
        layers: Vec::new(),
        holders: Default::default(),
        renewed_at: cluster.now,
    };
    cluster.write_all(vec![
        Write::ServiceCreate(Box::new(service)),
        Write::NetworkCreate(Box::new(Network { id: NetworkId::from_u128(id), spec, ..Network::default() })),
        secret(id, &name),
        UploadWrite::Add(upload).into(),
    ]);

    report(cluster, &format!("{stack}_data"), node);
    pin(cluster, &format!("{stack}_data"), &name, node);
    Ok(())
}

fn secret(id: u128, name: &str) -> Write {
    let spec = ContentSpec {
        kind: ContentKind::Secret,
        name: name.into(),
        labels: BTreeMap::new(),
        is_template: false,
        data: Secret(vec![1]),
    };
    Write::ContentCreate(Box::new(Content { meta: Meta::default(), id: ContentId::from_u128(id), spec }))
}

fn report(cluster: &mut Cluster, volume: &str, node: u128) {
    let added =
        vec![(volume.into(), VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None })];
    cluster.write(Write::NodeVolumes { node: node_id(node), added, removed: Vec::new() });
}

fn pin(cluster: &mut Cluster, volume: &str, service: &str, node: u128) {
    cluster.write(Write::VolumePin(Box::new(pin_change(&cluster.state, service, volume, node_id(node)))));
}

fn remove(cluster: &mut Cluster, stack: &str) {
    cluster.write(ReleaseWrite::RemovePreview { stack: stack.into(), only_if_expired: false }.into());
}

/// Acts as the leader, to which all nodes respond with `owner`.
fn lead(cluster: &mut Cluster, owner: CopyOwner) {
    for writes in expirations(&cluster.state, cluster.now) {
        cluster.write_all(writes);
    }

    for cleanup in cleanups(&cluster.state) {
        let owners = cleanup.nodes.iter().map(|node| (*node, owner)).collect();
        match cleanup.verdict(&cluster.state, &owners) {
            Verdict::Delete(removal) => {
                for &node in removal.copies.keys() {
                    let removed = vec![removal.volume.clone()];
                    cluster.write(Write::NodeVolumes { node, added: Vec::new(), removed });
                }
                cluster.write_all(removal.final_writes(&cluster.state));
            }
            Verdict::Keep(writes) => cluster.write_all(writes),
            Verdict::Wait => {}
        }
    }
}

/// Returns which of the things exist that [`deploy`] creates.
fn parts(state: &State, stack: &str) -> [bool; 6] {
    let name = format!("{stack}_db");
    [
        state.service_named(&name).is_some(),
        state.network_named(&name).is_some(),
        !state.content_versions(ContentKind::Secret, &name).is_empty(),
        state.releases().latest(stack).is_some(),
        state.uploads().of_stack(stack).next().is_some(),
        state.volume(&format!("{stack}_data")).is_some(),
    ]
}

#[test]
fn release_after_the_decision_prevents_the_expiration() {
    let mut cluster = cluster();
    deploy(&mut cluster, FIRST, 1).unwrap();
    cluster.pass(LIFETIME);
    let writes = expirations(&cluster.state, cluster.now).remove(0);

    deploy(&mut cluster, FIRST, 1).unwrap();
    assert!(cluster.try_commit(Vec::new(), writes).is_err());
    assert_eq!(parts(&cluster.state, FIRST), [true; 6]);
}

#[test]
fn removed_preview_cannot_return_until_its_node_has_deleted_its_volume() {
    let mut cluster = cluster();
    deploy(&mut cluster, FIRST, 2).unwrap();
    cluster.node_state(node_id(2), NodeState::Down);
    remove(&mut cluster, FIRST);

    lead(&mut cluster, CopyOwner::Stack);
    let error = deploy(&mut cluster, FIRST, 1).unwrap_err().to_string();
    assert!(error.contains("node h2 has deleted volume shop-preview-a_data"), "{error}");

    cluster.node_state(node_id(2), NodeState::Ready);
    lead(&mut cluster, CopyOwner::Stack);
    deploy(&mut cluster, FIRST, 1).unwrap();
}

#[test]
fn volume_without_the_label_stays_and_blocks_nothing() {
    let mut cluster = cluster();
    deploy(&mut cluster, FIRST, 1).unwrap();
    remove(&mut cluster, FIRST);

    lead(&mut cluster, CopyOwner::Other);
    assert!(cluster.state.volume(DATA).is_some());
    assert!(leftovers(&cluster.state).is_empty());
}

#[test]
fn kept_anonymous_volume_needs_no_label_on_its_own_node() {
    const KEPT: &str = "shop-preview-a_db.1.data";
    let mount = ImplicitMount { target: "/data".into(), source: ImplicitSource::Anonymous("a".repeat(64)) };

    for has_namesake in [false, true] {
        let mut cluster = cluster();
        report(&mut cluster, KEPT, 1);
        pin(&mut cluster, KEPT, "shop-preview-a_db", 1);
        if has_namesake {
            report(&mut cluster, KEPT, 2);
        }

        let mut records: Vec<_> = cluster.state.records().collect();
        for record in &mut records {
            if let Record::Volume(_, volume) = record
                && let Some(pin) = Arc::make_mut(volume).pins.get_mut("shop-preview-a_db")
            {
                pin.implicit = Some(mount.clone());
            }
        }
        let state = State::from_records(records).unwrap();

        let cleanup = cleanups(&state).remove(0);
        let owners = cleanup.nodes.iter().map(|node| (*node, CopyOwner::Other)).collect();
        assert_eq!(matches!(cleanup.verdict(&state, &owners), Verdict::Delete(_)), !has_namesake);
    }
}

#[test]
fn granted_unused_and_shared_volumes_are_no_leftovers() {
    let mut cluster = cluster();
    deploy(&mut cluster, FIRST, 1).unwrap();
    report(&mut cluster, "shop-preview-a_imported", 1);
    pin(&mut cluster, "shop-preview-a_shared", "shop-preview-a_db", 1);
    pin(&mut cluster, "shop-preview-a_shared", "shop_db", 1);
    pin(&mut cluster, "fixtures", "shop-preview-a_db", 1);

    remove(&mut cluster, FIRST);
    assert_eq!(leftovers(&cluster.state), [Leftover { stack: FIRST, volume: DATA }]);

    let mut tenant = cluster.state.tenants().of_stack(FIRST).unwrap().clone();
    tenant.grants.insert(TenantGrant::Volume(DATA.into()));
    cluster.write(Write::Tenant(Box::new(tenant)));
    assert!(leftovers(&cluster.state).is_empty());
}

#[test]
fn copy_that_is_reported_late_is_deleted() {
    let mut cluster = cluster();
    pin(&mut cluster, DATA, "shop-preview-a_db", 2);
    lead(&mut cluster, CopyOwner::Stack);

    report(&mut cluster, DATA, 2);
    lead(&mut cluster, CopyOwner::Stack);
    assert!(cluster.state.volume(DATA).is_none());
}

#[test]
fn only_previews_are_removed_and_only_by_their_tenant() {
    let mut cluster = cluster();
    deploy(&mut cluster, FIRST, 1).unwrap();
    cluster.write(secret(100, "shop-preview_shared"));

    for (author, is_allowed) in [("blog", false), ("shop-preview", true)] {
        let write = ReleaseWrite::RemovePreview { stack: FIRST.into(), only_if_expired: false };
        let result = cluster.try_commit(vec![Expect::Tenant(author.into())], vec![write.into()]);
        assert_eq!(result.is_ok(), is_allowed, "{author}");
    }

    remove(&mut cluster, "shop");
    remove(&mut cluster, "shop-preview");
    assert_eq!(parts(&cluster.state, "shop"), [true; 6]);
    assert!(cluster.state.content(ContentId::from_u128(100)).is_some());
}

#[test]
fn unused_certificate_of_a_preview_is_removed_before_it_expires() {
    let mut cluster = cluster();
    let settings = IngressSettings { is_enabled: true, ..IngressSettings::default() };
    cluster.write(IngressWrite::Settings(settings).into());
    for name in ["web-a.preview.example.com", "*.preview.example.com", "shop.example.com"] {
        let issued = Arc::new(Issued {
            chain: Vec::new(),
            key: Secret::default(),
            names: vec![name.into()],
            issuer: String::new(),
            not_before: cluster.now,
            not_after: cluster.now.plus(LIFETIME),
            source: Source::Local,
        });
        let certificate = Certificate { issued: Some(issued), ..Certificate::default() };
        cluster.write(IngressWrite::Certificate(name.into(), certificate).into());
    }

    let steps = certificates::plan(&cluster.state, &[], &mut Probes::default(), cluster.now).steps;
    let removed = steps.into_iter().filter(|it| it.step == certificates::Step::Remove);
    assert_eq!(Vec::from_iter(removed.map(|it| it.name)), ["web-a.preview.example.com"]);
}

proptest! {
    #[test]
    fn previews_are_complete_until_they_expire_and_then_leave_nothing(
        actions in prop::collection::vec((0..6_u8, any::<bool>(), 1..=2_u128), 0..30),
    ) {
        let mut cluster = cluster();
        let mut expires_at = BTreeMap::new();

        for (action, is_first, node) in actions {
            let stack = if is_first { FIRST } else { SECOND };
            match action {
                0 => match deploy(&mut cluster, stack, node) {
                    Ok(()) => _ = expires_at.insert(stack, cluster.now.plus(LIFETIME)),
                    Err(error) => assert!(matches!(error, ApplyError::BeingRemoved(_)), "{error}"),
                },
                1 => {
                    remove(&mut cluster, stack);
                    expires_at.remove(stack);
                }
                2 => cluster.node_state(node_id(node), NodeState::Down),
                3 => cluster.node_state(node_id(node), NodeState::Ready),
                4 => cluster.pass(LIFETIME / 2),
                _ => lead(&mut cluster, CopyOwner::Stack),
            }

            expires_at.retain(|_, at| cluster.now < *at);
            for stack in expires_at.keys() {
                prop_assert_eq!(parts(&cluster.state, stack), [true; 6]);
            }
        }

        cluster.pass(LIFETIME);
        (1..=2).for_each(|node| cluster.node_state(node_id(node), NodeState::Ready));
        lead(&mut cluster, CopyOwner::Stack);

        let remaining = ["shop", FIRST, SECOND].map(|stack| parts(&cluster.state, stack));
        prop_assert_eq!(remaining, [[true; 6], [false; 6], [false; 6]]);
    }
}
