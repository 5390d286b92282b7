//! The way of a browser to a cluster's page.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::lab::binary;
use crate::sh;

const ANSWER_MAX: Duration = Duration::from_secs(60);

/// `shoal ui` on a host. Dropped, it is gone.
pub struct Door {
    program: Child,
    output: BufReader<ChildStdout>,
    pub link: String,
}

impl Door {
    pub fn open(cluster: &Cluster<'_>, host: usize) -> Result<Self> {
        let mut command = sh::command(binary("shoal")?);
        command.arg("--host").arg(format!("unix://{}", cluster.socket(host).display()));
        command.args(["ui", "--no-open"]).stdin(Stdio::null()).stdout(Stdio::piped());
        let inside = cluster.lab.host(host).inside();
        let mut program = inside.in_network(|| command.spawn().context("starting shoal ui"))?;
        let output = BufReader::new(program.stdout.take().context("no output")?);
        let mut door = Self { program, output, link: String::new() };
        door.output.read_line(&mut door.link)?;
        door.link.truncate(door.link.trim_end().len());
        ensure!(door.link.starts_with("http://127."), "no link, but {:?}", door.link);
        Ok(door)
    }

    /// `127.X.Y.Z:PORT`
    pub fn address(&self) -> &str {
        self.link.split('/').nth(2).unwrap_or_default()
    }

    /// What host 1 is answered, whole. `headers` end with line breaks.
    pub fn ask(&self, cluster: &Cluster<'_>, line: &str, headers: &str, form: &str) -> Result<String> {
        let text = format!(
            "{line} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Type: application/x-www-form-urlencoded\r\n\
             Content-Length: {}\r\n\r\n{form}",
            form.len()
        );
        cluster.lab.host(1).inside().in_network(|| {
            let mut stream = TcpStream::connect(self.address())?;
            stream.set_read_timeout(Some(ANSWER_MAX))?;
            stream.write_all(text.as_bytes())?;
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer)?;
            Ok(String::from_utf8_lossy(&answer).into_owned())
        })
    }
}

impl Drop for Door {
    fn drop(&mut self) {
        // Who has ended by himself cannot be killed, which is as well.
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}
