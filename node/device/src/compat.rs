//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (declared) => {
        #[doc(hidden)]
        pub use self::DeclaredProbe as Declared;
        impl<P> DeclaredProbe<P> {
            /// Released name of [`Self::new`].
            #[doc(hidden)]
            pub fn beside(inner: P, node: NodeId, declarations: &[Declaration]) -> Self {
                Self::new(inner, node, declarations)
            }
        }
    };
    (crate) => {
        #[doc(hidden)]
        pub use self::ReadingError as Unread;
    };
    (script) => {
        #[doc(hidden)]
        pub use self::ScriptStep as Cue;
    };
    (telemetry) => {
        impl Telemetry {
            /// Released name of [`Self::check_sample_timeout`].
            #[doc(hidden)]
            pub fn note_silence(&mut self, now_ms: u64) {
                self.check_sample_timeout(now_ms)
            }
        }
    };
    (telemetry::health) => {
        #[doc(hidden)]
        pub use self::HealthTracker as Watch;
        impl HealthTracker {
            /// Released name of [`Self::record_xid`].
            #[doc(hidden)]
            pub fn announce(&mut self, xid: u32) {
                self.record_xid(xid)
            }
        }
    };
    (telemetry::task) => {
        #[doc(hidden)]
        pub use self::sample_once as look;
    };
}
