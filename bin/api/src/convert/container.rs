use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_model::limits::{DURATION_MAX, ITEMS_MAX, PLACEMENTS_MAX};
use shoal_model::template::TEMPLATE_BYTES_MAX;
use shoal_model::{ContainerSpec, ContentKind, HOST_GATEWAY, HealthConfig, Ulimit};
use shoal_state::store::State;

use super::grants::{configs_json, grants, secrets_json};
use super::mount::{mount, mount_json};
use super::privileges::{privileges, privileges_json};
use super::upload::{uploaded_image, uploaded_image_json};
use super::{check_count, count, duration, nanos, non_default, short, signed, validate};
use crate::http::error::HttpError;
use shoal_api_types::{self as types, DnsConfig, Healthcheck};

/// Minimum health check interval that the engine accepts.
const HEALTH_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Maximum length of a hostname or DNS setting, before template expansion.
const NAME_BYTES_MAX: usize = 255;
/// Valid ulimit names.
const ULIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];

/// Converts and validates Docker's `ContainerSpec`. Secrets and configs are looked up in `state`,
/// and each error names its field.
pub(super) fn container(
    path: &str,
    json: types::ContainerSpec,
    state: &State,
) -> Result<ContainerSpec, HttpError> {
    let at = |field: &str| format!("{path}.{field}");
    if let Some(isolation) = json.isolation.as_deref().filter(|i| !matches!(*i, "" | "default")) {
        return Err(HttpError::field(
            &at("Isolation"),
            format!("{isolation:?} is for Windows only: omit this field"),
        ));
    }
    lists(path, &json)?;
    let image = json.image.unwrap_or_default();
    validate::image(&at("Image"), &image)?;
    let env = texts(&at("Env"), json.env, TEMPLATE_BYTES_MAX)?;
    if let Some(bad) = env.iter().position(|e| e.is_empty() || e.starts_with('=') || e.contains('\0')) {
        return Err(HttpError::field(&at(&format!("Env.{bad}")), "expected KEY=VALUE"));
    }
    let hostname = json.hostname.unwrap_or_default();
    short(&at("Hostname"), &hostname, NAME_BYTES_MAX)?;
    let stop_signal = json.stop_signal.unwrap_or_default();
    validate::signal(&at("StopSignal"), &stop_signal)?;
    let oom_score_adj = oom_score(&at("OomScoreAdj"), json.oom_score_adj)?;
    let privileges = privileges(&at("Privileges"), json.privileges.unwrap_or_default())?;
    let mut targets = BTreeSet::new();
    let mut mounts = Vec::new();
    let duplicate = |path: &str, target: &str| {
        HttpError::field(path, format!("duplicate mount point {target}: use each target only once"))
    };
    for (number, one) in json.mounts.unwrap_or_default().into_iter().enumerate() {
        let path = at(&format!("Mounts.{number}"));
        let one = mount(&path, one)?;
        if !targets.insert(one.target.clone()) {
            return Err(duplicate(&format!("{path}.Target"), &one.target));
        }
        mounts.push(one);
    }
    let (secrets, configs) = (json.secrets.unwrap_or_default(), json.configs.unwrap_or_default());
    let grants = grants(path, secrets, configs, state)?;
    for grant in &grants {
        let target = grant.path();
        if !targets.insert(target.clone()) {
            let field = match grant.kind {
                ContentKind::Secret => "Secrets",
                ContentKind::Config => "Configs",
            };
            return Err(duplicate(&at(field), &target));
        }
    }
    let dns = json.dns_config.unwrap_or_default();
    let check = json.healthcheck.unwrap_or_default();
    Ok(ContainerSpec {
        image,
        resolved_image: None,
        uploaded_image: uploaded_image(&at("UploadedImage"), json.uploaded_image.unwrap_or_default())?,
        registry_auth: None,
        labels: json.labels.unwrap_or_default(),
        command: json.command.unwrap_or_default(),
        args: json.args.unwrap_or_default(),
        hostname,
        env,
        dir: json.dir.unwrap_or_default(),
        user: json.user.unwrap_or_default(),
        groups: json.groups.unwrap_or_default(),
        init: json.init,
        tty: json.tty.unwrap_or_default(),
        open_stdin: json.open_stdin.unwrap_or_default(),
        read_only: json.read_only.unwrap_or_default(),
        stop_signal,
        stop_grace_period: duration(&at("StopGracePeriod"), json.stop_grace_period, DURATION_MAX)?,
        mounts,
        grants,
        hosts: hosts(&at("Hosts"), json.hosts.unwrap_or_default())?,
        dns_nameservers: nameservers(&at("DNSConfig.Nameservers"), dns.nameservers.unwrap_or_default())?,
        dns_search: texts(&at("DNSConfig.Search"), dns.search, NAME_BYTES_MAX)?,
        dns_options: texts(&at("DNSConfig.Options"), dns.options, NAME_BYTES_MAX)?,
        healthcheck: health(&at("Healthcheck"), check)?,
        sysctls: json.sysctls.unwrap_or_default(),
        cap_add: json.capability_add.unwrap_or_default(),
        cap_drop: json.capability_drop.unwrap_or_default(),
        ulimits: ulimits(&at("Ulimits"), json.ulimits.unwrap_or_default())?,
        oom_score_adj,
        privileges,
        stdin_once: false,
        next_version_field: false,
    })
}

fn oom_score(path: &str, score: Option<i64>) -> Result<i32, HttpError> {
    let score = score.unwrap_or_default();
    let fits = i32::try_from(score).ok().filter(|score| (-1000..=1000).contains(score));
    fits.ok_or_else(|| HttpError::field(path, format!("{score} is out of range: expected -1000 to 1000")))
}

/// Validates a health check duration. Returns zero if it is unset.
fn health_time(path: &str, value: Option<i64>) -> Result<Duration, HttpError> {
    let time = duration(path, value, DURATION_MAX)?.unwrap_or_default();
    if time > Duration::ZERO && time < HEALTH_INTERVAL_MIN {
        return Err(HttpError::field(
            path,
            "cannot be less than 1 ms: specify nanoseconds, or 0 to use the image's setting",
        ));
    }
    Ok(time)
}

/// Rejects a list that contains a string longer than `most` bytes.
fn texts(path: &str, texts: Option<Vec<String>>, most: usize) -> Result<Vec<String>, HttpError> {
    let texts = texts.unwrap_or_default();
    for (at, text) in texts.iter().enumerate() {
        short(&format!("{path}.{at}"), text, most)?;
    }
    Ok(texts)
}

fn lists(path: &str, json: &types::ContainerSpec) -> Result<(), HttpError> {
    fn list<T>(list: &Option<Vec<T>>) -> usize {
        list.as_ref().map_or(0, Vec::len)
    }
    fn map(map: &Option<BTreeMap<String, String>>) -> usize {
        map.as_ref().map_or(0, BTreeMap::len)
    }
    let dns =
        |of: fn(&DnsConfig) -> &Option<Vec<String>>| json.dns_config.as_ref().map_or(0, |dns| list(of(dns)));
    for (field, items, most) in [
        ("Labels", map(&json.labels), ITEMS_MAX),
        ("Command", list(&json.command), ITEMS_MAX),
        ("Args", list(&json.args), ITEMS_MAX),
        ("Env", list(&json.env), ITEMS_MAX),
        ("Groups", list(&json.groups), PLACEMENTS_MAX),
        ("Mounts", list(&json.mounts), PLACEMENTS_MAX),
        ("Hosts", list(&json.hosts), ITEMS_MAX),
        ("DNSConfig.Nameservers", dns(|dns| &dns.nameservers), PLACEMENTS_MAX),
        ("DNSConfig.Search", dns(|dns| &dns.search), PLACEMENTS_MAX),
        ("DNSConfig.Options", dns(|dns| &dns.options), PLACEMENTS_MAX),
        ("Sysctls", map(&json.sysctls), PLACEMENTS_MAX),
        ("CapabilityAdd", list(&json.capability_add), PLACEMENTS_MAX),
        ("CapabilityDrop", list(&json.capability_drop), PLACEMENTS_MAX),
        ("Ulimits", list(&json.ulimits), PLACEMENTS_MAX),
    ] {
        check_count(&format!("{path}.{field}"), items, most)?;
    }
    Ok(())
}

fn hosts(path: &str, hosts: Vec<String>) -> Result<Vec<String>, HttpError> {
    for (at, line) in hosts.iter().enumerate() {
        let mut fields = line.split_whitespace();
        let is_address = |ip: &str| ip == HOST_GATEWAY || ip.parse::<std::net::IpAddr>().is_ok();
        if !fields.next().is_some_and(is_address) || fields.next().is_none() {
            return Err(HttpError::field(
                &format!("{path}.{at}"),
                format!(
                    "invalid entry {line:?}: expected IP_ADDRESS HOST_NAME, where the address may \
                     be {HOST_GATEWAY}"
                ),
            ));
        }
    }
    Ok(hosts)
}

fn nameservers(path: &str, servers: Vec<String>) -> Result<Vec<String>, HttpError> {
    match servers.iter().position(|s| s.parse::<std::net::IpAddr>().is_err()) {
        Some(at) => Err(HttpError::field(
            &format!("{path}.{at}"),
            format!("invalid DNS server {:?}: expected an IP address", servers[at]),
        )),
        None => Ok(servers),
    }
}

fn ulimits(path: &str, limits: Vec<types::Ulimit>) -> Result<Vec<Ulimit>, HttpError> {
    let mut read: Vec<Ulimit> = Vec::new();
    for (at, limit) in limits.into_iter().enumerate() {
        let limit = Ulimit {
            name: limit.name.unwrap_or_default(),
            soft: limit.soft.unwrap_or_default(),
            hard: limit.hard.unwrap_or_default(),
        };
        let problem = if !ULIMITS.contains(&limit.name.as_str()) {
            Some("unknown ulimit: expected a name such as nofile or nproc")
        } else if limit.soft < -1 || limit.hard < -1 {
            Some("invalid limit: expected -1 (unlimited) or greater")
        } else if limit.hard >= 0 && (limit.soft > limit.hard || limit.soft < 0) {
            Some("the soft limit is above the hard limit: lower the soft limit")
        } else if read.iter().any(|known| known.name == limit.name) {
            Some("duplicate ulimit: specify it only once")
        } else {
            None
        };
        if let Some(problem) = problem {
            return Err(HttpError::field(&format!("{path}.{at}"), problem));
        }
        read.push(limit);
    }
    Ok(read)
}

fn health(path: &str, json: Healthcheck) -> Result<Option<HealthConfig>, HttpError> {
    let time = |field: &str, value| health_time(&format!("{path}.{field}"), value);
    let read = HealthConfig {
        interval: time("Interval", json.interval)?,
        timeout: time("Timeout", json.timeout)?,
        start_period: time("StartPeriod", json.start_period)?,
        start_interval: time("StartInterval", json.start_interval)?,
        retries: count(&format!("{path}.Retries"), json.retries, u32::MAX.into())?,
        test: json.test.unwrap_or_default(),
    };
    check_count(&format!("{path}.Test"), read.test.len(), ITEMS_MAX)?;
    match read.test.first().map(String::as_str) {
        // The engine accepts this, and panics when it runs the check.
        Some("CMD") if read.test.len() == 1 => {
            return Err(HttpError::field(&format!("{path}.Test"), "missing command: expected it after CMD"));
        }
        None | Some("NONE" | "CMD" | "CMD-SHELL" | "") => {}
        Some(other) => {
            return Err(HttpError::field(
                &format!("{path}.Test.0"),
                format!("unknown test type {other:?}: expected NONE, CMD or CMD-SHELL"),
            ));
        }
    }
    Ok(non_default(&read))
}

/// Converts a container specification to Docker's JSON. Registry credentials are never included.
pub(super) fn container_json(container: &ContainerSpec) -> types::ContainerSpec {
    let dns = DnsConfig {
        nameservers: non_default(&container.dns_nameservers),
        search: non_default(&container.dns_search),
        options: non_default(&container.dns_options),
    };
    let ulimit =
        |u: &Ulimit| types::Ulimit { name: non_default(&u.name), soft: Some(u.soft), hard: Some(u.hard) };
    types::ContainerSpec {
        image: Some(container.image.clone()),
        uploaded_image: non_default(&uploaded_image_json(&container.uploaded_image)),
        labels: non_default(&container.labels),
        command: non_default(&container.command),
        args: non_default(&container.args),
        hostname: non_default(&container.hostname),
        env: non_default(&container.env),
        dir: non_default(&container.dir),
        user: non_default(&container.user),
        groups: non_default(&container.groups),
        init: container.init,
        stop_signal: non_default(&container.stop_signal),
        tty: non_default(&container.tty),
        open_stdin: non_default(&container.open_stdin),
        read_only: non_default(&container.read_only),
        mounts: non_default(&container.mounts.iter().map(mount_json).collect()),
        stop_grace_period: container.stop_grace_period.map(nanos),
        healthcheck: container.healthcheck.as_ref().map(health_json),
        hosts: non_default(&container.hosts),
        dns_config: Some(dns),
        isolation: Some("default".to_owned()),
        sysctls: non_default(&container.sysctls),
        capability_add: non_default(&container.cap_add),
        capability_drop: non_default(&container.cap_drop),
        ulimits: non_default(&container.ulimits.iter().map(ulimit).collect()),
        privileges: privileges_json(&container.privileges),
        secrets: non_default(&secrets_json(&container.grants)),
        configs: non_default(&configs_json(&container.grants)),
        oom_score_adj: non_default(&i64::from(container.oom_score_adj)),
    }
}

fn health_json(health: &HealthConfig) -> Healthcheck {
    Healthcheck {
        test: non_default(&health.test),
        interval: non_default(&nanos(health.interval)),
        timeout: non_default(&nanos(health.timeout)),
        start_period: non_default(&nanos(health.start_period)),
        start_interval: non_default(&nanos(health.start_interval)),
        retries: non_default(&signed(health.retries)),
    }
}
