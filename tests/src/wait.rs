//! Polling with a timeout.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Timeout for starting tasks. It is long enough for a few dozen containers on a busy machine.
pub const START_MAX: Duration = Duration::from_secs(60);

/// The shortest timeout of [`until`]. On a busy machine, any process can stall for seconds.
pub const TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// Calls `attempt` repeatedly until it succeeds. Returns its value and the elapsed time.
///
/// # Errors
/// After `limit`, but at least [`TIMEOUT_MIN`], returns an error that includes `what` and the last
/// failure.
pub fn until<T>(
    what: &str,
    limit: Duration,
    every: Duration,
    attempt: impl FnMut() -> Result<T>,
) -> Result<(T, Duration)> {
    poll(what, limit.max(TIMEOUT_MIN), every, attempt)
}

fn poll<T>(
    what: &str,
    limit: Duration,
    every: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<(T, Duration)> {
    let started = Instant::now();
    loop {
        let seen = match attempt() {
            Ok(result) => return Ok((result, started.elapsed())),
            Err(seen) => seen,
        };
        if started.elapsed() >= limit {
            bail!("waited {limit:?} for {what}; last seen: {seen:#}");
        }
        thread::sleep(every);
    }
}

/// Returns `Ok` if `condition` holds, or else an error with the message from `what`. For use with
/// [`until`].
pub fn seen(condition: bool, what: impl FnOnce() -> String) -> Result<()> {
    if condition {
        return Ok(());
    }
    bail!(what())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_error_includes_last_failure() {
        let mut asked = 0;
        let failure =
            poll("the condition", Duration::from_millis(20), Duration::from_millis(5), || -> Result<()> {
                asked += 1;
                bail!("attempt {asked}")
            })
            .unwrap_err()
            .to_string();
        assert!(
            failure.contains("the condition") && failure.contains(&format!("attempt {asked}")),
            "{failure}"
        );
    }

    #[test]
    fn wait_outlasts_a_short_limit_and_ends_on_first_success() {
        let mut asked = 0;
        let (result, _) = until("three", Duration::ZERO, Duration::from_millis(1), || {
            asked += 1;
            seen(asked == 3, || format!("{asked}"))?;
            Ok(asked)
        })
        .unwrap();
        assert_eq!(result, 3);
    }
}
