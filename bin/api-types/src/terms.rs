//! The user's terms for API fields: the keys of a stack file, and the flags of the CLI.
//!
//! The API names a field by its path, as in `Spec.TaskTemplate.ContainerSpec.Secrets: not found`, so
//! that a client can find the line, flag or form field that has set it. Clients show these terms
//! instead of the path.

/// The paths in a stack file of those API fields for which snake case does not yield them.
const RENAMED: &[(&str, &str)] = &[
    ("Labels", "deploy.labels"),
    ("Mode", "deploy.mode"),
    ("Mode.Replicated", "deploy"),
    ("Mode.ReplicatedJob", "deploy"),
    ("Mode.ReplicatedJob.TotalCompletions", "deploy.replicas"),
    ("UpdateConfig", "deploy.update_config"),
    ("RollbackConfig", "deploy.rollback_config"),
    ("EndpointSpec", ""),
    ("EndpointSpec.Mode", "deploy.endpoint_mode"),
    ("TaskTemplate", ""),
    ("TaskTemplate.Placement", "deploy.placement"),
    ("TaskTemplate.Placement.MaxReplicas", "deploy.placement.max_replicas_per_node"),
    ("TaskTemplate.RestartPolicy", "deploy.restart_policy"),
    ("TaskTemplate.Resources", "deploy.resources"),
    ("TaskTemplate.Resources.Limits.NanoCPUs", "deploy.resources.limits.cpus"),
    ("TaskTemplate.Resources.Limits.MemoryBytes", "deploy.resources.limits.memory"),
    ("TaskTemplate.Resources.Reservations.NanoCPUs", "deploy.resources.reservations.cpus"),
    ("TaskTemplate.Resources.Reservations.MemoryBytes", "deploy.resources.reservations.memory"),
    ("TaskTemplate.LogDriver", "logging"),
    ("TaskTemplate.LogDriver.Name", "logging.driver"),
    ("TaskTemplate.ContainerSpec", ""),
    ("TaskTemplate.ContainerSpec.Command", "entrypoint"),
    ("TaskTemplate.ContainerSpec.Args", "command"),
    ("TaskTemplate.ContainerSpec.Env", "environment"),
    ("TaskTemplate.ContainerSpec.Dir", "working_dir"),
    ("TaskTemplate.ContainerSpec.Groups", "group_add"),
    ("TaskTemplate.ContainerSpec.OpenStdin", "stdin_open"),
    ("TaskTemplate.ContainerSpec.Mounts", "volumes"),
    ("TaskTemplate.ContainerSpec.Hosts", "extra_hosts"),
    ("TaskTemplate.ContainerSpec.DNSConfig.Nameservers", "dns"),
    ("TaskTemplate.ContainerSpec.DNSConfig.Search", "dns_search"),
    ("TaskTemplate.ContainerSpec.DNSConfig.Options", "dns_opt"),
    ("TaskTemplate.ContainerSpec.CapabilityAdd", "cap_add"),
    ("TaskTemplate.ContainerSpec.CapabilityDrop", "cap_drop"),
    ("TaskTemplate.ContainerSpec.Privileges", "security_opt"),
];
/// Like [`RENAMED`], for single names at any depth.
const WORDS: &[(&str, &str)] = &[
    ("BindOptions", "bind"),
    ("VolumeOptions", "volume"),
    ("TmpfsOptions", "tmpfs"),
    ("ImageOptions", "image"),
    ("CreateMountpoint", "create_host_path"),
    ("NoCopy", "nocopy"),
    ("SizeBytes", "size"),
    ("TargetPort", "target"),
    ("PublishedPort", "published"),
    ("PublishMode", "mode"),
    ("File", ""),
    ("SecretID", "source"),
    ("SecretName", "source"),
    ("ConfigID", "source"),
    ("ConfigName", "source"),
    ("SpreadDescriptor", ""),
    ("SELinuxContext", "label"),
    ("AppArmor", "apparmor"),
    ("ExternalCAs", "external_cas"),
    ("EnableIPv4", "enable_ipv4"),
    ("EnableIPv6", "enable_ipv6"),
];
/// API fields whose keys are chosen by users.
pub const MAPS: [&str; 5] = ["DriverOpts", "Labels", "Env", "Sysctls", "Options"];

/// Maps API fields to the flags that set them. Subfields and list indices match too.
const FLAGS: &[(&str, &str)] = &[
    ("Spec.Name", "--name"),
    ("Spec.Mode.Replicated.Replicas", "--replicas"),
    ("Spec.EndpointSpec.Ports", "--publish"),
    ("Spec.TaskTemplate.Resources.Limits.MemoryBytes", "--limit-memory"),
    ("Spec.TaskTemplate.Resources.Limits.NanoCPUs", "--limit-cpu"),
    ("Spec.TaskTemplate.Resources.Limits.Pids", "--limit-pids"),
    ("Spec.TaskTemplate.Resources.Reservations.MemoryBytes", "--reserve-memory"),
    ("Spec.TaskTemplate.Resources.Reservations.NanoCPUs", "--reserve-cpu"),
    ("Spec.TaskTemplate.Placement.Constraints", "--constraint"),
    ("Spec.TaskTemplate.Networks", "--network"),
    ("Spec.TaskTemplate.RestartPolicy.MaxAttempts", "--restart-max-attempts"),
    ("Spec.TaskTemplate.ContainerSpec.Env", "--env"),
    ("Spec.TaskTemplate.ContainerSpec.Mounts", "--mount"),
    ("Spec.TaskTemplate.ContainerSpec.Hostname", "--hostname"),
    ("Spec.TaskTemplate.ContainerSpec.StopSignal", "--stop-signal"),
    ("Spec.TaskTemplate.ContainerSpec.StopGracePeriod", "--stop-grace-period"),
    ("Spec.TaskTemplate.ContainerSpec.Healthcheck.Test", "--health-cmd"),
    ("Spec.TaskTemplate.ContainerSpec.Healthcheck.Interval", "--health-interval"),
    ("Spec.TaskTemplate.ContainerSpec.Healthcheck.Timeout", "--health-timeout"),
    ("Spec.TaskTemplate.ContainerSpec.Healthcheck.Retries", "--health-retries"),
    ("Spec.TaskTemplate.ContainerSpec.Healthcheck.StartPeriod", "--health-start-period"),
    ("Spec.TaskTemplate.ContainerSpec.Dir", "--workdir"),
    ("Spec.TaskTemplate.ContainerSpec.Ulimits", "--ulimit"),
    ("Spec.TaskTemplate.RestartPolicy.Delay", "--restart-delay"),
    ("Spec.TaskTemplate.RestartPolicy.Window", "--restart-window"),
    ("Spec.TaskTemplate.Placement.MaxReplicas", "--replicas-max-per-node"),
    ("Spec.TaskTemplate.Placement.Preferences", "--placement-pref"),
    ("Spec.UpdateConfig.Delay", "--update-delay"),
    ("Spec.UpdateConfig.Monitor", "--update-monitor"),
    ("Spec.UpdateConfig.Parallelism", "--update-parallelism"),
    ("Spec.UpdateConfig.MaxFailureRatio", "--update-max-failure-ratio"),
    ("Spec.RollbackConfig.Delay", "--rollback-delay"),
    ("Spec.RollbackConfig.Monitor", "--rollback-monitor"),
    ("Spec.RollbackConfig.Parallelism", "--rollback-parallelism"),
    ("Spec.RollbackConfig.MaxFailureRatio", "--rollback-max-failure-ratio"),
    ("Spec.Orchestration.TaskHistoryRetentionLimit", "--task-history-limit"),
    ("Spec.Dispatcher.HeartbeatPeriod", "--dispatcher-heartbeat"),
    ("Spec.Raft.KeepOldSnapshots", "--max-snapshots"),
    ("Spec.CAConfig.NodeCertExpiry", "--cert-expiry"),
    ("Spec.CAConfig.SigningCACert", "--ca-cert"),
    ("Spec.CAConfig.SigningCAKey", "--ca-key"),
    ("Spec.Templating", "--template-driver"),
    ("SubnetSize", "--default-addr-pool-mask-length"),
    ("JoinToken", "--token"),
    ("Stacks", "--stack"),
    ("TrustedProxies", "--trusted-proxy"),
    ("MiddlewaresAdd", "--middleware"),
    ("MiddlewaresRemove", "--middleware-rm"),
];

/// Returns the key in a stack file for the path of a field, with or without `Spec.`. List indices are
/// omitted, because the file can have another order.
#[must_use]
pub fn key(path: &str) -> String {
    let mut rest = path.strip_prefix("Spec.").unwrap_or(path);
    let (mut names, mut keys) = (Vec::new(), Vec::new());

    while !rest.is_empty() {
        let (name, tail) = rest.split_once(['.', '[', ']']).unwrap_or((rest, ""));
        rest = tail;
        if is_index(name) {
            continue;
        }

        names.push(name);
        match lookup(RENAMED, &names.join(".")) {
            Some(renamed) => keys = vec![renamed.to_owned()],
            None => keys.push(lookup(WORDS, name).map_or_else(|| snake_case(name), str::to_owned)),
        }

        if MAPS.contains(&name) && !is_index(rest) {
            keys.push(rest.to_owned());
            break;
        }
    }

    keys.retain(|key| !key.is_empty());
    if keys.is_empty() { "service".to_owned() } else { keys.join(".") }
}

/// Returns the flag that sets a field, if one is listed.
#[must_use]
pub fn flag(path: &str) -> Option<&'static str> {
    FLAGS.iter().find_map(|(field, flag)| {
        let rest = path.strip_prefix(field)?;
        (rest.is_empty() || rest.starts_with('.')).then_some(*flag)
    })
}

/// Splits an error of the API into the path of a field and the problem, if it starts with a path.
#[must_use]
pub fn split_field(message: &str) -> Option<(&str, &str)> {
    let (path, problem) = message.split_once(": ")?;
    let root = path.split('.').next()?;

    let is_name =
        root.starts_with(|c: char| c.is_ascii_uppercase()) && root.chars().all(char::is_alphanumeric);
    (is_name && !path.contains(char::is_whitespace)).then_some((path, problem))
}

/// Replaces each `Spec.Path.To.Field:` in any text.
#[must_use]
pub fn reword(text: &str) -> String {
    let replace = |word: &str| match word.strip_suffix(": ") {
        Some(path) if path.starts_with("Spec.") => format!("{}: ", term(path)),
        _ => word.to_owned(),
    };
    text.split_inclusive([' ', '\n']).map(replace).collect()
}

/// Like [`reword`], for an error of the API, which can also start with a field outside of a spec. That
/// field is named by its flag if the user has typed it among `args`.
#[must_use]
pub fn reword_error(message: &str, args: &[String]) -> String {
    let Some((path, problem)) = split_field(message) else { return reword(message) };

    let name = path.rsplit('.').find(|name| !is_index(name)).unwrap_or(path);
    let flag = flag(path).map_or_else(|| format!("--{}", snake_case(name).replace('_', "-")), str::to_owned);
    let is_typed = args.iter().any(|arg| arg.split('=').next() == Some(flag.as_str()));

    let subject = if is_typed && !path.contains("Labels.") { flag } else { term(path) };
    format!("{subject}: {}", reword(problem))
}

/// Like [`key`], for any kind of object. Only services have their labels under `deploy`.
fn term(path: &str) -> String {
    let key = key(path);
    match key.strip_prefix("deploy.labels") {
        Some("") => "labels".to_owned(),
        Some(label) => format!("label {}", label.trim_start_matches('.')),
        None => key,
    }
}

fn lookup(table: &[(&str, &'static str)], field: &str) -> Option<&'static str> {
    table.iter().find(|(known, _)| *known == field).map(|(_, term)| *term)
}

fn is_index(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

fn snake_case(name: &str) -> String {
    let mut words = String::new();
    let mut letters = name.chars().peekable();

    while let Some(letter) = letters.next() {
        let follows_word = words.ends_with(|last: char| last.is_ascii_lowercase());
        let follows_acronym = !words.is_empty() && letters.peek().is_some_and(char::is_ascii_lowercase);
        if letter.is_ascii_uppercase() && (follows_word || follows_acronym) {
            words.push('_');
        }
        words.push(letter);
    }
    words.to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_the_keys_of_a_stack_file() {
        for (path, expected) in [
            ("Spec.TaskTemplate.ContainerSpec.Mounts.2.TmpfsOptions.SizeBytes", "volumes.tmpfs.size"),
            ("Spec.TaskTemplate.ContainerSpec.Configs[0].File.Mode", "configs.mode"),
            ("Spec.TaskTemplate.ContainerSpec.Env.3", "environment"),
            ("Spec.Labels.myTeam.80.Mode", "deploy.labels.myTeam.80.Mode"),
            ("Spec.TaskTemplate", "service"),
            ("Mode.Replicated.Replicas", "deploy.replicas"),
            ("IPAM.Config.0.IPRange", "ipam.config.ip_range"),
        ] {
            assert_eq!(key(path), expected);
        }
    }

    #[test]
    fn every_path_in_a_text_is_replaced() {
        let text = "- db: Spec.TaskTemplate.ContainerSpec.Secrets: a\nSpec.Labels.shoal.scale: b";

        assert_eq!(reword(text), "- db: secrets: a\nlabel shoal.scale: b");
    }

    #[test]
    fn errors_name_only_flags_that_were_typed() {
        let args = ["--cert-expiry=1s", "--acme-roots", "--name"].map(str::to_owned);

        for (message, expected) in [
            ("Spec.CAConfig.NodeCertExpiry: a", "--cert-expiry: a"),
            ("ACMERoots.0: a", "--acme-roots: a"),
            ("Spec.EndpointSpec.Ports: a", "ports: a"),
            ("Spec.Labels.team.name: a", "label team.name: a"),
        ] {
            assert_eq!(reword_error(message, &args), expected);
        }
    }

    #[test]
    fn other_errors_are_unchanged() {
        for message in ["No such image: a", "DB_URL: unset", "update out of sequence", "a/Spec.yml: b", ""] {
            assert_eq!(reword_error(message, &[]), message);
        }
    }
}
