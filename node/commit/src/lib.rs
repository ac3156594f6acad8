//! The commit that a binary is built from.
//!
//! This is a macro because a build script that reruns recompiles its package's library and all that depends on it. Call
//! [`commit!`] only in a `main.rs`: then a new commit recompiles that file alone.

mod source;

use std::env;
use std::path::{Path, PathBuf};

use proc_macro::TokenStream;

const VARIABLE: &str = "HOLDFAST_COMMIT";

/// Expands to the abbreviated commit as an `Option<&'static str>`.
///
/// It comes from `HOLDFAST_COMMIT`, or else from the Git checkout, or else from what `git archive` recorded.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    // Not `env!`: Cargo reuses this macro after the workspace has been moved or copied.
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let is_root = |directory: &&Path| directory.join(source::ARCHIVED).exists();
    let root = package.ancestors().find(is_root).unwrap_or(&package);
    let code = match source::find(root, &env::var(VARIABLE).unwrap_or_default()) {
        Ok(source::Source { commit, files }) => {
            // Cargo recompiles a crate when a file that it includes or a variable that it reads changes.
            let mut inputs = format!("const _: Option<&str> = option_env!({VARIABLE:?});");
            for file in files {
                inputs += &format!("const _: &[u8] = include_bytes!({file:?});");
            }
            format!("{{ {inputs} {commit:?} }}")
        }
        Err(source::NotAHash) => format!("compile_error!(\"{VARIABLE} must be at least 7 hexadecimal digits\")"),
    };
    code.parse().expect("strings are escaped by their `Debug` form")
}
