//! The signals that end a command.

/// A signal, with its number on Unix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    Hangup = 1,
    Interrupt = 2,
    BrokenPipe = 13,
    Terminate = 15,
}

impl Signal {
    /// Returns the code that a shell reports for a process that this signal has ended.
    pub(crate) const fn exit_code(self) -> u8 {
        128 + self as u8
    }
}
