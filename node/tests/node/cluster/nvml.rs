//! The production NVML path against the library in `chaos/fake-nvml`.

mod discovery;
mod faults;

use std::fs;
use std::io::Write;

use holdfast_executor::procfs;

use super::*;

const LIBRARY: &str = "libnvidia-ml.so.1";

/// A one-node cluster on a fake driver.
struct Host {
    cluster: LocalCluster,
    driver: tempfile::TempDir,
    _slot: tokio::sync::SemaphorePermit<'static>,
}

fn uuid(gpu: usize) -> String {
    format!("GPU-00000000-0000-0000-0000-{gpu:012}")
}

fn append(driver: &Path, lines: &str) {
    let mut file = fs::File::options().append(true).open(driver.join("gpus.txt")).unwrap();
    file.write_all((lines.replace("; ", "\n") + "\n").as_bytes()).unwrap();
}

impl Host {
    /// Starts with `count` H100s, modified by `lines` (separated by "; "). The value `!N` makes a call return NVML
    /// error N.
    async fn start(count: usize, lines: &str) -> Self {
        Self::built_with(&[], count, lines).await
    }

    async fn built_with(flags: &[&str], count: usize, lines: &str) -> Self {
        let _slot = cluster_slot().await;
        let driver = tempfile::tempdir().unwrap();
        let mut install =
            std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos/fake-nvml/install.sh"));
        install.arg(driver.path()).arg(count.to_string()).args(flags);
        assert!(install.status().unwrap().success());
        (0..count).for_each(|gpu| append(driver.path(), &format!("gpu{gpu} uuid {}", uuid(gpu))));
        append(driver.path(), lines);
        let wrapper = driver.path().join("holdfast");
        let script = format!(
            "#!/bin/sh\nLD_LIBRARY_PATH={:?} exec {:?} \"$@\"\n",
            driver.path(),
            program()
        );
        // A child writes the executable. Another test's fork could inherit our descriptor, and cause ETXTBSY.
        let source = wrapper.with_extension("sh");
        fs::write(&source, script).unwrap();
        let installed = std::process::Command::new("install")
            .arg(&source)
            .arg(&wrapper)
            .status();
        assert!(installed.unwrap().success());
        let config = driver.path().join("holdfast.toml");
        fs::write(&config, "[devices]\ncpu_milli = 64000\nmemory_mib = 65536").unwrap();
        let spec = LocalSpec {
            config: Some(config),
            ..LocalSpec::new("a1", "a", "")
        };
        let cluster = LocalCluster::start(&wrapper, &[spec]).await.unwrap();
        Self { cluster, driver, _slot }
    }

    fn inject(&self, lines: &str) {
        append(self.driver.path(), lines);
    }

    /// Kills the daemon, changes the driver and starts the daemon again.
    async fn restart(&mut self, lines: &str) {
        self.cluster.kill_daemon(0).await;
        self.inject(lines);
        self.cluster.restart(0).await.unwrap();
    }

    async fn cli(&self, line: &str) -> Value {
        self.cluster.json(&line.split(' ').collect::<Vec<_>>()).await.unwrap()
    }

    async fn gpu(&self, gpu: usize, condition: impl Fn(&Value) -> bool) -> Value {
        let matches = |shown: &&Value| shown["id"] == uuid(gpu) && condition(shown);
        until(&self.cluster, &["gpus"], |list| {
            list["gpus"].as_array()?.iter().find(matches).cloned()
        })
        .await
    }

    /// Waits until a GPU has this health state (`grade`), with a reason that contains `reason`.
    async fn wait_for_health(&self, gpu: usize, grade: &str, reason: &str) -> Value {
        self.gpu(gpu, |shown| {
            shown["grade"] == grade && shown["reason"].as_str().unwrap().contains(reason)
        })
        .await
    }

    async fn wait_for_free(&self, count: usize) {
        until(&self.cluster, &["nodes"], |list| {
            (list["nodes"][0]["devices_free"] == count).then_some(())
        })
        .await;
    }

    /// Waits until the host report contains a text.
    async fn wait_for_report(&self, text: &str) {
        until(&self.cluster, &["nodes"], |list| {
            list["nodes"][0]["host"].to_string().contains(text).then_some(())
        })
        .await;
    }

    async fn metric(&self, name: &str, gpu: usize) -> Option<f64> {
        let all = self.cluster.metrics(&self.cluster.nodes()[0].address).await;
        let prefix = format!("DCGM_FI_DEV_{name}{{gpu=\"{gpu}\"");
        all.lines()
            .find(|line| line.starts_with(&prefix))?
            .rsplit(' ')
            .next()?
            .parse()
            .ok()
    }

    /// Waits until a GPU has been sampled this many more times.
    async fn wait_for_samples(&self, gpu: usize, times: usize) {
        for _ in 0..times {
            let next = self.metric("SM_CLOCK", gpu).await.unwrap_or_default() + 1.0;
            self.inject(&format!("gpu{gpu} sm_clock_mhz {next}"));
            eventually("a sample", async || self.metric("SM_CLOCK", gpu).await == Some(next)).await;
        }
    }

    /// Runs a workload and returns its `CUDA_VISIBLE_DEVICES`.
    async fn visible(&self, shape: &str) -> String {
        let line = format!("lease {shape} --for 5m --yes -- printenv CUDA_DEVICE_ORDER CUDA_VISIBLE_DEVICES");
        let words: Vec<_> = line.split(' ').collect();
        let output = tokio::time::timeout(TIMEOUT, run(&self.cluster, &words)).await.unwrap();
        assert!(output.status.success(), "{output:?}");
        text(&output.stdout)
            .trim()
            .strip_prefix("PCI_BUS_ID\n")
            .unwrap()
            .to_owned()
    }

    /// Starts a long workload and returns its lease and pid.
    async fn occupy(&self, shape: &str) -> (String, i32) {
        let lease = lease(&self.cluster, shape, &["sleep", "600"]).await;
        eventually("the workload", async || self.workload().is_some()).await;
        (lease, self.workload().unwrap())
    }

    fn workload(&self) -> Option<i32> {
        let below = |pid| procfs::descendants(pid).unwrap().into_keys();
        let mut all = self.cluster.supervisors(0).into_iter().flat_map(below);
        all.find(|pid| procfs::command_line(*pid).starts_with(b"sleep"))
    }

    /// Returns the node's processes that have the library loaded.
    fn probes(&self) -> Vec<i32> {
        let daemon = self.cluster.nodes()[0].pid().unwrap();
        let loaded =
            |pid: &i32| fs::read_to_string(format!("/proc/{pid}/maps")).is_ok_and(|maps| maps.contains(LIBRARY));
        procfs::descendants(daemon)
            .unwrap()
            .into_keys()
            .chain([daemon])
            .filter(loaded)
            .collect()
    }

    /// Replaces the library's file, as a package upgrade does.
    fn replace_library(&self) {
        let path = |name| self.driver.path().join(name);
        fs::copy(path(LIBRARY), path("new")).unwrap();
        fs::rename(path("new"), path(LIBRARY)).unwrap();
    }

    fn log(&self) -> String {
        fs::read_to_string(self.cluster.path().join("a1.log")).unwrap()
    }
}
