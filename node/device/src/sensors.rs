//! Reads a machine's coolant temperature, optical power and link errors. Missing or implausible readings are `None`.

use std::fs;
use std::path::{Path, PathBuf};

/// Words in an hwmon label that name the coolant.
const COOLANT_LABELS: [&str; 3] = ["coolant", "liquid", "water"];
const LINK_COUNTERS: [&str; 4] = ["symbol_error", "port_rcv_errors", "link_error_recovery", "link_downed"];
const COOLANT_C: std::ops::Range<f64> = 1.0..100.0;
/// A module reports −40 dBm for a lane that is not in use.
const OPTICAL_DBM: std::ops::Range<f64> = -35.0..15.0;

/// Readings that apply to all GPUs of a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Ambient {
    /// Coolant temperature, °C.
    pub coolant_c: Option<f64>,
    /// Received optical power of the weakest lane, dBm.
    pub optical_dbm: Option<f64>,
    /// A counter over all ports.
    pub link_errors: Option<f64>,
}

fn children(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn number(file: &Path) -> Option<f64> {
    fs::read_to_string(file)
        .ok()?
        .trim()
        .parse::<i64>()
        .ok()
        .map(|number| number as f64)
}

impl Ambient {
    /// Reads hwmon and the InfiniBand counters.
    pub fn of_sysfs(sysfs: &Path) -> Self {
        let coolant = |label: PathBuf| {
            let sensor = label
                .file_name()?
                .to_str()?
                .strip_suffix("_label")
                .filter(|sensor| sensor.starts_with("temp"))?;
            let text = fs::read_to_string(&label).ok()?.to_lowercase();
            let is_inlet = COOLANT_LABELS.iter().any(|word| text.contains(word)) && !text.contains("out");
            number(&label.with_file_name(format!("{sensor}_input")))
                .filter(|_| is_inlet)
                .map(|millidegrees| millidegrees / 1e3)
        };
        let sensors = children(&sysfs.join("class/hwmon"))
            .flat_map(|chip| children(&chip))
            .filter_map(coolant);
        let ports = children(&sysfs.join("class/infiniband")).flat_map(|adapter| children(&adapter.join("ports")));
        let files = ports.flat_map(|port| LINK_COUNTERS.map(|name| port.join("counters").join(name)));
        // A sum that lacks one part now and then would look like bursts of errors.
        let counters: Option<Vec<f64>> = files
            .filter(|file| file.exists())
            .map(|file| number(&file).filter(|count| *count >= 0.0))
            .collect();
        Self {
            coolant_c: sensors.filter(|celsius| COOLANT_C.contains(celsius)).reduce(f64::max),
            optical_dbm: None,
            link_errors: counters.and_then(|counters| counters.into_iter().reduce(|sum, count| sum + count)),
        }
    }

    /// Parses the output of `ethtool -m`.
    pub fn add_module(&mut self, text: &str) {
        let lane = |line: &str| {
            let (name, value) = line.split_once(':')?;
            let is_received = name.contains("Rcvr signal avg optical power")
                || name.contains("Receiver signal average optical power");
            value
                .rsplit_once('/')?
                .1
                .trim()
                .strip_suffix("dBm")?
                .trim()
                .parse::<f64>()
                .ok()
                .filter(|_| is_received)
        };
        let lanes = text.lines().filter_map(lane).filter(|dbm| OPTICAL_DBM.contains(dbm));
        self.optical_dbm = lanes.chain(self.optical_dbm).reduce(f64::min);
    }

    /// Parses the `NAME=VALUE` lines of an operator's command, which override the other sources.
    pub fn add_report(&mut self, text: &str) {
        for (name, value) in text
            .trim_start_matches('\u{feff}')
            .split(['\n', '\r'])
            .filter_map(|line| line.split_once(['=', ':']))
        {
            let (reading, plausible) = match &*name.trim().to_lowercase() {
                "coolant_c" => (&mut self.coolant_c, COOLANT_C),
                "optical_rx_dbm" => (&mut self.optical_dbm, OPTICAL_DBM),
                "link_errors" => (&mut self.link_errors, 0.0..1e18),
                _ => continue,
            };
            *reading = value.trim().parse().ok().filter(|value| plausible.contains(value));
        }
    }
}

/// The network interfaces of the RDMA adapters.
pub fn rdma_interfaces(sysfs: &Path) -> Vec<String> {
    let interfaces =
        children(&sysfs.join("class/infiniband")).flat_map(|adapter| children(&adapter.join("device/net")));
    interfaces
        .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_source_is_read_and_garbage_is_unknown() {
        let sysfs = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let file = sysfs.path().join("class").join(path);
            fs::create_dir_all(file.parent().unwrap())
                .and_then(|()| fs::write(file, text))
                .unwrap();
        };
        assert_eq!(Ambient::of_sysfs(sysfs.path()), Ambient::default());
        for (sensor, label, value) in [
            (1, "Coolant temp", "31500"),
            (2, "CPU", "80000"),
            (3, "Water Out", "45000"),
            (4, "Liquid", "255000"),
        ] {
            write(&format!("hwmon/hwmon0/temp{sensor}_label"), label);
            write(&format!("hwmon/hwmon0/temp{sensor}_input"), value);
        }
        write("infiniband/mlx5_0/ports/1/counters/symbol_error", "3\n");
        write("infiniband/mlx5_1/ports/1/counters/link_downed", "4\n");
        let mut read = Ambient::of_sysfs(sysfs.path());
        read.add_module(
            "\tTransmit avg optical power (Channel 1)    : 0.1000 mW / -10.00 dBm\n\
             \tRcvr signal avg optical power(Channel 1)  : 0.7943 mW / -1.00 dBm\n\
             \tRcvr signal avg optical power(Channel 2)  : 0.5012 mW / -3.00 dBm\n\
             \tRcvr signal avg optical power(Channel 3)  : 0.0000 mW / -inf dBm\n\
             \tLaser rx power low alarm threshold        : 0.0100 mW / -20.00 dBm\n",
        );
        assert_eq!(
            (read.coolant_c, read.optical_dbm, read.link_errors),
            (Some(31.5), Some(-3.0), Some(7.0))
        );
        read.add_report("COOLANT_C = 33\r\noptical_rx_dbm=NaN\nfan=3\n");
        assert_eq!(
            (read.coolant_c, read.optical_dbm, read.link_errors),
            (Some(33.0), None, Some(7.0))
        );
        write("infiniband/mlx5_0/ports/1/counters/symbol_error", "N/A (no PMA)\n");
        assert_eq!(Ambient::of_sysfs(sysfs.path()).link_errors, None);
    }
}
