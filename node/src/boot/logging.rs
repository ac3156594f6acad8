//! Sets up the daemon's log on standard error, and its copy for support bundles.

pub(super) mod history;
mod one_line;
mod redact;
pub(super) mod shutdown;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::config::LogConfig;

/// Log targets that released versions had, and the targets that replace them.
const MOVED_TARGETS: &[(&str, &str)] = &[
    ("holdfast_job::backup", "holdfast_node::backup"),
    ("holdfast_node::api", "holdfast_api"),
    ("holdfast_node::boot::certificate", "holdfast_control::certificate"),
    ("holdfast_node::boot::device", "holdfast_control::inventory"),
    ("holdfast_node::boot::fleet", "holdfast_tools::modelled_hosts::driver"),
    ("holdfast_node::boot::label", "holdfast_control::host"),
    ("holdfast_node::boot::lease", "holdfast_control::node_lease"),
    ("holdfast_node::boot::link", "holdfast_node::boot::network"),
    ("holdfast_node::boot::node", "holdfast_control::incident"),
    ("holdfast_node::boot::scheduler", "holdfast_control::scheduler"),
    ("holdfast_node::boot::storage", "holdfast_control::retention"),
    ("holdfast_node::cli::service", "holdfast_node::cli::systemd"),
    ("holdfast_node::consensus", "holdfast_consensus"),
    ("holdfast_node::consensus::promise", "holdfast_consensus::acknowledged"),
    ("holdfast_node::device", "holdfast_device"),
    ("holdfast_node::executor", "holdfast_executor"),
    ("holdfast_node::net", "holdfast_net"),
    ("holdfast_node::telemetry::task", "holdfast_control::telemetry"),
    ("holdfast_node::transfer", "holdfast_checkpoint"),
    ("holdfast_node::transfer", "holdfast_transfer"),
    ("holdfast_node::transfer::courier", "holdfast_transfer::replicator"),
    ("holdfast_node::transfer::starts", "holdfast_transfer::runs"),
    ("holdfast_node::webhook::deliver", "holdfast_api::dispatcher"),
    ("holdfast_tools::fleet", "holdfast_tools::modelled_hosts"),
    ("holdfast_transfer::starts", "holdfast_transfer::runs"),
];

/// A valid `RUST_LOG` overrides the configured filter.
pub(super) fn init(config: &LogConfig) {
    let variable = std::env::var(EnvFilter::DEFAULT_ENV).ok();
    let filter = variable.and_then(|filter| EnvFilter::try_new(with_moved_targets(&filter)).ok());
    let filter = filter.unwrap_or_else(|| EnvFilter::new(with_moved_targets(&config.filter)));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // Reporting a failed write would panic, and the log may be a file on a full disk.
        .log_internal_errors(false)
        .with_writer(std::io::stderr);
    // A second node in one process keeps the first one's subscriber.
    let _ = if config.json {
        log.json()
            .finish()
            .with(history::Recorder)
            .with(shutdown::Filter)
            .try_init()
    } else {
        let log = log.with_writer(|| one_line::OneLine(std::io::stderr()));
        log.with_ansi(false)
            .finish()
            .with(history::Recorder)
            .with(shutdown::Filter)
            .try_init()
    };
}

/// Repeats each directive for the moved targets that it would have matched.
fn with_moved_targets(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(|directive| directive.split_at(directive.find('=').unwrap_or(directive.len())))
        .filter(|(target, _)| target.starts_with("holdfast_"))
        .filter(|(target, _)| !target.contains('['))
        .collect();
    // Of two directives for one target the later wins, so the more specific and the user's own come last.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = String::new();
    for (target, level) in directives {
        for (old, new) in MOVED_TARGETS {
            if let Some(suffix) = target.strip_prefix(old).or(old.starts_with(target).then_some("")) {
                added += &format!("{new}{suffix}{level},");
            }
        }
    }
    added + filter
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn filters_written_for_a_release_select_the_moved_code() {
        let nested = "holdfast_node::net=warn,holdfast_node=debug";
        for (filter, target, enabled) in [
            ("info", "holdfast_net::quic", false),
            ("holdfast_job=debug", "holdfast_node::backup", true),
            ("holdfast_job::bucket=debug", "holdfast_node::backup", false),
            ("holdfast_transfer::starts", "holdfast_transfer::runs", true),
            ("holdfast_tools::fleet", "holdfast_tools::modelled_hosts::driver", true),
            (nested, "holdfast_net::quic", false),
            (nested, "holdfast_control::scheduler", true),
            ("holdfast_node::net::quic=debug", "holdfast_net::quic::serve", true),
            ("holdfast_node::net::quic=debug", "holdfast_net::tls", false),
            (
                "holdfast_node::transfer::courier",
                "holdfast_transfer::replicator",
                true,
            ),
            ("holdfast_api=info,holdfast_node=debug", "holdfast_api::lease", false),
        ] {
            let targets: Targets = with_moved_targets(filter).parse().expect("a valid filter");
            assert_eq!(
                targets.would_enable(target, &Level::DEBUG),
                enabled,
                "{filter} on {target}"
            );
        }
    }
}
