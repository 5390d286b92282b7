//! A PostgreSQL image built from the installed Debian package, and clients that write to it.

use std::collections::BTreeSet;
use std::io::{BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use parking_lot::Mutex;

use crate::lab::{self, DOCKER_TIMEOUT, Lab, Namespace};
use crate::{requirements, sh};

/// Tag of the PostgreSQL test image. Like the official image, it initializes
/// `/var/lib/postgresql/data` if that is empty.
pub const IMAGE: &str = "postgres:lab";
/// Tag of an image with Debian's PostgreSQL, Patroni, pgBackRest and HAProxy. Its `apt-get` does nothing,
/// so a Dockerfile that installs these packages can be built without a network.
pub const DEBIAN_IMAGE: &str = "debian:lab";

const BUILD_SCRIPT: &str = include_str!("postgres-image.sh");
const DEBIAN_BUILD_SCRIPT: &str = include_str!("debian-image.sh");
/// Time after which a writer reconnects.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Number of rows written before reconnecting. Connections are kept short because a service update
/// waits for open ones.
const ROWS_PER_CONNECTION: usize = 10;

/// Builds [`IMAGE`] and imports it into the engines of these hosts.
pub fn import_image(lab: &Lab, hosts: &[usize]) -> Result<()> {
    import(lab, hosts, BUILD_SCRIPT, &["--change", "USER postgres", "--change", r#"CMD ["/start"]"#], IMAGE)
}

/// Builds [`DEBIAN_IMAGE`] and imports it into the engine of `host`.
pub fn import_debian_image(lab: &Lab, host: usize) -> Result<()> {
    requirements::command("patroni", "patroni and python3-consul")?;
    requirements::command("pgbackrest", "pgbackrest")?;
    requirements::command("haproxy", "haproxy")?;
    import(lab, &[host], DEBIAN_BUILD_SCRIPT, &[], DEBIAN_IMAGE)
}

fn import(lab: &Lab, hosts: &[usize], script: &str, flags: &[&str], tag: &str) -> Result<()> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let installed: Option<PathBuf> =
        versions.map(|entry| entry.path()).filter(|dir| dir.join("bin/postgres").exists()).max();
    let installed = installed.ok_or_else(|| requirements::absent("PostgreSQL", "postgresql"))?;
    let dir = tempfile::tempdir_in(lab.dir())?;
    let mut build = Command::new("bash");
    sh::run_checked(
        build.args(["-c", script, "postgres-image"]).arg(installed).current_dir(&dir),
        DOCKER_TIMEOUT,
    )?;
    for &host in hosts {
        let mut import = lab::docker(&lab.host(host).engine_socket());
        import.arg("import").args(flags).arg(dir.path().join("image.tar")).arg(tag);
        sh::run_checked(&mut import, DOCKER_TIMEOUT)?;
    }
    Ok(())
}

/// Returns the IDs of all stored rows.
pub fn rows(client: &Namespace, server: SocketAddr) -> Result<BTreeSet<u64>> {
    let ids = client
        .in_network(|| Connection::open(server, crate::wait::TIMEOUT_MIN)?.query("SELECT id FROM writes"))?;
    ids.iter().map(|id| id.parse().context("invalid row ID")).collect()
}

/// Background database clients, one per server address. Each inserts rows until this value is
/// dropped, and reconnects after any error.
#[derive(Debug)]
pub struct Writers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    is_stopped: AtomicBool,
    next_id: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    /// The result of each client's last attempt.
    latest: Mutex<Vec<Result<u64, String>>>,
}

impl Writers {
    pub fn start(client: &Namespace, servers: &[SocketAddr]) -> Result<Self> {
        let shared = Arc::new(Shared::default());
        *shared.latest.lock() = vec![Err("no write has finished yet".to_owned()); servers.len()];
        let spawn = |(index, &server): (usize, &SocketAddr)| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                while !shared.is_stopped.load(Ordering::Relaxed) {
                    if let Err(error) = shared.write(index, server) {
                        shared.latest.lock()[index] = Err(format!("{server}: {error:#}"));
                        thread::sleep(WRITE_INTERVAL * 4);
                    }
                }
            })
        };
        // New threads inherit the network namespace.
        let threads = client.in_network(|| Ok(servers.iter().enumerate().map(spawn).collect()))?;
        Ok(Self { shared, threads })
    }

    /// Returns the ID of the next row that any client will insert.
    pub fn next_id(&self) -> u64 {
        self.shared.next_id.load(Ordering::Relaxed)
    }

    /// Fails unless the last attempt of every client wrote a row with at least this ID.
    pub fn ensure_reached(&self, id: u64) -> Result<()> {
        let latest = self.shared.latest.lock();
        let is_reached = latest.iter().all(|result| result.as_ref().is_ok_and(|written| *written >= id));
        crate::wait::seen(is_reached, || format!("expected row {id} or later from each client: {latest:?}"))
    }

    /// Returns the IDs of the rows whose commit the server has confirmed.
    pub fn acknowledged(&self) -> BTreeSet<u64> {
        self.shared.acknowledged.lock().clone()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().ok();
        }
    }
}

impl Shared {
    fn write(&self, index: usize, server: SocketAddr) -> Result<()> {
        let mut connection = Connection::open(server, WRITE_TIMEOUT)?;
        // Create the table on every connection, so that writes continue even on an empty database.
        connection.query("CREATE TABLE IF NOT EXISTS writes (id bigint PRIMARY KEY)")?;
        for _ in 0..ROWS_PER_CONNECTION {
            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            connection.query(&format!("INSERT INTO writes VALUES ({id})"))?;
            self.acknowledged.lock().insert(id);
            self.latest.lock()[index] = Ok(id);
            thread::sleep(WRITE_INTERVAL);
        }
        Ok(())
    }
}

/// A minimal client for PostgreSQL's simple query protocol, without authentication.
#[derive(Debug)]
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    fn open(server: SocketAddr, timeout: Duration) -> Result<Self> {
        let stream = TcpStream::connect_timeout(&server, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        Self::over(stream)
    }

    /// Starts a session on a connected stream.
    pub fn over(stream: TcpStream) -> Result<Self> {
        let mut connection = Self(BufReader::new(stream));
        // The startup message has no type, and begins with protocol version 3.0.
        connection.request(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        Ok(connection)
    }

    /// Runs a statement in its own transaction. Returns the rows of a query with one column.
    pub fn query(&mut self, sql: &str) -> Result<Vec<String>> {
        self.request(b"Q", format!("{sql}\0").as_bytes())
    }

    fn request(&mut self, kind: &[u8], body: &[u8]) -> Result<Vec<String>> {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        self.0.get_mut().write_all(&[kind, &length, body].concat())?;
        let mut rows = Vec::new();
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [kind, length @ ..] = header;
            let mut body = vec![0; u32::from_be_bytes(length).saturating_sub(4) as usize];
            self.0.read_exact(&mut body)?;
            match kind {
                // DataRow: the column count and the value's length precede the value.
                b'D' => rows.push(String::from_utf8(
                    body.get(6..).context("truncated PostgreSQL DataRow message")?.to_vec(),
                )?),
                b'E' => bail!("PostgreSQL error: {}", String::from_utf8_lossy(&body).replace('\0', " ")),
                // ReadyForQuery follows the commit.
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}
