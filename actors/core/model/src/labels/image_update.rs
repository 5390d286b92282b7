//! The labels with which a service follows the tag of its image.

use super::{IMAGE_SOURCE, IMAGE_UPDATE, IMAGE_UPDATE_SCHEDULE, LabelError, Labels, Schedule};

/// The response to a new digest of the tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageUpdateMode {
    Notify,
    Apply,
}

/// Returns whether a service with these labels is updated automatically.
#[must_use]
pub fn applies_image_updates(labels: &Labels) -> bool {
    IMAGE_UPDATE.stored(labels) == Some(ImageUpdateMode::Apply)
}

/// Returns the schedule of the lookups, or `None` if its label is invalid.
#[must_use]
pub fn image_update_schedule(labels: &Labels) -> Option<Schedule> {
    IMAGE_UPDATE_SCHEDULE.get_or_default(labels).ok().map(Schedule::utc)
}

pub(super) fn validate(labels: &Labels) -> Result<(), LabelError> {
    if IMAGE_UPDATE.is_set(labels) && IMAGE_SOURCE.is_set(labels) {
        return Err(IMAGE_UPDATE.error(format!("requires an image from a registry: remove {IMAGE_SOURCE}")));
    }

    let Some(pattern) = labels.get(IMAGE_UPDATE_SCHEDULE.key) else { return Ok(()) };
    if !IMAGE_UPDATE.is_set(labels) {
        return Err(IMAGE_UPDATE_SCHEDULE.error(format!("has no effect without {IMAGE_UPDATE}")));
    }
    if Schedule::utc(IMAGE_UPDATE_SCHEDULE.parse(pattern)?).never_fires() {
        let problem = format!("invalid schedule {pattern:?}: it never matches a date");
        return Err(IMAGE_UPDATE_SCHEDULE.error(problem));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_that_would_never_update_are_rejected() {
        let is_valid = |pairs: &[(&str, &str)]| {
            validate(&pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()).is_ok()
        };
        let apply = (IMAGE_UPDATE.key, "apply");

        assert!(is_valid(&[apply, (IMAGE_UPDATE_SCHEDULE.key, "0 * * * *")]));
        assert!(!is_valid(&[(IMAGE_UPDATE_SCHEDULE.key, "0 * * * *")]));
        assert!(!is_valid(&[apply, (IMAGE_UPDATE_SCHEDULE.key, "0 0 30 2 *")]));
        assert!(!is_valid(&[apply, (IMAGE_SOURCE.key, "each-node")]));
    }
}
