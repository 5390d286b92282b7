//! A background program on a lab host.

use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use anyhow::Result;

use super::Host;
use crate::sh;

/// A program that runs on a host until this value is dropped.
#[derive(Debug)]
pub struct Process<'lab> {
    host: &'lab Host,
    child: Child,
    pid_file: PathBuf,
    log: PathBuf,
}

impl<'lab> Process<'lab> {
    /// Starts `program` and writes its output to `NAME.log` in the host's directory.
    pub fn start(host: &'lab Host, name: &str, program: &[&str]) -> Result<Self> {
        let [pid_file, log] = ["pid", "log"].map(|extension| host.dir().join(format!("{name}.{extension}")));
        std::fs::remove_file(&log).ok();
        let program: Vec<_> = program.iter().map(|&word| word.to_owned()).collect();
        let child = host.inside().spawn(&program, &log, &pid_file)?;
        Ok(Self { host, child, pid_file, log })
    }

    /// Returns the program's stdout and stderr so far.
    pub fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Process<'_> {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.host.inside().signal("KILL", &self.pid_file).ok();
            sh::wait(&mut self.child, Duration::from_secs(10));
        }
    }
}
