//! How optional fields are embedded in rkyv frames.

use rkyv::rancor::{Fallible, Source};
use rkyv::ser::{Allocator, Writer};
use rkyv::util::AlignedVec;
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};

use crate::command::{ArchivedCommand, Command};
use crate::frame::{self, FrameError};

/// Archives a type as a string of compact JSON, which `$parse` reads back.
macro_rules! archive_as_json {
    ($name:ident, $parse:path) => {
        const _: () = {
            use rkyv::rancor::{Fallible, Source};
            use rkyv::string::{ArchivedString, StringResolver};

            impl rkyv::Archive for $name {
                type Archived = ArchivedString;
                type Resolver = (String, StringResolver);

                fn resolve(&self, (json, resolver): Self::Resolver, out: rkyv::Place<ArchivedString>) {
                    ArchivedString::resolve_from_str(&json, resolver, out);
                }
            }

            impl<S: Fallible<Error: Source> + rkyv::ser::Writer + ?Sized> rkyv::Serialize<S> for $name {
                fn serialize(&self, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
                    let json = serde_json::to_string(self).map_err(S::Error::new)?;
                    let resolver = ArchivedString::serialize_from_str(&json, serializer)?;
                    Ok((json, resolver))
                }
            }

            impl<D: Fallible<Error: Source> + ?Sized> rkyv::Deserialize<$name, D> for ArchivedString {
                fn deserialize(&self, _: &mut D) -> Result<$name, D::Error> {
                    $parse(self.as_str()).map_err(D::Error::new)
                }
            }
        };
    };
}
pub(super) use archive_as_json;

/// Parses JSON that this build would write back byte for byte.
pub(super) fn exact<T: Serialize + DeserializeOwned>(json: &str) -> serde_json::Result<T> {
    let value = serde_json::from_str(json)?;
    match serde_json::to_string(&value)? == json {
        true => Ok(value),
        false => Err(serde_json::Error::custom("unknown optional fields; upgrade this node")),
    }
}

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
