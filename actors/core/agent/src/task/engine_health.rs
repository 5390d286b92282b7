//! Derives the health of the container engine from periodic probes.

use serde::{Deserialize, Serialize};
use shoal_model::NodeCondition;

/// Number of consecutive refused connections after which the engine is considered down.
const DOWN_AFTER: u32 = 3;
/// Number of probe intervals without a successful probe after which the engine is considered hung.
const HUNG_AFTER: u32 = 10;
/// Number of probe intervals that an unstarted task waits for an unavailable engine before it
/// fails. Long enough to cover an engine restart.
const START_GRACE: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineHealth {
    Healthy,
    Down,
    Hung,
    /// The engine responds, but new containers would lack disk space.
    DiskFull,
}

impl EngineHealth {
    #[must_use]
    pub const fn condition(self) -> Option<NodeCondition> {
        match self {
            Self::Healthy => None,
            Self::Down => Some(NodeCondition::EngineDown),
            Self::Hung => Some(NodeCondition::EngineHung),
            Self::DiskFull => Some(NodeCondition::DiskFull),
        }
    }
}

/// The result of probing the engine for one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineProbe {
    Responded,
    /// No process listens on the engine's socket.
    Refused,
    /// There is no valid response yet. The engine may only be busy.
    Pending,
}

/// An ongoing engine outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outage {
    /// The outage has lasted longer than an ordinary engine restart.
    pub is_prolonged: bool,
    /// The engine has been gone for long enough that no earlier request can still take effect.
    pub requests_are_lost: bool,
}

/// Tracks engine health. It counts intervals instead of measuring time, so that a suspended node
/// does not mistake the gap for an engine outage.
#[derive(Debug, Clone, Default)]
pub struct EngineMonitor {
    health: Option<EngineHealth>,
    failed: u32,
    refused: u32,
}

impl EngineMonitor {
    /// Records the result of one interval, which is about a second.
    pub fn record(&mut self, probe: EngineProbe) {
        self.failed = if probe == EngineProbe::Responded { 0 } else { self.failed.saturating_add(1) };
        self.refused = if probe == EngineProbe::Refused { self.refused.saturating_add(1) } else { 0 };
        if self.failed == 0 {
            self.health = Some(EngineHealth::Healthy);
        } else if self.refused >= DOWN_AFTER {
            (self.health, self.failed) = (Some(EngineHealth::Down), self.failed.min(START_GRACE));
        } else if self.failed >= HUNG_AFTER + self.start_allowance() {
            self.health = Some(EngineHealth::Hung);
        }
    }

    /// Returns the additional intervals for an engine that was down, and may still be starting.
    fn start_allowance(&self) -> u32 {
        if self.health == Some(EngineHealth::Down) { START_GRACE } else { 0 }
    }

    /// Returns the engine's health, or `None` until the first probes are conclusive.
    #[must_use]
    pub const fn health(&self) -> Option<EngineHealth> {
        self.health
    }

    #[must_use]
    pub fn outage(&self) -> Option<Outage> {
        self.health?.condition()?;
        Some(Outage {
            is_prolonged: self.failed >= START_GRACE,
            requests_are_lost: self.refused >= START_GRACE,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::EngineProbe::{Pending, Refused, Responded};
    use super::*;

    fn after(probes: &[(EngineProbe, u32)]) -> EngineMonitor {
        let mut monitor = EngineMonitor::default();
        for (probe, count) in probes {
            (0..*count).for_each(|_| monitor.record(*probe));
        }
        monitor
    }

    #[test]
    fn refused_connections_mark_the_engine_down_until_it_responds() {
        assert_eq!(after(&[(Refused, 2)]).health(), None);
        assert_eq!(after(&[(Refused, 3)]).health(), Some(EngineHealth::Down));
        // An engine opens its socket before it has finished starting.
        assert_eq!(after(&[(Refused, 60), (Pending, 5)]).health(), Some(EngineHealth::Down));
        assert_eq!(after(&[(Refused, 60), (Responded, 1)]).outage(), None);
    }

    #[test]
    fn slow_engine_stays_healthy() {
        let slow = [(Responded, 1), (Pending, 9)].repeat(5);
        assert_eq!(after(&slow).health(), Some(EngineHealth::Healthy));
    }

    #[test]
    fn requests_to_hung_engine_count_as_lost_only_after_connections_are_refused() {
        assert_eq!(after(&[(Pending, 10)]).health(), Some(EngineHealth::Hung));
        assert!(!after(&[(Pending, 600)]).outage().unwrap().requests_are_lost);
        assert!(after(&[(Pending, 600), (Refused, 10)]).outage().unwrap().requests_are_lost);
    }
}
