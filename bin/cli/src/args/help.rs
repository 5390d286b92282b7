//! The overview that `shoal --help` prints, and the headings of long flag lists.

use clap::Command;

/// Replaces the generated help, which cannot group commands. Tests check that it has every command
/// and fits one screen.
pub(super) const OVERVIEW: &str = "\
Usage: shoal [OPTIONS] COMMAND

Deploy and debug the Compose project in this directory:
  deploy        Build the project, and run it in the cluster
  ps            List its tasks
  logs          Show, follow or search logs
  exec          Run a command in a running container
  run           Run a one-off command, such as a database migration
  port-forward  Reach a service from this machine

Manage applications:
  stack         List, roll back and remove deployed projects
  service       Scale, update and inspect single services
  volume        Back up, restore and move data
  secret        Store and rotate passwords and keys
  env           Manage the variables that its stack stores
  source        Deploy on every push to a Git branch

Manage hosts:
  cluster       Create, upgrade, reboot, configure and back up the cluster
  node          Add, replace and remove hosts
  doctor        Find problems, and print their remedies
  ui            Open the dashboard

More commands:
  Get started:  demo, import-swarm, completions, version
  Configure:    config, labels, preview, simulate, apply
  Monitor:      top, history, notify, container, info
  Network:      ingress, route, certificate, network, port
  Access:       user, tenant, remote, whoami, audit
  Discovery:    catalog, kv, consul-token, peer

Options:
      --context NAME  Cluster to connect to (default: Docker's current context)
  -H, --host URL      Node to connect to, such as ssh://root@example.com
  -h, --help          Print help, also after any command

Exit codes: 0 success, 1 failure, 2 usage, 3 not converged, 4 tasks fail
";

/// The headings of `service create` and `service update`, with the prefixes of their flags.
const SERVICE_HEADINGS: [(&str, &[&str]); 10] = [
    ("Placement", &["constraint", "placement-", "replicas-max-"]),
    ("Environment and labels", &["env", "label", "container-label"]),
    ("Volumes, secrets and configs", &["mount", "secret", "config"]),
    ("Networking", &["publish", "network", "dns", "add-host", "endpoint-", "hostname"]),
    ("Resources", &["limit-", "reserve-", "ulimit", "gpus", "shm-"]),
    ("Health checks and restarts", &["health-", "no-healthcheck", "restart-", "stop-"]),
    ("Rolling updates and rollbacks", &["update-", "rollback-"]),
    ("Container", &["args", "entrypoint", "workdir", "init", "tty", "log-"]),
    ("Privileges", &["user", "group", "cap-", "privileged", "device", "read-only", "sysctl"]),
    ("Jobs and schedules", &["max-concurrent"]),
];

/// Moves the flags of a service under headings. The most common ones stay at the top.
pub(super) fn group_service_flags(command: Command) -> Command {
    command.mut_args(|arg| {
        let name = arg.get_long().unwrap_or_default();
        let group = SERVICE_HEADINGS
            .into_iter()
            .find(|(_, prefixes)| prefixes.iter().any(|it| name.starts_with(*it)));

        match group {
            Some((heading, _)) if arg.get_help_heading().is_none() => arg.help_heading(heading),
            _ => arg,
        }
    })
}
