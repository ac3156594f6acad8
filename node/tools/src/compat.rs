//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (modelled_hosts) => {
        #[doc(hidden)]
        pub use self::{HostPrincipal as Speaker, ModelledHost as Host, host_index as place_of};
        impl ModelledHost {
            /// Released name of [`Self::pending_commands`].
            #[doc(hidden)]
            #[must_use]
            pub fn says(&self, state: &State) -> Vec<(HostPrincipal, Command)> {
                self.pending_commands(state)
            }

            /// Released name of [`Self::renewal_request`].
            #[doc(hidden)]
            #[must_use]
            pub fn renews(&self, state: &State, nonce: Nonce) -> Option<Renew> {
                self.renewal_request(state, nonce)
            }

            /// Released name of [`Self::rejoin_command`].
            #[doc(hidden)]
            #[must_use]
            pub fn returns(&self, state: &State, generation: Generation, nonce: Nonce) -> Command {
                self.rejoin_command(state, generation, nonce)
            }
        }
    };
    (modelled_hosts::pool) => {
        #[doc(hidden)]
        pub use self::{ModelledPool as Pool, ModelledPoolError as PoolError};
    };
    (crate) => {
        #[doc(hidden)]
        pub use self::modelled_hosts as fleet;
    };
    (local::lab) => {
        impl Lab {
            /// Released name of [`Self::partition_from_peers`].
            #[doc(hidden)]
            pub fn part(&self, node: usize, cut: Cut) -> Result<(), LabError> {
                self.partition_from_peers(node, cut)
            }

            /// Released name of [`Self::add_packet_loss`].
            #[doc(hidden)]
            pub fn lose(&self, node: usize, percent: u8) -> Result<(), LabError> {
                self.add_packet_loss(node, percent)
            }
        }
    };
    (output) => {
        #[doc(hidden)]
        pub use self::print_line as tell;
    };
    (replay) => {
        #[doc(hidden)]
        pub use self::{chart as drawing, through_cluster as through};
    };
    (replay::arrival) => {
        #[doc(hidden)]
        pub use self::{SplitMix64 as Draws, repeated as endless};
    };
    (replay::churn) => {
        #[doc(hidden)]
        pub use self::ChurnReport as Churned;
    };
    (replay::gangs) => {
        #[doc(hidden)]
        pub use self::{GangReport as Ganged, placement as lay};
    };
    (replay::gangs::placement) => {
        #[doc(hidden)]
        pub use self::GangPlacer as Lay;
        impl Policy {
            /// Released name of [`Self::name`].
            #[doc(hidden)]
            #[must_use]
            pub fn word(self) -> &'static str {
                self.name()
            }
        }
    };
    (replay::policy) => {
        #[doc(hidden)]
        pub use self::Placer as Place;
    };
    (replay::through_cluster) => {
        #[doc(hidden)]
        pub use self::ClusterReplayError as ThroughError;
    };
}
