//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (codec) => {
        impl Envelope {
            /// Released name of [`Self::encode_into`].
            #[doc(hidden)]
            pub fn encode_behind(&self, out: &mut Vec<u8>) -> Range<usize> {
                self.encode_into(out)
            }
        }
        impl EventRecord {
            /// Released name of [`Self::encode_into`].
            #[doc(hidden)]
            pub fn encode_behind(&self, out: &mut Vec<u8>) {
                self.encode_into(out)
            }
        }
    };
    (frame) => {
        #[doc(hidden)]
        pub use self::{aligned_payload as hold, encode_into as encode_behind};
    };
    (limits) => {
        #[doc(hidden)]
        pub use self::REUSABLE_JOIN_TOKEN_MS_MAX as FLEET_TOKEN_MS_MAX;
    };
    (node) => {
        impl Inventory {
            /// Released name of [`Self::max_cluster_version`].
            #[doc(hidden)]
            #[must_use]
            pub fn rules(&self) -> u32 {
                self.max_cluster_version()
            }
        }
    };
    (placement) => {
        impl Exit {
            /// Released name of [`Self::implies_started`].
            #[doc(hidden)]
            #[must_use]
            pub fn needs_a_start(&self) -> bool {
                self.implies_started()
            }
        }
    };
    (reservation) => {
        #[doc(hidden)]
        pub use self::CANCELLATION_DIVISOR as CANCELLED_PART;
    };
    (tenant) => {
        impl Limit {
            /// Released name of [`Self::has_same_target`].
            #[doc(hidden)]
            #[must_use]
            pub fn is_about_the_same(&self, other: &Self) -> bool {
                self.has_same_target(other)
            }

            /// Released name of [`Self::is_bounded`].
            #[doc(hidden)]
            #[must_use]
            pub fn binds(&self) -> bool {
                self.is_bounded()
            }
        }
    };
    (webhook) => {
        #[doc(hidden)]
        pub use self::DEAD_LETTERS_MAX as LETTERS_MAX;
    };
}
