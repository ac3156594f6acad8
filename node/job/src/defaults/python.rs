//! Lets a plain process import what the daemon's user has installed with `pip install --user`. Its own installs come first.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::{env, io};

use holdfast_executor::supervisor::record::WORK_DIR;

use crate::tree::Dir;

/// In a run, beside its working directory.
const HOOK_DIR: &str = "python";

/// Installs the import hook, and returns the `PYTHONPATH` that it needs, if any.
pub(super) fn link_packages(run: &Path) -> io::Result<Option<String>> {
    let base = env::var_os("PYTHONUSERBASE").map(PathBuf::from);
    let Some(lib) = base
        .or_else(|| Some(env::home_dir()?.join(".local")))
        .map(|base| base.join("lib"))
    else {
        return Ok(None);
    };
    let versions = lib.read_dir().into_iter().flatten().flatten();
    // A bare path would miss editable installs, and a .pth file looks like a PyTorch checkpoint.
    let link = |file: PathBuf| {
        let code = "import site, sys; site.addsitedir('%s/python%d.%d/site-packages'";
        let lib = serde_json::to_string(&lib)?;
        writeln!(
            Dir::open(run, None)?.overwrite(&file)?,
            "{code} % (({lib},) + sys.version_info[:2]))"
        )
    };
    let has_files = run
        .join(WORK_DIR)
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some());
    for version in versions.filter(|version| version.path().join("site-packages").is_dir()) {
        // A hook in the home directory survives a job's own PYTHONPATH, but an empty directory must stay so for `git clone URL .`.
        if !has_files {
            link(Path::new(HOOK_DIR).join("usercustomize.py"))?;
            return Ok(std::path::absolute(run.join(HOOK_DIR))?.to_str().map(str::to_owned));
        }
        let own = Path::new(WORK_DIR).join(".local/lib").join(version.file_name());
        link(own.join("site-packages/usercustomize.py"))?;
    }
    Ok(None)
}
