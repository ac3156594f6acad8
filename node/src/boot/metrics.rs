//! Metrics for this node's disks, certificates and node lease renewals.

use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Weak};

use holdfast_api::backend::MetricSource;
use holdfast_api::metrics::timings::Timings;
use holdfast_base::exposition::{Exposition, Kind};
use holdfast_base::identity::Identity;
use holdfast_base::identity::certificate::not_after_s;
use holdfast_control::context::NodeLeaseDriver;
use holdfast_net::tls::custom::CustomCertificate;
use rustix::fs::{StatVfs, statvfs};

/// Runs the lease driver's task and reads the deadline after each poll, so that every renewal is observed without a
/// timer.
pub(super) async fn observe_renewals(task: impl Future<Output = ()>, driver: Weak<NodeLeaseDriver>, timings: Timings) {
    let (mut task, mut last) = (pin!(task), None);
    poll_fn(|context| {
        let polled = task.as_mut().poll(context);
        let deadline = driver.upgrade().and_then(|driver| driver.deadline_ms());
        if std::mem::replace(&mut last, deadline) != deadline {
            timings.set_deadline(deadline);
        }
        polled
    })
    .await;
}

/// Directories by their `disk` label.
pub(super) struct DiskMetrics(pub(super) [(&'static str, PathBuf); 2]);

impl MetricSource for DiskMetrics {
    fn write(&self, out: &mut String) {
        let disks = Vec::from_iter(
            self.0
                .iter()
                .filter_map(|(name, path)| Some((*name, statvfs(path).ok()?))),
        );
        let mut text = Exposition::default();
        let mut family = |name: &str, help: &str, read: fn(&StatVfs) -> u64| {
            text.family(name, Kind::Gauge, help);
            for (name, disk) in &disks {
                text.sample(&[("disk", name)], read(disk));
            }
        };
        let help = "Size of the file system of the data directory or the Raft log.";
        family("holdfast_disk_size_bytes", help, |disk| {
            disk.f_blocks.saturating_mul(disk.f_frsize)
        });
        let help = "Available space on the file system.";
        family("holdfast_disk_free_bytes", help, |disk| {
            disk.f_bavail.saturating_mul(disk.f_frsize)
        });
        let help = "Inodes of the file system; 0 if it has no limit.";
        family("holdfast_disk_inodes", help, |disk| disk.f_files);
        let help = "Available inodes of the file system.";
        family("holdfast_disk_free_inodes", help, |disk| disk.f_favail);
        out.push_str(&text.into_text());
    }
}

/// The certificates in use, which may differ from those on disk.
pub(super) struct CertificateMetrics {
    pub(super) identity: Arc<Identity>,
    pub(super) custom: Option<Arc<CustomCertificate>>,
}

impl MetricSource for CertificateMetrics {
    fn write(&self, out: &mut String) {
        let mut text = Exposition::default();
        let help = "Unix time at which a certificate in use expires; for `https`, the earliest in its chain.";
        text.family("holdfast_certificate_expiry_timestamp_seconds", Kind::Gauge, help);
        let custom = self.custom.as_ref().map(|custom| custom.chain()).unwrap_or_default();
        for (name, expiry) in [
            ("node", self.identity.chain().first().and_then(not_after_s)),
            ("ca", not_after_s(self.identity.ca_certificate())),
            ("https", custom.iter().filter_map(not_after_s).min()),
        ] {
            if let Some(expiry) = expiry {
                text.sample(&[("certificate", name)], expiry);
            }
        }
        out.push_str(&text.into_text());
    }
}
