//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (certificate) => {
        #[doc(hidden)]
        pub use self::sync_ca_key as keep_authority_key;
    };
    (certificate::kind) => {
        #[doc(hidden)]
        pub use self::SIGN_REQUEST as ASKED;
    };
    (context) => {
        #[doc(hidden)]
        pub use self::NodeLeaseDriver as NodeKeeper;
    };
    (discovery) => {
        #[doc(hidden)]
        pub use self::{DiscoveryService as Whereabouts, discover_peers as look_for_others};
    };
    (discovery::kind) => {
        #[doc(hidden)]
        pub use self::PEERS_REQUEST as ASKED;
    };
    (node_lease) => {
        #[doc(hidden)]
        pub use self::{
            HostActionTask as DutyTask, NodeLeaseHost as NodeSurroundings, watch_leadership as tell_leaders,
        };
    };
    (scheduler) => {
        #[doc(hidden)]
        pub use self::LeaderLoop as LeaderDuty;
    };
    (view) => {
        #[doc(hidden)]
        pub use self::{membership as picture, registration as standing};
    };
}
