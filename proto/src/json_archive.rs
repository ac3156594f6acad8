//! How optional fields are embedded in rkyv frames.

use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};

/// Archives a type as a string of compact JSON, which `$parse` reads back.
macro_rules! archive_as_json {
    ($name:ident, $parse:path) => {
        const _: () = {
            use rkyv::rancor::{Fallible, Source};
            use rkyv::string::{ArchivedString, StringResolver};

            // Not generic, so that serde's code is compiled here alone, and not again in every crate that reads a frame.
            #[inline(never)]
            fn write(value: &$name) -> serde_json::Result<String> {
                serde_json::to_string(value)
            }

            #[inline(never)]
            fn read(json: &str) -> serde_json::Result<$name> {
                $parse(json)
            }

            impl rkyv::Archive for $name {
                type Archived = ArchivedString;
                type Resolver = (String, StringResolver);

                fn resolve(&self, (json, resolver): Self::Resolver, out: rkyv::Place<ArchivedString>) {
                    ArchivedString::resolve_from_str(&json, resolver, out);
                }
            }

            impl<S: Fallible<Error: Source> + rkyv::ser::Writer + ?Sized> rkyv::Serialize<S> for $name {
                fn serialize(&self, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
                    let json = write(self).map_err(S::Error::new)?;
                    let resolver = ArchivedString::serialize_from_str(&json, serializer)?;
                    Ok((json, resolver))
                }
            }

            impl<D: Fallible<Error: Source> + ?Sized> rkyv::Deserialize<$name, D> for ArchivedString {
                fn deserialize(&self, _: &mut D) -> Result<$name, D::Error> {
                    read(self.as_str()).map_err(D::Error::new)
                }
            }
        };
    };
}
pub(crate) use archive_as_json;

/// Parses JSON that this build would write back byte for byte.
pub(crate) fn exact<T: Serialize + DeserializeOwned>(json: &str) -> serde_json::Result<T> {
    let value = serde_json::from_str(json)?;
    match serde_json::to_string(&value)? == json {
        true => Ok(value),
        false => Err(serde_json::Error::custom("unknown optional fields; upgrade this node")),
    }
}
