//! Detects an engine that runs with `"iptables": false`.
//!
//! The engine's API does not report the setting, and its configuration may have changed since it
//! started. Such an engine creates no chains, but a flush also removes those of any other. The two
//! differ in whether the running process has ever had chains.

use std::fs;
use std::path::{Path, PathBuf};

use super::iptables::COMMENT;

#[derive(Debug, Default)]
pub(super) struct Engine {
    /// The directory in `/proc` of the engine that was seen last.
    process: Option<PathBuf>,
    /// Whether this proxy has looked before, and so may have added rules itself.
    has_observed: bool,
    pub(super) has_iptables_off: bool,
}

impl Engine {
    /// Updates the result from the output of `iptables -S`.
    pub(super) fn inspect(&mut self, listing: &str) {
        let process = self.process.clone().filter(|process| is_engine(process)).or_else(find_engine);
        self.observe(process, listing);
    }

    fn observe(&mut self, process: Option<PathBuf>, listing: &str) {
        if process.is_some() && process != self.process {
            // If the previous proxy has forwarded clients, it knew that the engine had chains.
            let is_inherited = !self.has_observed && listing.contains(COMMENT);
            self.has_iptables_off = !is_inherited;
            self.process = process;
        }
        self.has_observed = true;

        // This includes a DOCKER-USER chain of the user's own, which must not be bypassed.
        if listing.lines().any(|line| line.starts_with("-N DOCKER")) {
            self.has_iptables_off = false;
        }
    }
}

fn find_engine() -> Option<PathBuf> {
    fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path()).find(|process| is_engine(process))
}

/// Returns whether a process is this host's engine. Any user can choose a process's name, and
/// containers can run engines of their own.
fn is_engine(process: &Path) -> bool {
    let network = |process: &Path| fs::read_link(process.join("ns/net")).ok();
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();

    status.starts_with("Name:\tdockerd\n")
        && status.contains("\nUid:\t0\t")
        && network(process) == network(Path::new("/proc/thread-self"))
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
            engine.observe(process.map(PathBuf::from), listing);
            assert_eq!(engine.has_iptables_off, is_off, "after {event}");
        }
    }

    #[test]
    fn rules_added_while_the_engine_was_stopped_do_not_hide_the_setting() {
        let mut engine = Engine::default();

        engine.observe(None, "");
        engine.observe(Some(PathBuf::from("1")), COMMENT);

        assert!(engine.has_iptables_off);
    }
}
