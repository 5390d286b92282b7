//! Runs the host's firewall tools, such as `nft` and `iptables`.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout after which a tool is killed.
const TOOL_TIMEOUT: Duration = Duration::from_secs(10);
const TOOL_POLL: Duration = Duration::from_millis(2);
/// Maximum number of bytes read from a tool's stdout or stderr.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// Runs `tool` with `input` on stdin and returns its stdout.
pub(crate) fn run(tool: &str, args: &[&str], input: &str) -> Result<String, String> {
    let child = Command::new(tool)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => {
            format!("{tool} is not installed on this host: install its package")
        }
        _ => format!("{tool}: {error}"),
    })?;
    let input = input.to_owned();
    let pipe = child.stdin.take();
    let writer = std::thread::spawn(move || pipe.map(|mut pipe| pipe.write_all(input.as_bytes())));
    let reader = |pipe: Option<Box<dyn std::io::Read + Send>>| {
        std::thread::spawn(move || {
            let mut text = Vec::new();
            // Ignore read errors. The exit code determines the result.
            let _ = pipe.map(|pipe| pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut text));
            String::from_utf8_lossy(&text).into_owned()
        })
    };
    let out = reader(child.stdout.take().map(|pipe| Box::new(pipe) as _));
    let err = reader(child.stderr.take().map(|pipe| Box::new(pipe) as _));
    let until = Instant::now() + TOOL_TIMEOUT;
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break Ok(status),
            Ok(None) if Instant::now() < until => std::thread::sleep(TOOL_POLL),
            Ok(None) => {
                let _ = child.kill();
                let _ = child.wait();
                break Err(format!("{tool} timed out after {} s", TOOL_TIMEOUT.as_secs()));
            }
            Err(error) => break Err(format!("{tool}: {error}")),
        }
    };
    let _ = writer.join();
    let (out, err) = (out.join().unwrap_or_default(), err.join().unwrap_or_default());
    let status = status?;
    if status.success() {
        return Ok(out);
    }
    let message: String = err.trim().chars().take(400).collect();
    Err(format!("{tool} {}: {message}", args.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_returns_output_or_descriptive_error() {
        let why = run("no-such-tool-at-all", &[], "").unwrap_err();
        assert!(why.contains("no-such-tool-at-all is not installed on this host"), "{why}");
        assert!(run("sh", &["-c", "echo no >&2; exit 3"], "").unwrap_err().ends_with(": no"));
        assert_eq!(run("cat", &[], "a\nb").unwrap(), "a\nb");
    }
}
