//! Arguments of `shoal port-forward`.

use std::str::FromStr;

use clap::Args;
use clap_complete::ArgValueCandidates;

use crate::completion;

/// Flags of `port-forward`.
#[derive(Debug, Clone, Args)]
pub struct PortForwardArgs {
    /// The stack whose services have short names.
    #[command(flatten)]
    pub project: super::ProjectName,
    /// Service (any healthy task) or task slot (such as web.1).
    #[arg(add = ArgValueCandidates::new(completion::services))]
    pub service: String,
    /// TCP port of the task. LOCAL defaults to PORT, and 0 selects a free port.
    #[arg(value_name = "[LOCAL:]PORT")]
    pub ports: ForwardedPorts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardedPorts {
    pub local: u16,
    pub task: u16,
}

impl FromStr for ForwardedPorts {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (local, task) = text.split_once(':').unwrap_or((text, text));
        let local = if local.is_empty() { "0" } else { local };

        match (local.parse::<u16>(), task.parse::<u16>()) {
            (Ok(local), Ok(task @ 1..)) => Ok(Self { local, task }),
            _ => Err("expected a port from 1 to 65535, or two such as 15432:5432"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_accepted_and_addresses_are_rejected() {
        for (text, local) in [("80", 80), ("8080:80", 8080), ("0:80", 0), (":80", 0)] {
            assert_eq!(text.parse(), Ok(ForwardedPorts { local, task: 80 }));
        }
        for text in ["", "0", "80:", "65536", "53/udp", "0.0.0.0:80", "80:db:80"] {
            assert!(text.parse::<ForwardedPorts>().is_err(), "{text}");
        }
    }
}
