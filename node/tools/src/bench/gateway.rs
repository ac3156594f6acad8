//! `holdfast bench gateway`: the gateway and nginx, both with TLS, in front of the same instance.

pub(super) mod backend;
mod load;

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use holdfast_base::env::{Clock, OsClock};
use serde_json::{Value, json};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use self::load::Target;
use super::{BenchError, cpu_us, ms, percentile, resident_mib};
use crate::demo::{poll_until, ready, three_zones};
use crate::local::{LocalCluster, LocalNode};

const CONNECTIONS: u32 = 64;
/// Throughput alternates between the proxies this often, so that a noisy host affects both alike.
const ROUNDS: u32 = 5;
/// Connections and request interval of the latency test: 500 requests a second in total.
const PACED: (u32, Duration) = (10, Duration::from_millis(20));
const TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `holdfast bench gateway`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct GatewayFlags {
    /// Seconds for each measurement of throughput and latency.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Streams to hold open.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=4_000))]
    streams: u32,
}

fn failed(error: impl std::fmt::Display) -> BenchError {
    BenchError::Void(error.to_string())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A running nginx, which stops its workers when this is dropped.
struct Nginx {
    master: tokio::process::Child,
    url: String,
}

impl Nginx {
    /// Returns `None` if nginx is not installed.
    async fn start(directory: &Path, node: &LocalNode, backend_port: &Value) -> Result<Option<Self>, BenchError> {
        let address = std::net::TcpListener::bind("127.0.0.1:0")
            .and_then(|listener| listener.local_addr())
            .map_err(failed)?;
        let (identity, file) = (node.data.join("identity"), directory.join("nginx.conf"));
        let temporary =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path nginx-temp;"));
        let config = format!(
            "daemon off; pid nginx.pid; worker_processes auto; events {{ worker_connections 1024; }}
            http {{ access_log off; keepalive_requests 100000000; {}
              upstream instance {{ server 127.0.0.1:{backend_port}; keepalive {CONNECTIONS}; keepalive_requests 100000000; }}
              server {{ listen {address} ssl reuseport; ssl_protocols TLSv1.3; ssl_certificate {:?}; ssl_certificate_key {:?};
                location / {{ proxy_pass http://instance; proxy_http_version 1.1; proxy_set_header Connection ''; proxy_buffering off; }} }} }}",
            temporary.join(" "),
            identity.join("node.crt"),
            identity.join("node.key"),
        );
        std::fs::write(&file, config).map_err(failed)?;
        let start = |program| {
            let mut command = tokio::process::Command::new(program);
            command
                .args(["-e", "stderr", "-p"])
                .arg(directory)
                .arg("-c")
                .arg(&file)
                .stdin(Stdio::null())
                .spawn()
        };
        let Ok(mut master) = start("nginx").or_else(|_| start("/usr/sbin/nginx")) else {
            return Ok(None);
        };
        while tokio::net::TcpStream::connect(address).await.is_err() {
            if let Ok(status) = tokio::time::timeout(Duration::from_millis(50), master.wait()).await {
                return Err(failed(format!("nginx has ended: {}", status.map_err(failed)?)));
            }
        }
        Ok(Some(Self {
            master,
            url: format!("https://{address}"),
        }))
    }

    fn workers(&self) -> Vec<i32> {
        let all = procfs::process::all_processes()
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|process| process.stat().ok());
        all.filter(|stat| Some(stat.ppid.cast_unsigned()) == self.master.id())
            .map(|stat| stat.pid)
            .collect()
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        if let Some(pid) = self
            .master
            .id()
            .and_then(|pid| rustix::process::Pid::from_raw(pid.cast_signed()))
        {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
    }
}

/// A route to the instance, and the processes whose CPU time it uses.
struct Route {
    name: &'static str,
    target: Target,
    pids: Vec<i32>,
}

pub(super) async fn measure(program: &Path, flags: &GatewayFlags) -> Result<Value, BenchError> {
    let cluster = LocalCluster::start(program, &three_zones()).await?;
    ready(&cluster).await?;
    let program = program.to_string_lossy();
    let create = "service create bench 1xa100 --max-concurrency 10000 --no-upload --wait --yes --".split(' ');
    cluster
        .json(&Vec::from_iter(create.chain([&*program, "bench", "gateway-backend"])))
        .await?;
    let key = cluster.json(&["service", "key", "create", "bench"]).await?;
    // The responding node lists its own URL first, and node 0 has the instance's GPU model.
    let show = ["--address", &cluster.nodes()[0].address, "service", "show", "bench"];
    let service = poll_until(&cluster, &show, "three gateways", TIMEOUT, |shown| {
        shown["urls"][2].is_string().then(|| shown.clone())
    })
    .await?;
    let ca = CertificateDer::from_pem_file(cluster.nodes()[0].data.join("identity/ca.crt")).map_err(failed)?;
    let id = text(&cluster.json(&["cluster", "status"]).await?["id"])
        .parse()
        .map_err(failed)?;
    let tls = TlsConnector::from(Arc::new(holdfast_net::tls::https_client(&ca, id).map_err(failed)?));
    let target = |url: &str, path: &str| Target::new(&format!("{url}/v1/{path}"), text(&key["key"]), &tls);
    let (port, pids) = (
        &service["instances"][0]["port"],
        Vec::from_iter(cluster.nodes().iter().filter_map(LocalNode::pid)),
    );
    let [local, remote] = [0, 1].map(|at| text(&service["urls"][at]));

    let nginx = Nginx::start(cluster.path(), &cluster.nodes()[0], port).await?;
    let route = |name, url: &str, pids: &[i32]| Route {
        name,
        target: target(url, "completions"),
        pids: pids.to_vec(),
    };
    let mut routes = vec![
        route("direct", &format!("http://127.0.0.1:{port}"), &[]),
        route("gateway", local, &pids[..1]),
        route("relayed", remote, &pids[..2]),
    ];
    if let Some(nginx) = &nginx {
        // A response shows that the workers exist.
        target(&nginx.url, "completions").hold(1).await.map_err(failed)?;
        routes.push(route("nginx", &nginx.url, &nginx.workers()));
    }
    let mut results = compare(&routes, Duration::from_secs(flags.seconds))
        .await
        .map_err(failed)?;
    add_headline(&mut results);
    results["streams"] = hold(&cluster, &target(local, "stream"), flags.streams, pids[0]).await?;
    results["relayed_streams"] = hold(&cluster, &target(remote, "stream"), flags.streams, pids[1]).await?;
    results["burst_to_scale_ms"] = burst(&cluster, &target(remote, "stream")).await?.into();
    results["metered_requests"] = cluster.json(&show).await?["usage"]["requests"].take();
    drop(nginx);
    cluster.stop().await;
    Ok(results)
}

fn add_headline(results: &mut Value) {
    let value_of = |route: &str, metric: &str| results[route][metric].as_f64();
    let rounded = |value: f64| (value * 100.0).round() / 100.0;
    let added = |route| {
        Some(rounded(
            value_of(route, "paced_p99_ms")? - value_of("direct", "paced_p99_ms")?,
        ))
    };
    let ratio = value_of("gateway", "requests_per_s")
        .zip(value_of("nginx", "requests_per_s"))
        .map(|(ours, theirs)| rounded(ours / theirs));
    let headline = [
        ("ratio_nginx", ratio),
        ("added_p99_ms", added("gateway")),
        ("relayed_added_p99_ms", added("relayed")),
    ];
    headline
        .into_iter()
        .for_each(|(name, value)| results[name] = value.into());
}

async fn compare(routes: &[Route], span: Duration) -> std::io::Result<Value> {
    let (mut sums, mut results) = (vec![(0, 0, Vec::new()); routes.len()], json!({ "ok": true }));
    for _ in 0..ROUNDS {
        for (route, (requests, used_us, paced)) in routes.iter().zip(&mut sums) {
            let cpu = || route.pids.iter().map(|pid| cpu_us(*pid)).sum::<u64>();
            let before_us = cpu();
            *requests += route.target.run(CONNECTIONS, None, span / ROUNDS).await?.len() as u64;
            *used_us += cpu() - before_us;
            paced.extend(route.target.run(PACED.0, Some(PACED.1), span / ROUNDS).await?);
        }
    }
    for (route, (requests, used_us, mut paced)) in routes.iter().zip(sums) {
        paced.sort_unstable();
        results[route.name] = json!({
            "requests_per_s": requests / span.as_secs(),
            "cpu_us_per_request": used_us / requests.max(1),
            "paced_p50_ms": ms(percentile(&paced, 500)),
            "paced_p99_ms": ms(percentile(&paced, 990)),
        });
    }
    Ok(results)
}

async fn hold(cluster: &LocalCluster, target: &Target, count: u32, pid: i32) -> Result<Value, BenchError> {
    let term = async || {
        Ok::<_, BenchError>(
            cluster.json(&["cluster", "status"]).await?["term"]
                .as_u64()
                .unwrap_or(0),
        )
    };
    let (term_before, before_mib) = (term().await?, resident_mib(pid));
    let streams = target.hold(count).await.map_err(failed)?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let (elections, now_mib) = (term().await? - term_before, resident_mib(pid));
    Ok(
        json!({ "open": streams.len(), "resident_mib": now_mib, "added_mib": now_mib.saturating_sub(before_mib), "elections": elections }),
    )
}

/// Returns the time from the first request of a burst until the log has the lease of another instance.
async fn burst(cluster: &LocalCluster, target: &Target) -> Result<u64, BenchError> {
    // Let the earlier load age out of the autoscaler. Scale on concurrency, because the stub never queues and its
    // latency would not rise.
    cluster
        .json(&[
            "service",
            "update",
            "bench",
            "--scale-down-after=1s",
            "--target-concurrency=8",
        ])
        .await?;
    tokio::time::sleep(Duration::from_secs(12)).await;
    cluster.json(&["service", "scale", "bench", "1-4"]).await?;
    let began_ms = OsClock.wall_ms();
    let _streams = target.hold(CONNECTIONS).await.map_err(failed)?;
    let second = |shown: &Value| shown["instances"][1]["lease"].as_str().map(str::to_owned);
    let lease = poll_until(
        cluster,
        &["service", "show", "bench"],
        "a second instance",
        TIMEOUT,
        second,
    )
    .await?;
    let requested_ms = cluster.json(&["show", &lease]).await?["requested_ms"]
        .as_u64()
        .unwrap_or(0);
    requested_ms
        .checked_sub(began_ms)
        .ok_or_else(|| failed("the service scaled out before the burst"))
}
