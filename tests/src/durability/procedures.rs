//! The procedures of the sweep. Their commands are in `procedures.sh`.

#[derive(Debug, Clone, Copy)]
pub struct Procedure {
    pub name: &'static str,
    /// The prefix of its functions in the script.
    pub(super) functions: &'static str,
    /// The number of hosts with a daemon during the preparation.
    pub(super) prepared_hosts: usize,
    /// The same during the procedure.
    pub(super) hosts: usize,
    /// The host whose calls fail.
    pub(super) victim: usize,
}

const fn on_one_host(name: &'static str) -> Procedure {
    Procedure { name, functions: name, prepared_hosts: 1, hosts: 1, victim: 1 }
}

const fn on_two_hosts(name: &'static str, functions: &'static str, victim: usize) -> Procedure {
    Procedure { name, functions, prepared_hosts: 2, hosts: 2, victim }
}

pub const PROCEDURES: &[Procedure] = &[
    on_one_host("init"),
    on_two_hosts("manager-join", "manager-join", 2),
    on_two_hosts("worker-join", "worker-join", 2),
    on_two_hosts("admission", "manager-join", 1),
    on_one_host("manager-leave"),
    on_two_hosts("worker-leave", "worker-leave", 2),
    on_two_hosts("promotion", "promotion", 2),
    on_two_hosts("demotion", "demotion", 2),
    Procedure { hosts: 1, ..on_two_hosts("forced-cluster", "forced-cluster", 1) },
    on_two_hosts("manager-ca-rotation", "ca-rotation", 1),
    on_two_hosts("worker-ca-rotation", "ca-rotation", 2),
    on_one_host("autolock"),
    on_one_host("unlock-key-rotation"),
    on_one_host("snapshot"),
    on_one_host("cluster-restore"),
    on_two_hosts("move-source", "move", 1),
    on_two_hosts("move-target", "move", 2),
    on_two_hosts("volume-removal", "volume-removal", 2),
    on_one_host("volume-backup"),
    on_one_host("volume-restore"),
    on_one_host("directory-restore"),
    on_one_host("path-restore"),
    on_two_hosts("replica", "replica", 2),
    Procedure { hosts: 1, ..on_two_hosts("failover", "failover", 1) },
    on_one_host("volume-import"),
    on_one_host("upload"),
    on_one_host("project-files"),
    on_one_host("docker-socket"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_has_the_functions_of_every_procedure() {
        for Procedure { functions, .. } in PROCEDURES {
            for phase in ["prepare", "run", "check"] {
                let definition = format!("\n{functions}::{phase}() {{");
                assert!(include_str!("procedures.sh").contains(&definition), "{definition} is missing");
            }
        }
    }
}
