//! The table of `sinfo`. Nodes that agree in every other column share a line.

use holdfast_client::wire::slurm::{SlurmNode, SlurmSite};

use super::layout::{Fields, Layout};
use crate::options::Options;
use crate::request::{hosts, partition};
use crate::{Error, hostlist};

const FIELDS: Fields = Fields(
    "P|partition|PARTITION R|partitionname|PARTITION a|available|AVAIL l|time|TIMELIMIT D|nodes|NODES N|nodelist|NODELIST \
     n|nodehost|HOSTNAMES|nodeaddr t|statecompact|STATE T|statelong|STATE G|gres|GRES c|cpus|CPUS m|memory|MEMORY \
     -|gresused|GRES_USED C|cpusstate|CPUS(A/I/O/T) f|features|AVAIL_FEATURES F|nodeaiot|NODES(A/I/O/T)",
);
const DEFAULT: &str = "%9P %.5a %.10l %.6D %.6t %N";
const LONG: &str = "%9P %.5a %.10l %.6D %.11T %.4c %.7m %24G %N";
const BY_NODE: &str = "%12N %.6D %.9P %6t";
const SUMMARY: &str = "%9P %.5a %.10l %.16F %N";

fn compact(state: &str) -> &str {
    match state {
        "allocated" => "alloc",
        "mixed" => "mix",
        "draining" => "drng",
        "drained" => "drain",
        other => other,
    }
}

/// `None` for a field that sums up several nodes.
fn of_node(field: &str, node: &SlurmNode, partition: &str, is_default: bool) -> Option<String> {
    let list = |items: Vec<String>| {
        if items.is_empty() {
            "(null)".to_owned()
        } else {
            items.join(",")
        }
    };
    Some(match field {
        "partition" if is_default => format!("{partition}*"),
        "partition" | "partitionname" => partition.to_owned(),
        "available" => "up".to_owned(),
        "time" => "infinite".to_owned(),
        "nodehost" => node.name.clone(),
        "statecompact" => compact(&node.state).to_owned(),
        "statelong" => node.state.clone(),
        "gres" => list(
            node.gpus
                .iter()
                .map(|(model, count)| format!("gpu:{model}:{count}"))
                .collect(),
        ),
        "gresused" => format!("gpu:{}", node.used_gpus),
        "features" => list(node.gpus.keys().map(ToString::to_string).collect()),
        "cpus" => (node.cpu_milli / 1_000).to_string(),
        "memory" => node.memory_mib.to_string(),
        _ => return None,
    })
}

fn of_nodes(field: &str, nodes: &[&SlurmNode]) -> String {
    let count = |states: &[&str]| {
        nodes
            .iter()
            .filter(|node| states.contains(&node.state.as_str()))
            .count()
    };
    match (
        field,
        count(&["allocated", "mixed", "draining"]),
        count(&["idle"]),
        nodes.len(),
    ) {
        ("cpusstate", ..) => {
            let (mut used, mut other, mut all) = (0, 0, 0);
            for node in nodes {
                let (cores, held) = (node.cpu_milli / 1_000, node.used_cpu_milli / 1_000);
                let is_open = ["idle", "mixed", "allocated"].contains(&node.state.as_str());
                (used, other, all) = (used + held, other + if is_open { 0 } else { cores - held }, all + cores);
            }
            format!("{used}/{}/{other}/{all}", all - used - other)
        }
        ("nodes", .., all) => all.to_string(),
        ("nodeaiot", busy, idle, all) => format!("{busy}/{idle}/{}/{all}", all - busy - idle),
        _ => hostlist::compress(&Vec::from_iter(nodes.iter().map(|node| &node.name))),
    }
}

/// `format` is the value of `SINFO_FORMAT`.
pub fn table(site: &SlurmSite, options: &Options, format: Option<&str>) -> Result<String, Error> {
    let default = match options.last_of(&["long", "summarize"]) {
        Some(("long", _)) => LONG,
        Some(_) => SUMMARY,
        None => format.unwrap_or(if options.has("Node") { BY_NODE } else { DEFAULT }),
    };
    let (mut layout, named) = (Layout::read(options, &FIELDS, default)?, hosts(options, "nodes")?);
    let is_listed = |name, values: &[&str]| {
        let is_given = |item: &&str| values.iter().any(|value| value.eq_ignore_ascii_case(item));
        options.list(name).is_none_or(|list| list.iter().any(is_given))
    };
    let mut lines: Vec<(Vec<Option<String>>, Vec<&SlurmNode>)> = Vec::new();
    for (at, (name, models)) in partition::all(site)
        .iter()
        .enumerate()
        .filter(|(_, (name, _))| is_listed("partition", &[name]))
    {
        let nodes = site.nodes.iter().filter(|node| {
            (models.is_empty() || node.gpus.keys().any(|model| models.contains(model)))
                && (named.is_empty() || named.contains(&node.name))
                && is_listed("states", &[&node.state, compact(&node.state), "all"])
        });
        for node in nodes {
            let values = Vec::from_iter(
                layout
                    .columns
                    .iter()
                    .map(|column| of_node(column.field, node, name, at == 0)),
            );
            match lines
                .iter_mut()
                .find(|(known, _)| *known == values && !options.has("Node"))
            {
                Some((_, nodes)) if nodes.contains(&node) => {}
                Some((_, nodes)) => nodes.push(node),
                None => lines.push((values, vec![node])),
            }
        }
    }
    let cell = |(values, nodes): &(Vec<Option<String>>, Vec<&SlurmNode>), at: usize, field| {
        values[at].clone().unwrap_or_else(|| of_nodes(field, nodes))
    };
    // The default formats do not cut names.
    for (at, column) in layout
        .columns
        .iter_mut()
        .enumerate()
        .filter(|_| options.last_of(&["format", "Format"]).is_none())
    {
        let widest = lines.iter().map(|line| cell(line, at, column.field).len()).max();
        column.width = column.width.map(|width| width.max(widest.unwrap_or(0)));
    }
    let mut text = layout.heading(options);
    lines
        .iter()
        .for_each(|line| layout.write(&mut text, |at| cell(line, at, layout.columns[at].field)));
    Ok(text)
}
