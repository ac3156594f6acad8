//! Writes the shell commands that precede an SSH session's login script.
//!
//! The shell reads them from a pipe. That keeps them out of `ps`, and makes it wait until its terminal has its modes.

use std::path::Path;

use holdfast_client::wire::ssh::Session;
use holdfast_proto::setting::is_variable_name;

/// Runs the preamble.
pub(super) const PROLOGUE: &str = r#"hf_preamble=
while IFS= read -r hf_line; do hf_preamble="$hf_preamble$hf_line
"; done <&3
exec 3<&-
eval "$hf_preamble"
"#;
/// In a run's directory, once somebody has been greeted.
const GREETED_FILE: &str = "greeted";

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Whether this is the run's first greeting. Blocks.
pub(super) fn claim_first_greeting(run_directory: &Path) -> bool {
    let created = std::fs::File::create_new(run_directory.join(GREETED_FILE));
    !created.is_err_and(|error| error.kind() == std::io::ErrorKind::AlreadyExists)
}

pub(super) fn preamble(session: &Session, terminal: Option<&str>) -> String {
    let given = session
        .variables
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let variables = given.chain(terminal.map(|path| ("SSH_TTY", path)));
    let exports = variables.filter(|(name, _)| is_variable_name(name));
    let mut lines = Vec::from_iter(exports.map(|(name, value)| format!("export {name}={}\n", quoted(value))));
    lines.extend(
        session
            .x11_authority
            .iter()
            .map(|entry| format!("printf 'add %s\\n' {} | xauth -q - 2>/dev/null\n", quoted(entry))),
    );
    lines.extend(
        session
            .greeting
            .iter()
            .map(|line| format!("[ -e \"$HOME/.hushlogin\" ] || printf '%s\\n' {}\n", quoted(line))),
    );
    lines.concat()
}
