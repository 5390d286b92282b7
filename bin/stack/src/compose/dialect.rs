//! The two sets of rules by which a file can be read.

/// The program whose reading of a file the loader follows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Dialect {
    /// `docker stack deploy`. Settings that it ignores cause warnings.
    #[default]
    Stack,
    /// `docker compose up`. Settings whose meaning a cluster cannot keep are errors.
    Compose,
}

impl Dialect {
    pub fn is_compose(self) -> bool {
        self == Self::Compose
    }
}
