//! The keys of the labels that the model itself refers to. The label registry defines their values.

pub(crate) const HEAL_DISK: &str = "shoal.heal.disk";
pub(crate) const HEAL_ERRORS: &str = "shoal.heal.errors";
pub(crate) const HEAL_MEMORY: &str = "shoal.heal.memory";
pub(crate) const ROTATED_BY: &str = "shoal.rotated-by";
pub(crate) const SCHEDULE: &str = "shoal.schedule";
pub(crate) const UPDATE_PROMOTE: &str = "shoal.update.promote";
