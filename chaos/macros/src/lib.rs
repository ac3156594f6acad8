//! Attributes for Holdfast's own tests. Internal.

use proc_macro::TokenStream;

/// Marks a test that reads the public data sets, so that it is reported as ignored unless `HOLDFAST_DATA` is set.
///
/// The test harness cannot skip at run time. Cargo tracks the variable, and rebuilds the tests that use this when it changes.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn needs_data(_: TokenStream, test: TokenStream) -> TokenStream {
    if option_env!("HOLDFAST_DATA").is_some_and(|path| !path.is_empty()) {
        return test;
    }
    let skip = r#"#[ignore = "skipped: HOLDFAST_DATA is not set"]"#;
    let skip: TokenStream = skip.parse().expect("the attribute is valid Rust");
    skip.into_iter().chain(test).collect()
}
