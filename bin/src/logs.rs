//! Structured logs on stderr.

use std::io::IsTerminal as _;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt};

use shoal_config::LogFormat;

/// Initializes logging. Later calls have no effect.
pub fn init(format: LogFormat, filter: Targets) {
    let layer = fmt::layer().with_writer(std::io::stderr);
    let layer = match format {
        LogFormat::Json => layer.json().flatten_event(true).with_ansi(false).boxed(),
        LogFormat::Text => layer.with_ansi(std::io::stderr().is_terminal()).boxed(),
    };
    if tracing_subscriber::registry().with(layer.with_filter(filter)).try_init().is_err() {
        tracing::debug!("logging is already initialized");
    }
}

/// Formats an error with its causes, omitting those that its message already includes.
#[must_use]
pub fn describe(error: &anyhow::Error) -> String {
    error.chain().skip(1).map(ToString::to_string).fold(error.to_string(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_cause_is_described_once() {
        let error = anyhow::anyhow!("in use").context("failed to listen: in use").context("failed to start");
        assert_eq!(super::describe(&error), "failed to start: failed to listen: in use");
    }
}
