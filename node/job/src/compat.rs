//! Released names of renamed items. New code uses the current names.

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (crate) => {
        #[doc(hidden)]
        pub use self::JobContext as Parts;
    };
}
