//! Detects an engine that runs with `"iptables": false`.
//!
//! The engine's API does not report the setting, so it is read from the arguments and the
//! configuration file of its process. If that file has changed since the start, the chains decide.
//! Such an engine creates none, but a flush also removes those of any other. The two differ in
//! whether the running process has ever had chains.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::iptables::{COMMENT, restrictions};

const DEFAULT_CONFIG: &str = "/etc/docker/daemon.json";
const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// The unit of times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug, Default)]
pub(super) struct Engine {
    /// The directory in `/proc` of the engine that was seen last.
    process: Option<PathBuf>,
    /// The value of `iptables` with which it has started, if that is known.
    setting: Option<bool>,
    /// Whether this proxy has looked before, and so may have added rules itself.
    has_observed: bool,
    pub(super) has_iptables_off: bool,
}

impl Engine {
    /// Updates the result from the output of `iptables -S`.
    pub(super) fn inspect(&mut self, listing: &str) {
        let process = self.process.clone().filter(|process| is_engine(process)).or_else(find_engine);
        self.observe(process, listing, |process| read_setting(process, start_time(process)?));
    }

    fn observe(&mut self, process: Option<PathBuf>, listing: &str, read: impl FnOnce(&Path) -> Option<bool>) {
        if process.is_some() && process != self.process {
            // If the previous proxy has forwarded clients, it knew that the engine had chains.
            let is_inherited = !self.has_observed && listing.contains(COMMENT);
            self.setting = process.as_deref().and_then(read);
            self.has_iptables_off = !self.setting.unwrap_or(is_inherited);
            self.process = process;
        }
        self.has_observed = true;

        // The user's rules in DOCKER-USER must never be bypassed.
        let has_chains = listing.lines().any(|line| line.starts_with("-N DOCKER"));
        if self.setting.is_none() && has_chains || !restrictions(listing).is_empty() {
            self.has_iptables_off = false;
        }
    }
}

fn read_setting(process: &Path, started: SystemTime) -> Option<bool> {
    let command = fs::read_to_string(process.join("cmdline")).ok()?;
    if let Some(value) = command.rsplit('\0').find_map(|argument| argument.strip_prefix("--iptables=")) {
        return Some(value.starts_with(['1', 't', 'T']));
    }

    let file = command.split(['\0', '=']).skip_while(|word| *word != "--config-file").nth(1);
    let file = process.join("root").join(file.unwrap_or(DEFAULT_CONFIG).strip_prefix('/')?);
    let metadata = fs::metadata(&file).ok().filter(|it| it.is_file() && it.len() <= CONFIG_BYTES_MAX)?;

    // Unlike the modification time, this also shows that an older file was moved here.
    let changed = Duration::new(metadata.ctime().try_into().ok()?, metadata.ctime_nsec().try_into().ok()?);
    if SystemTime::UNIX_EPOCH + changed > started {
        return None;
    }

    let config: serde_json::Value = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
    Some(config["iptables"].as_bool().unwrap_or(true))
}

fn start_time(process: &Path) -> Option<SystemTime> {
    // `starttime` is the 20th field after the name.
    let stat = fs::read_to_string(process.join("stat")).ok()?;
    let ticks: f64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
    let uptime: f64 = fs::read_to_string("/proc/uptime").ok()?.split(' ').next()?.parse().ok()?;

    SystemTime::now().checked_sub(Duration::try_from_secs_f64(uptime - ticks / TICKS_PER_SECOND).ok()?)
}

fn find_engine() -> Option<PathBuf> {
    fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path()).find(|process| is_engine(process))
}

/// Returns whether a process is this host's engine. Any user can choose a process's name, and
/// containers can run engines of their own.
fn is_engine(process: &Path) -> bool {
    let namespaces = |process: &Path| ["ns/net", "ns/pid"].map(|it| fs::read_link(process.join(it)).ok());
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();

    status.starts_with("Name:\tdockerd\n")
        && status.contains("\nUid:\t0\t")
        && namespaces(process) == namespaces(Path::new("/proc/thread-self"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_engine_that_never_had_chains_has_iptables_off() {
        let mut engine = Engine::default();

        for (process, listing, is_off, event) in [
            (Some("1"), COMMENT, false, "a proxy restart that follows a flush"),
            (Some("2"), "-N DOCKER\n", false, "an engine restart"),
            (Some("2"), "", false, "a flush"),
            (None, "", false, "a stop"),
            (Some("3"), COMMENT, true, "a start without chains"),
            (None, "", true, "another stop"),
            (Some("4"), "-N DOCKER-USER\n", false, "a start with the user's chain"),
        ] {
            engine.observe(process.map(PathBuf::from), listing, |_| None);
            assert_eq!(engine.has_iptables_off, is_off, "after {event}");
        }
    }

    #[test]
    fn rules_added_while_the_engine_was_stopped_do_not_hide_the_setting() {
        let mut engine = Engine::default();

        engine.observe(None, "", |_| None);
        engine.observe(Some(PathBuf::from("1")), COMMENT, |_| None);

        assert!(engine.has_iptables_off);
    }

    #[test]
    fn known_setting_overrides_all_but_the_users_restrictions() {
        for (setting, listing, is_off) in [
            (false, COMMENT, true),
            (false, "-N DOCKER\n-N DOCKER-USER\n", true),
            (false, "-N DOCKER-USER\n-A DOCKER-USER -i eth0 -j DROP\n", false),
            (true, "", false),
        ] {
            let mut engine = Engine::default();
            engine.observe(Some(PathBuf::from("1")), listing, |_| Some(setting));

            assert_eq!(engine.has_iptables_off, is_off, "{listing}");
        }
    }

    #[test]
    fn setting_comes_from_the_arguments_or_an_unchanged_file() {
        let process = tempfile::tempdir().unwrap();
        let at = |name: &str| process.path().join(name);
        fs::create_dir_all(at("root/etc/docker")).unwrap();
        fs::write(at("root/etc/docker/daemon.json"), r#"{"iptables": false}"#).unwrap();
        fs::write(at("root/other.json"), "{}").unwrap();

        let before = start_time(Path::new("/proc/self")).unwrap() - Duration::from_secs(60);
        let after = SystemTime::now() + Duration::from_secs(60);
        for (command, started, expected) in [
            ("dockerd", after, Some(false)),
            ("dockerd", before, None),
            ("dockerd --iptables=false", before, Some(false)),
            ("dockerd --config-file /other.json", after, Some(true)),
            ("dockerd --config-file=/other.json", after, Some(true)),
        ] {
            fs::write(at("cmdline"), command.replace(' ', "\0")).unwrap();
            assert_eq!(read_setting(process.path(), started), expected, "{command}");
        }
    }
}
