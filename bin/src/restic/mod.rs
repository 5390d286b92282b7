//! Accesses the destination of backups through the `restic` program, version 0.14 or later.
//!
//! Each backup has a snapshot with one file: `VOLUME.tar`, `cluster.backup`, or the manifest of a
//! second snapshot that has the volume's [`files`]. Its tags hold the rest of
//! [`Snapshot`], and its host name is the lineage. The repository's password is the backup key.
//! A [`Claim`] is a snapshot too, with a tag of its own, and so is an [`ImageSnapshot`].

mod arguments;
mod channel;
mod files;
mod output;
mod priority;
mod process;
mod staging;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use shoal_actors::repository::{
    DataSubset, FileRepository, ImageRepository, OpenRepository, Removal, Repository, RepositoryError,
    WritePermit,
};
use shoal_api::{SftpUrl, backup_key_text};
use shoal_control::volume_protection::{Claim, ImageSnapshot, Inventory, Position, Snapshot, SnapshotGroup};
use shoal_model::{Digest, Timestamp};
use shoal_state::backup::BackupKey;
use shoal_state::protection::Destination;
use shoal_state::storage::{DataReader, DataWriter, VolumePath};
use tokio::process::Command;
use tokio::sync::OnceCell;

use self::arguments::{repack_argument, with_manifests};
use self::output::{CLAIM_TAG, FILES_TAG, IMAGE_TAG, Listed, Lock, file_name, host_name, stored_id};
use self::process::{IDLE_TIMEOUT, MemoryFiles, Process, input_pair};
use self::staging::Staging;

const TAG: &str = "shoal";
const IMAGE_FILE: &str = "image.tar";
const CLAIM_TEXT: &str = "The tags of this snapshot name the Shoal cluster that writes here. Keep it.\n";
/// The limit for the first access. restic would retry an unreachable server for 15 minutes.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(25);
/// The limit for each step of a verification.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// The limit for uploading or downloading the files of a volume.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(48 * 3600);
/// The time within which a listing shows that the repository can be opened.
const QUICK_LISTING_TIME: Duration = Duration::from_secs(5);
const LOCKS_MAX: usize = 100;
/// Maximum number of snapshots on one command line.
const IDS_PER_COMMAND_MAX: usize = 1000;
/// The daemon's variables that restic gets.
const INHERITED: [&str; 10] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "SSL_CERT_FILE",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];

/// Returns the function that opens repositories. restic keeps its cache in `cache`, and the
/// temporary files of restores in `staging`.
pub(crate) fn open_repository(cache: PathBuf, staging: PathBuf) -> OpenRepository {
    let staging = Staging::new(staging);
    Arc::new(move |destination, key| {
        Box::new(Restic {
            destination: destination.clone(),
            key: key.clone(),
            cache: cache.clone(),
            staging: staging.clone(),
            access: OnceCell::new(),
        })
    })
}

struct Restic {
    destination: Destination,
    key: BackupKey,
    cache: PathBuf,
    staging: Staging,
    /// Set once a write has been tested. Each step of a job opens the repository again.
    access: OnceCell<()>,
}

/// restic lists the locks, and then retries reading one that another process has removed in between.
fn has_waited_for_removed_lock(error: &RepositoryError) -> bool {
    mentions(error, "timed out") && mentions(error, "key does not exist")
}

/// Returns whether an error contains `text`. Older versions of restic have only one exit code for
/// all failures.
fn mentions(error: &RepositoryError, text: &str) -> bool {
    error.to_string().contains(text)
}

/// Formats a time for `restic backup --time`.
fn time_argument(at: Timestamp) -> String {
    let seconds: String = shoal_api::time_text(at).chars().take("2000-01-01T00:00:00".len()).collect();
    seconds.replace('T', " ")
}

impl Restic {
    fn command(&self, launcher: &[&str], files: &mut MemoryFiles) -> io::Result<Command> {
        let Destination { url, access_key_id, secret_access_key, region, ca, ssh_key, known_hosts } =
            &self.destination;

        let line = [launcher, &["restic"]].concat();
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).env_clear();
        command.envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command
            .env("TZ", "UTC")
            .env("RESTIC_CACHE_DIR", std::path::absolute(&self.cache)?)
            .env("RESTIC_REPOSITORY", url);
        command.env("RESTIC_PASSWORD", backup_key_text(&self.key));

        let secret = String::from_utf8_lossy(&secret_access_key.0);
        let s3 = [
            ("AWS_ACCESS_KEY_ID", &**access_key_id),
            ("AWS_SECRET_ACCESS_KEY", &secret),
            ("AWS_DEFAULT_REGION", region),
        ];
        command.envs(s3.into_iter().filter(|(_, value)| !value.is_empty()));
        if !ca.is_empty() {
            command.arg("--cacert").arg(files.add(ca.as_bytes())?);
        }

        if let Some(SftpUrl { user, host, port }) = SftpUrl::parse(url) {
            let key = files.add(&ssh_key.0)?;
            let hosts = files.add(known_hosts.as_bytes())?;
            let log = files.add_ssh_log()?;
            command.arg("--option").arg(format!(
                "sftp.command=ssh -F none -i {key} -o IdentitiesOnly=yes -o BatchMode=yes -o StrictHostKeyChecking=yes \
                 -o UserKnownHostsFile={hosts} -o UpdateHostKeys=no -o ConnectTimeout=15 -o ServerAliveInterval=15 \
                 -E {log} -p {port} -l {user} {host} -s sftp"
            ));
        }
        Ok(command)
    }

    fn start(&self, args: &[&str], stdin: Stdio, files: MemoryFiles) -> Result<Process, RepositoryError> {
        self.start_with(&[], args, stdin, files)
    }

    /// `launcher` precedes the command line, and has to replace itself with restic.
    fn start_with(
        &self,
        launcher: &[&str],
        args: &[&str],
        stdin: Stdio,
        mut files: MemoryFiles,
    ) -> Result<Process, RepositoryError> {
        let subcommand = args.first().copied().unwrap_or_default();
        let mut command = self.command(launcher, &mut files).map_err(RepositoryError::NotStarted)?;
        priority::lower(command.args(args), subcommand);

        let process = Process::start(command, stdin, files)?;
        if let Some(pid) = process.id() {
            priority::leave_unit(pid, subcommand);
        }
        Ok(process)
    }

    async fn run(&self, action: &str, args: &[&str], limit: Duration) -> Result<Vec<u8>, RepositoryError> {
        self.start(args, Stdio::null(), MemoryFiles::default())?.output(action, limit).await
    }

    /// Runs a command that locks the repository. A manager that was lost can have left its lock.
    async fn run_locked(&self, action: &str, args: &[&str], limit: Duration) -> Result<(), RepositoryError> {
        let Err(error) = self.run(action, args, limit).await else { return Ok(()) };
        if has_waited_for_removed_lock(&error) {
            return self.run(action, args, limit).await.map(drop);
        }
        if !mentions(&error, "lock") || self.has_lock_with_reused_pid().await? {
            return Err(error);
        }

        self.run("remove stale locks", &["unlock"], ACCESS_TIMEOUT).await?;
        self.run(action, args, limit).await.map(drop)
    }

    /// Returns whether `restic unlock` would send SIGHUP to another program. That is how it tests
    /// the process of a recent lock from this host.
    async fn has_lock_with_reused_pid(&self) -> Result<bool, RepositoryError> {
        let action = "read the locks";
        let ids = self.run(action, &["list", "locks", "--no-lock", "--quiet"], ACCESS_TIMEOUT).await?;

        for (count, id) in String::from_utf8_lossy(&ids).lines().enumerate() {
            if count == LOCKS_MAX {
                return Err(RepositoryError::TooManyLocks);
            }

            let args = ["cat", "--no-lock", "--quiet", "--", "lock", id];
            let output = self.run(action, &args, ACCESS_TIMEOUT).await?;
            let lock = serde_json::from_slice::<Lock>(&output);
            if lock.is_ok_and(|lock| lock.is_from_this_host() && lock.has_reused_pid()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn list(&self) -> Result<Vec<Listed>, RepositoryError> {
        let action = "list the backups";
        let mut args = vec!["snapshots", "--json", "--no-lock"];
        args.extend([TAG, CLAIM_TAG, FILES_TAG, IMAGE_TAG].into_iter().flat_map(|tag| ["--tag", tag]));
        let output = self.run(action, &args, IDLE_TIMEOUT).await?;

        let listed: Option<Vec<Listed>> =
            serde_json::from_slice(&output).map_err(|error| RepositoryError::Failed {
                action: action.into(),
                cause: format!("invalid output of restic: {error}"),
            })?;
        Ok(listed.unwrap_or_default())
    }

    /// Like [`Self::list`], but fails early if the repository cannot be opened. Each run of restic
    /// spends half a second on its key, so only a slow or failed listing is followed by that test.
    async fn list_if_reachable(&self) -> Result<Vec<Listed>, RepositoryError> {
        let mut listing = Box::pin(self.list());
        let early = tokio::time::timeout(QUICK_LISTING_TIME, &mut listing).await;
        if !matches!(early, Ok(Ok(_))) {
            self.run(&self.open_action(), &["cat", "config", "--no-lock"], ACCESS_TIMEOUT).await?;
        }

        match early {
            Ok(result) => result,
            Err(_) => listing.await,
        }
    }

    /// Stores a snapshot with one file, and optionally a further tag. Returns the start of its ID.
    async fn store_stream(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        file: &str,
        tag: Option<&str>,
        content: &mut dyn DataReader,
    ) -> Result<String, RepositoryError> {
        let Snapshot { at, bytes, lineage, group, .. } = snapshot;
        let SnapshotGroup { first_volume, volume_count } = group;
        let Position { term, sequence } = permit.position();
        let mut tags = format!(
            "{TAG},at={},bytes={bytes},group={first_volume},volumes={volume_count},sequence={sequence}",
            at.0
        );
        let host = host_name(lineage, term);
        if snapshot.is_empty {
            tags += ",empty=true";
        }
        if let Some(is_consistent) = snapshot.consistency.is_consistent() {
            tags += if is_consistent { ",consistent=true" } else { ",consistent=false" };
        }
        let time = time_argument(*at);
        let images: Vec<_> = snapshot.images.iter().map(|key| format!("needs={key}")).collect();
        let mut options = vec!["--host", &host, "--tag", &tags, "--time", &time];
        options.extend(images.iter().map(String::as_str).chain(tag).flat_map(|tag| ["--tag", tag]));

        self.store_file(file, &options, content).await
    }

    async fn store_file(
        &self,
        file: &str,
        options: &[&str],
        content: &mut dyn DataReader,
    ) -> Result<String, RepositoryError> {
        let mut args = vec!["backup", "--json", "--quiet", "--stdin", "--stdin-filename", file];
        args.extend(options);

        let (input, stdin) = input_pair().map_err(RepositoryError::NotStarted)?;
        let process = self.start(&args, stdin.into(), MemoryFiles::default())?;
        let output = process.upload("upload the backup", input, content).await?;
        stored_id(&output).ok_or(RepositoryError::NoSnapshot)
    }

    /// Writes a file of a snapshot as it is, or a directory as a tar archive.
    async fn dump(&self, id: &str, path: &str, content: &mut dyn DataWriter) -> Result<(), RepositoryError> {
        let args = ["dump", "--no-lock", "--quiet", id, &format!("/{path}")];
        let process = self.start(&args, Stdio::null(), MemoryFiles::default())?;
        process.download("download the backup", content).await
    }

    fn open_action(&self) -> String {
        format!("open {}", self.destination.url)
    }
}

#[async_trait]
impl Repository for Restic {
    async fn check_access(&self) -> Result<(), RepositoryError> {
        // This command writes a lock.
        let action = self.open_action();
        let args = ["key", "list"];
        self.access.get_or_try_init(|| self.run_locked(&action, &args, ACCESS_TIMEOUT)).await.copied()
    }

    async fn initialize(&self) -> Result<(), RepositoryError> {
        let Err(error) = self.check_access().await else { return Ok(()) };
        if mentions(&error, "wrong password") {
            return Err(RepositoryError::OtherKey(Box::new(error)));
        }

        // Recent versions keep retrying if the bucket does not exist.
        let is_unreachable = mentions(&error, "timed out") && !mentions(&error, "does not exist");
        if is_unreachable || matches!(error, RepositoryError::NotInstalled | RepositoryError::NotStarted(_)) {
            return Err(error);
        }

        let action = format!("create a repository at {}", self.destination.url);
        match self.run(&action, &["init"], ACCESS_TIMEOUT).await {
            Err(other) if mentions(&other, "already") => Err(error),
            created => created.map(drop),
        }
    }

    async fn add_key(&self, _: &WritePermit, key: &BackupKey) -> Result<(), RepositoryError> {
        self.check_access().await?;

        let action = "add the new backup key to the destination";
        let mut files = MemoryFiles::default();
        let path = files
            .add(backup_key_text(key).as_bytes())
            .map_err(|error| RepositoryError::Failed { action: action.into(), cause: error.to_string() })?;

        let process = self.start(&["key", "add", "--new-password-file", &path], Stdio::null(), files)?;
        process.output(action, IDLE_TIMEOUT).await.map(drop)
    }

    async fn inventory(&self) -> Result<Inventory, RepositoryError> {
        let listed = self.list_if_reachable().await?;
        let claims = listed.iter().filter_map(Listed::claim).collect();
        let images = listed.iter().filter_map(Listed::image).collect();
        let mut snapshots = Listed::parse_all(listed);
        snapshots.sort_by(|a, b| b.at.cmp(&a.at).then_with(|| a.volume.cmp(&b.volume)));
        Ok(Inventory { snapshots, claims, images })
    }

    async fn add_claim(&self, Claim { term, writer }: &Claim) -> Result<(), RepositoryError> {
        self.check_access().await?;

        // With its own host name, a claim survives `restic forget --keep-last`.
        let host = host_name(CLAIM_TAG, *term);
        let tags = format!("{CLAIM_TAG},writer={writer}");
        let mut args = vec!["backup", "--quiet", "--stdin", "--stdin-filename", "writer.txt"];
        args.extend(["--host", &host, "--tag", &tags]);

        let mut files = MemoryFiles::default();
        let text =
            files.add(CLAIM_TEXT.as_bytes()).and_then(File::open).map_err(RepositoryError::NotStarted)?;
        self.start(&args, text.into(), files)?.output("claim the repository", IDLE_TIMEOUT).await.map(drop)
    }

    async fn store(
        &self,
        permit: &WritePermit,
        snapshot: &Snapshot,
        content: &mut dyn DataReader,
    ) -> Result<String, RepositoryError> {
        self.check_access().await?;

        self.store_stream(permit, snapshot, &file_name(snapshot.volume.as_deref()), None, content).await
    }

    async fn load(&self, snapshot: &Snapshot, content: &mut dyn DataWriter) -> Result<(), RepositoryError> {
        self.load_path(snapshot, &VolumePath::default(), content).await
    }

    fn files(&self) -> Result<&dyn FileRepository, RepositoryError> {
        Ok(self)
    }

    fn images(&self) -> Option<&dyn ImageRepository> {
        Some(self)
    }

    async fn forget(
        &self,
        permit: &WritePermit,
        ids: BTreeSet<String>,
        removal: Removal,
    ) -> Result<(), RepositoryError> {
        let ids = with_manifests(&ids, permit.all_snapshots());
        for ids in ids.chunks(IDS_PER_COMMAND_MAX) {
            let mut args = vec!["forget", "--"];
            args.extend(ids);
            self.run_locked(removal.action(), &args, IDLE_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn verify(
        &self,
        _: &WritePermit,
        DataSubset { number, count }: DataSubset,
    ) -> Result<(), RepositoryError> {
        self.check_access().await?;

        // Its lock would stop all uploads. They do no harm, because restic lists the snapshots, the
        // index and the data in the reverse of the order in which it stores them.
        let subset = format!("--read-data-subset={number}/{count}");
        self.run("verify the backups", &["check", "--no-lock", "--quiet", &subset], VERIFY_TIMEOUT)
            .await
            .map(drop)
    }

    async fn prune(&self, permit: &WritePermit) -> Result<(), RepositoryError> {
        let term = permit.position().term;
        // These are not listed, so no retention selects them.
        let mut unusable = Listed::unusable(&self.list().await?, term);
        // restic omits a snapshot that it fails to load, whose other half then seems to be alone.
        if !unusable.is_empty() {
            unusable = &unusable & &Listed::unusable(&self.list().await?, term);
        }
        self.forget(permit, unusable, Removal::Incomplete).await?;

        let limit = repack_argument(permit.all_snapshots());
        self.run_locked("delete unused data", &["prune", "--quiet", &limit], VERIFY_TIMEOUT).await
    }
}

#[async_trait]
impl ImageRepository for Restic {
    async fn store_image(
        &self,
        permit: &WritePermit,
        image: Digest,
        content: &mut dyn DataReader,
    ) -> Result<ImageSnapshot, RepositoryError> {
        self.check_access().await?;

        // With its own host name, an image survives `restic forget --keep-last`.
        let host = host_name(&format!("{:.19}", image.to_string()), permit.position().term);
        let tags = format!("{IMAGE_TAG},image={image}");
        let id = self.store_file(IMAGE_FILE, &["--host", &host, "--tag", &tags], content).await?;
        Ok(ImageSnapshot { id, image })
    }

    async fn load_image(
        &self,
        snapshot: &ImageSnapshot,
        content: &mut dyn DataWriter,
    ) -> Result<(), RepositoryError> {
        self.dump(&snapshot.id, IMAGE_FILE, content).await
    }
}
