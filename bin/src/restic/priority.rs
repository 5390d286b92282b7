//! Lets restic yield to tasks. It would otherwise inherit the daemon's raised priority.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

/// The subcommands that process much data in the background.
const BULK_SUBCOMMANDS: [&str; 3] = ["backup", "check", "prune"];
/// About a tenth of a task's share of a busy CPU.
const BULK_NICE: i32 = 10;
/// The other subcommands have short time limits, or restore data for which a service waits.
const OTHER_NICE: i32 = 1;
const IOPRIO_WHO_PROCESS: libc::c_int = 1;
/// The lowest level of the best-effort class. In the idle class, a busy disk would stop backups.
const IO_PRIORITY: libc::c_int = (2 << 13) | 7;
/// The CPU and I/O weight of a systemd scope. Containers have 100.
const SCOPE_WEIGHT: &str = "10";
const SCOPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets the priorities before the program starts, so that all of its threads inherit them.
pub(super) fn lower(command: &mut Command, subcommand: &str) {
    // It reads no data, but measures the CPU to choose the strength of the key derivation.
    if subcommand == "init" {
        return;
    }

    let nice = if BULK_SUBCOMMANDS.contains(&subcommand) { BULK_NICE } else { OTHER_NICE };

    // SAFETY: The closure only makes two system calls, which take no pointers or locks.
    unsafe {
        command.pre_exec(move || {
            let _ = rustix::process::setpriority_process(None, nice);
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IO_PRIORITY);
            Ok(())
        });
    }
}

/// Asks systemd to move a process out of the daemon's unit. A nice value counts only within a
/// cgroup, and the unit has a higher weight than containers.
pub(super) fn leave_unit(pid: u32, subcommand: &str) {
    let is_in_unit =
        || std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|it| it.contains("/shoal-node.service"));
    if !BULK_SUBCOMMANDS.contains(&subcommand) || !is_in_unit() {
        return;
    }

    let mut command = Command::new("busctl");
    command.args(["call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
    command.args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"]);
    command.args([&format!("shoal-restic-{pid}.scope"), "fail", "4", "PIDs", "au", "1", &pid.to_string()]);
    command.args(["CPUWeight", "t", SCOPE_WEIGHT, "IOWeight", "t", SCOPE_WEIGHT]);
    command.args(["CollectMode", "s", "inactive-or-failed", "0"]);
    command.stdin(Stdio::null()).kill_on_drop(true);

    tokio::spawn(async move {
        let result = tokio::time::timeout(SCOPE_TIMEOUT, command.output()).await;
        if !matches!(&result, Ok(Ok(output)) if output.status.success()) {
            tracing::debug!(?result, "failed to move restic to a systemd scope");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[ignore = "needs ionice"]
    async fn backup_has_a_low_cpu_and_io_priority() {
        let mut command = Command::new("sh");
        lower(command.args(["-c", "nice; ionice"]), "backup");
        assert_eq!(command.output().await.unwrap().stdout, b"10\nbest-effort: prio 7\n");
    }
}
