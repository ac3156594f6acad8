//! Partitions, GPU types and features. Each is a GPU model or an operator's alias for some.

use std::collections::BTreeSet;

use holdfast_client::wire::slurm::{SlurmNode, SlurmSite};
use holdfast_proto::catalog;
use holdfast_proto::id::Name;
use holdfast_proto::label::Label;
use holdfast_proto::slurm::ANY_PARTITION;

use super::gpus::Gpus;
use crate::Error;
use crate::options::Options;

/// The nodes and GPUs that a job accepts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection {
    /// As the job shows it.
    pub partition: String,
    /// Empty for any.
    pub models: Vec<Name>,
    pub labels: Vec<Label>,
}

fn present(site: &SlurmSite) -> Vec<Name> {
    let all = BTreeSet::from_iter(site.nodes.iter().flat_map(|node| node.gpus.keys()));
    all.into_iter().cloned().collect()
}

/// Returns the partitions with their models, the default first. No model stands for any.
pub fn all(site: &SlurmSite) -> Vec<(String, Vec<Name>)> {
    let models = present(site);
    let any = (models.len() != 1).then(|| (ANY_PARTITION.to_owned(), Vec::new()));
    let own = models.into_iter().map(|model| (model.to_string(), vec![model]));
    let mut all = Vec::from_iter(any.into_iter().chain(own));
    for (name, models) in &site.aliases {
        match all.iter_mut().find(|(known, _)| known == name.as_str()) {
            Some((_, known)) => known.clone_from(models),
            None => all.push((name.to_string(), models.clone())),
        }
    }
    all
}

/// Returns the cluster's models that a name stands for; `None` if it means nothing here.
fn models_of(site: &SlurmSite, name: &str) -> Option<Vec<Name>> {
    let present = present(site);
    let alias = site
        .aliases
        .iter()
        .find(|(alias, _)| alias.as_str() == name)
        .map(|(_, models)| models);
    let found = match alias {
        Some(models) if !models.is_empty() => models.iter().filter(|model| present.contains(model)).cloned().collect(),
        _ if alias.is_some() || name == ANY_PARTITION => return Some(present),
        _ => {
            let model = catalog::resolve(&holdfast_base::gpus::model(name).ok()?, &present);
            // Sites rarely name a model's variant, as in a100-80gb.
            let is_variant = |known: &&Name| known.as_str().starts_with(&format!("{model}-"));
            match present.contains(&model) {
                true => vec![model],
                false => present.iter().filter(is_variant).cloned().collect(),
            }
        }
    };
    Some(found).filter(|found: &Vec<Name>| !found.is_empty())
}

/// Returns the models of those alternatives that exist.
fn any_of<'a>(site: &SlurmSite, names: impl Iterator<Item = &'a str>) -> Option<Vec<Name>> {
    names
        .filter_map(|name| models_of(site, name.trim()))
        .reduce(|mut all, more| {
            all.extend(Vec::from_iter(more.into_iter().filter(|model| !all.contains(model))));
            all
        })
}

impl Selection {
    pub(super) fn read(options: &Options, site: &SlurmSite) -> Result<Self, Error> {
        let unknown = |what: &str, name: &str| {
            let names = Vec::from_iter(all(site).into_iter().map(|(name, _)| name)).join(", ");
            Error::failed(format!(
                "Invalid {what} specified: {name}; the cluster has {names}, and an operator adds names with \
                 `holdfast slurm partition create`"
            ))
        };
        let (default, mut selection) = (all(site).swap_remove(0).0, Self::default());
        let named = options.get("partition").filter(|names| !names.is_empty());
        let names = named.unwrap_or(&default);
        let mut sets = vec![any_of(site, names.split(',')).ok_or_else(|| unknown("partition name", names))?];
        for name in Gpus::types(options)? {
            sets.push(models_of(site, name).ok_or_else(|| unknown("GPU type", name))?);
        }
        let features = options
            .get("constraint")
            .unwrap_or_default()
            .replace(['[', ']', '(', ')'], "");
        for feature in features.split(['&', ',']).filter(|feature| !feature.is_empty()) {
            match feature.contains('=') {
                true => selection
                    .labels
                    .push(feature.parse().map_err(|_| Error::invalid("constraint"))?),
                false => sets.push(any_of(site, feature.split('|')).ok_or_else(|| unknown("feature", feature))?),
            }
        }
        let (mut models, present) = (sets.swap_remove(0), present(site));
        models.retain(|model| sets.iter().all(|set| set.contains(model)));
        if models.is_empty() && !present.is_empty() {
            return Err(super::unavailable(
                "no GPU model matches the partition, the GPU type and the features",
            ));
        }
        let first = names.split(',').find(|name| models_of(site, name).is_some());
        first.unwrap_or(names).clone_into(&mut selection.partition);
        selection.models = if models.len() < present.len() || present.len() == 1 {
            models
        } else {
            Vec::new()
        };
        Ok(selection)
    }

    /// Returns how many GPUs of one accepted model a node has.
    pub fn gpus_of(&self, node: &SlurmNode) -> u32 {
        let accepted = node
            .gpus
            .iter()
            .filter(|(model, _)| self.models.is_empty() || self.models.contains(model));
        accepted.map(|(_, count)| *count).max().unwrap_or(0)
    }
}
