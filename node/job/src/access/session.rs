//! Writes the shell commands that precede an SSH session's login script.
//!
//! The shell reads them from a pipe. That keeps them out of `ps`, and makes it wait until its terminal has its modes.

use std::path::Path;

use holdfast_client::wire::ssh::Session;
use holdfast_proto::setting::is_variable_name;

/// Runs the preamble. `locale` complains about a locale that is not installed.
pub(super) const PROLOGUE: &str = r#"hf_has_locale() {
    case $1 in '') return 1 ;; C | POSIX) return 0 ;; esac
    [ -z "$(exec 2>&1; LC_ALL=$1 locale >/dev/null || echo failed)" ]
}
hf_preamble=
while IFS= read -r hf_line; do hf_preamble="$hf_preamble$hf_line
"; done <&3
exec 3<&-
eval "$hf_preamble"
"#;
/// The variables that name a locale. Few images have the client's, and programs would then warn or fall back to ASCII.
const LOCALE_VARIABLES: [&str; 14] = [
    "LANG",
    "LC_ADDRESS",
    "LC_ALL",
    "LC_COLLATE",
    "LC_CTYPE",
    "LC_IDENTIFICATION",
    "LC_MEASUREMENT",
    "LC_MESSAGES",
    "LC_MONETARY",
    "LC_NAME",
    "LC_NUMERIC",
    "LC_PAPER",
    "LC_TELEPHONE",
    "LC_TIME",
];
/// In a run's directory, once somebody has been greeted.
const GREETED_FILE: &str = "greeted";

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn export(name: &str, value: &str) -> String {
    let value = quoted(value);
    match LOCALE_VARIABLES.contains(&name) {
        true => format!("hf_has_locale {value} && export {name}={value}\n"),
        false => format!("export {name}={value}\n"),
    }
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
    let mut lines = Vec::from_iter(exports.map(|(name, value)| export(name, value)));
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
