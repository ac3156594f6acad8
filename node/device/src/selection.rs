//! The variables that select declared devices, as `ROCR_VISIBLE_DEVICES` does for AMD's GPUs.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::id::{DeviceId, Name, NodeId};
use holdfast_proto::setting::is_variable_name;
use serde::Deserialize;

use crate::declared::{Declaration, device_id};

const CUDA: &str = "CUDA_VISIBLE_DEVICES";
/// Lists the variables whose indexes a container counts from 0. The supervisor removes it.
pub const RENUMBERED: &str = "HOLDFAST_RENUMBERED";

/// One of the `[[devices.variables]]` of the node's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Variable {
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_model")]
    model: Name,
    name: String,
    /// One for each device; by default its number within the model.
    values: Option<Vec<Value>>,
    /// Whether the vendor's runtime numbers only the devices that it can open. By default it does.
    renumber: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "a device's value must be a string or a whole number")]
enum Value {
    Number(u32),
    Text(String),
}

impl Variable {
    fn values(&self, count: u16) -> Vec<String> {
        let text = |value: &Value| match value {
            Value::Number(number) => number.to_string(),
            Value::Text(text) => text.clone(),
        };
        match &self.values {
            Some(values) => values.iter().map(text).collect(),
            None => (0..count).map(|number| number.to_string()).collect(),
        }
    }
}

/// A node's variables.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// The devices and their values, by variable.
    values: BTreeMap<String, Vec<(DeviceId, String)>>,
    renumbered: BTreeSet<String>,
}

impl Selection {
    /// Matches the variables with the declared devices.
    ///
    /// # Errors
    /// If a variable would not select exactly the leased devices.
    pub fn new(node: NodeId, declared: &[Declaration], variables: &[Variable]) -> Result<Self, String> {
        let mut selection = Self::default();
        for variable in variables {
            let added = selection.add(node, declared, variable);
            added.map_err(|problem| format!("devices.variables: {problem}"))?;
        }
        Ok(selection)
    }

    fn add(&mut self, node: NodeId, declared: &[Declaration], variable: &Variable) -> Result<(), String> {
        let Variable { model, name, .. } = variable;
        if !is_variable_name(name) || name.starts_with("HOLDFAST_") {
            return Err(format!(
                "{name:?} must be a variable's name, such as ROCR_VISIBLE_DEVICES, and not start with HOLDFAST_"
            ));
        }
        let declared = declared.iter().find(|declared| declared.model == *model);
        let count = declared.ok_or(format!("{model} is not in devices.declared"))?.count;
        let values = variable.values(count);
        if values.len() != usize::from(count) {
            let given = values.len();
            return Err(format!("{name} needs one value for each {model}: {count}, not {given}"));
        }
        let known = self.values.entry(name.clone()).or_default();
        for (number, value) in (0..).zip(values) {
            let device = device_id(node, model, number);
            if value.is_empty() || value.contains(|c: char| c == ',' || c.is_whitespace() || c.is_control()) {
                return Err(format!(
                    "{value:?} in {name} must name one device, without commas or spaces"
                ));
            }
            if known.iter().any(|(other, _)| *other == device) {
                return Err(format!("{name} is given twice for {model}"));
            }
            if known.iter().any(|(_, other)| *other == value) {
                return Err(format!(
                    "{name}={value} would select two devices; give each its own in `values`"
                ));
            }
            known.push((device, value));
        }
        self.renumbered
            .extend((variable.renumber != Some(false)).then(|| name.clone()));
        Ok(())
    }

    /// Sets each variable to the values of `devices`, and takes those devices out of `CUDA_VISIBLE_DEVICES`.
    pub fn apply(&self, devices: &[DeviceId], has_nvidia_driver: bool, env: &mut BTreeMap<String, String>) {
        let own = |(device, _): &&(DeviceId, String)| devices.contains(device);
        let selected = self.values.values().flatten().filter(own);
        let invented: Vec<_> = selected.map(|(device, _)| device.to_string()).collect();
        let visible = env.remove(CUDA).unwrap_or_default();
        let mut cuda: Vec<_> = visible.split_terminator(',').collect();
        cuda.retain(|entry| !invented.iter().any(|uuid| uuid == entry));
        for (name, values) in &self.values {
            let values = values.iter().filter(own).map(|(_, value)| value.as_str());
            match name == CUDA {
                true => cuda.extend(values),
                false => drop(env.insert(name.clone(), values.collect::<Vec<_>>().join(","))),
            }
        }
        // ROCm reads this variable too, and an empty one hides its GPUs. But an absent one shows all of NVIDIA's.
        if invented.is_empty() || !cuda.is_empty() || has_nvidia_driver || self.values.contains_key(CUDA) {
            env.insert(CUDA.to_owned(), cuda.join(","));
        }
    }

    /// Marks the variables that the supervisor renumbers if the workload runs in a container.
    pub fn mark_renumbered(&self, env: &mut BTreeMap<String, String>) {
        env.remove(RENUMBERED);
        if !self.renumbered.is_empty() {
            env.insert(RENUMBERED.to_owned(), Vec::from_iter(self.renumbered.clone()).join(","));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn selection(variables: serde_json::Value) -> Result<Selection, String> {
        let declared = json!([
            {"model": "mi300x", "kind": "gpu", "count": 3},
            {"model": "mi210", "kind": "gpu"},
        ]);
        let declared: Vec<Declaration> = serde_json::from_value(declared).unwrap();
        let variables: Vec<Variable> = serde_json::from_value(variables).unwrap();
        Selection::new(NodeId(1), &declared, &variables)
    }

    fn uuid(model: &str, number: u16) -> DeviceId {
        device_id(NodeId(1), &model.parse().unwrap(), number)
    }

    fn variables(selection: &Selection, devices: &[DeviceId], has_nvidia_driver: bool) -> String {
        let uuids: Vec<_> = devices.iter().map(ToString::to_string).collect();
        let mut env = BTreeMap::from([(CUDA.to_owned(), uuids.join(","))]);
        selection.apply(devices, has_nvidia_driver, &mut env);
        let pairs: Vec<_> = env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        pairs.join(" ")
    }

    #[test]
    fn a_variable_lists_the_leased_devices_and_replaces_their_uuids() {
        let (first, last, other) = (uuid("mi300x", 0), uuid("mi300x", 2), uuid("mi210", 0));
        let rocm = selection(json!([{"model": "MI300X", "name": "ROCR"}])).unwrap();
        assert_eq!(variables(&rocm, &[last, first], false), "ROCR=0,2");
        assert_eq!(variables(&rocm, &[last], true), format!("{CUDA}= ROCR=2"));
        assert_eq!(variables(&rocm, &[], false), format!("{CUDA}= ROCR="));
        assert_eq!(
            variables(&rocm, &[other, last], false),
            format!("{CUDA}={other} ROCR=2")
        );
        let cuda = selection(json!([{"model": "mi300x", "name": CUDA, "values": [4, "5", "GPU-c"]}])).unwrap();
        assert_eq!(variables(&cuda, &[first, last], false), format!("{CUDA}=4,GPU-c"));
        assert_eq!(
            variables(&Selection::default(), &[first], false),
            format!("{CUDA}={first}")
        );
    }

    #[test]
    fn variables_that_would_select_the_wrong_devices_are_rejected() {
        let with = |model, name| json!({"model": model, "name": name});
        let values = |values| json!([{"model": "mi300x", "name": "A", "values": values}]);
        for (variables, problem) in [
            (json!([with("h100", "A")]), "h100 is not in devices.declared"),
            (json!([with("mi210", "A=0")]), "must be a variable's name"),
            (json!([with("mi210", "HOLDFAST_LEASE")]), "must be a variable's name"),
            (json!([with("mi210", "A"), with("mi210", "A")]), "given twice"),
            (json!([with("mi210", "A"), with("mi300x", "A")]), "A=0 would select two"),
            (values(json!([0, 1])), "3, not 2"),
            (values(json!([0, 1, "2,3"])), "must name one device"),
            (values(json!([0, 1, ""])), "must name one device"),
        ] {
            let error = selection(variables).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}
