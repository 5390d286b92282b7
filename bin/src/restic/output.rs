//! Parses the output and the errors of restic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use serde::Deserialize;
use shoal_control::volume_protection::{Claim, ImageSnapshot, Position, Snapshot, SnapshotGroup};
use shoal_model::Timestamp;

pub(super) const CLAIM_TAG: &str = "shoal-writer";
pub(super) const FILES_TAG: &str = "shoal-files";
pub(super) const IMAGE_TAG: &str = "shoal-image";
const MANIFEST_SUFFIX: &str = ".manifest";
const CLUSTER_FILE: &str = "cluster.backup";
/// The age at which restic removes a lock without testing its process, and a margin.
const LOCK_LIFETIME: Duration = Duration::from_secs(31 * 60);
const HOST_KEY_ERROR: &str = "Host key verification failed";
const SUMMARY_LINES_MAX: usize = 3;
const SUMMARY_CHARS_MAX: usize = 600;

/// Returns the name of the file in a snapshot of a volume, or else of the cluster.
pub(super) fn file_name(volume: Option<&str>) -> String {
    volume.map_or_else(|| CLUSTER_FILE.to_owned(), |volume| format!("{volume}.tar"))
}

/// Returns the host name of a lineage in a term. It keeps the terms apart for `restic forget`, and
/// for the retention of version 0.3.
pub(super) fn host_name(lineage: &str, term: u64) -> String {
    if term == 0 { lineage.to_owned() } else { format!("{lineage}.{term}") }
}

pub(super) fn manifest_name(volume: &str) -> String {
    format!("{volume}{MANIFEST_SUFFIX}")
}

/// Returns the last lines of restic's errors as one line, without its hints and stack traces.
pub(super) fn summarize(errors: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(errors);
    let text = text.split("Is there a repository at").next().unwrap_or_default();
    if text.contains(HOST_KEY_ERROR) {
        return Some(
            "the server's host key is not among the known hosts: check --known-hosts-file".to_owned(),
        );
    }

    let mut lines: Vec<String> = text.lines().filter(|line| !is_trace(line)).map(message_of).collect();
    lines.dedup();
    if let Some((_, holder)) = lines.iter().find_map(|line| line.split_once("already locked")) {
        return Some(format!(
            "the repository is locked{holder:.200}: an abandoned lock expires after 30 minutes"
        ));
    }

    let last = lines.split_off(lines.len().saturating_sub(SUMMARY_LINES_MAX)).join("; ");
    (!last.is_empty()).then(|| last.chars().take(SUMMARY_CHARS_MAX).collect())
}

fn is_trace(line: &str) -> bool {
    line.starts_with(['\t', '/']) || !line.contains(' ') && !line.starts_with('{')
}

/// Returns the message in a line of text or JSON.
fn message_of(line: &str) -> String {
    let json = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
    let message = json["message"].as_str().or_else(|| json["error"]["message"].as_str());
    let message = message.unwrap_or(line).trim_start_matches("Fatal: ");

    let retried = message.split_once("retrying after ").and_then(|(_, rest)| rest.split_once(": "));
    retried.map_or(message, |(_, cause)| cause).trim().to_owned()
}

/// The output of `restic cat lock`.
#[derive(Deserialize)]
pub(super) struct Lock {
    time: String,
    hostname: String,
    pid: u32,
}

impl Lock {
    pub(super) fn is_from_this_host(&self) -> bool {
        self.hostname.as_bytes() == rustix::system::uname().nodename().to_bytes()
    }

    pub(super) fn has_reused_pid(&self) -> bool {
        let time = self.time.parse::<jiff::Timestamp>().map_or(0, |it| it.as_second().unsigned_abs());
        let age = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(Duration::from_secs(time));
        let program = std::fs::read_to_string(format!("/proc/{}/comm", self.pid));
        age <= LOCK_LIFETIME && program.is_ok_and(|name| name.trim() != "restic")
    }
}

/// An entry of `restic snapshots --json`.
#[derive(Deserialize)]
pub(super) struct Listed {
    id: String,
    #[serde(default)]
    hostname: String,
    paths: Vec<String>,
    #[serde(default)]
    tags: Vec<String>,
    summary: Option<Summary>,
}

/// The statistics of a snapshot, and the last line of `restic backup --json`.
#[derive(Deserialize)]
struct Summary {
    total_bytes_processed: u64,
    snapshot_id: Option<String>,
}

impl Listed {
    /// Some versions of restic store a snapshot without its file when the daemon is killed.
    fn is_empty(&self) -> bool {
        self.summary.as_ref().is_some_and(|summary| summary.total_bytes_processed == 0)
    }

    fn tag(&self, name: &str) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='))
    }

    /// Reverses [`host_name`].
    fn lineage_and_term(&self) -> (&str, u64) {
        let parts = self.hostname.rsplit_once('.');
        parts.and_then(|(lineage, term)| Some((lineage, term.parse().ok()?))).unwrap_or((&self.hostname, 0))
    }

    pub(super) fn claim(&self) -> Option<Claim> {
        let (lineage, term) = self.lineage_and_term();
        let writer = self.tag("writer").filter(|_| lineage == CLAIM_TAG)?;
        Some(Claim { term, writer: writer.to_owned() })
    }

    pub(super) fn image(&self) -> Option<ImageSnapshot> {
        let image = self.tag("image")?.parse().ok()?;
        self.is_readable().then(|| ImageSnapshot { id: self.id.clone(), image })
    }

    fn is_readable(&self) -> bool {
        !self.is_empty() && self.id.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    fn has_files(&self) -> bool {
        self.tags.iter().any(|tag| tag == FILES_TAG)
    }

    /// Returns the complete backups. One that is a pair of snapshots has the ID of its files.
    pub(super) fn parse_all(all: Vec<Self>) -> Vec<Snapshot> {
        let (files, others): (Vec<_>, Vec<_>) = all.into_iter().partition(Self::has_files);
        let files: BTreeMap<_, _> = files.iter().filter_map(|it| Some((it.tag("pair")?, &it.id))).collect();

        let parse = |listed: Self| {
            let Some(pair) = listed.tag("pair") else { return listed.parse() };
            let id = (*files.get(pair)?).clone();
            let manifest = Some(listed.id.clone());
            Some(Snapshot { manifest, ..Self { id, ..listed }.parse()? })
        };
        others.into_iter().filter_map(parse).collect()
    }

    /// Returns the IDs of the snapshots that lack their file, or the other half of their pair. Only
    /// those of `term` count, because a former writer may be about to store that half.
    pub(super) fn unusable(all: &[Self], term: u64) -> BTreeSet<String> {
        let is_intact = |it: &Self| it.has_files() || !it.is_empty();
        let intact = all.iter().filter(|it| is_intact(it));
        let halves: BTreeSet<_> = intact.filter_map(|it| Some((it.tag("pair")?, it.has_files()))).collect();

        let is_alone =
            |it: &Self| it.tag("pair").is_some_and(|pair| !halves.contains(&(pair, !it.has_files())));
        let own = all.iter().filter(|it| it.lineage_and_term().1 == term);
        own.filter(|it| !is_intact(it) || is_alone(it)).map(|it| it.id.clone()).collect()
    }

    /// Returns `None` for a snapshot that is empty, or that Shoal has not stored.
    fn parse(self) -> Option<Snapshot> {
        if !self.is_readable() {
            return None;
        }

        let volume = match self.paths.first()?.strip_prefix('/')? {
            CLUSTER_FILE => None,
            file => Some(
                file.strip_suffix(if self.tag("pair").is_some() { MANIFEST_SUFFIX } else { ".tar" })?
                    .to_owned(),
            ),
        };
        let group = SnapshotGroup {
            first_volume: self.tag("group").unwrap_or_default().to_owned(),
            volume_count: self.tag("volumes")?.parse().ok()?,
        };
        let at = Timestamp(self.tag("at")?.parse().ok()?);
        let bytes = self.tag("bytes")?.parse().ok()?;
        let (lineage, term) = self.lineage_and_term();
        let position = Position { term, sequence: self.tag("sequence").unwrap_or("0").parse().ok()? };
        let consistency = self.tag("consistent").map(|value| (value == "true").into()).unwrap_or_default();
        let is_empty = self.tag("empty").is_some();
        Some(Snapshot {
            manifest: None,
            images: self
                .tags
                .iter()
                .filter_map(|tag| tag.strip_prefix("needs="))
                .map(str::to_owned)
                .collect(),
            lineage: lineage.to_owned(),
            id: self.id,
            volume,
            at,
            bytes,
            is_empty,
            consistency,
            position,
            group,
        })
    }
}

/// Returns the start of the new snapshot's ID from the output of `restic backup --json`.
pub(super) fn stored_id(output: &[u8]) -> Option<String> {
    let mut lines = output.rsplit(|byte| *byte == b'\n');
    lines.find_map(|line| serde_json::from_slice::<Summary>(line).ok())?.snapshot_id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_the_cause_without_hints_or_traces() {
        let missing =
            b"Fatal: unable to open config file: no such file\nIs there a repository at the location?\n/x\n";
        assert_eq!(summarize(missing).unwrap(), "unable to open config file: no such file");
        let json = b"{\"message_type\":\"exit_error\",\"message\":\"Fatal: wrong password\"}\nmain.run\n\tmain.go:1\n";
        assert_eq!(summarize(json).unwrap(), "wrong password");
    }

    #[test]
    fn empty_and_foreign_snapshots_are_not_listed() {
        let parse = |path: &str, bytes: u64| {
            let listed = serde_json::json!({
                "id": "ab", "paths": [path], "tags": ["shoal", "at=5", "bytes=7", "group=a", "volumes=2"],
                "summary": {"total_bytes_processed": bytes},
            });
            serde_json::from_value::<Listed>(listed).unwrap().parse().map(|it| (it.volume, it.group))
        };
        let group = SnapshotGroup { first_volume: "a".into(), volume_count: 2 };
        assert_eq!(parse("/b.tar", 9), Some((Some("b".into()), group)));
        assert_eq!((parse("/b.tar", 0), parse("/home", 9)), (None, None));
    }

    #[test]
    fn host_name_has_the_term_of_a_snapshot_and_of_a_claim() {
        for term in [0, 2] {
            let listed = |lineage: &str, tags: &[&str]| {
                let host = host_name(lineage, term);
                let json =
                    serde_json::json!({"id": "ab", "hostname": host, "paths": ["/a.tar"], "tags": tags});
                serde_json::from_value::<Listed>(json).unwrap()
            };

            let snapshot = listed("x-1", &["at=5", "bytes=7", "volumes=1", "sequence=3"]).parse().unwrap();
            assert_eq!(snapshot.lineage, "x-1");
            assert_eq!(snapshot.position, Position { term, sequence: 3 });
            assert_eq!(listed(CLAIM_TAG, &["writer=w"]).claim(), Some(Claim { term, writer: "w".into() }));
        }
    }

    #[test]
    fn files_count_only_together_with_their_manifest() {
        let listed = |id: &str, path: &str, tags: &[&str], bytes: u64| {
            let summary = serde_json::json!({"total_bytes_processed": bytes});
            let json = serde_json::json!({"id": id, "paths": [path], "tags": tags, "summary": summary});
            serde_json::from_value::<Listed>(json).unwrap()
        };
        let files = |id, pair| listed(id, "/proc/self/cwd/v", &[FILES_TAG, pair], 0);
        let manifest =
            |id, pair, bytes| listed(id, "/v.manifest", &["at=5", "bytes=7", "volumes=1", pair], bytes);
        let all = vec![
            files("f1", "pair=1"),
            manifest("a1", "pair=1", 9),
            files("f2", "pair=2"),
            manifest("a3", "pair=3", 9),
            files("f4", "pair=4"),
            manifest("a4", "pair=4", 0),
        ];

        assert_eq!(Vec::from_iter(Listed::unusable(&all, 0)), ["a3", "a4", "f2", "f4"]);
        assert!(Listed::unusable(&all, 1).is_empty());
        let [only] = &Listed::parse_all(all)[..] else { panic!("expected one backup") };
        assert_eq!(
            (&*only.id, only.manifest.as_deref(), only.volume.as_deref()),
            ("f1", Some("a1"), Some("v"))
        );
    }

    #[test]
    fn only_a_recent_lock_with_the_pid_of_another_program_prevents_unlocking() {
        let is_reused = |at: Timestamp, pid| {
            Lock { time: shoal_api::time_text(at), hostname: String::new(), pid }.has_reused_pid()
        };
        let now = Timestamp(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
        let own = std::process::id();
        assert!(is_reused(now, own) && !is_reused(now, u32::MAX) && !is_reused(Timestamp(1000), own));
    }
}
