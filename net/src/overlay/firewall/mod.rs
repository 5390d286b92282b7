//! Allows overlay traffic and container DNS through the host's firewalls.
//!
//! An accept in Shoal's own table does not override a drop in another table, so each firewall needs
//! its own exceptions. The exceptions match only Shoal's interfaces. No other rule is changed or
//! deleted.

mod iptables;
mod nftables;

use super::generation;

#[derive(Debug, Default)]
pub(super) struct Firewall {
    /// Generation of the nftables ruleset at the last successful check.
    generation: Option<u32>,
    /// The error from the last check, if it failed.
    pub(super) error: Option<String>,
}

impl Firewall {
    /// Adds missing exceptions. A failure does not block tasks: the traffic may be allowed anyway.
    pub(super) fn sync(&mut self) {
        let error = [iptables::sync(), self.sync_nftables()].into_iter().find_map(Result::err);
        if let Some(error) = &error
            && self.error.as_ref() != Some(error)
        {
            tracing::warn!(
                error,
                "failed to allow overlay traffic in the host firewall; add the rules in docs/operations/firewalls.md"
            );
        }
        self.error = error;
    }

    fn sync_nftables(&mut self) -> Result<(), String> {
        let generation = generation::current_generation().ok();
        if generation.is_none() || generation != self.generation {
            nftables::sync()?;
            self.generation = generation;
        }
        Ok(())
    }

    /// Removes all exceptions, including those added before a daemon restart.
    pub(super) fn remove(&mut self) {
        iptables::remove();
        nftables::remove();
        *self = Self::default();
    }
}
