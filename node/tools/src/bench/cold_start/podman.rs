//! The same start by hand: `podman pull`, a download of the model, and `podman run`.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use rustix::process::{Resource, getrlimit};
use tempfile::TempDir;
use tokio::process::Command;

use super::{ColdStartFlags, ENGINE, Phases, Result, first_token, seconds_between};

/// Podman with an empty store of its own.
pub(super) struct Podman<'a> {
    root: TempDir,
    flags: &'a ColdStartFlags,
    http: &'a reqwest::Client,
}

impl<'a> Podman<'a> {
    pub(super) fn new(parent: &Path, flags: &'a ColdStartFlags, http: &'a reqwest::Client) -> Result<Self> {
        let root = tempfile::Builder::new().prefix("p").tempdir_in(parent)?;
        Ok(Self { root, flags, http })
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new("podman");
        for name in ["root", "runroot", "tmpdir", "network-config-dir"] {
            command.arg(format!("--{name}")).arg(self.root.path().join(name));
        }
        command.args(["--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"]);
        command.args(["--storage-driver=overlay", "--storage-opt=overlay.skip_mount_home=true"]);
        command.args(words.split(' ')).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns the duration of each phase.
    pub(super) async fn cold(&self) -> Result<Phases> {
        let ColdStartFlags { hub, model, file, .. } = self.flags;
        let began_ms = OsClock.wall_ms();
        let mut pull = self.command("pull --quiet --tls-verify=false");
        let pull = pull.arg(&self.flags.image).output().await;
        let pull = pull.map_err(|error| format!("cannot run podman: {error}"))?;
        if !pull.status.success() {
            return Err(format!("podman pull failed: {}", String::from_utf8_lossy(&pull.stderr)).into());
        }
        let pulled_ms = OsClock.wall_ms();
        let request = self.http.get(format!("{hub}/{model}/resolve/main/{file}"));
        let mut response = request.send().await?.error_for_status()?;
        let mut weights = std::fs::File::create(self.root.path().join("model"))?;
        while let Some(chunk) = response.chunk().await? {
            weights.write_all(&chunk)?;
        }
        let mut phases = vec![
            ("pull_s", seconds_between(began_ms, pulled_ms)),
            ("download_s", seconds_between(pulled_ms, OsClock.wall_ms())),
        ];
        phases.extend(self.run().await?.into_iter().filter(|(name, _)| *name != "total_s"));
        phases.push(("total_s", phases.iter().map(|(_, seconds)| seconds).sum()));
        Ok(phases)
    }

    /// Returns the time until the engine's process starts, and from there to its first token.
    pub(super) async fn run(&self) -> Result<Phases> {
        let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut run = self.command("run --rm --name=bench --network=host --http-proxy=false --ulimit=nproc=4096");
        // Podman's default may exceed the hard limit, which root in a container cannot raise.
        run.args(
            getrlimit(Resource::Nofile)
                .maximum
                .map(|files| format!("--ulimit=nofile={files}")),
        );
        run.arg(format!("--volume={}/model:/model:ro", self.root.path().display()));
        run.args([&format!("--env=PORT={}", address.port()), &self.flags.image]);
        run.args(["sh", "-c", &format!("date +%s%3N; {ENGINE} /model >/dev/null 2>&1")]);
        let (began_ms, url) = (OsClock.wall_ms(), format!("http://{address}"));
        let mut container = run.stdout(Stdio::piped()).spawn()?;
        let token = async {
            let health = || self.http.get(format!("{url}/health")).send();
            while !health().await.is_ok_and(|response| response.status().is_success()) {
                if let Some(status) = container.try_wait()? {
                    return Err(format!("podman run has ended: {status}").into());
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            first_token(self.http, &url, "none").await
        };
        let token_ms: Result<u64> = token.await;
        self.command("kill bench").output().await?;
        let (output, token_ms) = (container.wait_with_output().await?, token_ms?);
        let started_ms = String::from_utf8(output.stdout)?.trim().parse()?;
        Ok(vec![
            ("run_s", seconds_between(began_ms, started_ms)),
            ("engine_s", seconds_between(started_ms, token_ms)),
            ("total_s", seconds_between(began_ms, token_ms)),
        ])
    }
}
