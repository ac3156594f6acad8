//! A command with optional [`Fields`], and its encoding.

use rkyv::rancor::{Fallible, Source};
use rkyv::ser::{Allocator, Writer};
use rkyv::util::AlignedVec;
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use serde::{Deserialize, Serialize};

use crate::command::{ArchivedCommand, Command};
use crate::fields::Fields;
use crate::frame;
use crate::frame::FrameError;

/// Archives a base command as opaque bytes. A recursive archive would let a forged frame exhaust the validator's stack.
pub struct Unnested;

impl ArchiveWith<Command> for Unnested {
    type Archived = ArchivedVec<u8>;
    type Resolver = (usize, VecResolver);

    fn resolve_with(_: &Command, (length, resolver): Self::Resolver, out: rkyv::Place<Self::Archived>) {
        ArchivedVec::resolve_from_len(length, resolver, out);
    }
}

impl<S: Fallible<Error: Source> + Allocator + Writer + ?Sized> SerializeWith<Command, S> for Unnested {
    fn serialize_with(command: &Command, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        let bytes = rkyv::to_bytes::<rkyv::rancor::Error>(command).map_err(S::Error::new)?;
        let resolver = ArchivedVec::serialize_from_slice(bytes.as_slice(), serializer)?;
        Ok((bytes.len(), resolver))
    }
}

impl<D: Fallible<Error: Source> + ?Sized> DeserializeWith<ArchivedVec<u8>, Command, D> for Unnested {
    fn deserialize_with(bytes: &ArchivedVec<u8>, _: &mut D) -> Result<Command, D::Error> {
        base_command(bytes).map_err(D::Error::new)
    }
}

fn base_command(bytes: &[u8]) -> Result<Command, FrameError> {
    let mut aligned: AlignedVec = AlignedVec::with_capacity(bytes.len());
    aligned.extend_from_slice(bytes);
    match frame::view::<Command>(&aligned)? {
        ArchivedCommand::Extended(_) => Err(FrameError::Payload {
            reason: "extended commands do not nest".to_owned(),
        }),
        base => frame::own::<Command>(base),
    }
}

/// A command with optional fields.
#[derive(Debug, Clone, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize, Serialize, Deserialize)]
pub struct Extended {
    /// The command itself; never an extended one.
    #[rkyv(with = Unnested)]
    pub base: Command,
    /// Its fields.
    pub fields: Fields,
}

impl Command {
    /// Attaches fields. Without any, the command keeps its released encoding.
    #[must_use]
    pub fn with_fields(self, fields: Fields) -> Self {
        match self {
            Self::Extended(mut extended) => {
                extended.fields.merge(&fields);
                Self::Extended(extended)
            }
            base if fields == *Fields::NONE => base,
            base => Self::Extended(Box::new(Extended { base, fields })),
        }
    }

    /// Returns the base command and its fields.
    #[must_use]
    pub fn split(&self) -> (&Self, &Fields) {
        match self {
            Self::Extended(extended) => (&extended.base, &extended.fields),
            base => (base, Fields::NONE),
        }
    }
}
