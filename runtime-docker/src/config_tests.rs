//! Tests the conversion from task specs to engine requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bollard::models::ContainerCreateBody;
use shoal_model::{
    ContainerSpec, LogDriver, ResourceRequirements, Resources, ServiceId, Slot, TaskId, TaskSpec, TaskStatus,
    Ulimit,
};

use super::container as container_of;
use super::*;

fn task(spec: TaskSpec) -> Task {
    Task {
        status: TaskStatus::default(),
        ..Task::new(TaskId::from_u128(7), ServiceId::from_u128(3), "web", Slot::Replica(2), Arc::new(spec))
    }
}

fn of(container: ContainerSpec) -> Result<ContainerCreateBody, ControllerError> {
    of_task(TaskSpec { container, ..TaskSpec::default() })
}

fn of_task(spec: TaskSpec) -> Result<ContainerCreateBody, ControllerError> {
    container_of(&task(spec), NodeId::from_u128(5), &own, &file)
}

fn file(number: usize) -> std::io::Result<std::path::PathBuf> {
    Ok(format!("/memory/{number}").into())
}

fn own() -> std::io::Result<Vec<std::net::IpAddr>> {
    Ok(vec![[127, 0, 0, 1].into(), [10, 0, 0, 7].into()])
}

fn strings(values: &[&str]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

#[test]
fn container_fields_are_mapped_to_request() {
    let body = of(ContainerSpec {
        image: "busybox:1".into(),
        labels: [("a".into(), "b".into()), (labels::TASK_ID.into(), "forged".into())].into(),
        command: strings(&["/bin/web"]),
        args: strings(&["-x"]),
        hostname: "web-2".into(),
        env: strings(&["NODE=host"]),
        dir: "/srv".into(),
        user: "1000:1000".into(),
        groups: strings(&["video"]),
        tty: true,
        open_stdin: true,
        read_only: true,
        stop_signal: "SIGUSR1".into(),
        stop_grace_period: Some(Duration::from_millis(1500)),
        hosts: strings(&["10.0.0.1 one two"]),
        dns_nameservers: strings(&["9.9.9.9"]),
        dns_search: strings(&["lan"]),
        dns_options: strings(&["ndots:1"]),
        healthcheck: Some(shoal_model::HealthConfig {
            test: strings(&["CMD", "true"]),
            interval: Duration::from_secs(1),
            retries: 3,
            ..shoal_model::HealthConfig::default()
        }),
        sysctls: [("net.core.somaxconn".into(), "9".into())].into(),
        cap_add: strings(&["NET_ADMIN"]),
        cap_drop: strings(&["ALL"]),
        ulimits: vec![Ulimit { name: "nofile".into(), soft: 1, hard: 2 }],
        ..ContainerSpec::default()
    })
    .unwrap();
    let labels = body.labels.unwrap();
    assert_eq!(labels["a"], "b");
    assert_eq!(labels[labels::TASK_ID], TaskId::from_u128(7).to_string());
    assert_eq!(labels[labels::TASK_NAME], format!("web.2.{}", TaskId::from_u128(7)));
    assert_eq!(labels[labels::NODE_ID], NodeId::from_u128(5).to_string());
    assert_eq!((body.hostname.as_deref(), body.working_dir.as_deref()), (Some("web-2"), Some("/srv")));
    assert_eq!((body.entrypoint, body.cmd), (Some(strings(&["/bin/web"])), Some(strings(&["-x"]))));
    assert_eq!((body.env, body.user.as_deref()), (Some(strings(&["NODE=host"])), Some("1000:1000")));
    assert_eq!((body.stop_signal.as_deref(), body.stop_timeout), (Some("SIGUSR1"), Some(2)));
    assert_eq!((body.tty, body.open_stdin), (Some(true), Some(true)));
    let check = body.healthcheck.unwrap();
    assert_eq!((check.interval, check.timeout, check.retries), (Some(1_000_000_000), None, Some(3)));
    let host = body.host_config.unwrap();
    assert_eq!(host.extra_hosts, Some(strings(&["one:10.0.0.1", "two:10.0.0.1"])));
    assert_eq!((host.init, host.readonly_rootfs), (None, Some(true)));
    assert_eq!((host.dns, host.dns_search), (Some(strings(&["9.9.9.9"])), Some(strings(&["lan"]))));
    assert_eq!((host.cap_add, host.cap_drop), (Some(strings(&["NET_ADMIN"])), Some(strings(&["ALL"]))));
    assert_eq!((host.group_add, host.dns_options), (Some(strings(&["video"])), Some(strings(&["ndots:1"]))));
    assert_eq!(host.sysctls.unwrap()["net.core.somaxconn"], "9");
    assert_eq!(host.ulimits.unwrap()[0].hard, Some(2));
}

#[test]
fn init_flag_is_passed_unchanged() {
    for init in [None, Some(false), Some(true)] {
        let body = of(ContainerSpec { init, ..ContainerSpec::default() }).unwrap();
        assert_eq!(body.host_config.unwrap().init, init);
    }
}

#[test]
fn container_options_are_mapped_to_request() {
    let grant = Grant {
        kind: shoal_model::ContentKind::Secret,
        content: shoal_model::ContentId::from_u128(1),
        name: "key".into(),
        target: "tls/key".into(),
        uid: 0,
        gid: 0,
        mode: 0o400,
    };
    let mount = shoal_model::Mount {
        kind: MountKind::Volume,
        source: "data".into(),
        target: "/data".into(),
        subpath: "a".into(),
        ..shoal_model::Mount::default()
    };
    let privileges = Privileges {
        seccomp: Some(Seccomp::Custom("{}".into())),
        is_apparmor_off: true,
        selinux: Some(shoal_model::SeLinux { level: "s0".into(), ..shoal_model::SeLinux::default() }),
        no_new_privileges: true,
    };
    let healthcheck = Some(shoal_model::HealthConfig {
        start_interval: Duration::from_millis(1),
        ..shoal_model::HealthConfig::default()
    });
    let labels = [("shoal.devices".into(), "/dev/fuse".into()), ("shoal.pid".into(), "host".into())].into();
    let hosts = strings(&["host-gateway outside"]);
    let container = ContainerSpec {
        grants: vec![grant],
        oom_score_adj: -5,
        privileges,
        labels,
        mounts: vec![mount],
        healthcheck,
        hosts,
        ..ContainerSpec::default()
    };
    let body =
        of_task(TaskSpec { container, engine_network: Some(EngineNetwork::Host), ..TaskSpec::default() })
            .unwrap();
    assert_eq!(body.healthcheck.unwrap().start_interval, Some(1_000_000));
    let host = body.host_config.unwrap();
    assert_eq!((host.network_mode.as_deref(), host.oom_score_adj), (Some("host"), Some(-5)));
    assert_eq!(host.extra_hosts, Some(strings(&["outside:host-gateway"])));
    assert_eq!(host.devices.as_ref().unwrap()[0].path_in_container.as_deref(), Some("/dev/fuse"));
    assert_eq!(
        (host.pid_mode.as_deref(), host.ipc_mode.as_deref(), host.privileged),
        (Some("host"), None, None)
    );
    let security_opts = ["label=level:s0", "seccomp={}", "apparmor=unconfined", "no-new-privileges=true"];
    assert_eq!(host.security_opt, Some(strings(&security_opts)));
    let [data, key] = &host.mounts.unwrap()[..] else { panic!("expected two mounts") };
    assert_eq!(data.volume_options.as_ref().unwrap().subpath.as_deref(), Some("a"));
    assert_eq!(
        (key.source.as_deref(), key.target.as_deref()),
        (Some("/memory/0"), Some("/run/secrets/tls/key"))
    );
    assert_eq!(key.read_only, Some(true));
}

#[test]
fn resources_log_driver_and_host_ports_are_mapped() {
    let spec = TaskSpec {
        resources: ResourceRequirements {
            limits: Resources { nano_cpus: 5, memory_bytes: 6, pids: 7, generic: BTreeMap::new() },
            reservations: Resources { memory_bytes: 4, ..Resources::default() },
        },
        log_driver: Some(LogDriver {
            name: "json-file".into(),
            options: [("max-size".into(), "1m".into())].into(),
        }),
        ..TaskSpec::default()
    };
    let port = |mode, target_port, published_port| PortConfig {
        mode,
        target_port,
        published_port,
        ..PortConfig::default()
    };
    let at = |text: &str| vec![shoal_model::labels::bind_address(text).unwrap()];
    let ports = vec![
        port(PortMode::Host, 80, 8080),
        port(PortMode::Host, 81, 0),
        port(PortMode::Ingress, 82, 82),
        PortConfig { at: at("10.0.0.0/8"), ..port(PortMode::Host, 83, 8083) },
        PortConfig { at: at("192.0.2.9"), ..port(PortMode::Host, 84, 8084) },
        PortConfig { at: at("::1"), ..port(PortMode::Host, 85, 8085) },
    ];
    let task = Task { ports, ..task(spec) };
    let body = container(&task, NodeId::default(), &own, &file).unwrap();
    assert_eq!(body.exposed_ports, Some(strings(&["80/tcp", "81/tcp", "83/tcp", "84/tcp", "85/tcp"])));
    let host = body.host_config.unwrap();
    assert_eq!((host.nano_cpus, host.memory, host.pids_limit), (Some(5), Some(6), Some(7)));
    assert_eq!(host.memory_reservation, None, "a reservation must not reach the engine");
    assert_eq!(host.log_config.unwrap().typ.as_deref(), Some("json-file"));
    let bindings = host.port_bindings.unwrap();
    let published = |key: &str| bindings[key].as_ref().unwrap()[0].host_port.clone().unwrap();
    assert_eq!((published("80/tcp"), published("81/tcp")), ("8080".into(), String::new()));
    let ips = |key: &str| {
        let bound = bindings.get(key).and_then(Clone::clone).unwrap_or_default();
        bound.into_iter().map(|binding| binding.host_ip.unwrap_or_default()).collect::<Vec<_>>()
    };
    assert_eq!((ips("80/tcp"), ips("83/tcp")), (strings(&[""]), strings(&["10.0.0.7"])));
    assert_eq!((ips("84/tcp"), ips("85/tcp")), (strings(&[]), strings(&["::1"])));
}

#[test]
fn mounts_are_mapped_and_unknown_propagation_is_rejected() {
    let mount = |kind| shoal_model::Mount {
        kind,
        source: "/2".into(),
        target: "/t".into(),
        read_only: true,
        no_copy: true,
        volume_driver: Some(("local".into(), [("type".into(), "tmpfs".into())].into())),
        tmpfs_size_bytes: 64,
        tmpfs_mode: 0o700,
        ..shoal_model::Mount::default()
    };
    let mounts = vec![
        shoal_model::Mount { propagation: Some("rshared".into()), ..mount(MountKind::Bind) },
        mount(MountKind::Volume),
        shoal_model::Mount { source: String::new(), ..mount(MountKind::Tmpfs) },
    ];
    let made = of(ContainerSpec { mounts, ..ContainerSpec::default() }).unwrap();
    let made = made.host_config.unwrap().mounts.unwrap();
    assert_eq!(made[0].source.as_deref(), Some("/2"));
    let bind = made[0].bind_options.as_ref().unwrap();
    assert_eq!(bind.propagation, Some(MountBindOptionsPropagationEnum::RSHARED));
    let volume = made[1].volume_options.as_ref().unwrap();
    assert_eq!(volume.driver_config.as_ref().unwrap().name.as_deref(), Some("local"));
    assert_eq!(made[2].tmpfs_options.as_ref().unwrap().mode, Some(0o700));
    assert_eq!((made[2].source.as_ref(), made[2].typ), (None, Some(MountType::TMPFS)));
    let odd = shoal_model::Mount { propagation: Some("sideways".into()), ..mount(MountKind::Bind) };
    let error = of(ContainerSpec { mounts: vec![odd], ..ContainerSpec::default() }).unwrap_err();
    assert_eq!(error, ControllerError::Task("invalid mount: unknown bind propagation \"sideways\"".into()));
}

#[test]
fn malformed_hosts_entry_is_rejected() {
    let hosts = ContainerSpec { hosts: strings(&["name 10.0.0.1"]), ..ContainerSpec::default() };
    assert!(matches!(of(hosts), Err(ControllerError::Task(_))));
}

#[test]
fn image_has_its_familiar_name_or_else_a_label_with_it() {
    let container = ContainerSpec { image: "docker.io/library/app".into(), ..ContainerSpec::default() };
    let task = task(TaskSpec { container, ..TaskSpec::default() });
    for (reference, image, label) in [
        ("docker.io/library/app", "app:latest", None),
        ("sha256:0123456789ab", "sha256:0123456789ab", Some("app:latest")),
    ] {
        let mut body = ContainerCreateBody::default();
        set_image(&mut body, &task, reference);
        let labels = body.labels.unwrap_or_default();
        assert_eq!(
            (body.image.as_deref(), labels.get(labels::IMAGE).map(String::as_str)),
            (Some(image), label)
        );
    }
}
