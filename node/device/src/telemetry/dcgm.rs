//! GPU metrics under the names of NVIDIA's DCGM exporter, so that existing dashboards and alerts work.
//!
//! Units are DCGM's: watts, millijoules, MiB, percent and MHz. Unreported fields are omitted. Labels identify only this
//! node's GPUs, which bounds cardinality.

use holdfast_base::exposition::{Exposition, Kind};
use holdfast_proto::device::Grade;

use super::{GpuTelemetry, SAMPLE_PERIOD_MS, Telemetry};
use crate::nvml::view::DiscoveredGpu;
use crate::{Reading, Sample, catalog};

/// Older samples are omitted, so that a hung GPU does not look alive on a dashboard.
const STALE_MS: u64 = 5 * SAMPLE_PERIOD_MS;

type Read = fn(&Sample) -> Option<f64>;

/// One series: name, kind, help, and how it is read from a sample.
struct Series(&'static str, Kind, &'static str, Read);

fn value<T: Copy + Into<f64>>(reading: &Reading<T>) -> Option<f64> {
    reading.as_ref().ok().map(|value| (*value).into())
}

/// Counters beyond 2^53 lose their last digits, as every Prometheus value does.
fn value_u64(reading: &Reading<u64>) -> Option<f64> {
    reading.as_ref().ok().map(|value| *value as f64)
}

fn flag(reading: &Reading<bool>) -> Option<f64> {
    reading.as_ref().ok().map(|value| if *value { 1.0 } else { 0.0 })
}

const SERIES: &[Series] = &[
    Series(
        "DCGM_FI_DEV_SM_CLOCK",
        Kind::Gauge,
        "SM clock frequency (in MHz).",
        |s| value(&s.sm_clock_mhz),
    ),
    Series(
        "DCGM_FI_DEV_MEM_CLOCK",
        Kind::Gauge,
        "Memory clock frequency (in MHz).",
        |s| value(&s.memory_clock_mhz),
    ),
    Series(
        "DCGM_FI_DEV_MEMORY_TEMP",
        Kind::Gauge,
        "Memory temperature (in C).",
        |s| value(&s.memory_temperature_c),
    ),
    Series("DCGM_FI_DEV_GPU_TEMP", Kind::Gauge, "GPU temperature (in C).", |s| {
        value(&s.temperature_c)
    }),
    Series("DCGM_FI_DEV_POWER_USAGE", Kind::Gauge, "Power draw (in W).", |s| {
        value(&s.power_mw).map(|mw| mw / 1000.0)
    }),
    Series(
        "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
        Kind::Counter,
        "Total energy consumption since boot (in mJ).",
        |s| value_u64(&s.energy_mj),
    ),
    Series(
        "DCGM_FI_DEV_PCIE_REPLAY_COUNTER",
        Kind::Counter,
        "Total number of PCIe retries.",
        |s| value_u64(&s.pcie_replays),
    ),
    Series("DCGM_FI_DEV_GPU_UTIL", Kind::Gauge, "GPU utilization (in %).", |s| {
        value(&s.utilisation_percent)
    }),
    Series(
        "DCGM_FI_DEV_MEM_COPY_UTIL",
        Kind::Gauge,
        "Memory utilization (in %).",
        |s| value(&s.memory_utilisation_percent),
    ),
    Series(
        "DCGM_FI_DEV_CLOCK_THROTTLE_REASONS",
        Kind::Gauge,
        "Current clock throttle reasons (bit mask).",
        |s| value_u64(&s.throttle_reasons),
    ),
    Series(
        "DCGM_FI_DEV_CLOCKS_EVENT_REASONS",
        Kind::Gauge,
        "Current clock event reasons (bit mask).",
        |s| value_u64(&s.throttle_reasons),
    ),
    Series(
        "DCGM_FI_DEV_FB_FREE",
        Kind::Gauge,
        "Framebuffer memory free (in MiB).",
        |s| value(&s.memory_free_mib),
    ),
    Series(
        "DCGM_FI_DEV_FB_USED",
        Kind::Gauge,
        "Framebuffer memory used (in MiB).",
        |s| value(&s.memory_used_mib),
    ),
    Series(
        "DCGM_FI_DEV_ECC_SBE_VOL_TOTAL",
        Kind::Counter,
        "Total number of single-bit volatile ECC errors.",
        |s| value_u64(&s.ecc_single_bit),
    ),
    Series(
        "DCGM_FI_DEV_ECC_DBE_VOL_TOTAL",
        Kind::Counter,
        "Total number of double-bit volatile ECC errors.",
        |s| value_u64(&s.ecc_double_bit),
    ),
    Series(
        "DCGM_FI_DEV_CORRECTABLE_REMAPPED_ROWS",
        Kind::Counter,
        "Remapped rows for correctable errors.",
        |s| value(&s.remapped_correctable),
    ),
    Series(
        "DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS",
        Kind::Counter,
        "Remapped rows for uncorrectable errors.",
        |s| value(&s.remapped_uncorrectable),
    ),
    Series(
        "DCGM_FI_DEV_ROW_REMAP_FAILURE",
        Kind::Gauge,
        "Whether remapping of rows has failed.",
        |s| flag(&s.remap_failed),
    ),
    Series(
        "DCGM_FI_DEV_ROW_REMAP_PENDING",
        Kind::Gauge,
        "Whether a row remapping is pending a reset.",
        |s| flag(&s.remap_pending),
    ),
    Series(
        "DCGM_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL",
        Kind::Counter,
        "Total number of NVLink CRC errors.",
        |s| value_u64(&s.nvlink_crc_errors),
    ),
];

/// A GPU's labels, as the DCGM exporter writes them.
struct Labels {
    gpu: String,
    uuid: String,
    model_name: String,
    /// Further labels of a GPU that NVML found.
    hardware: Option<Vec<(&'static str, String)>>,
}

impl Telemetry {
    /// Writes the metrics of all the node's GPUs and sensors.
    pub fn write_metrics(&self, now_ms: u64, hostname: &str, out: &mut Exposition) {
        let gpus: Vec<(Labels, &GpuTelemetry)> = self
            .gpus
            .values()
            .enumerate()
            .map(|(index, telemetry)| (labels_of(index, telemetry), telemetry))
            .collect();
        for Series(name, kind, help, read) in SERIES {
            out.family(name, *kind, help);
            for (labels, telemetry) in &gpus {
                let fresh = telemetry
                    .ring
                    .newest()
                    .filter(|(at_ms, _)| now_ms.saturating_sub(*at_ms) <= STALE_MS);
                if let Some(value) = fresh.and_then(|(_, sample)| read(sample)) {
                    out.sample(&labels.with(hostname), value);
                }
            }
        }
        write_faults(&gpus, hostname, out);
        write_grades(&gpus, hostname, out);
        out.family(
            "holdfast_sensor_reading",
            Kind::Gauge,
            "Newest reading of each sensor of this node that has one.",
        );
        let ambient = &self.ambient;
        let readings = [
            ("coolant_c", ambient.coolant_c),
            ("optical_rx_dbm", ambient.optical_dbm),
            ("link_errors", ambient.link_errors),
        ];
        for (sensor, value) in readings
            .into_iter()
            .filter_map(|(sensor, value)| Some((sensor, value?)))
        {
            out.sample(&[("Hostname", hostname), ("sensor", sensor)], value);
        }
    }
}

fn write_faults(gpus: &[(Labels, &GpuTelemetry)], hostname: &str, out: &mut Exposition) {
    out.family(
        "DCGM_FI_DEV_XID_ERRORS",
        Kind::Gauge,
        "Value of the last XID error encountered.",
    );
    for (labels, telemetry) in gpus {
        out.sample(&labels.with(hostname), telemetry.last_xid);
    }
    out.family("holdfast_device_xids_total", Kind::Counter, "GPU errors by Xid code.");
    for (labels, telemetry) in gpus {
        for (xid, count) in &telemetry.xids {
            let code = xid.map_or_else(|| "other".to_owned(), |xid| xid.to_string());
            out.sample(&[("UUID", &labels.uuid), ("xid", &code)], count);
        }
    }
}

fn write_grades(gpus: &[(Labels, &GpuTelemetry)], hostname: &str, out: &mut Exposition) {
    out.family(
        "holdfast_device_grade",
        Kind::Gauge,
        "1 for the GPU's current health grade on this node, 0 for other grades.",
    );
    let grades = [
        (Grade::Healthy, "healthy"),
        (Grade::Suspect, "suspect"),
        (Grade::Dirty, "dirty"),
        (Grade::Quarantined, "quarantined"),
        (Grade::Missing, "missing"),
    ];
    for (labels, telemetry) in gpus {
        let (current, _) = telemetry.health.verdict();
        for (grade, name) in grades {
            let labels = [("UUID", labels.uuid.as_str()), ("Hostname", hostname), ("grade", name)];
            out.sample(&labels, u8::from(current == grade));
        }
    }
}

impl Labels {
    fn with<'a>(&'a self, hostname: &'a str) -> Vec<(&'a str, &'a str)> {
        let mut labels = vec![
            ("gpu", self.gpu.as_str()),
            ("UUID", &self.uuid),
            ("modelName", &self.model_name),
            ("Hostname", hostname),
        ];
        if let Some(hardware) = &self.hardware {
            // Newer exporters spell it in lower case, and dashboards use either.
            labels.push(("hostname", hostname));
            labels.extend(hardware.iter().map(|(name, value)| (*name, value.as_str())));
        }
        labels
    }
}

fn labels_of(index: usize, telemetry: &GpuTelemetry) -> Labels {
    if let Some(DiscoveredGpu { gpu, unit, .. }) = &telemetry.discovered {
        let pci = gpu.pci.clone().map(|pci| ("pci_bus_id", pci));
        let device = gpu.minor.map(|minor| ("device", format!("nvidia{minor}")));
        let profile = unit
            .name
            .split_once(" MIG ")
            .map(|(_, profile)| ("GPU_I_PROFILE", profile.to_owned()));
        return Labels {
            gpu: gpu.index.to_string(),
            uuid: unit.uuid.clone(),
            model_name: gpu.name.clone(),
            hardware: Some([pci, device, profile].into_iter().flatten().collect()),
        };
    }
    let model = telemetry.identity.model.as_str();
    let model_name = catalog::find(model).map_or(model, |model| model.driver_name);
    Labels {
        gpu: index.to_string(),
        uuid: telemetry.identity.id.to_string(),
        model_name: model_name.to_owned(),
        hardware: None,
    }
}
