//! Runs one procedure with one failure, on hosts whose disks return to a saved state.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use super::trap::{self, Call, Verdict};
use super::{Failure, Procedure};
use crate::lab::{Host, Lab, binary};
use crate::laptop::install_plugins;
use crate::protection::{S3, bash};
use crate::{requirements, sh};

/// The size of the lab: two servers, and a host for the bucket and the client's builds.
pub const HOSTS: usize = 3;
const SERVERS: [usize; 2] = [1, 2];
const CLIENT: usize = 3;

const SCRIPT: &str = include_str!("procedures.sh");
const SCRIPT_MAX_SECONDS: &str = "150";
const RECOVERY_MAX: Duration = Duration::from_secs(90);
/// A daemon may go on with a procedure after its command has returned.
const AFTERMATH: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);
const RETRY: Duration = Duration::from_millis(500);

/// Puts a host's data directories on its disk.
const MOUNT_DISK: &str = "
    mkdir -p disk node; mount -o loop disk.img disk
    [ -e disk/engine ] || { cp -a engine disk; mkdir -m 700 disk/node; }
    mount --bind disk/engine engine; mount --bind disk/node node";

/// The result of one run.
#[derive(Debug)]
pub struct Point {
    /// The call that has failed. If the procedure makes fewer, this is `None`, and the host has lost
    /// power after the procedure instead.
    pub call: Option<String>,
    pub violation: Option<String>,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let call = self.call.as_deref().unwrap_or("a power loss after the end");
        write!(f, "{call}: {}", self.violation.as_deref().unwrap_or("ok"))
    }
}

/// Counts the calls of one host's daemon, and fails one of them.
#[derive(Debug)]
struct Trigger {
    failure: Failure,
    /// The calls that remain until the failure, or `None` while none are counted.
    countdown: Option<usize>,
    has_counted: bool,
    program: PathBuf,
    /// The PID of a process on the host.
    host: u32,
    disk: PathBuf,
    failed_call: Option<String>,
}

impl Trigger {
    fn judge(&mut self, call: &Call) -> Verdict {
        let Some(countdown) = self.countdown.filter(|_| self.is_victim(call.thread())) else {
            return Verdict::Continue;
        };
        self.has_counted = true;
        self.countdown = Some(countdown - 1).filter(|&left| left > 0);
        if self.countdown.is_some() {
            return Verdict::Continue;
        }

        let description = call.describe();
        if self.failure == Failure::PowerLoss {
            shut_down(self.host, &self.disk).ok();
        }
        if matches!(self.failure, Failure::Kill | Failure::PowerLoss) {
            // A signal for the ID of a thread goes to its process.
            Pid::from_raw(call.thread().cast_signed()).map(|thread| kill_process(thread, Signal::KILL));
        }

        self.failed_call = Some(description);
        Verdict::Fail(if self.failure == Failure::NoSpace { libc::ENOSPC } else { libc::EIO })
    }

    fn is_victim(&self, thread: u32) -> bool {
        let link = |pid: u32, name: &str| fs::read_link(format!("/proc/{pid}/{name}")).ok();
        link(thread, "exe").as_ref() == Some(&self.program)
            && link(thread, "ns/pid") == link(self.host, "ns/pid")
    }
}

/// Stops a file system of the host with process `pid`, without writing its caches.
fn shut_down(pid: u32, disk: &Path) -> Result<()> {
    let script = format!("nsenter --target {pid} --mount xfs_io -x -c shutdown {}", disk.display());
    bash(Path::new("/"), &script).map(drop)
}

pub struct Bench<'lab> {
    lab: &'lab mut Lab,
    bucket: S3,
    /// The name of the functions whose preparation the saved state has.
    prepared: Option<&'static str>,
    /// Set during a run. It tells when the host must be booted.
    trigger: Option<Arc<Mutex<Trigger>>>,
}

impl<'lab> Bench<'lab> {
    /// Gives the servers their disks. The lab needs [`HOSTS`] hosts, and cannot be reused.
    pub fn new(lab: &'lab mut Lab) -> Result<Self> {
        requirements::command("mkfs.xfs", "xfsprogs")?;
        let bucket = S3::start(lab, CLIENT)?;

        for host in SERVERS {
            lab.host_mut(host).stop_engine()?;
            on(lab.host(host), &format!("truncate -s 1G disk.img; mkfs.xfs -q disk.img; {MOUNT_DISK}"))?;
        }

        let mut bench = Self { lab, bucket, prepared: None, trigger: None };
        fs::create_dir(bench.lab.dir().join("client"))?;
        install_plugins(&bench.lab.dir().join("client"))?;
        bench.save("new")?;
        Ok(bench)
    }

    /// Runs the procedure, and fails its call with this number, counted from 1.
    ///
    /// # Errors
    /// Returns an error if the procedure cannot be prepared or observed. A violation is part of the
    /// result.
    pub fn run(&mut self, procedure: &Procedure, failure: Failure, call: usize) -> Result<Point> {
        self.prepare(procedure).with_context(|| format!("failed to prepare {}", procedure.name))?;
        self.restore("prepared", procedure.hosts)?;

        let victim = self.lab.host(procedure.victim);
        let trigger = Arc::new(Mutex::new(Trigger {
            failure,
            countdown: None,
            has_counted: false,
            program: binary("node")?.canonicalize()?,
            host: victim.inside().pid(),
            disk: victim.dir().join("disk"),
            failed_call: None,
        }));
        self.trigger = Some(Arc::clone(&trigger));

        let judged = Arc::clone(&trigger);
        let result = trap::intercept(
            move |call| judged.lock().judge(call),
            || {
                self.retry(procedure, "ready").context("the prepared hosts do not recover from a boot")?;
                trigger.lock().countdown = Some(call);
                Ok(self.run_and_check(procedure, &trigger))
            },
        )?;

        // Such a run would pass for the end of the series.
        ensure!(
            result.is_err() || trigger.lock().has_counted,
            "failed to see any call of the daemon during {}: do not rebuild it during a search",
            procedure.name
        );

        let prefix = format!("{}/h{}/", self.lab.dir().display(), procedure.victim);
        let call = trigger.lock().failed_call.as_ref().map(|call| call.replace(&prefix, ""));
        Ok(Point { call, violation: result.err().map(|error| format!("{error:#}")) })
    }

    /// Copies the logs of the last run.
    pub fn save_logs(&self, dir: &Path) -> Result<()> {
        self.lab.save_logs(dir)?;
        if self.transcript().exists() {
            fs::copy(self.transcript(), dir.join("transcript.log"))?;
        }
        Ok(())
    }

    fn prepare(&mut self, procedure: &Procedure) -> Result<()> {
        if self.prepared == Some(procedure.functions) {
            return Ok(());
        }

        (self.prepared, self.trigger) = (None, None);
        self.restore("new", procedure.prepared_hosts)?;
        self.script(&Procedure { hosts: procedure.prepared_hosts, ..*procedure }, "prepare")??;

        self.save("prepared")?;
        self.prepared = Some(procedure.functions);
        Ok(())
    }

    fn run_and_check(&mut self, procedure: &Procedure, trigger: &Mutex<Trigger>) -> Result<()> {
        let mut result = self.script(procedure, "run")?;
        thread::sleep(AFTERMATH);

        if trigger.lock().countdown.take().is_some() {
            result.as_ref().map_err(|error| anyhow::anyhow!("without a failure, {error}"))?;

            let victim = self.lab.host(procedure.victim);
            shut_down(victim.inside().pid(), &victim.dir().join("disk"))?;
            self.reboot(procedure.victim)?;
        }

        let began = Instant::now();
        while let Err(error) = result {
            // The interrupted command may have done all of its work, which a repetition then reports.
            result = self.script(procedure, "run")?;
            if result.is_err() && self.script(procedure, "check")?.is_ok() {
                return Ok(());
            }

            ensure!(began.elapsed() < RECOVERY_MAX || result.is_ok(), "repeating does not help: {error}");
            thread::sleep(RETRY);
        }
        self.retry(procedure, "check").context("the command has succeeded")
    }

    fn retry(&mut self, procedure: &Procedure, phase: &str) -> Result<()> {
        let began = Instant::now();

        loop {
            let result = self.script(procedure, phase)?;
            if result.is_ok() || began.elapsed() > RECOVERY_MAX {
                return result;
            }
            thread::sleep(RETRY);
        }
    }

    /// Runs a function of the script, and meanwhile keeps the hosts running. The inner error says
    /// that the function has failed, and the outer one that a host has.
    fn script(&mut self, procedure: &Procedure, phase: &str) -> Result<Result<()>> {
        self.supervise(procedure)?;

        let transcript = File::options().create(true).append(true).open(self.transcript())?;
        let (dir, start) = (self.lab.dir(), transcript.metadata()?.len());
        let programs = binary("shoal")?.with_file_name("");

        let mut command = sh::command("timeout");
        command
            .args([
                "--signal",
                "KILL",
                SCRIPT_MAX_SECONDS,
                "bash",
                "-c",
                SCRIPT,
                phase,
                procedure.functions,
                phase,
            ])
            .current_dir(dir.join("client"))
            .env("HOME", dir.join("client"))
            .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH")?))
            .env("DOCKER_HOST", format!("unix://{}", self.lab.host(CLIENT).engine_socket().display()))
            .env("LAB", dir)
            .env("SAVED", dir.join("prepared/client"))
            .env("BUCKET", format!("{} {}", self.bucket.url, self.bucket.flags))
            .envs(SERVERS.map(|host| (format!("PID{host}"), self.lab.host(host).inside().pid().to_string())));
        let mut child =
            command.stdin(Stdio::null()).stdout(transcript.try_clone()?).stderr(transcript).spawn()?;

        let status = loop {
            if let Some(status) = sh::wait(&mut child, POLL) {
                break status;
            }
            if let Err(error) = self.supervise(procedure) {
                child.kill().ok();
                child.wait().ok();
                return Err(error);
            }
        };
        if status.success() {
            return Ok(Ok(()));
        }

        let output = fs::read(self.transcript())?.split_off(usize::try_from(start)?);
        Ok(Err(anyhow::anyhow!("`{phase}` fails: {:.1000}", String::from_utf8_lossy(&output).trim())))
    }

    /// Boots a host that has lost power, and starts the daemons that are not running, as systemd would.
    fn supervise(&mut self, procedure: &Procedure) -> Result<()> {
        let has_lost_power = |trigger: &mut Arc<Mutex<Trigger>>| {
            let trigger = trigger.lock();
            trigger.failure == Failure::PowerLoss && trigger.failed_call.is_some()
        };
        if self.trigger.take_if(has_lost_power).is_some() {
            self.reboot(procedure.victim)?;
        }

        for number in 1..=procedure.hosts {
            let host = self.lab.host_mut(number);

            // The failure may hit a daemon that is starting, but only once.
            if !host.is_node_running() && host.start_node(&[]).is_err() && host.start_node(&[]).is_err() {
                let log = fs::read_to_string(host.node_log())?;
                bail!("the daemon of h{number} does not start: {}", log.lines().last().unwrap_or_default());
            }
        }
        Ok(())
    }

    fn reboot(&mut self, host: usize) -> Result<()> {
        self.power_off(&[host])?;
        on(self.lab.host(host), MOUNT_DISK)?;
        self.lab.start_engine(host)
    }

    /// Ends all processes of the hosts, and leaves them with a network but no disk.
    fn power_off(&mut self, hosts: &[usize]) -> Result<()> {
        self.lab.power_off(hosts);

        for &host in hosts {
            self.lab.boot(host)?;
            on(
                self.lab.host(host),
                r#"while [ -n "$(losetup --associated disk.img)" ]; do sleep 0.05; done"#,
            )?;
        }
        Ok(())
    }

    /// Saves the disks, the bucket and the client's directory under a name.
    fn save(&mut self, name: &str) -> Result<()> {
        self.power_off(&SERVERS)?;

        let copy = "cp -a --sparse=always --parents h[12]/disk.img h3/minio client";
        bash(self.lab.dir(), &format!("rm -rf {name}; mkdir {name}; {copy} {name}")).map(drop)
    }

    /// Returns to a saved state, and boots the first hosts without their daemons.
    fn restore(&mut self, name: &str, hosts: usize) -> Result<()> {
        self.power_off(&SERVERS)?;

        let remove = "rm -rf h[12]/{disk.img,node.log,docker.sock*} h3/minio/backups client transcript.log";
        bash(
            self.lab.dir(),
            &format!(
                "{remove}; cp -a --sparse=always {name}/{{h[12],client}} .
            [ ! -e {name}/h3/minio/backups ] || cp -a {name}/h3/minio/backups h3/minio"
            ),
        )?;

        for host in 1..=hosts {
            on(self.lab.host(host), MOUNT_DISK)?;
            self.lab.start_engine(host)?;
        }
        Ok(())
    }

    fn transcript(&self) -> PathBuf {
        self.lab.dir().join("transcript.log")
    }
}

/// Runs a script in a host's directory.
fn on(host: &Host, script: &str) -> Result<()> {
    host.inside().script(&format!("cd {}; {script}", host.dir().display())).map(drop)
}
