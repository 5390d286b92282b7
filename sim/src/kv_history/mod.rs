//! Checks the key-value store against the history of its clients.

mod registers;
mod sessions;
mod watches;

pub use registers::{Registers, Version};
pub use sessions::{Sessions, unexpired_session};
pub use watches::Watches;

/// The checkers of the key-value store. Clients report their requests and responses to them.
#[derive(Default)]
pub struct KvHistory {
    pub registers: Registers,
    pub sessions: Sessions,
    pub watches: Watches,
    /// Number of requests that have succeeded.
    pub successes: u64,
}

impl KvHistory {
    /// Returns the violations found since the last call.
    pub fn take_violations(&mut self) -> Vec<String> {
        let all = [&mut self.registers.found, &mut self.sessions.found, &mut self.watches.found];
        all.into_iter().flat_map(std::mem::take).collect()
    }
}
