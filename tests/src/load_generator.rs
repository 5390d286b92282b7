//! Runs the `traffic` test program as a background load generator.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// Parses the JSON statistics that a client printed.
pub fn parse_stats(output: &str) -> Result<Value> {
    serde_json::from_str(output.trim())
        .with_context(|| format!("expected JSON statistics from the load generator, got {output:?}"))
}

/// A running load generator. It is killed on drop, so a failed scenario does not leak it.
pub struct LoadGenerator {
    client: Child,
    output: BufReader<ChildStdout>,
}

impl LoadGenerator {
    /// Starts `command`, which must print its statistics and exit when its stdin closes. Returns
    /// only once it is sending requests, because a containerized client can take seconds to start
    /// on a busy host and would miss earlier events.
    pub fn start(mut command: Command) -> Result<Self> {
        let mut client = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("failed to start the load generator")?;
        let output =
            BufReader::new(client.stdout.take().context("the load generator's stdout is not piped")?);
        let mut asking = Self { client, output };
        let mut line = String::new();
        asking.output.read_line(&mut line)?;
        ensure!(line.trim() == "begun", "expected \"begun\" from the load generator, got {line:?}");
        Ok(asking)
    }

    /// Stops the client after its in-flight requests complete and returns its statistics.
    pub fn end(mut self) -> Result<Value> {
        drop(self.client.stdin.take());
        let mut output = String::new();
        self.output.read_to_string(&mut output)?;
        parse_stats(&output)
    }
}

impl Drop for LoadGenerator {
    fn drop(&mut self) {
        // Ignore errors: the client may have exited already.
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}
