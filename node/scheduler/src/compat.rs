//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (calendar) => {
        #[doc(hidden)]
        pub use self::Alternatives as Instead;
    };
    (cluster_view) => {
        #[doc(hidden)]
        pub use self::{
            Availability as Takes, ClusterView as Picture, DeviceView as DevicePicture, NodeView as NodePicture,
            Resources as Machine,
        };
        impl Resources {
            /// Released name of [`Self::supported_devices`].
            #[doc(hidden)]
            #[must_use]
            pub fn carries(&self, request: &ResourceRequest) -> u32 {
                self.supported_devices(request)
            }
        }
    };
    (drain) => {
        #[doc(hidden)]
        pub use self::{EvictionTiming as Leaving, eviction_timing as leaving};
    };
    (explain) => {
        #[doc(hidden)]
        pub use self::{new_lease as order, new_lease_with_fields as extended_order};
    };
    (gang) => {
        #[doc(hidden)]
        pub use self::{GangSpec as Want, distribute as lay};
    };
    (crate) => {
        impl Scheduler {
            /// Released name of [`Self::proposal_failed`].
            #[doc(hidden)]
            pub fn settled(&mut self, lease: LeaseId) {
                self.proposal_failed(lease)
            }
        }
    };
    (pack) => {
        impl Packer {
            /// Released name of [`Self::set_mix`].
            #[doc(hidden)]
            pub fn know(&mut self, mix: &Mix) {
                self.set_mix(mix)
            }

            /// Released name of [`Self::release`].
            #[doc(hidden)]
            pub fn give_back(&mut self, grant: &Grant) {
                self.release(grant)
            }
        }
    };
    (packing) => {
        #[doc(hidden)]
        pub use self::mix_request as counted;
        impl Packing {
            /// Released name of [`Self::fractional_device`].
            #[doc(hidden)]
            pub fn part_of(
                &mut self,
                view: &ClusterView,
                node: NodeId,
                demand: &BaseDemand<'_>,
                models: &[ModelName],
            ) -> Option<DeviceId> {
                self.fractional_device(view, node, demand, models)
            }
        }
    };
    (plan) => {
        #[doc(hidden)]
        pub use self::BaseDemand as Ask;
    };
    (power) => {
        #[doc(hidden)]
        pub use self::max_devices as most_ever;
    };
    (request) => {
        #[doc(hidden)]
        pub use self::default_models as any;
    };
    (reserve) => {
        #[doc(hidden)]
        pub use self::BackfillHold as Reserved;
        impl BackfillHold {
            /// Released name of [`Self::can_backfill`].
            #[doc(hidden)]
            #[must_use]
            pub fn lets_pass(&self, lease: &Lease, now: Timestamp) -> bool {
                self.can_backfill(lease, now)
            }
        }
    };
}
