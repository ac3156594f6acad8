//! Versions of cuDNN, PyTorch and TensorFlow in a Python environment.
//!
//! Each is loaded in its own child process, because a broken installation can crash or hang on import.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_base::error::chain;
use serde::Deserialize;
use tokio::process::Command;

use super::{Check, Status};

struct Library {
    name: &'static str,
    minimum: (u32, u32),
    upgrade: &'static str,
}

const LIBRARIES: [Library; 3] = [
    Library {
        name: "cudnn",
        minimum: (8, 9),
        upgrade: "upgrade cuDNN, or the framework that bundles it",
    },
    Library {
        name: "pytorch",
        minimum: (2, 1),
        upgrade: "pip install --upgrade torch",
    },
    Library {
        name: "tensorflow",
        minimum: (2, 13),
        upgrade: "pip install --upgrade 'tensorflow[and-cuda]'",
    },
];

/// The output of `probe.py`.
#[derive(Deserialize)]
struct Installation {
    version: String,
    /// The CUDA version it was built for.
    cuda: Option<String>,
    sees_gpu: Option<bool>,
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("cannot run Python")]
    Spawn(#[from] io::Error),
    #[error("did not load within {0:?}")]
    Timeout(Duration),
    #[error("failed to load: {0}")]
    Load(String),
}

pub(crate) async fn checks(python: &Path, timeout: Duration, has_gpus: bool) -> Vec<Check> {
    let run = async |library: &Library| check(library, probe(python, library.name, timeout).await, has_gpus);
    join_all(LIBRARIES.iter().map(run)).await
}

async fn probe(python: &Path, library: &str, timeout: Duration) -> Result<Option<Installation>, ProbeError> {
    // `-c` puts the working directory first on the module path. Nothing there may be imported, least of all as root.
    let launcher = "import sys; sys.path = [entry for entry in sys.path if entry]; exec(sys.argv.pop())";
    let child = Command::new(python)
        .args(["-c", launcher, library, include_str!("probe.py")])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(timeout, child)
        .await
        .map_err(|_| ProbeError::Timeout(timeout))??;
    let parse = |line: &str| serde_json::from_str(line.strip_prefix("holdfast-probe ")?).ok();
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .find_map(parse)
        .ok_or_else(|| {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let last_line = stderr.trim().lines().last().unwrap_or("no error message");
            ProbeError::Load(format!("{last_line} ({})", output.status))
        })
}

fn check(library: &Library, probed: Result<Option<Installation>, ProbeError>, has_gpus: bool) -> Check {
    let name = library.name;
    let found = match probed {
        Ok(Some(found)) => found,
        Ok(None) => return Check::ok(name, "not installed"),
        Err(error) => {
            let detail = chain(&error);
            return match error {
                ProbeError::Spawn(_) => Check::warning(name, detail, "pass your workloads' interpreter as --python"),
                ProbeError::Timeout(_) => Check::error(name, detail, "check the driver, or raise --timeout"),
                ProbeError::Load(_) => Check::error(name, detail, "reinstall it in this Python environment"),
            };
        }
    };
    let version = match found.cuda {
        Some(cuda) => format!("{} (built for CUDA {cuda})", found.version),
        None => found.version,
    };
    let check = Check::version(name, &version, library.minimum, library.upgrade);
    if check.status == Status::Ok && has_gpus && found.sees_gpu == Some(false) {
        let fix = "install a build for a CUDA version that the driver supports, and check CUDA_VISIBLE_DEVICES";
        return Check::warning(name, format!("{version} cannot use this machine's GPUs"), fix);
    }
    check
}

#[cfg(test)]
mod tests {
    use super::super::tests::assert_check;
    use super::*;

    #[test]
    fn a_library_must_be_recent_and_see_the_gpus() {
        let [cudnn, pytorch, tensorflow] = &LIBRARIES;
        for (library, version, sees_gpu, has_gpus, status) in [
            (cudnn, "8.9.0", None, true, Status::Ok),
            (cudnn, "8.8.1", None, true, Status::Error),
            (pytorch, "2.1.0+cu121", Some(true), true, Status::Ok),
            (pytorch, "2.1.0+cpu", Some(false), false, Status::Ok),
            (pytorch, "2.1.0+cpu", Some(false), true, Status::Warning),
            (pytorch, "2.0.1", Some(false), true, Status::Error),
            (tensorflow, "2.13.0", Some(true), true, Status::Ok),
            (tensorflow, "2.12.1", Some(true), true, Status::Error),
        ] {
            let found = Installation {
                version: version.to_owned(),
                cuda: None,
                sees_gpu,
            };
            assert_check(&check(library, Ok(Some(found)), has_gpus), status, version);
        }
        assert_check(&check(pytorch, Ok(None), true), Status::Ok, "not installed");
    }
}
