use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::labels::{
    RolloutSettings, ServiceSettings, VOLUME_DISPOSABLE, start_first_warning, validate_node,
};
use crate::objects::{
    Mount, MountKind, ServiceId, ServiceMode, ServiceSpec, Slot, TaskSpec, UpdateConfig, UpdateOrder,
    VolumeScope,
};

fn service(source: &str, labels: &[(&str, &str)]) -> ServiceSpec {
    let mut task = TaskSpec::default();
    let mount =
        Mount { kind: MountKind::Volume, source: source.into(), target: "/data".into(), ..Mount::default() };
    task.container.mounts.push(mount);
    ServiceSpec {
        name: "db".into(),
        labels: labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: Default::default(),
    }
}

fn starting_first(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        update: Some(UpdateConfig { order: UpdateOrder::StartFirst, ..Default::default() }),
        ..spec
    }
}

fn storage(spec: &ServiceSpec) -> Storage {
    Storage::of_slot(ServiceId::default(), spec, Slot::Replica(2))
}

#[test]
fn driver_options_determine_volume_scope() {
    for (driver, kind, flags, expected) in [
        ("", "", "", Some(VolumeScope::Local)),
        ("local", "ext4", "noatime", Some(VolumeScope::Local)),
        ("local", "nfs4", "", Some(VolumeScope::Shared)),
        ("local", "none", "rw,bind", Some(VolumeScope::Shared)),
        ("rexray/ebs", "", "", Some(VolumeScope::Shared)),
        ("local", "tmpfs", "size=1m", None),
    ] {
        let option = |key: &str| Some(if key == "type" { kind } else { flags });
        assert_eq!(
            VolumeScope::of(driver, option),
            expected,
            "wrong scope for driver '{driver}', type '{kind}', flags '{flags}'"
        );
    }
}

#[test]
fn volume_name_template_determines_whether_volume_is_per_service_or_per_slot() {
    for (source, expected, is_writable) in [
        ("{{.Service.Name}}-data", Some(("db-data", false)), true),
        ("data{{ .Task.Slot }}", Some(("data2", true)), true),
        ("data-{{.Node.Hostname}}", None, true),
        ("{{.Task.Name}}", None, false),
        ("", None, false),
    ] {
        let found = storage(&service(source, &[]));
        let volume = found.volumes.first().map(|volume| (volume.name.as_str(), volume.is_per_slot));
        assert_eq!((volume, found.is_writable), (expected, is_writable), "{source}");
    }
}

#[test]
fn disposable_label_matches_volume_by_full_name_short_name_or_mount_path() {
    for item in ["shop_cache", "cache", "/data", "*"] {
        let spec =
            service("shop_cache", &[(VOLUME_DISPOSABLE.key, item), ("com.docker.stack.namespace", "shop")]);
        assert_eq!((validate(&spec), storage(&spec)), (Ok(()), Storage::default()), "{item}");
    }
}

#[test]
fn error_for_invalid_volume_or_failure_label_names_the_label() {
    for (label, value) in [
        (VOLUME_DISPOSABLE.key, "other"),
        (VOLUME_DISPOSABLE.key, ""),
        ("shoal.volume.disposeable", "data"),
        ("shoal.failure.delay", "soon"),
        ("shoal.failure.delay", "-1s"),
        ("shoal.failure.at-most-one", "yes"),
        ("shoal.drain.deadline", "1m"),
    ] {
        assert_eq!(ServiceSettings::parse(&service("data", &[(label, value)])).unwrap_err().label, label);
    }
    assert!(validate_node(&BTreeMap::from([("shoal.drain.deadline".into(), "soon".into())])).is_err());
}

#[test]
fn canary_with_writable_volume_requires_start_first_and_gets_a_warning() {
    let canary = service("data", &[("shoal.update.strategy", "canary")]);
    assert!(RolloutSettings::of(&canary).unwrap_err().problem.contains("volume data"));
    assert_eq!(start_first_warning(&canary), None);
    let canary = starting_first(canary);
    assert!(RolloutSettings::of(&canary).is_ok() && start_first_warning(&canary).is_some());
}

#[test]
fn blue_green_is_rejected_for_single_replica_with_writable_shared_volume() {
    let mut spec = service("data", &[("shoal.update.strategy", "blue-green")]);
    Arc::make_mut(&mut spec.task).container.mounts[0].volume_driver = Some(("ebs".into(), BTreeMap::new()));
    assert!(RolloutSettings::of(&spec).is_err());
    spec.mode = ServiceMode::Replicated { replicas: 2 };
    assert!(RolloutSettings::of(&spec).is_ok());
}

#[test]
fn at_most_one_service_cannot_use_start_first_or_blue_green() {
    let label = ("shoal.failure.at-most-one", "true");
    assert!(ServiceSettings::parse(&starting_first(service("", &[label]))).is_err());
    assert!(RolloutSettings::of(&service("", &[label, ("shoal.update.strategy", "blue-green")])).is_err());
}

#[test]
fn global_service_cannot_request_protection() {
    for label in [("shoal.volume.backup", "daily"), ("shoal.volume.replicas", "1")] {
        let spec = ServiceSpec { mode: ServiceMode::Global, ..service("data", &[label]) };
        let error = crate::labels::protection::validate(&spec).unwrap_err();
        assert!(error.to_string().contains("not supported for global services"), "{error}");
    }
}
