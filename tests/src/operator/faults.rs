//! Injects one fault while a command runs.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use super::plan::{Fault, FaultKind};
use super::stage::Stage;
use crate::life::{SERVERS, until};

/// Fills the disk with ever smaller extents.
const FILL_DISK: &str = "
    touch /var/filler
    for size in 1G 128M 16M 2M 256K 32K 4K; do
      while fallocate --offset $(stat --format %s /var/filler) --length $size /var/filler; do :; done
    done";
const START_ENGINE: &str = "systemctl reset-failed docker; systemctl start docker";

/// A fault whose target has been looked up.
#[derive(Debug, Clone)]
pub(super) struct Aimed {
    pub(super) fault: Fault,
    pub(super) host: usize,
    /// The members that the step has not taken away by itself.
    pub(super) present: BTreeSet<usize>,
}

impl Aimed {
    /// Runs `command` and the fault, and waits for the end of both. Also returns whether the fault
    /// began while the command ran.
    pub(super) fn during<T>(&self, stage: &Stage<'_>, command: impl FnOnce() -> T) -> Result<(T, bool)> {
        match self.fault.kind {
            FaultKind::SshRefusal(session) => return with_ssh_fault(stage, session, "refuse", command),
            FaultKind::SshCut(session) => return with_ssh_fault(stage, session, "cut", command),
            _ => {}
        }

        let (running, ended) = mpsc::channel::<()>();
        let inject = move || {
            let waited = ended.recv_timeout(Duration::from_millis(self.fault.after_ms));
            Ok::<_, anyhow::Error>(self.inject(stage)? && waited == Err(RecvTimeoutError::Timeout))
        };

        thread::scope(|scope| {
            let injection = scope.spawn(inject);
            let output = command();
            drop(running);

            let has_landed = injection.join().map_err(|_| anyhow!("the injection of a fault panicked"))??;
            Ok((output, has_landed))
        })
    }

    /// Begins and ends the fault. Returns `false` if it cannot begin, as when its host reboots.
    fn inject(&self, stage: &Stage<'_>) -> Result<bool> {
        if self.begin(stage).is_err() {
            self.end(stage).ok();
            return Ok(false);
        }

        thread::sleep(Duration::from_millis(self.fault.lasts_ms));
        until("the fault to end", || self.end(stage))?;
        Ok(true)
    }

    fn begin(&self, stage: &Stage<'_>) -> Result<()> {
        let (site, host) = (&stage.site, self.host);
        let kill = |unit: &str| {
            site.on(host, &format!("pid=$(systemctl show -P MainPID {unit}); [ $pid != 0 ]; kill -KILL $pid"))
        };

        match self.fault.kind {
            FaultKind::DaemonCrash => kill("shoal-node").map(drop),
            FaultKind::EngineCrash => kill("docker").map(drop),
            FaultKind::Pause => site.server(host)?.freeze(true),
            FaultKind::Disconnection => site.lab.cut(host),
            FaultKind::Partition => {
                let others: Vec<_> = SERVERS.into_iter().filter(|&other| other != host).collect();
                site.lab.split(&[&[host], &others])
            }
            FaultKind::PartialPartition => {
                let other = self.present.iter().find(|&&other| other != host);
                site.lab.block(host, *other.context("there is no other node")?)
            }
            FaultKind::HungTasks => site.on(host, &(signal_tasks("STOP") + "; [ $process ]")).map(drop),
            FaultKind::PowerLoss => stage.cut_power(host),
            FaultKind::Blackout => {
                let results: Vec<_> = self.present.iter().map(|&host| stage.cut_power(host)).collect();
                results.into_iter().reduce(Result::or).unwrap_or(Ok(()))
            }
            FaultKind::FullDisk => site.on(host, FILL_DISK).map(drop),
            FaultKind::BucketOutage => {
                let chain = "type filter hook input priority 0; tcp dport 9000 reject with tcp reset;";
                site.run(&format!("nft 'table inet outage {{ chain input {{ {chain} }}; }}'")).map(drop)
            }
            FaultKind::Interruption => site.run("pkill -KILL -x shoal").map(drop),
            FaultKind::SshRefusal(_) | FaultKind::SshCut(_) => Ok(()),
        }
    }

    fn end(&self, stage: &Stage<'_>) -> Result<()> {
        let (site, host) = (&stage.site, self.host);

        match self.fault.kind {
            FaultKind::EngineCrash => site.on(host, START_ENGINE).map(drop),
            FaultKind::Pause => site.server(host)?.freeze(false),
            FaultKind::Disconnection => site.lab.heal(host),
            FaultKind::Partition | FaultKind::PartialPartition => site.lab.heal_all(),
            FaultKind::HungTasks => site.on(host, &signal_tasks("CONT")).map(drop),
            FaultKind::PowerLoss | FaultKind::Blackout => {
                // The other hosts get a chance to start the target's tasks.
                for &host in self.present.iter().filter(|&&other| other != host).chain([&host]) {
                    if site.server(host)?.is_off() {
                        stage.restore_power(host)?;
                    }
                }
                Ok(())
            }
            // The engine cannot start on a full disk, and its unit in the lab does not retry.
            FaultKind::FullDisk => site.on(host, &format!("rm -f /var/filler; {START_ENGINE}")).map(drop),
            FaultKind::BucketOutage => site.run("nft delete table inet outage").map(drop),
            // systemd starts the daemon again.
            FaultKind::DaemonCrash => Ok(()),
            FaultKind::Interruption | FaultKind::SshRefusal(_) | FaultKind::SshCut(_) => Ok(()),
        }
    }
}

/// Returns a script that signals all processes of a host's tasks. Any of them may exit meanwhile.
fn signal_tasks(signal: &str) -> String {
    format!(
        "for id in $(docker ps --quiet --no-trunc --filter label=com.docker.swarm.task.id); do
             for process in $(grep -ls $id /proc/[0-9]*/cgroup | cut -d / -f 3); do
               kill -{signal} $process || true
             done
           done"
    )
}

/// Tells the laptop's `ssh` to fail a session. See `app/ssh`.
fn with_ssh_fault<T>(
    stage: &Stage<'_>,
    session: usize,
    fault: &str,
    command: impl FnOnce() -> T,
) -> Result<(T, bool)> {
    stage.site.run(&format!(": >ssh-sessions; echo {session} {fault} >ssh-fault"))?;
    let output = command();

    let sessions: usize = stage.site.run("rm ssh-fault; wc -l <ssh-sessions")?.parse()?;
    Ok((output, sessions >= session))
}
