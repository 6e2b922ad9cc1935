//! Arbitrary values of any type that can be decoded, so that new requests are covered without a change here. Inodes
//! and names are mostly ones that exist, or few requests would get past their first check.
//!
//! `Arbitrary` is a deserializer without input: it invents each value that a type asks for, guided by the names of the
//! field and of the type.

use metadata::wire::codec;
use metadata::wire::op::FsOp;
use metadata::wire::read::ReadOp;
use metadata::wire::types::{BlobId, BlobRange, BlobRef};
use multicast::Moment;
use multicast::ids::SessionId;
use serde::de::value::U32Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Error, Result, Value, json};

use super::volume::{Edge, FOREIGN, NEIGHBOUR, OWN, READABLE};
use crate::rng::Rnd;

const NAMES: [&str; 8] = [
    "a0",
    "b0",
    "c0",
    "new",
    "user.a0",
    "trusted.a",
    "security.capability",
    "",
];

pub struct Arbitrary<'a> {
    pub rnd: &'a mut Rnd,
    /// The directory entries to draw from: the tenant's own, and all of the volume, as if it had guessed them.
    pub edges: [&'a [Edge]; 2],
    pub session: SessionId,
    pub moment: Moment,
    /// The name of the field being filled, and the directory entry that the fields around it describe.
    pub context: (&'static str, &'a Edge),
}

impl Arbitrary<'_> {
    fn choose_edge(&mut self) {
        let edges = self.edges[usize::from(self.rnd.chance(350))];
        self.context.1 = self.rnd.pick(edges);
    }

    fn number(&mut self) -> u64 {
        match self.context.0 {
            _ if self.rnd.chance(30) => u64::MAX >> self.rnd.below(64),
            "mode" => *self.rnd.pick(&[0o644, 0o755, 0o777, 0o4755]),
            "uid" | "gid" => 1000 * u64::from(self.rnd.chance(900)),
            _ => *self.rnd.pick(&[0, 0, 1, 2, 100]),
        }
    }

    /// A likely value of the type with this name.
    fn plausible(&mut self, name: &str) -> Option<Value> {
        let is_parent = self.context.0.ends_with("parent") || self.context.0 == "dir";
        if is_parent || self.rnd.chance(150) {
            self.choose_edge();
        }
        let node = if is_parent {
            self.context.1.parent
        } else {
            self.context.1.child
        };
        let label = *self.rnd.pick(&[OWN, OWN, READABLE, FOREIGN]);
        let session = if self.rnd.chance(700) { self.session } else { NEIGHBOUR };
        let blob = BlobId {
            origin: 1,
            writer: session.0,
            sequence: BlobId::sequence_of(label, self.rnd.below(9)),
        };
        Some(match name {
            "GroupId" if self.rnd.chance(300) => json!(self.rnd.below(2)),
            "GroupId" => json!(self.context.1.parent.home),
            _ if self.rnd.chance(80) => return None,
            "NodeRef" => json!(node),
            "InodeId" => json!(node.ino),
            "Label" => json!(label),
            "SessionId" => json!(session),
            "BlobId" => json!(blob),
            "BlobRange" => json!(BlobRange::from(BlobRef::new(blob, 100, 0))),
            "Moment" => json!(self.rnd.range(0, self.moment.0) >> self.rnd.below(4)),
            _ => return None,
        })
    }

    /// An update that a journal can hold, if one comes up soon.
    fn entry(&mut self) -> Option<FsOp> {
        (0..8).find_map(|_| {
            FsOp::deserialize(&mut *self)
                .ok()
                .filter(|op| op.journal_home().is_some())
        })
    }

    pub fn read(&mut self) -> Result<ReadOp> {
        let op = ReadOp::deserialize(&mut *self)?;
        Ok(if self.rnd.chance(200) {
            op.at(Moment(self.rnd.range(0, self.moment.0)))
        } else {
            op
        })
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.number() as _)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Arbitrary<'_> {
    type Error = Error;

    numbers!(deserialize_u8 visit_u8, deserialize_u16 visit_u16, deserialize_u32 visit_u32, deserialize_i64 visit_i64);
    serde::forward_to_deserialize_any!(i8 i16 i32 i128 u64 f32 f64 char str bytes);
    serde::forward_to_deserialize_any!(unit unit_struct tuple_struct identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u64(self.number())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_bool(self.rnd.chance(400))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_str(NAMES[self.rnd.index(NAMES.len())])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.context.0 {
            "op" if self.rnd.chance(900) => {
                visitor.visit_bytes(&self.entry().map(|op| codec::encode_op(&op)).unwrap_or_default())
            }
            "position" | "prefix" | "from" if self.rnd.chance(700) => visitor.visit_bytes(b""),
            "position" => visitor.visit_bytes(&[self.rnd.below(64) as u8]),
            field if field.ends_with("name") && self.rnd.chance(600) => visitor.visit_bytes(&self.context.1.name),
            _ => self.deserialize_string(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.rnd.chance(400) {
            visitor.visit_some(self)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        json!({}).deserialize_map(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let len = *self.rnd.pick(&[0, 0, 1, 1, 2]);
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Fields(self, &vec![""; len]))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &str, visitor: V) -> Result<V::Value> {
        match self.plausible(name) {
            Some(value) => visitor.visit_newtype_struct(value),
            None => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(self, name: &str, fields: &[&'static str], visitor: V) -> Result<V::Value> {
        match self.plausible(name) {
            Some(value) => value.deserialize_any(visitor),
            None => visitor.visit_seq(Fields(self, fields)),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: &[&str], visitor: V) -> Result<V::Value> {
        // The everyday variants come first.
        let among = if self.rnd.chance(500) {
            variants.len()
        } else {
            variants.len().div_ceil(4)
        };
        visitor.visit_enum(Variant(self.rnd.index(among) as u32, self))
    }
}

struct Fields<'a, 'b>(&'a mut Arbitrary<'b>, &'a [&'static str]);

impl<'de> SeqAccess<'de> for Fields<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let Some(field) = self.1.split_off_first() else {
            return Ok(None);
        };
        self.0.context.0 = field;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

struct Variant<'a, 'b>(u32, &'a mut Arbitrary<'b>);

impl<'de> EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self)> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.0))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.1)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.1.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&'static str], visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Fields(self.1, fields))
    }
}
