//! The copies that Shoal sets aside instead of deleting data, and the volumes that they belong to.
//!
//! The name of such a copy is that of its volume with a suffix. It is all that survives the loss of
//! the managers, and all that version 0.4 has recorded.

use shoal_model::Timestamp;

use super::removal::has_mount;
use crate::store::State;

/// Length to which a volume's name is cut, so that it stays valid with a suffix.
const NAME_CHARS_MAX: usize = 220;
const TIME_FORMAT: &str = "%Y%m%d-%H%M%S";

/// Why a copy was set aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyCause {
    Replaced,
    /// A restore of one path, or a deployment, has replaced only these files.
    Part,
    Failed,
    Restored,
    Replica,
    Emptied,
    Moved,
    ImageUpdate,
}

impl CopyCause {
    const ALL: [Self; 8] = [
        Self::Replaced,
        Self::Part,
        Self::Failed,
        Self::Restored,
        Self::Replica,
        Self::Emptied,
        Self::Moved,
        Self::ImageUpdate,
    ];

    const fn word(self) -> &'static str {
        match self {
            Self::Replaced => "replaced",
            Self::Part => "part",
            Self::Failed => "failed",
            Self::Restored => "restored",
            Self::Replica => "replica",
            Self::Emptied => "emptied",
            Self::Moved => "moved",
            Self::ImageUpdate => "preupdate",
        }
    }

    /// Describes the content, such as "the data from before a move".
    #[must_use]
    pub const fn content(self) -> &'static str {
        match self {
            Self::Replaced => "the data from before a restore or failover",
            Self::Part => "some files from before they were replaced",
            Self::Failed => "the data of a move or restore that has failed",
            Self::Restored => "data from a backup",
            Self::Replica => "the data of a former replica",
            Self::Emptied => "the last files before the volume was emptied",
            Self::Moved => "the data from before a move",
            Self::ImageUpdate => "the data from before an image update",
        }
    }

    /// Returns whether such a copy always has all files of its volume.
    #[must_use]
    pub const fn is_complete(self) -> bool {
        !matches!(self, Self::Part | Self::Restored)
    }

    /// Returns a name such as `data.replaced-20260102-030405`. The time is in UTC.
    #[must_use]
    pub fn name(self, volume: &str, at: Timestamp) -> String {
        let time = jiff::Timestamp::from_second(i64::try_from(at.0 / 1000).unwrap_or_default());
        format!(
            "{volume:.NAME_CHARS_MAX$}.{}-{}",
            self.word(),
            time.unwrap_or_default().strftime(TIME_FORMAT)
        )
    }
}

/// A copy that was set aside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SetAside<'a> {
    pub name: &'a str,
    /// The volume that it belongs to.
    pub volume: &'a str,
    pub cause: CopyCause,
    /// The time of its data, if the name has one.
    pub at: Option<Timestamp>,
}

impl<'a> SetAside<'a> {
    /// Returns `None` unless `name` has the form of such a copy.
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let (volume, suffix) = name.rsplit_once('.')?;
        let (word, mark) = suffix.split_once('-')?;
        let cause = CopyCause::ALL.into_iter().find(|it| it.word() == word)?;

        let at = parse_time(mark);
        let is_id = (8..=12).contains(&mark.len()) && mark.bytes().all(|it| it.is_ascii_alphanumeric());
        let cause = match cause {
            CopyCause::Moved | CopyCause::Failed if is_id => cause,
            // Deployments number their copies like this.
            CopyCause::Replaced if is_id => CopyCause::Part,
            _ => at.map(|_| cause)?,
        };
        Some(Self { name, volume, cause, at })
    }

    /// Like [`Self::parse`], but only if the copy and its volume exist. A copy that a service has
    /// started to use is a volume of its own.
    #[must_use]
    pub fn of(state: &State, name: &'a str) -> Option<Self> {
        let copy = Self::parse(name)?;
        state.volume(copy.volume)?;

        let is_unused = state.volume(name)?.pins.is_empty()
            && !state.services().any(|service| has_mount(state, service, name));
        is_unused.then_some(copy)
    }

    /// Returns the name of the copy of another volume that was set aside together with this one.
    #[must_use]
    pub fn sibling(&self, volume: &str) -> String {
        format!("{volume:.NAME_CHARS_MAX$}{}", &self.name[self.volume.len()..])
    }
}

fn parse_time(text: &str) -> Option<Timestamp> {
    let time = jiff::civil::DateTime::strptime(TIME_FORMAT, text).ok()?;
    let millis = jiff::tz::Offset::UTC.to_timestamp(time).ok()?.as_millisecond();
    millis.try_into().ok().map(Timestamp)
}

/// Returns the copies of a volume that are set aside, ordered by name.
#[must_use]
pub fn set_aside_copies<'a>(state: &'a State, volume: &str) -> Vec<SetAside<'a>> {
    let named = state.volume_names_with_prefix(format!("{volume}."));
    named.filter_map(|name| SetAside::of(state, name)).filter(|copy| copy.volume == volume).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn name_of_a_copy_gives_its_volume_cause_and_time(
            volume in "[a-z][a-z0-9._-]{0,40}",
            cause in prop::sample::select(&CopyCause::ALL[..]),
            second in 0..4_000_000_000u64,
        ) {
            let at = Timestamp(second * 1000);
            let name = cause.name(&volume, at);

            let expected = SetAside { name: &name, volume: &volume, cause, at: Some(at) };
            prop_assert_eq!(SetAside::parse(&name), Some(expected));
        }
    }

    #[test]
    fn names_that_users_choose_are_no_copies() {
        for name in ["data", "data.replica-1", "data.replica-frankfurt", "data.old-20260102-030405"] {
            assert_eq!(SetAside::parse(name), None, "{name}");
        }
    }
}
