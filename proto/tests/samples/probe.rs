//! A deserializer that records which members and variants a set of JSON samples leaves out.
//!
//! Serde's derives pass each type's declared names to the deserializer. Once every member of a type has a value in some sample,
//! the types of those members have been visited too, so an empty result covers everything reachable.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeSet;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};
use serde_json::{Error, Value};

type Names = &'static [&'static str];

#[derive(Default)]
pub(crate) struct Coverage {
    declared: RefCell<BTreeSet<String>>,
    sampled: RefCell<BTreeSet<String>>,
}

impl Coverage {
    pub(crate) fn add<T: DeserializeOwned>(&self, json: &str) {
        T::deserialize(self.probe(&serde_json::from_str(json).unwrap(), None)).unwrap();
    }

    pub(crate) fn missing(&self) -> Vec<String> {
        let (declared, sampled) = (self.declared.borrow(), self.sampled.borrow());
        declared.difference(&sampled).cloned().collect()
    }

    pub(crate) fn declare(&self, member: String) {
        self.declared.borrow_mut().insert(member);
    }

    /// Records a member as set or as empty. Both are stored layouts, since `skip_serializing_if` changes the second.
    fn sample(&self, member: &str, value: &Value) {
        let is_empty = matches!(value.to_string().as_str(), "null" | "false" | "[]" | "{}");
        let state = if is_empty { " (empty)" } else { "" };
        self.sampled.borrow_mut().insert(format!("{member}{state}"));
    }

    fn probe<'a>(&'a self, value: &'a Value, member: Option<String>) -> Probe<'a> {
        Probe {
            coverage: self,
            value,
            member,
        }
    }
}

struct Probe<'a> {
    coverage: &'a Coverage,
    value: &'a Value,
    /// Absent for the elements of a collection.
    member: Option<String>,
}

impl<'a> Probe<'a> {
    fn may_be_empty(&self) {
        if let Some(member) = &self.member {
            self.coverage.declare(format!("{member} (empty)"));
        }
    }

    fn members<V: Visitor<'a>>(self, owner: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        for field in fields {
            self.coverage.declare(format!("{owner}.{field}"));
            self.coverage.sample(&format!("{owner}.{field}"), &self.value[field]);
        }
        let members = self.value.as_object().unwrap().iter();
        visitor.visit_map(MapDeserializer::new(members.map(|(name, value)| {
            (
                name.as_str(),
                self.coverage.probe(value, Some(format!("{owner}.{name}"))),
            )
        })))
    }
}

impl<'a> IntoDeserializer<'a, Error> for Probe<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'a> Deserializer<'a> for Probe<'a> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::Array(items) => {
                let items = items.iter().map(|item| self.coverage.probe(item, None));
                visitor.visit_seq(SeqDeserializer::new(items))
            }
            // An internally tagged enum declares nothing. `Condition` is the only one, and its payloads are frozen rkyv layouts.
            Value::Object(members) => {
                let tag = members.get("condition").and_then(Value::as_str);
                let tag = tag.unwrap_or_else(|| panic!("stored enums must be externally tagged: {}", self.value));
                self.coverage.sample(&format!("Condition::{tag}"), self.value);
                self.value.deserialize_any(visitor)
            }
            value => value.deserialize_any(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        self.may_be_empty();
        self.deserialize_any(visitor)
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        self.may_be_empty();
        self.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        self.may_be_empty();
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        self.may_be_empty();
        let entries = self.value.as_object().unwrap().iter().map(|(key, value)| {
            let key = key.parse::<u64>().map_or_else(|_| key.as_str().into(), Value::from);
            (key, self.coverage.probe(value, None))
        });
        visitor.visit_map(MapDeserializer::new(entries))
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'a>>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        self.members(type_name::<V::Value>(), fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'a>>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value, Error> {
        let owner = type_name::<V::Value>();
        for variant in variants {
            self.coverage.declare(format!("{owner}::{variant}"));
        }
        let (name, value) = match self.value {
            Value::Object(tagged) => tagged.iter().next().map(|(name, value)| (&**name, value)).unwrap(),
            unit => (unit.as_str().unwrap(), unit),
        };
        let member = format!("{owner}::{name}");
        self.coverage.sample(&member, value);
        visitor.visit_enum(Variant(name, self.coverage.probe(value, Some(member))))
    }

    serde::forward_to_deserialize_any! {
        <V: Visitor<'a>>
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct tuple tuple_struct
        identifier ignored_any
    }
}

struct Variant<'a>(&'a str, Probe<'a>);

impl<'a> de::EnumAccess<'a> for Variant<'a> {
    type Error = Error;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'a>>(self, seed: S) -> Result<(S::Value, Probe<'a>), Error> {
        Ok((seed.deserialize(Value::from(self.0))?, self.1))
    }
}

impl<'a> de::VariantAccess<'a> for Probe<'a> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'a>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'a>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'a>>(mut self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        let owner = self.member.take().unwrap();
        self.members(&owner, fields, visitor)
    }
}
