//! `holdfast slurm install`: links under Slurm's names, which never replace or hide another program.

use std::path::{Path, PathBuf};

use holdfast_proto::slurm::COMMANDS;
use serde_json::json;

use crate::command::error::CliError;
use crate::command::terminal::Console;

/// Whether a path is a link to a Holdfast binary, perhaps one that has been removed.
fn is_ours(path: &Path) -> bool {
    let name = path
        .read_link()
        .ok()
        .and_then(|target| Some(target.file_name()?.to_owned()));
    name.is_some_and(|name| name.to_string_lossy().starts_with("holdfast"))
}

pub(super) fn install(directory: Option<PathBuf>, console: &mut Console<'_>) -> Result<(), CliError> {
    let default = || Some(Path::new(&(console.env)("HOME")?).join(".local/bin"));
    let directory = directory
        .or_else(default)
        .ok_or_else(|| CliError::Usage("name a directory".to_owned()))?;
    let directory = std::path::absolute(&directory).map_err(CliError::at(&directory))?;
    let search = Vec::from_iter(std::env::split_paths(&(console.env)("PATH").unwrap_or_default()));
    let same = |other: &PathBuf| {
        *other == directory
            || other
                .canonicalize()
                .is_ok_and(|real| directory.canonicalize().ok() == Some(real))
    };
    let place = search.iter().position(same);
    let files =
        |directory: &PathBuf| COMMANDS.map(|name| directory.join(format!("{name}{}", std::env::consts::EXE_SUFFIX)));
    let is_other = |path: &PathBuf| path.symlink_metadata().is_ok() && !is_ours(path);
    let behind = search.iter().skip(place.unwrap_or(search.len()));
    if let Some(other) = behind.chain([&directory]).flat_map(files).find(is_other) {
        return Err(CliError::NotTaken(format!(
            "the links would replace or hide {}; name a directory that is not on PATH, or run `holdfast slurm COMMAND`",
            other.display()
        )));
    }
    let program = std::env::current_exe().map_err(CliError::Io)?;
    std::fs::create_dir_all(&directory).map_err(CliError::at(&directory))?;
    for link in files(&directory) {
        // It is ours, if it exists.
        let _ = std::fs::remove_file(&link);
        #[cfg(unix)]
        let linked = std::os::unix::fs::symlink(&program, &link);
        #[cfg(windows)]
        let linked = std::os::windows::fs::symlink_file(&program, &link);
        linked.map_err(CliError::at(&link))?;
    }
    let shown = directory.display();
    console.show(&json!({ "directory": directory, "commands": COMMANDS }), |_, _| {
        format!("linked {} in {shown}", COMMANDS.join(", "))
    })?;
    if place.is_none() {
        console.note(&format!("to use them, put {shown} on PATH"));
    }
    Ok(())
}
