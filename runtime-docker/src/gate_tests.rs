use std::sync::Arc;

use proptest::prelude::*;
use serde_json::from_value;
use shoal_model::{
    Digest, ImplicitMount, ImplicitSource, MountKind, NodeId, ServiceId, TaskId, TaskSpec, Timestamp,
    UploadRef,
};

use super::*;
use crate::{config, labels};

const SECRET: &str = "/run/shoal-files/node/task/0";

/// A request of the tenant of `shop`, and the engine's state.
struct Case {
    task: Task,
    request: Value,
    volumes: BTreeMap<String, Volume>,
    image: Inspected,
    may_use_image: bool,
    joined: Option<JoinedContainer>,
}

impl Case {
    fn new() -> Self {
        let confinement = Confinement {
            tenant: "team".into(),
            tenant_created_at: Timestamp(5),
            stacks: ["shop".into()].into(),
            volumes: ["granted".into()].into(),
            ..Confinement::default()
        };
        let mut spec = TaskSpec { confinement: Some(Arc::new(confinement)), ..TaskSpec::default() };
        spec.container.image = "app:1".into();

        let upload = UploadRef { id: Digest([1; 32]), manifest: Digest([2; 32]) };
        spec.container.mounts.push(shoal_model::Mount {
            kind: MountKind::Volume,
            source: "shop_files-conf".into(),
            files: Some(ProjectFiles { upload, path: "conf".into(), is_file: true, is_disposable: false }),
            ..shoal_model::Mount::default()
        });
        let task =
            Task::new(TaskId::default(), ServiceId::default(), "shop_web", Slot::Replica(1), Arc::new(spec));

        let body = config::container(&task, NodeId::default(), &|| Ok(Vec::new()), &|_| Ok(SECRET.into()));
        let mut request = json!(body.unwrap());
        request["HostConfig"]["NetworkMode"] = json!("none");
        request["HostConfig"]["Mounts"] = json!([]);
        Self {
            task,
            request,
            volumes: BTreeMap::new(),
            image: Inspected::default(),
            may_use_image: true,
            joined: None,
        }
    }

    fn with(mut self, field: &str, value: Value) -> Self {
        self.request["HostConfig"][field] = value;
        self
    }

    fn mounting(mut self, mount: Value) -> Self {
        self.request["HostConfig"]["Mounts"].as_array_mut().unwrap().push(mount);
        self
    }

    fn binding(self, source: &str, is_read_only: bool) -> Self {
        self.mounting(json!({"Type": "bind", "Source": source, "Target": "/m", "ReadOnly": is_read_only}))
    }

    /// Mounts a volume that exists.
    fn using(mut self, name: &str, labels: Value, options: Value) -> Self {
        let volume = json!({
            "Name": name, "Driver": "local", "Mountpoint": format!("/engine/volumes/{name}/_data"),
            "Labels": labels, "Options": options, "Scope": "local",
        });
        self.volumes.insert(name.to_owned(), from_value(volume).unwrap());
        self.mounting(json!({"Type": "volume", "Source": name, "Target": "/v"}))
    }

    fn using_copy(self, tenant: &str, path: &str) -> Self {
        let labels = json!({
            (labels::TENANT): tenant, (labels::TENANT_CREATED): "5", (VOLUME_FILES.key): path, STACK_LABEL: "shop",
        });
        self.using(&copy_name(), labels, json!({}))
    }

    /// Returns the error message, or an empty one.
    fn rejection(self) -> String {
        let facts = Facts {
            task: &self.task,
            confinement: self.task.spec.confinement.as_ref().unwrap(),
            secrets: &[SECRET.into()],
            networks: &networks::Names::new(),
            joined: self.joined.as_ref(),
            volumes: self.volumes,
            image: &self.image,
            may_use_image: self.may_use_image,
        };
        facts.check(&from_value(self.request).unwrap()).err().map(|it| it.to_string()).unwrap_or_default()
    }
}

fn copy_name() -> String {
    format!("shoal-files-{:032}-1-a", 0)
}

#[track_caller]
fn assert_names(case: Case, text: &str) {
    let rejection = case.rejection();
    assert!(rejection.contains(text), "{rejection:?} lacks {text:?}");
}

#[test]
fn ordinary_request_passes() {
    let case = Case::new().binding(SECRET, true).mounting(json!({"Type": "tmpfs", "Target": "/t"}));
    let case = case.mounting(json!({"Type": "volume", "Target": "/anonymous"}));

    assert_eq!(case.with("CapAdd", json!(["chown"])).with("ShmSize", json!(1)).rejection(), "");
}

#[test]
fn task_joins_only_the_network_of_its_owner_in_the_same_tenant() {
    let joining = |id: &str, tenant: &str, network: &str| {
        let owner = json!({
            "Id": "owner", "Config": {"Labels": {(labels::TENANT): tenant}}, "HostConfig": {"NetworkMode": network},
        });
        let joined = Some(JoinedContainer::of(from_value(owner).unwrap()));
        Case { joined, ..Case::new() }.with("NetworkMode", json!(format!("container:{id}")))
    };

    assert_eq!(joining("owner", "team", "shop_default").rejection(), "");
    assert_names(joining("other", "team", "shop_default"), "container:other");
    assert_names(joining("owner", "rival", "blog_default"), "container:owner");
    assert_names(joining("owner", "team", "host"), "container:owner");
}

#[test]
fn setting_that_is_not_listed_is_rejected_by_name() {
    for (field, value) in [
        ("Binds", json!(["/:/host"])),
        ("VolumesFrom", json!(["other"])),
        ("Privileged", json!(true)),
        ("PidMode", json!("host")),
        ("Devices", json!([{}])),
        ("Runtime", json!("other")),
        ("CapAdd", json!(["ALL"])),
        ("SecurityOpt", json!(["seccomp=unconfined"])),
        ("OomScoreAdj", json!(-1)),
    ] {
        assert_names(Case::new().with(field, value), field);
    }
    for network in ["host", "bridge", "container:other"] {
        assert_names(Case::new().with("NetworkMode", json!(network)), network);
    }
}

#[test]
fn only_the_daemons_own_link_to_a_project_file_may_be_bound() {
    let path = |name: &str| format!("/engine/volumes/{}/{name}", copy_name());
    let own = || Case::new().using_copy("team", "shop_files-conf");

    assert_eq!(own().binding(&path("shoal-file"), false).rejection(), "");
    assert_names(own().binding(&path("_data/content"), true), "_data/content at /m");
    assert_names(Case::new().binding(&path("shoal-file"), true), "paths of the host");
    assert_names(Case::new().binding(SECRET, false), SECRET);
}

#[test]
fn copy_of_another_tenant_or_path_is_rejected() {
    assert_names(Case::new().using_copy("other", "shop_files-conf"), &copy_name());
    assert_names(Case::new().using_copy("team", "shop-preview-a_files-conf"), &copy_name());
}

#[test]
fn existing_volume_needs_a_grant_or_a_stack_of_the_tenant_and_no_host_path() {
    let host_path = || json!({"o": "ro, rbind"});
    for (name, labels, options, is_allowed) in [
        ("shop_data", json!({STACK_LABEL: "shop"}), json!({}), true),
        ("shop_data", json!({STACK_LABEL: "blog"}), json!({}), false),
        ("shop_data", json!({}), json!({}), false),
        ("shop_data", json!({STACK_LABEL: "shop"}), host_path(), false),
        ("granted", json!({}), host_path(), true),
        ("shop_web.1.data", json!({}), json!({}), true),
        ("shop_web.1.data", json!({}), host_path(), false),
    ] {
        let mut case = Case::new().using(name, labels, options);
        let kept = ImplicitMount { target: "/v".into(), source: ImplicitSource::Anonymous(String::new()) };
        case.task.implicit_volumes.insert("shop_web.1.data".into(), kept);

        let rejection = case.rejection();
        assert!(
            if is_allowed { rejection.is_empty() } else { rejection.contains(name) },
            "{name}: {rejection}"
        );
    }
}

#[test]
fn new_volume_needs_a_stack_of_the_tenant_and_no_driver_options() {
    let new = |options: Value| {
        Case::new().mounting(json!({"Type": "volume", "Source": "shop_new", "VolumeOptions": options}))
    };
    let own = json!({STACK_LABEL: "shop"});

    assert_eq!(new(json!({"Labels": own})).rejection(), "");
    assert_names(new(json!({"Labels": {STACK_LABEL: "blog"}})), "shop_new");
    assert_names(new(json!({"Labels": own, "DriverConfig": {"Options": {"device": "/"}}})), "DriverConfig");
}

#[test]
fn foreign_image_is_rejected_by_name() {
    assert_names(Case { may_use_image: false, ..Case::new() }, "invalid image app:1");
}

#[test]
fn metadata_of_the_image_and_the_request_is_limited_together() {
    let entries = |count: usize| Value::from_iter((0..count).map(|number| (number.to_string(), "")));
    let case = |config: Value, labels: usize| {
        let mut case = Case::new();
        case.image.config_size = Size::of(&config);
        case.request["Labels"] = entries(labels);
        case
    };

    assert_eq!(case(json!({"Labels": entries(900)}), 900).rejection(), "");
    assert_names(case(json!({"Labels": entries(1100)}), 900), "labels, variables");
    assert_names(case(json!({"ExposedPorts": entries(2001)}), 0), "tenants may use 2000");
    assert_names(case(json!({"Env": ["a".repeat(METADATA_MAX.bytes)]}), 0), "bytes of");

    let image = Inspected { volumes: vec![String::new(); VOLUMES_MAX + 1], ..Inspected::default() };
    assert_names(Case { image, ..Case::new() }, "101 volumes");
}

proptest! {
    #[test]
    fn no_other_path_of_the_host_can_be_mounted(
        base in prop::sample::select(vec![SECRET.to_owned(), format!("/engine/volumes/{}", copy_name())]),
        rest in "(/(_data|content|\\.\\.|0)){1,3}",
        kind in prop::sample::select(vec!["bind", "npipe", "cluster", "image"]),
    ) {
        let mount = json!({"Type": kind, "Source": format!("{base}{rest}"), "Target": "/m", "ReadOnly": true});
        let case = Case::new().using_copy("team", "shop_files-conf").mounting(mount);
        prop_assert!(case.rejection().contains("paths of the host"));
    }
}
