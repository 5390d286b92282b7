//! Sends signals to a task's process group.

use std::io;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::proc::ProcessId;

/// Parses a signal given as `SIGTERM`, `TERM` or a number. An empty string means `SIGTERM`.
pub(crate) fn signal_number(name: &str) -> Result<i32, String> {
    let unknown = || format!("invalid stop signal {name:?}: unknown signal");
    if name.is_empty() {
        return Ok(libc::SIGTERM);
    }
    if let Ok(number) = name.parse::<i32>() {
        return if (1..=64).contains(&number) { Ok(number) } else { Err(unknown()) };
    }
    let upper = name.to_ascii_uppercase();
    let short = upper.strip_prefix("SIG").unwrap_or(&upper);
    if let Some(offset) = short.strip_prefix("RTMIN+") {
        let number = offset.parse::<i32>().map_err(|_| unknown())?;
        return if (0..=30).contains(&number) { Ok(34 + number) } else { Err(unknown()) };
    }
    if short == "RTMIN" {
        return Ok(34);
    }
    format!("SIG{short}").parse::<Signal>().map(|signal| signal as i32).map_err(|_| unknown())
}

/// Sends a signal to the group led by `process`. Does nothing if the process has exited or its PID
/// was reused.
pub(crate) fn signal(process: &ProcessId, number: i32) -> io::Result<()> {
    let Some(group) = i32::try_from(process.pid).ok().filter(|pid| *pid > 1) else {
        return Ok(());
    };
    if !process.is_alive() {
        return Ok(());
    }
    // SAFETY: `kill` takes no pointers. The group belongs to a live process that this runtime
    // started.
    sent(unsafe { libc::kill(-group, number) })
}

/// Kills processes by PID. Used for those that left the task's process group but are still in its
/// cgroup.
pub(crate) fn kill_all(pids: &[i32]) {
    for pid in pids.iter().filter(|pid| **pid > 1) {
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }
}

fn sent(result: i32) -> io::Result<()> {
    if result == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
        error => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_is_parsed_from_name_or_number() {
        for (name, number) in [("", 15), ("SIGTERM", 15), ("term", 15), ("9", 9), ("SIGRTMIN+3", 37)] {
            assert_eq!(signal_number(name), Ok(number), "{name}");
        }
        for name in ["SIGNONE", "0", "65", "-1"] {
            assert!(signal_number(name).is_err(), "{name}");
        }
    }
}
