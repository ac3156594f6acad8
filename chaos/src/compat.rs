//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (crate) => {
        #[doc(hidden)]
        pub use self::logging as told;
    };
    (real) => {
        #[doc(hidden)]
        pub use self::{connector as door, heartbeat as work, verify as judge};
    };
    (real::clients) => {
        #[doc(hidden)]
        pub use self::{RecoveryTime as Back, recovery_time as back};
        impl Clients {
            /// Released name of [`Self::wait_for_recovery`].
            #[doc(hidden)]
            pub async fn back(&self, since_ns: u64, timeout: Duration) -> Option<RecoveryTime> {
                self.wait_for_recovery(since_ns, timeout).await
            }

            /// Released name of [`Self::quiesce`].
            #[doc(hidden)]
            pub async fn hush(&mut self) {
                self.quiesce().await
            }

            /// Released name of [`Self::wait_for_subscribers`].
            #[doc(hidden)]
            pub async fn heard(&self, through: Cursor, timeout: Duration) -> bool {
                self.wait_for_subscribers(through, timeout).await
            }
        }
    };
    (real::command) => {
        #[doc(hidden)]
        pub use self::interrupt_flag as told_to_stop;
    };
    (real::connector) => {
        #[doc(hidden)]
        pub use self::{ConnectError as DoorError, Connector as Door, Endpoint as Seat, poll_voters as look};
        impl Connector {
            /// Released name of [`Self::endpoints`].
            #[doc(hidden)]
            pub async fn seats(&self) -> Result<Vec<Endpoint>, ConnectError> {
                self.endpoints().await
            }
        }
    };
    (real::verify) => {
        #[doc(hidden)]
        pub use self::verify_history as judge;
    };
    (real::profile) => {
        #[doc(hidden)]
        pub use self::{FaultKind as Blow, NodeFault as Strike};
        impl FaultKind {
            /// Released name of [`Self::needs_restart`].
            #[doc(hidden)]
            #[must_use]
            pub fn downs(self) -> bool {
                self.needs_restart()
            }
        }
        impl Profile {
            /// Released name of [`Self::fault`].
            #[doc(hidden)]
            #[must_use]
            pub fn strike(self, seed: &Stream, number: u64) -> NodeFault {
                self.fault(seed, number)
            }
        }
    };
    (real::rig) => {
        impl Rig {
            /// Released name of [`Self::connector`].
            #[doc(hidden)]
            pub fn door(&self) -> Result<Connector, RigError> {
                self.connector()
            }

            /// Released name of [`Self::path`].
            #[doc(hidden)]
            #[must_use]
            pub fn folder(&self, name: &str) -> PathBuf {
                self.path(name)
            }

            /// Released name of [`Self::index_of`].
            #[doc(hidden)]
            #[must_use]
            pub fn place(&self, label: &str) -> usize {
                self.index_of(label)
            }

            /// Released name of [`Self::inject`].
            #[doc(hidden)]
            pub async fn strike(&mut self, index: usize, kind: FaultKind) -> Result<(), RigError> {
                self.inject(index, kind).await
            }

            /// Released name of [`Self::heal`].
            #[doc(hidden)]
            pub async fn mend(&mut self, index: usize, kind: FaultKind) -> Result<(), RigError> {
                self.heal(index, kind).await
            }
        }
    };
    (real::heartbeat) => {
        #[doc(hidden)]
        pub use self::overlaps as doubles;
    };
    (streams) => {
        #[doc(hidden)]
        pub use self::StressError as ProofError;
    };
}
