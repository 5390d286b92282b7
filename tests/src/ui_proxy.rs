//! Runs `shoal ui`, which gives a browser access to the dashboard.

use std::fs::Permissions;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::lab::binary;
use crate::{sh, wait};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A `shoal ui` process on a host. It is killed on drop.
pub struct UiProxy {
    program: Child,
    output: BufReader<ChildStdout>,
    pub link: String,
}

impl UiProxy {
    pub fn open(cluster: &Cluster<'_>, host: usize) -> Result<Self> {
        Self::start(cluster, host, |command| _ = command.arg("--no-open"))
    }

    /// Starts `shoal ui` with a fake `xdg-open`. Returns the process and the argument that
    /// `xdg-open` received.
    pub fn open_with_launcher(cluster: &Cluster<'_>, host: usize) -> Result<(Self, String)> {
        let directory = cluster.socket(host).with_file_name("opener");
        let (opener, argument) = (directory.join("xdg-open"), directory.join("argument"));
        std::fs::create_dir_all(&directory)?;
        std::fs::write(&opener, format!("#!/bin/sh\necho \"$@\" > {}\n", argument.display()))?;
        std::fs::set_permissions(&opener, Permissions::from_mode(0o700))?;
        let ui_proxy =
            Self::start(cluster, host, |command| _ = command.env("PATH", &directory).env("DISPLAY", ":0"))?;
        let read = || std::fs::read_to_string(&argument).unwrap_or_default();
        wait::until("`shoal ui` to run xdg-open", RESPONSE_TIMEOUT, Duration::from_millis(20), || {
            wait::seen(read().ends_with('\n'), read)
        })?;
        Ok((ui_proxy, read().trim_end().to_owned()))
    }

    fn start(cluster: &Cluster<'_>, host: usize, configure: impl FnOnce(&mut Command)) -> Result<Self> {
        let mut command = sh::command(binary("shoal")?);
        command.arg("--host").arg(format!("unix://{}", cluster.socket(host).display()));
        configure(command.arg("ui").stdin(Stdio::null()).stdout(Stdio::piped()));
        let inside = cluster.lab.host(host).inside();
        let mut program = inside.in_network(|| command.spawn().context("failed to start shoal ui"))?;
        let output = BufReader::new(program.stdout.take().context("the stdout of `shoal ui` is not piped")?);
        let mut ui_proxy = Self { program, output, link: String::new() };
        ui_proxy.output.read_line(&mut ui_proxy.link)?;
        ui_proxy.link.truncate(ui_proxy.link.trim_end().len());
        ensure!(
            ui_proxy.link.starts_with("http://127."),
            "expected a dashboard URL, got {:?}",
            ui_proxy.link
        );
        Ok(ui_proxy)
    }

    /// Returns the listen address as `127.X.Y.Z:PORT`.
    pub fn address(&self) -> &str {
        self.link.split('/').nth(2).unwrap_or_default()
    }

    /// Sends a raw HTTP request from host 1 and returns the full response. Each line in `headers`
    /// must end with CRLF.
    pub fn request(&self, cluster: &Cluster<'_>, line: &str, headers: &str, form: &str) -> Result<String> {
        let text = format!(
            "{line} HTTP/1.1\r\n{headers}Connection: close\r\nContent-Type: application/x-www-form-urlencoded\r\n\
             Content-Length: {}\r\n\r\n{form}",
            form.len()
        );
        cluster.lab.host(1).inside().in_network(|| {
            let mut stream = TcpStream::connect(self.address())?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            stream.write_all(text.as_bytes())?;
            let mut response = Vec::new();
            stream.read_to_end(&mut response)?;
            Ok(String::from_utf8_lossy(&response).into_owned())
        })
    }
}

impl Drop for UiProxy {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}
