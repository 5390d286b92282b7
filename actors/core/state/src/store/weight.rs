//! Estimates the memory of a value's texts, bytes and lists through its `Serialize` implementation.
//!
//! Numbers, enum variants and empty values weigh nothing. The result is therefore the same on every
//! platform. A [marked field](shoal_model::fields) weighs nothing until it is set, so versions with
//! and without it agree. The same walk finds the marked fields that a value sets.

use std::fmt;

use serde::{Serialize, ser};
use shoal_model::fields::{self, Mode, Needs};
use shoal_model::version::ShoalVersion;

/// The weight of an element of a list, or a key or value of a map, without its content.
const ELEMENT_BYTES: u64 = 32;

/// Returns the estimated size of what `value` keeps on the heap, in bytes.
pub(crate) fn weigh<T: Serialize + ?Sized>(value: &T) -> u64 {
    fields::with_mode(Mode::Inspect, || walk(value)).0
}

/// Returns the versions that the marked fields of `value` need, at any depth.
pub fn needs_of<T: Serialize + ?Sized>(value: &T) -> Needs {
    fields::with_mode(Mode::Inspect, || walk(value)).1
}

/// Returns whether `value` can be encoded for a reader of `version`.
pub fn is_readable<T: Serialize + ?Sized>(value: &T, version: ShoalVersion) -> bool {
    needs_of(value).required() <= version
}

fn walk<T: Serialize + ?Sized>(value: &T) -> u64 {
    match value.serialize(Scale(0)) {
        Ok(Weight::Other(bytes)) => bytes,
        Ok(Weight::Byte) | Err(_) => 0,
    }
}

enum Weight {
    /// A `u8`, which weighs one byte as an element of a list.
    Byte,
    Other(u64),
}

/// Holds the weight of the parts so far.
struct Scale(u64);

impl Scale {
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> fmt::Result {
        self.0 += match value.serialize(Self(0))? {
            Weight::Byte => 1,
            Weight::Other(bytes) => ELEMENT_BYTES + bytes,
        };
        Ok(())
    }

    fn field<T: Serialize + ?Sized>(&mut self, value: &T) -> fmt::Result {
        self.0 += walk(value);
        Ok(())
    }

    fn named_field<T: Serialize + ?Sized>(&mut self, name: Name, value: &T) -> fmt::Result {
        fields::enter_field(name);
        self.field(value)
    }
}

type Weighed = Result<Weight, fmt::Error>;
type Name = &'static str;

macro_rules! weightless {
    ($($method:ident($($argument:ty),*);)*) => {$(
        fn $method(self $(, _: $argument)*) -> Weighed {
            Ok(Weight::Other(0))
        }
    )*};
}

macro_rules! starts_compound {
    ($($method:ident($($argument:ty),*);)*) => {$(
        fn $method(self $(, _: $argument)*) -> Result<Self, fmt::Error> {
            Ok(self)
        }
    )*};
}

macro_rules! wraps_value {
    ($($method:ident($($argument:ty),*);)*) => {$(
        fn $method<T: Serialize + ?Sized>(self $(, _: $argument)*, value: &T) -> Weighed {
            Ok(Weight::Other(walk(value)))
        }
    )*};
}

impl ser::Serializer for Scale {
    type Ok = Weight;
    type Error = fmt::Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    weightless! {
        serialize_bool(bool);
        serialize_char(char);
        serialize_i8(i8);
        serialize_i16(i16);
        serialize_i32(i32);
        serialize_i64(i64);
        serialize_i128(i128);
        serialize_u16(u16);
        serialize_u32(u32);
        serialize_u64(u64);
        serialize_u128(u128);
        serialize_f32(f32);
        serialize_f64(f64);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(Name);
        serialize_unit_variant(Name, u32, Name);
    }

    starts_compound! {
        serialize_seq(Option<usize>);
        serialize_tuple(usize);
        serialize_tuple_struct(Name, usize);
        serialize_tuple_variant(Name, u32, Name, usize);
        serialize_map(Option<usize>);
        serialize_struct(Name, usize);
        serialize_struct_variant(Name, u32, Name, usize);
    }

    wraps_value! {
        serialize_some();
        serialize_newtype_struct(Name);
        serialize_newtype_variant(Name, u32, Name);
    }

    fn serialize_u8(self, _: u8) -> Weighed {
        Ok(Weight::Byte)
    }

    fn serialize_str(self, text: &str) -> Weighed {
        self.serialize_bytes(text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Weighed {
        Ok(Weight::Other(bytes.len() as u64))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! compound {
    ($($kind:ident: $($method:ident($($name:ident)?) as $part:ident),*;)*) => {$(
        impl ser::$kind for Scale {
            type Ok = Weight;
            type Error = fmt::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: Name,)? value: &T) -> fmt::Result {
                self.$part($($name,)? value)
            })*

            fn end(self) -> Weighed {
                Ok(Weight::Other(self.0))
            }
        }
    )*};
}

compound! {
    SerializeSeq: serialize_element() as element;
    SerializeMap: serialize_key() as element, serialize_value() as element;
    SerializeTuple: serialize_element() as field;
    SerializeTupleStruct: serialize_field() as field;
    SerializeTupleVariant: serialize_field() as field;
    SerializeStruct: serialize_field(name) as named_field;
    SerializeStructVariant: serialize_field(name) as named_field;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use shoal_model::fields::{InfoSince, ManagersSince, SetField, Since};

    use super::*;

    /// A default that has weight.
    #[derive(Serialize, PartialEq)]
    struct Zone(String);

    impl Default for Zone {
        fn default() -> Self {
            Self("UTC".into())
        }
    }

    #[derive(Default, Serialize)]
    struct Marked {
        name: String,
        #[serde(with = "Since::<4>")]
        zone: Zone,
        #[serde(with = "ManagersSince::<5>")]
        owner: String,
        #[serde(with = "InfoSince::<6>")]
        note: String,
    }

    #[test]
    fn marked_field_has_weight_only_if_it_is_set() {
        let old = Marked { name: "ab".into(), ..Marked::default() };
        assert_eq!(weigh(&old), 2);

        let new = Marked { zone: Zone("CET".into()), owner: "me".into(), note: "x".into(), ..old };
        assert_eq!(weigh(&new), 8);
        let (in_old_format, _) = fields::with_mode(Mode::Format(ShoalVersion::EARLIEST), || weigh(&new));
        assert_eq!(in_old_format, 8);
    }

    #[test]
    fn needs_name_the_newest_set_field_for_each_group_of_readers() {
        let version = |minor| ShoalVersion::new(0, minor);
        let unset = needs_of(&vec![Marked::default()]);
        assert_eq!(unset, Needs { nodes: None, managers: None, complete: ShoalVersion::EARLIEST });

        let needs = needs_of(&vec![
            Marked { owner: "me".into(), note: "x".into(), ..Marked::default() },
            Marked { zone: Zone("CET".into()), ..Marked::default() },
        ]);
        assert_eq!(needs.nodes, Some(SetField { name: "zone", since: version(4) }));
        assert_eq!(needs.managers, Some(SetField { name: "owner", since: version(5) }));
        assert_eq!((needs.required(), needs.complete), (version(5), version(6)));
    }

    #[test]
    fn texts_bytes_and_elements_have_weight() {
        assert_eq!(weigh(&(Some("abc"), vec![0u8; 100])), 103);
        assert_eq!(weigh(&vec!["", "ab"]), 2 * ELEMENT_BYTES + 2);
        assert_eq!(weigh(&BTreeMap::from([("key", "value")])), 2 * ELEMENT_BYTES + 8);
    }

    #[test]
    fn numbers_and_empty_values_have_no_weight() {
        assert_eq!(weigh(&(u64::MAX, 7u8, [1u8; 32], true, None::<String>, "", Vec::<u32>::new())), 0);
    }
}
