//! The daemon on a host: starting, stopping and killing it.

use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::host::Host;
use crate::http::{self, Answer, Api};
use crate::{sh, wait};

/// Port of all traffic between nodes.
pub const NODE_PORT: u16 = 2377;
const METRICS_PORT: u16 = 9323;
const START_MAX: Duration = Duration::from_secs(30);
/// As long as the systemd unit gives it.
const STOP_MAX: Duration = Duration::from_secs(30);

/// Where the built programs are: `SHOAL_BIN_DIR`, or beside this one.
pub fn binary(name: &str) -> Result<PathBuf> {
    let folders = match std::env::var_os("SHOAL_BIN_DIR") {
        Some(folder) => vec![PathBuf::from(folder)],
        None => {
            let myself = std::env::current_exe()?;
            myself.ancestors().skip(1).take(2).map(PathBuf::from).collect()
        }
    };
    folders.iter().map(|folder| folder.join(name)).find(|file| file.is_file()).ok_or_else(|| {
        anyhow!("no {name} in {folders:?}: build it (cargo build -p shoal), or set SHOAL_BIN_DIR")
    })
}

impl Host {
    pub fn node_socket(&self) -> PathBuf {
        self.dir().join("shoal.sock")
    }

    pub fn node_data(&self) -> PathBuf {
        self.dir().join("node")
    }

    pub fn node_log(&self) -> PathBuf {
        self.dir().join("node.log")
    }

    fn node_pid_file(&self) -> PathBuf {
        self.dir().join("node.pid")
    }

    /// Start this program from now on, such as an earlier release; none for the present build's.
    pub fn use_node(&mut self, program: Option<PathBuf>) {
        self.node_program = program;
    }

    /// Start the node with these flags, and the lab's where they say nothing else, and wait until its API answers.
    ///
    /// # Errors
    /// It ends, or does not answer in time.
    pub fn start_node(&mut self, more: &[&str]) -> Result<Duration> {
        ensure!(self.node.is_none(), "the node of h{} runs already", self.number());
        let begun = Instant::now();
        let program = self.node_program(more)?;
        self.node = Some(self.inside().spawn(&program, &self.node_log(), &self.node_pid_file())?);
        self.await_node()?;
        Ok(begun.elapsed())
    }

    /// The node's program with these flags, and the lab's where they say nothing else.
    pub(super) fn node_program(&self, more: &[&str]) -> Result<Vec<String>> {
        let node = match &self.node_program {
            Some(other) => other.clone(),
            None => binary("node")?,
        };
        let mut program = vec![node.display().to_string()];
        // Everybody's address of the same kind as its own.
        let anybody = if self.address().contains(':') { "[::]" } else { "0.0.0.0" };
        let flags = [
            ("--data-dir", self.node_data().display().to_string()),
            ("--listen", format!("{anybody}:{NODE_PORT}")),
            ("--advertise", self.address_with(NODE_PORT)),
            ("--api", format!("unix://{}", self.node_socket().display())),
            ("--engine", format!("unix://{}", self.engine_socket().display())),
            ("--metrics", self.metrics_address()),
            ("--log-format", "json".to_owned()),
        ];
        let ours = flags.into_iter().filter(|(flag, _)| !more.contains(flag));
        program.extend(ours.flat_map(|(flag, value)| [flag.to_owned(), value]));
        program.extend(more.iter().map(|&flag| flag.to_owned()));
        Ok(program)
    }

    fn await_node(&mut self) -> Result<()> {
        let (number, log) = (self.number(), self.node_log());
        let api = Api::new(&self.node_socket(), Duration::from_secs(5));
        let child = &mut self.node;
        let (answer, _) =
            wait::until(&format!("the node of h{number}"), START_MAX, Duration::from_millis(10), || {
                if let Some(Ok(Some(status))) = child.as_mut().map(std::process::Child::try_wait) {
                    return Ok(Err(status));
                }
                let answer = api.call("GET", "/_ping", None)?;
                ensure!(answer.status == 200, "_ping answered {}", answer.status);
                Ok(Ok(()))
            })
            .with_context(|| format!("see {}", log.display()))?;
        if let Err(status) = answer {
            self.node = None;
            bail!("the node of h{number} ended ({status}); see {}", log.display());
        }
        Ok(())
    }

    /// kill -9 of the node.
    ///
    /// # Errors
    /// There is none, or it had ended by itself.
    pub fn kill_node(&mut self) -> Result<()> {
        let number = self.number();
        let node = self.node.as_mut().with_context(|| format!("no node on h{number}"))?;
        if let Some(status) = node.try_wait()? {
            self.node = None;
            bail!("the node of h{number} had ended by itself ({status})");
        }
        self.end_node()
    }

    /// kill -9 of the node, if there is one and it has not ended by itself.
    pub(super) fn end_node(&mut self) -> Result<()> {
        let Some(mut node) = self.node.take() else { return Ok(()) };
        self.inside().signal("KILL", &self.node_pid_file()).ok();
        let ended = sh::wait(&mut node, Duration::from_secs(10)).is_some();
        ensure!(ended, "the node of h{} outlived kill -9", self.number());
        Ok(())
    }

    /// Stop the node in its tracks, as a starved machine does, or let it go on.
    pub fn freeze_node(&self, freeze: bool) -> Result<()> {
        self.inside().suspend(freeze, &self.node_pid_file(), self.node.as_ref())
    }

    /// Stop the node cleanly; how long it took.
    ///
    /// # Errors
    /// It does not run, does not end in time, or ends with another code than 0.
    pub fn stop_node(&mut self) -> Result<Duration> {
        let mut child = self.node.take().with_context(|| format!("no node on h{}", self.number()))?;
        let begun = Instant::now();
        self.inside().signal("TERM", &self.node_pid_file())?;
        let Some(status) = sh::wait(&mut child, STOP_MAX) else {
            self.inside().signal("KILL", &self.node_pid_file())?;
            bail!("the node of h{} did not stop within {STOP_MAX:?} of SIGTERM", self.number());
        };
        ensure!(status.success(), "stopped, the node of h{} ended with {status}", self.number());
        Ok(begun.elapsed())
    }

    /// Whether the node is there, as far as the lab started and killed it.
    pub fn has_node(&self) -> bool {
        self.node.is_some()
    }

    /// Resident memory of the node, in bytes.
    pub fn node_memory(&self) -> Result<u64> {
        self.memory(&self.node_pid_file())
    }

    /// Part of one processor that the node takes, watched for so long.
    pub fn node_processors(&self, watched: Duration) -> Result<f64> {
        let (before, begun) = (self.node_processor_time()?, Instant::now());
        std::thread::sleep(watched);
        Ok((self.node_processor_time()? - before).div_duration_f64(begun.elapsed()))
    }

    /// Processor time that the node has taken since its start.
    pub fn node_processor_time(&self) -> Result<Duration> {
        let pid = std::fs::read_to_string(self.node_pid_file())?;
        let stat = self.inside().run(&["cat", &format!("/proc/{}/stat", pid.trim())])?;
        // Behind the name, which may have blanks: the 12th and 13th field, in hundredths of a second.
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        let ticks = fields.get(11..13).context("no processor time")?.iter().map(|ticks| ticks.parse::<u64>());
        Ok(Duration::from_millis(ticks.sum::<Result<u64, _>>()? * 10))
    }

    /// Resident memory of the engine's daemon, in bytes.
    pub fn engine_memory(&self) -> Result<u64> {
        self.memory(&self.dir().join("engine.pid"))
    }

    fn memory(&self, pid_file: &std::path::Path) -> Result<u64> {
        let pid = std::fs::read_to_string(pid_file)?;
        let status = self.inside().run(&["cat", &format!("/proc/{}/status", pid.trim())])?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
        let kilobytes: u64 = line.trim().trim_end_matches(" kB").trim().parse()?;
        Ok(kilobytes * 1024)
    }

    /// Give the node a data folder that holds no more than so many bytes. Before its start.
    pub fn limit_node_data(&self, bytes: u64) -> Result<()> {
        ensure!(self.node.is_none(), "the node of h{} runs", self.number());
        let folder = self.node_data().display().to_string();
        self.inside()
            .script(&format!("mkdir -p {folder}; mount -t tmpfs -o size={bytes} none {folder}"))
            .map(drop)
    }

    /// The node's metrics page.
    pub fn metrics(&self) -> Result<Answer> {
        self.http(&self.metrics_address(), "/metrics")
    }

    /// Where the metrics page is.
    pub fn metrics_address(&self) -> String {
        self.address_with(METRICS_PORT)
    }

    /// Read a page over TCP, from this host.
    pub fn http(&self, to: &str, path: &str) -> Result<Answer> {
        self.inside().in_network(|| {
            let limit = Duration::from_secs(5);
            let stream = TcpStream::connect_timeout(&to.parse()?, limit)?;
            http::exchange(
                stream,
                |stream, left| stream.set_read_timeout(Some(left)),
                limit,
                "GET",
                path,
                None,
            )
        })
    }
}
