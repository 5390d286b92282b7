//! Converts a task spec to the engine's container create request. Values that the engine cannot
//! accept are rejected, never dropped silently.

use std::time::Duration;

use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, DeviceMapping, DeviceRequest, HealthConfig, HostConfig,
    HostConfigIsolationEnum, HostConfigLogConfig, Mount, MountBindOptions, MountBindOptionsPropagationEnum,
    MountTmpfsOptions, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig, PortBinding, PortMap,
    ResourcesUlimits,
};
use shoal_agent::task::ControllerError;
use shoal_model::labels::{Device, Gpus, HostAccess, addresses_to_bind};
use shoal_model::{
    EngineNetwork, Grant, HOST_GATEWAY, MountKind, NodeId, PortConfig, PortMode, Privileges, Protocol,
    Reference, Seccomp, Task,
};

use crate::{labels, networks};

/// Returns this host's IP addresses.
pub(crate) type OwnAddresses = dyn Fn() -> std::io::Result<Vec<std::net::IpAddr>> + Send + Sync;

/// Returns the host path of a task's secret or config, given its index in
/// `ContainerSpec::grants`.
pub(crate) type GrantPathFn<'a> = dyn Fn(usize) -> std::io::Result<std::path::PathBuf> + Sync + 'a;

/// Builds the container create request for a task.
pub(crate) fn container(
    task: &Task,
    node: NodeId,
    own: &OwnAddresses,
    file: &GrantPathFn<'_>,
) -> Result<ContainerCreateBody, ControllerError> {
    let spec = &task.spec.container;
    // With host networking, ports are reachable directly and need no bindings.
    let is_on_host = task.spec.engine_network == Some(EngineNetwork::Host);
    let host_ports = task.ports.iter().filter(|port| port.mode == PortMode::Host && !is_on_host);
    let host_ports: Vec<&PortConfig> = host_ports.collect();
    Ok(ContainerCreateBody {
        image: Some(spec.image.clone()),
        hostname: text(&spec.hostname),
        user: text(&spec.user),
        working_dir: text(&spec.dir),
        env: list(&spec.env),
        entrypoint: list(&spec.command),
        cmd: list(&spec.args),
        tty: Some(spec.tty),
        open_stdin: Some(spec.open_stdin),
        stdin_once: spec.stdin_once.then_some(true),
        labels: Some(labels::of(task, node).into_iter().collect()),
        stop_signal: text(&spec.stop_signal),
        stop_timeout: Some(whole_seconds(spec.stop_grace()).into()),
        healthcheck: spec.healthcheck.as_ref().map(health),
        exposed_ports: list(&host_ports.iter().map(|port| port_key(port)).collect::<Vec<_>>()),
        host_config: Some(host(task, port_bindings(&host_ports, own)?, file)?),
        networking_config: networks::first(task).map(|(_, config)| config),
        ..ContainerCreateBody::default()
    })
}

/// Sets the image to `reference`, in Swarm's notation. If that is an ID or a digest instead of the
/// task's image name, a label keeps the name for the API.
pub(crate) fn set_image(body: &mut ContainerCreateBody, task: &Task, reference: &str) {
    let [name, used] =
        [task.spec.container.image.as_str(), reference].map(|it| Reference::parse(it).familiar());
    if name != used {
        body.labels.get_or_insert_default().insert(labels::IMAGE.to_owned(), name);
    }
    body.image = Some(used);
}

fn host(task: &Task, ports: PortMap, file: &GrantPathFn<'_>) -> Result<HostConfig, ControllerError> {
    let spec = &task.spec.container;
    // As in Swarm, reservations only affect scheduling. The engine would reject those below 6 MB.
    let limits = &task.spec.resources.limits;
    let mounts = spec.mounts.iter().map(mount);
    let files = spec.grants.iter().enumerate().map(|(number, grant)| granted(grant, file(number)));
    let mounts: Result<Vec<Mount>, ControllerError> = mounts.chain(files).collect();
    let access =
        HostAccess::from_labels(&spec.labels).map_err(|error| ControllerError::Task(error.to_string()))?;
    let engine_network = task.spec.engine_network.map(|network| network.name().to_owned());
    Ok(HostConfig {
        nano_cpus: amount("cpu limit", limits.nano_cpus)?,
        memory: amount("memory limit", limits.memory_bytes)?,
        pids_limit: amount("pids limit", limits.pids)?,
        // The init process is off unless requested, because images with their own init need PID 1,
        // and it slows down each start.
        init: spec.init,
        isolation: Some(HostConfigIsolationEnum::DEFAULT),
        readonly_rootfs: Some(spec.read_only),
        group_add: list(&spec.groups),
        mounts: Some(mounts?),
        extra_hosts: list(&extra_hosts(&spec.hosts)?),
        dns: list(&spec.dns_nameservers),
        network_mode: engine_network.or_else(|| networks::first(task).map(|(name, _)| name)),
        dns_search: list(&spec.dns_search),
        dns_options: list(&spec.dns_options),
        sysctls: (!spec.sysctls.is_empty()).then(|| spec.sysctls.clone().into_iter().collect()),
        cap_add: list(&spec.cap_add),
        cap_drop: list(&spec.cap_drop),
        ulimits: Some(spec.ulimits.iter().map(ulimit).collect()),
        log_config: task.spec.log_driver.as_ref().map(|driver| HostConfigLogConfig {
            typ: text(&driver.name),
            config: Some(driver.options.clone().into_iter().collect()),
        }),
        port_bindings: (!ports.is_empty()).then_some(ports),
        oom_score_adj: (spec.oom_score_adj != 0).then(|| spec.oom_score_adj.into()),
        security_opt: list(&security(&spec.privileges)),
        privileged: access.privileged.then_some(true),
        devices: (!access.devices.is_empty()).then(|| access.devices.iter().map(device).collect()),
        device_requests: access.gpus.as_ref().map(|gpus| vec![gpus_request(gpus)]),
        shm_size: amount("shm size", access.shm_size_bytes)?,
        ipc_mode: access.host_ipc.then(|| "host".to_owned()),
        pid_mode: access.host_pid.then(|| "host".to_owned()),
        ..HostConfig::default()
    })
}

fn device(device: &Device) -> DeviceMapping {
    DeviceMapping {
        path_on_host: text(&device.host),
        path_in_container: text(&device.container),
        cgroup_permissions: text(&device.permissions),
    }
}

fn gpus_request(gpus: &Gpus) -> DeviceRequest {
    let count = match gpus {
        Gpus::All => -1,
        Gpus::Count(count) => i64::from(*count),
    };
    let capabilities = Some(vec![vec!["gpu".to_owned()]]);
    DeviceRequest { count: Some(count), capabilities, ..DeviceRequest::default() }
}

/// Builds the engine's `SecurityOpt` list.
fn security(privileges: &Privileges) -> Vec<String> {
    let mut security_opts = Vec::new();
    if let Some(context) = &privileges.selinux {
        security_opts.extend(context.disable.then(|| "label=disable".to_owned()));
        let parts = [
            ("user", &context.user),
            ("role", &context.role),
            ("type", &context.kind),
            ("level", &context.level),
        ];
        let specified = parts.into_iter().filter(|(_, value)| !value.is_empty());
        security_opts.extend(specified.map(|(part, value)| format!("label={part}:{value}")));
    }
    security_opts.extend(privileges.seccomp.as_ref().map(|profile| match profile {
        Seccomp::Unconfined => "seccomp=unconfined".to_owned(),
        Seccomp::Custom(profile) => format!("seccomp={profile}"),
    }));
    security_opts.extend(privileges.is_apparmor_off.then(|| "apparmor=unconfined".to_owned()));
    security_opts.extend(privileges.no_new_privileges.then(|| "no-new-privileges=true".to_owned()));
    security_opts
}

/// Builds the read-only bind mount for a secret or config file.
fn granted(grant: &Grant, source: std::io::Result<std::path::PathBuf>) -> Result<Mount, ControllerError> {
    // The file existed earlier, so the directory was cleared externally. A retry will fetch it
    // again.
    let source = source.map_err(|error| {
        ControllerError::Unavailable(format!(
            "the file for {} {} is missing: {error}",
            grant.kind, grant.name
        ))
    })?;
    Ok(Mount {
        typ: Some(MountType::BIND),
        source: Some(source.to_string_lossy().into_owned()),
        target: Some(grant.path()),
        read_only: Some(true),
        ..Mount::default()
    })
}

fn mount(mount: &shoal_model::Mount) -> Result<Mount, ControllerError> {
    let mut out = Mount {
        source: text(&mount.source),
        target: Some(mount.target.clone()),
        read_only: Some(mount.read_only),
        ..Mount::default()
    };
    match mount.kind {
        MountKind::Bind => {
            out.typ = Some(MountType::BIND);
            let set = |is: bool| is.then_some(true);
            out.bind_options = Some(MountBindOptions {
                propagation: mount.propagation.as_deref().map(propagation).transpose()?,
                non_recursive: set(mount.non_recursive),
                create_mountpoint: set(mount.create_source),
                read_only_non_recursive: set(mount.read_only_non_recursive),
                read_only_force_recursive: set(mount.read_only_force_recursive),
            });
        }
        MountKind::Volume => {
            out.typ = Some(MountType::VOLUME);
            out.volume_options = Some(MountVolumeOptions {
                no_copy: Some(mount.no_copy),
                labels: (!mount.volume_labels.is_empty())
                    .then(|| mount.volume_labels.clone().into_iter().collect()),
                driver_config: mount.volume_driver.as_ref().map(|(name, options)| {
                    MountVolumeOptionsDriverConfig {
                        name: text(name),
                        options: Some(options.clone().into_iter().collect()),
                    }
                }),
                subpath: text(&mount.subpath),
            });
        }
        MountKind::Tmpfs => {
            out.typ = Some(MountType::TMPFS);
            out.tmpfs_options = Some(MountTmpfsOptions {
                size_bytes: amount("tmpfs size", mount.tmpfs_size_bytes)?,
                mode: amount("tmpfs mode", u64::from(mount.tmpfs_mode))?,
                options: (!mount.tmpfs_options.is_empty()).then(|| mount.tmpfs_options.clone()),
            });
        }
    }
    Ok(out)
}

fn propagation(word: &str) -> Result<MountBindOptionsPropagationEnum, ControllerError> {
    use MountBindOptionsPropagationEnum as P;
    [P::PRIVATE, P::RPRIVATE, P::SHARED, P::RSHARED, P::SLAVE, P::RSLAVE]
        .into_iter()
        .find(|known| known.to_string() == word)
        .ok_or_else(|| ControllerError::Task(format!("invalid mount: unknown bind propagation {word:?}")))
}

fn health(check: &shoal_model::HealthConfig) -> HealthConfig {
    let nanos =
        |time: Duration| (!time.is_zero()).then(|| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX));
    HealthConfig {
        test: list(&check.test),
        interval: nanos(check.interval),
        timeout: nanos(check.timeout),
        start_period: nanos(check.start_period),
        retries: (check.retries > 0).then(|| i64::try_from(check.retries).unwrap_or(i64::MAX)),
        start_interval: nanos(check.start_interval),
    }
}

/// Rejects a container whose health check has no command. The engine panics when it runs that
/// check, which stops all containers on the host.
pub(crate) fn check_health_command(container: &ContainerInspectResponse) -> Result<(), ControllerError> {
    let check = container.config.as_ref().and_then(|config| config.healthcheck.as_ref());
    match check.and_then(|check| check.test.as_deref()) {
        Some([kind]) if kind == "CMD" => Err(ControllerError::Task(
            "invalid health check: expected a command after CMD; fix it in the image or the service".into(),
        )),
        _ => Ok(()),
    }
}

fn ulimit(limit: &shoal_model::Ulimit) -> ResourcesUlimits {
    ResourcesUlimits { name: text(&limit.name), soft: Some(limit.soft), hard: Some(limit.hard) }
}

/// Converts `IP name…` lines to one `name:IP` entry per name. The engine resolves `host-gateway`
/// itself.
fn extra_hosts(lines: &[String]) -> Result<Vec<String>, ControllerError> {
    let mut out = Vec::new();
    for line in lines {
        let mut fields = line.split_whitespace();
        let is_address = |ip: &&str| *ip == HOST_GATEWAY || ip.parse::<std::net::IpAddr>().is_ok();
        let ip = fields.next().filter(is_address);
        let ip = ip.ok_or_else(|| {
            ControllerError::Task(format!("invalid hosts entry {line:?}: expected an IP address first"))
        })?;
        out.extend(fields.map(|name| format!("{name}:{ip}")));
    }
    Ok(out)
}

/// Builds the host port bindings. A port restricted to certain addresses is bound only on those
/// that this host has, which may be none.
fn port_bindings(ports: &[&PortConfig], own: &OwnAddresses) -> Result<PortMap, ControllerError> {
    let has_address_filter = ports.iter().any(|port| !port.at.is_empty());
    let own = if has_address_filter { own() } else { Ok(Vec::new()) };
    let own =
        own.map_err(|error| ControllerError::Unavailable(format!("failed to list host addresses: {error}")))?;
    let mut bindings = PortMap::new();
    for port in ports {
        // An empty port lets the engine choose.
        let host_port = match port.published_port {
            0 => String::new(),
            number => number.to_string(),
        };
        let addresses = if port.at.is_empty() {
            vec![None]
        } else {
            addresses_to_bind(&port.at, &own).into_iter().map(|address| Some(address.to_string())).collect()
        };
        let binding = |host_ip| PortBinding { host_ip, host_port: Some(host_port.clone()) };
        let bound = bindings.entry(port_key(port)).or_insert_with(|| Some(Vec::new()));
        bound.get_or_insert_default().extend(addresses.into_iter().map(binding));
    }
    bindings.retain(|_, bound| bound.as_ref().is_some_and(|bound| !bound.is_empty()));
    Ok(bindings)
}

pub(crate) fn port_key(port: &PortConfig) -> String {
    let protocol = match port.protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    };
    format!("{}/{protocol}", port.target_port)
}

/// Rounds up to whole seconds, so that a short grace period does not become zero. Capped at
/// `i32::MAX`, because the engine converts the value to 64-bit nanoseconds.
pub(crate) fn whole_seconds(time: Duration) -> i32 {
    i32::try_from(time.as_millis().div_ceil(1000)).unwrap_or(i32::MAX)
}

fn amount(what: &str, value: u64) -> Result<Option<i64>, ControllerError> {
    let overflow = |_| ControllerError::Task(format!("invalid {what} {value}: exceeds the engine's maximum"));
    Ok(Some(i64::try_from(value).map_err(overflow)?).filter(|value| *value > 0))
}

fn text(value: &str) -> Option<String> {
    (!value.is_empty()).then(|| value.to_string())
}

fn list(values: &[String]) -> Option<Vec<String>> {
    (!values.is_empty()).then(|| values.to_vec())
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;
