//! The stored procedures that take nodes out of service, for a removal, a replacement or a reboot.

use crate::store::Write;
pub use crate::tables::departures::*;

impl From<DepartureWrite> for Write {
    fn from(write: DepartureWrite) -> Self {
        Self::Departure(Box::new(write))
    }
}
