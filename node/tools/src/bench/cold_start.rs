//! `holdfast bench cold-start`: a service at zero instances until its first token, beside Podman from the same origins.
//!
//! `chaos/e2e/bench/bench_cold_start.py` builds an image, and serves it and a model on loopback.

mod podman;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use holdfast_base::error::chain;
use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use self::podman::Podman;
use super::BenchError;
use super::transfer::Result;
use crate::demo::{poll_until, ready};
use crate::local::{LocalCluster, LocalSpec};
use crate::output::print_line;

/// The engine's command, without the path of its model.
const ENGINE: &str = "exec llama-server --port $PORT --ctx-size 1024 --offline --model";
/// Starts with everything in place are short and noisy, so each run has several.
const WARM_STARTS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, clap::Args)]
pub(super) struct ColdStartFlags {
    /// An image with `llama-server`, `sh` and `date`, in a registry on loopback.
    #[arg(long)]
    image: String,
    /// The URL of a Hugging Face mirror on loopback.
    #[arg(long)]
    hub: String,
    /// A model on that mirror.
    #[arg(long)]
    model: String,
    /// The model's GGUF file.
    #[arg(long, default_value = "model.gguf")]
    file: String,
    /// Runs of each measurement; medians are reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=100))]
    runs: u64,
    /// Measure this `holdfast`, such as an earlier release, in place of the running one.
    #[arg(long)]
    program: Option<PathBuf>,
}

/// The seconds that the phases of one start took, or at which they ended.
type Phases = Vec<(&'static str, f64)>;

struct Bench<'a> {
    flags: &'a ColdStartFlags,
    cluster: &'a LocalCluster,
    http: reqwest::Client,
    url: String,
    key: String,
    samples: BTreeMap<(&'static str, &'static str), Vec<f64>>,
    json: bool,
}

pub(super) async fn measure(program: &Path, flags: &ColdStartFlags, json: bool) -> Result<Value, BenchError> {
    let void = |error: &dyn std::error::Error| BenchError::Void(chain(error));
    let config = tempfile::NamedTempFile::new().map_err(|error| void(&error))?;
    std::fs::write(&config, "webhooks.networks = ['127.0.0.0/8']").map_err(|error| void(&error))?;
    // The third node runs no instance. Its gateway gets the requests.
    let specs = [("a1", "a", "8xh100"), ("b1", "b", "8xh100"), ("c1", "c", "8xa100")].map(|(label, zone, gpus)| {
        let config = Some(config.path().to_owned());
        LocalSpec {
            config,
            ..LocalSpec::new(label, zone, gpus)
        }
    });
    let cluster = LocalCluster::start(flags.program.as_deref().unwrap_or(program), &specs).await?;
    ready(&cluster).await?;
    let summary = async { Bench::create(flags, &cluster, json).await?.run().await }.await;
    cluster.stop().await;
    summary.map_err(|error| void(&*error))
}

fn seconds_between(from_ms: u64, to_ms: u64) -> f64 {
    to_ms.saturating_sub(from_ms) as f64 / 1e3
}

/// Writes out what earlier steps left dirty, which the next start would otherwise pay for.
async fn settle(directory: &Path) -> Result<()> {
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(rustix::fs::syncfs(std::fs::File::open(directory)?)?)
}

/// Streams a completion, and returns the wall clock at its first token.
async fn first_token(http: &reqwest::Client, url: &str, key: &str) -> Result<u64> {
    let body = json!({ "prompt": "Once", "max_tokens": 1, "stream": true });
    let request = http.post(format!("{url}/v1/completions")).bearer_auth(key).json(&body);
    let (mut response, mut received) = (request.send().await?, String::new());
    while let Some(chunk) = response.chunk().await? {
        received.push_str(&String::from_utf8_lossy(&chunk));
        if received.contains("\"choices\"") {
            return Ok(OsClock.wall_ms());
        }
    }
    Err(format!("no token, but {}: {received}", response.status()).into())
}

/// Returns the wall clock once an entry of `directory` has `path` below it. Entries in progress start with a dot.
async fn appearance(directory: PathBuf, path: &str) -> u64 {
    let has_path = |entry: std::fs::DirEntry| {
        !entry.file_name().as_encoded_bytes().starts_with(b".") && entry.path().join(path).exists()
    };
    while !std::fs::read_dir(&directory).is_ok_and(|entries| entries.flatten().any(has_path)) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    OsClock.wall_ms()
}

impl<'a> Bench<'a> {
    async fn create(flags: &'a ColdStartFlags, cluster: &'a LocalCluster, json: bool) -> Result<Self> {
        for node in ["a1", "b1"] {
            let has_images = |nodes: &Value| {
                let mut nodes = nodes["nodes"].as_array()?.iter();
                nodes.find(|found| found["label"] == node)?["host"]["containers"]
                    .as_object()
                    .map(drop)
            };
            poll_until(cluster, &["node", "list"], "containers", TIMEOUT, has_images).await?;
        }
        let create = "service create bench 1xh100 --instances=0-1 --scale-down-after=1s --health=/health --no-upload \
                      --yes --detach";
        let options = [
            format!("--image={}", flags.image),
            format!("--env=HF_ENDPOINT={}", flags.hub),
            format!("--env=HOLDFAST_MODELS={}", flags.model),
        ];
        let script = format!("{ENGINE} $XDG_CACHE_HOME/huggingface/hub/*/snapshots/*/{}", flags.file);
        let words = create.split(' ').chain(options.iter().map(String::as_str));
        cluster
            .json(&Vec::from_iter(words.chain(["--", "sh", "-c", &script])))
            .await?;
        let key = cluster.json(&["service", "key", "create", "bench"]).await?;
        // The responding node lists its own URL first.
        let show = ["--address", &cluster.nodes()[2].address, "service", "show", "bench"];
        let url = poll_until(cluster, &show, "three gateways", TIMEOUT, |shown| {
            shown["urls"][2]
                .as_str()
                .and(shown["urls"][0].as_str())
                .map(str::to_owned)
        });
        let ca = CertificateDer::from_pem_file(cluster.nodes()[0].data.join("identity/ca.crt"))?;
        let status = cluster.json(&["cluster", "status"]).await?;
        let tls = holdfast_net::tls::https_client(&ca, status["id"].as_str().unwrap_or_default().parse()?)?;
        let http = reqwest::Client::builder().tls_backend_preconfigured(tls);
        Ok(Self {
            flags,
            cluster,
            http: http.no_proxy().pool_max_idle_per_host(0).timeout(TIMEOUT).build()?,
            url: url.await?,
            key: key["key"].as_str().unwrap_or_default().to_owned(),
            samples: BTreeMap::new(),
            json,
        })
    }

    async fn run(mut self) -> Result<Value> {
        let (cluster, http) = (self.cluster, self.http.clone());
        for _ in 0..self.flags.runs {
            cluster.json(&["cordon", "b1"]).await?;
            self.empty_nodes().await?;
            self.start("cold", 0).await?;
            for _ in 0..WARM_STARTS {
                self.start("node", 0).await?;
            }
            cluster.json(&["cordon", "a1"]).await?;
            self.start("peer", 1).await?;
            cluster.json(&["uncordon", "a1"]).await?;

            let podman = Podman::new(cluster.path(), self.flags, &http)?;
            settle(cluster.path()).await?;
            self.record("podman", podman.cold().await?);
            for _ in 0..WARM_STARTS {
                settle(cluster.path()).await?;
                self.record("podman_node", podman.run().await?);
            }
        }
        let mut summary = json!({ "runs": self.flags.runs });
        for ((case, phase), mut values) in self.samples {
            values.sort_by(f64::total_cmp);
            summary[case][phase] = values[values.len() / 2].into();
        }
        let of = |case: &str, phase: &str| summary[case][phase].as_f64().unwrap_or(f64::NAN);
        let headline = [
            ("ratio_podman", of("podman", "total_s") / of("cold", "total_s")),
            ("ratio_podman_peer", of("podman", "total_s") / of("peer", "total_s")),
            ("beyond_engine_s", of("node", "total_s") - of("podman_node", "engine_s")),
        ];
        for (name, value) in headline {
            summary[name] = ((value * 100.0).round() / 100.0).into();
        }
        Ok(summary)
    }

    fn record(&mut self, case: &'static str, phases: Phases) {
        let described = Vec::from_iter(phases.iter().map(|(name, seconds)| format!("{name} {seconds:.2}")));
        if !self.json {
            print_line(format!("{case:12}{}", described.join("  ")));
        }
        for (phase, seconds) in phases {
            self.samples.entry((case, phase)).or_default().push(seconds);
        }
    }

    async fn scaled_to_zero(&self) -> Result<()> {
        let is_empty = |shown: &Value| (shown["desired"] == 0 && shown["instances"][0].is_null()).then_some(());
        let show = ["service", "show", "bench"];
        Ok(poll_until(self.cluster, &show, "no instances", TIMEOUT, is_empty).await?)
    }

    async fn empty_nodes(&self) -> Result<()> {
        self.scaled_to_zero().await?;
        self.cluster.json(&["storage", "delete", "--all", "--yes"]).await?;
        for node in self.cluster.nodes() {
            for name in ["images", "caches", "downloads", "trash"] {
                let is_empty = async {
                    while node.data.join("executor").join(name).read_dir()?.next().is_some() {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                    std::io::Result::Ok(())
                };
                let emptied = tokio::time::timeout(TIMEOUT, is_empty).await;
                emptied.map_err(|_| format!("{} still has {name}", node.spec.label))??;
            }
        }
        Ok(())
    }

    /// Times one request from zero instances. Each phase is given by its end, in seconds from the request.
    async fn start(&mut self, case: &'static str, node: usize) -> Result<()> {
        let (cluster, node) = (self.cluster, &self.cluster.nodes()[node]);
        self.scaled_to_zero().await?;
        settle(cluster.path()).await?;
        // At the last moment, so that the node has not prefetched.
        if case == "peer" {
            cluster.json(&["uncordon", &node.spec.label]).await?;
        }
        let model = format!(
            "huggingface/hub/models--{}/snapshots",
            self.flags.model.replace('/', "--")
        );
        let (began_ms, executor) = (OsClock.wall_ms(), node.data.join("executor"));
        let files = async {
            let image = appearance(executor.join("images"), "rootfs");
            let both = async { tokio::join!(image, appearance(executor.join("caches"), &model)) };
            let both = tokio::time::timeout(TIMEOUT, both).await;
            Result::<_>::Ok(both.map_err(|_| format!("the instance did not start on {}", node.spec.label))?)
        };
        let (token_ms, (image_ms, model_ms)) = tokio::try_join!(first_token(&self.http, &self.url, &self.key), files)?;
        let service = cluster.json(&["service", "show", "bench"]).await?;
        let lease = service["instances"][0]["lease"].as_str().ok_or("no instance")?;
        let lease = cluster.json(&["show", lease]).await?;
        let at = |name: &str| lease[name].as_u64().ok_or(format!("the lease has no {name}"));
        let mut ends = vec![("scaled_s", at("requested_ms")?)];
        if case != "node" {
            ends.extend([("model_s", model_ms), ("image_s", image_ms)]);
        }
        ends.extend([("running_s", at("since_ms")?), ("total_s", token_ms)]);
        let phases = ends.into_iter().map(|(name, ms)| (name, seconds_between(began_ms, ms)));
        self.record(case, phases.collect());
        Ok(())
    }
}
