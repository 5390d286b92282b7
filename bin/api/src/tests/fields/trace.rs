//! Discovers the fields of a type by deserializing it from a tracing deserializer.

use std::cell::RefCell;
use std::rc::Rc;

use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor,
};

/// Returns the paths of all fields of `T`. Free-form values, such as labels, count as one field.
pub(super) fn fields_of<T: DeserializeOwned>() -> Vec<String> {
    let found = Rc::default();
    T::deserialize(Tracer { path: String::new(), found: Rc::clone(&found) }).unwrap();
    found.take()
}

struct Tracer {
    path: String,
    found: Rc<RefCell<Vec<String>>>,
}

impl Tracer {
    fn below(&self, path: String) -> Self {
        Self { path, found: Rc::clone(&self.found) }
    }

    fn found(&self) {
        self.found.borrow_mut().push(self.path.clone());
    }
}

macro_rules! scalars {
    ($($deserialize:ident => $visit:ident($($value:expr)?)),* $(,)?) => {
        $(fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.found();
            visitor.$visit($($value)?)
        })*
    };
}

impl<'de> Deserializer<'de> for Tracer {
    type Error = Error;

    scalars! {
        deserialize_any => visit_unit(),
        deserialize_bool => visit_bool(false),
        deserialize_i64 => visit_i64(0),
        deserialize_u32 => visit_u32(0),
        deserialize_u64 => visit_u64(0),
        deserialize_f64 => visit_f64(0.0),
        deserialize_string => visit_str(""),
        deserialize_str => visit_str(""),
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.found();
        visitor.visit_map(Fields { of: self, left: &[], next: "" })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = self.below(format!("{}[]", self.path));
        visitor.visit_seq(One(Some(item)))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if fields.is_empty() {
            self.found();
        }
        visitor.visit_map(Fields { of: self, left: fields, next: "" })
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i128 u8 u16 u128 f32 char bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct enum identifier
        ignored_any
    }
}

struct One(Option<Tracer>);

impl<'de> SeqAccess<'de> for One {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.0.take().map(|item| seed.deserialize(item)).transpose()
    }
}

struct Fields {
    of: Tracer,
    left: &'static [&'static str],
    next: &'static str,
}

impl<'de> MapAccess<'de> for Fields {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        let Some((field, left)) = self.left.split_first() else { return Ok(None) };
        (self.next, self.left) = (field, left);
        seed.deserialize(IntoDeserializer::<Error>::into_deserializer(*field)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let dot = if self.of.path.is_empty() { "" } else { "." };
        seed.deserialize(self.of.below(format!("{}{dot}{}", self.of.path, self.next)))
    }
}
