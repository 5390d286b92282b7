//! Marks for the fields that a version adds to a stored or sent type.
//!
//! One type serves all versions. In the format of a version before its mark, a field has no bytes,
//! and is read as its default. The default must therefore behave as the older version does.
//!
//! | Mark | A value other than the default | The version gate waits for |
//! |---|---|---|
//! | [`Since`] | Is an error in an older format | All nodes |
//! | [`ManagersSince`] | Is an error in an older format | All managers |
//! | [`InfoSince`] | Is omitted from an older format | Nothing |
//!
//! A mark's parameter is a [`ShoalVersion::number`], which is 4 for version 0.4. Human-readable
//! formats such as JSON always have the field. See `docs/internals/formats.md`.
//!
//! ```
//! use shoal_model::fields::Since;
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Limits {
//!     memory_bytes: u64,
//!     #[serde(with = "Since::<4>")]
//!     shm_bytes: Option<u64>,
//! }
//! ```

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::version::ShoalVersion;

/// The number of [`ShoalVersion::NEXT`], for the fields with which tests play that version.
pub const NEXT: u16 = ShoalVersion::NEXT.number();

const NO_VERSION: &str = "a marked field needs a format version: use the codec";

// serde passes no context to a field's functions. These values last only for one synchronous call.
thread_local! {
    static MODE: Cell<Option<Mode>> = const { Cell::new(None) };
    static NEEDS: Cell<Needs> = const { Cell::new(Needs::NOTHING) };
    static FIELD: Cell<&'static str> = const { Cell::new("") };
}

/// How marked fields are serialized and deserialized during [`with_mode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// In the format of this version.
    Format(ShoalVersion),
    /// In the format of this version, and as if every field were informational.
    Lossy(ShoalVersion),
    /// Only the fields that are set are serialized, so a value that uses no new field looks as it
    /// does to an older version. The output cannot be deserialized.
    Inspect,
}

/// A marked field that is set to something other than its default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SetField {
    /// The name that was last passed to [`enter_field`].
    pub name: &'static str,
    pub since: ShoalVersion,
}

/// The versions that a value needs because of its marked fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needs {
    /// The newest field that is marked with [`Since`].
    pub nodes: Option<SetField>,
    /// The newest field that is marked with [`Since`] or [`ManagersSince`].
    pub managers: Option<SetField>,
    /// The oldest version whose format omits nothing, not even an informational field.
    pub complete: ShoalVersion,
}

impl Needs {
    const NOTHING: Self = Self { nodes: None, managers: None, complete: ShoalVersion::EARLIEST };

    /// Returns the oldest version in whose format the value can be encoded.
    #[must_use]
    pub fn required(&self) -> ShoalVersion {
        self.managers.map_or(ShoalVersion::EARLIEST, |field| field.since)
    }

    fn with(mut self, mark: Mark, field: SetField) -> Self {
        let newest = |known: Option<SetField>| known.filter(|it| it.since >= field.since).or(Some(field));

        if mark == Mark::Nodes {
            self.nodes = newest(self.nodes);
        }
        if mark != Mark::Info {
            self.managers = newest(self.managers);
        }
        self.complete = self.complete.max(field.since);
        self
    }
}

/// Runs `work`, which serializes or deserializes one value. Also returns the versions that the
/// serialized fields need, including a field that has failed. Only the codec and the state's
/// measurements call this.
pub fn with_mode<T>(mode: Mode, work: impl FnOnce() -> T) -> (T, Needs) {
    /// Restores the enclosing call's values, also after a panic.
    struct Outer(Option<Mode>, Needs);

    impl Drop for Outer {
        fn drop(&mut self) {
            MODE.set(self.0);
            NEEDS.set(self.1);
        }
    }

    let _outer = Outer(MODE.replace(Some(mode)), NEEDS.replace(Needs::NOTHING));
    let result = work();
    (result, NEEDS.get())
}

/// Announces the field that a serializer visits next, because serde does not pass its name to a
/// mark.
pub fn enter_field(name: &'static str) {
    FIELD.set(name);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    Nodes,
    Managers,
    Info,
}

/// Returns whether a field is written, and records the version that it needs.
fn is_written(mark: Mark, since: ShoalVersion, is_set: bool) -> Result<bool, String> {
    let mode = MODE.get().ok_or(NO_VERSION)?;
    if is_set {
        NEEDS.set(NEEDS.get().with(mark, SetField { name: FIELD.get(), since }));
    }

    match mode {
        Mode::Inspect => Ok(is_set),
        Mode::Format(version) if version < since && is_set && mark != Mark::Info => {
            Err(format!("a field needs {since}"))
        }
        Mode::Format(version) | Mode::Lossy(version) => Ok(version >= since),
    }
}

fn serialize<T, S>(mark: Mark, since: ShoalVersion, value: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Serialize + Default + PartialEq,
    S: Serializer,
{
    if serializer.is_human_readable() {
        return value.serialize(serializer);
    }

    let is_set = *value != T::default();
    if is_written(mark, since, is_set).map_err(ser::Error::custom)? {
        value.serialize(serializer)
    } else {
        serializer.serialize_unit()
    }
}

fn deserialize<'de, T, D>(since: ShoalVersion, deserializer: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    if deserializer.is_human_readable() {
        return T::deserialize(deserializer);
    }

    match MODE.get() {
        Some(Mode::Format(version) | Mode::Lossy(version)) if version >= since => {
            T::deserialize(deserializer)
        }
        Some(Mode::Format(_) | Mode::Lossy(_)) => <()>::deserialize(deserializer).map(|()| T::default()),
        Some(Mode::Inspect) | None => Err(de::Error::custom(NO_VERSION)),
    }
}

macro_rules! mark {
    ($(#[$doc:meta])* $name:ident, $mark:expr) => {
        $(#[$doc])*
        pub struct $name<const VERSION: u16>;

        impl<const VERSION: u16> $name<VERSION> {
            /// Serializes the field. serde calls this.
            ///
            /// # Errors
            /// Fails outside of [`with_mode`], or if the format cannot hold or omit the value.
            pub fn serialize<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
            where
                T: Serialize + Default + PartialEq,
                S: Serializer,
            {
                serialize($mark, ShoalVersion::from_number(VERSION), value, serializer)
            }

            /// Deserializes the field. serde calls this.
            ///
            /// # Errors
            /// Fails outside of [`with_mode`], or if the input is malformed.
            pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
            where
                T: Deserialize<'de> + Default,
                D: Deserializer<'de>,
            {
                deserialize(ShoalVersion::from_number(VERSION), deserializer)
            }
        }
    };
}

mark! {
    /// Marks a field that changes the behavior of any node. It is never omitted, so an older node
    /// does not get an object that sets it. When in doubt, use this mark.
    Since, Mark::Nodes
}

mark! {
    /// Like [`Since`], for a type that no worker receives. Older workers do not delay its use.
    ManagersSince, Mark::Managers
}

mark! {
    /// Marks a field that only informs, such as a detail of a status. An older reader gets the
    /// object without it, so no decision about safety may depend on its presence.
    InfoSince, Mark::Info
}

/// Marks the content of a new variant. Like [`Since`], but every value counts as set.
pub struct VariantSince<const VERSION: u16>;

impl<const VERSION: u16> VariantSince<VERSION> {
    /// Serializes the content. serde calls this.
    ///
    /// # Errors
    /// Fails outside of [`with_mode`], and in an older format.
    pub fn serialize<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        let since = ShoalVersion::from_number(VERSION);
        if serializer.is_human_readable()
            || is_written(Mark::Nodes, since, true).map_err(ser::Error::custom)?
        {
            return value.serialize(serializer);
        }
        Err(ser::Error::custom(format!("a variant needs {since}")))
    }

    /// Deserializes the content. serde calls this.
    ///
    /// # Errors
    /// Fails if the input is malformed.
    pub fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        T::deserialize(deserializer)
    }
}
