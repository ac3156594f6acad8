//! Collects metric families at scrape time and encodes them with `prometheus-client`.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// Content type of the Prometheus text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Increases monotonically.
    Counter,
    /// Goes up and down.
    Gauge,
}

/// The families of one scrape.
#[derive(Debug, Default)]
pub struct Exposition {
    families: Vec<Family>,
}

#[derive(Debug)]
struct Family {
    name: String,
    kind: MetricType,
    help: String,
    samples: Vec<(Vec<(String, String)>, String)>,
}

impl Exposition {
    /// Starts a metric family, to which subsequent samples belong.
    ///
    /// # Panics
    /// If the name is already registered, since two components would then write the same series.
    pub fn family(&mut self, name: &str, kind: Kind, help: &str) {
        assert!(
            !self.families.iter().any(|known| known.name == name),
            "the metric {name} is registered twice"
        );
        self.families.push(Family {
            name: name.to_owned(),
            kind: match kind {
                Kind::Counter => MetricType::Counter,
                Kind::Gauge => MetricType::Gauge,
            },
            help: help.replace('\\', "\\\\").replace('\n', "\\n"),
            samples: Vec::new(),
        });
    }

    /// Adds a sample to the most recent family.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl fmt::Display) {
        let labels = labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        if let Some(family) = self.families.last_mut() {
            family.samples.push((labels.collect(), value.to_string()));
        }
    }

    /// Adds a gauge with one unlabelled sample.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl fmt::Display) {
        self.family(name, Kind::Gauge, help);
        self.sample(&[], value);
    }

    /// Adds labels to the existing samples of families that start with `prefix`. `lookup` maps the value of a sample's
    /// label `key` to the new labels.
    #[doc(hidden)]
    pub fn join_labels(&mut self, prefix: &str, key: &str, lookup: impl Fn(&str) -> Vec<(String, String)>) {
        let families = self.families.iter_mut();
        let families = families.filter(|family| family.name.starts_with(prefix));
        for (labels, _) in families.flat_map(|family| &mut family.samples) {
            let value = labels.iter().find(|(name, _)| name == key);
            labels.extend(value.map(|(_, value)| lookup(value)).unwrap_or_default());
        }
    }

    /// Encodes all families in the Prometheus text format.
    pub fn into_text(self) -> String {
        let (mut registry, mut out) = (Registry::default(), String::new());
        registry.register_collector(Box::new(self));
        text::encode_registry(&mut out, &registry).expect("writing to a string succeeds");
        out
    }
}

impl Collector for Exposition {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for family in &self.families {
            let mut encoder = encoder.encode_descriptor(&family.name, &family.help, None, family.kind)?;
            for (labels, value) in &family.samples {
                let mut sample = encoder.encode_family(labels)?;
                // `encode_counter` would append `_total`, which DCGM's counter names lack.
                match value.parse::<i64>() {
                    Ok(whole) => sample.encode_gauge(&whole)?,
                    Err(_) => sample.encode_gauge(&value.parse().unwrap_or(f64::NAN))?,
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_and_help_are_escaped() {
        let mut text = Exposition::default();
        text.family("holdfast_up", Kind::Gauge, "1 while\nit runs");
        text.sample(&[], 1);
        text.sample(&[("a", "x\"y\\z\n"), ("b", "")], 0.5);
        let expected = "# HELP holdfast_up 1 while\\nit runs\n# TYPE holdfast_up gauge\nholdfast_up 1\n\
                        holdfast_up{a=\"x\\\"y\\\\z\\n\",b=\"\"} 0.5\n";
        assert_eq!(text.into_text(), expected);
    }

    #[test]
    fn a_counter_keeps_its_exact_name() {
        let mut text = Exposition::default();
        text.family("DCGM_ROWS", Kind::Counter, "Rows.");
        text.sample(&[], 2.0);
        assert_eq!(
            text.into_text(),
            "# HELP DCGM_ROWS Rows.\n# TYPE DCGM_ROWS counter\nDCGM_ROWS 2\n"
        );
    }

    #[test]
    #[should_panic(expected = "registered twice")]
    fn duplicate_family_panics() {
        let mut text = Exposition::default();
        text.family("a", Kind::Gauge, "");
        text.family("a", Kind::Gauge, "");
    }
}
