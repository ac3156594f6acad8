//! `holdfast topology`: the levels of the network, which placement follows.

mod slurm;

use std::path::PathBuf;

use clap::Subcommand;
use holdfast_client::Client;
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::topology::TopologyView;
use holdfast_proto::id::Name;
use holdfast_proto::topology::{Domains, NVLINK, Topology};
use reqwest::Method;

use super::error::CliError;
use super::job::text;
use super::render;
use super::terminal::Console;

const PATH: &str = "/v1/topology";
/// Node names in one warning.
const NAMED_MAX: usize = 5;

/// Subcommands of `holdfast topology`.
#[derive(Debug, Subcommand)]
pub enum TopologyCommand {
    /// Print each node's domain at each level.
    Show,
    /// Name the levels (operator).
    Set {
        /// Keys of node labels, smallest domains first, such as `nvlink leaf spine`; `nvlink` needs no label.
        #[arg(required = true, value_name = "LEVEL", value_delimiter = ',')]
        levels: Vec<Name>,
    },
    /// Take the levels and each node's switches from Slurm (operator).
    Import {
        /// Slurm's topology.conf.
        file: PathBuf,
    },
    /// Place leases without regard to the network (operator).
    Delete,
}

pub(super) async fn run(command: TopologyCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let view: TopologyView = client.get(PATH).await?.body;
    let topology = match command {
        TopologyCommand::Show => return console.show(&view, table),
        TopologyCommand::Set { levels } => {
            let mut topology = view.topology;
            for domains in topology.nodes.values_mut() {
                domains.retain(|level, _| levels.contains(level));
            }
            topology.levels = levels;
            topology
        }
        TopologyCommand::Import { file } => {
            let invalid = |why: String| CliError::Usage(format!("{}: {}", file.display(), render::plain(&why)));
            let mut topology = slurm::parse(&text::read(&file)?).map_err(invalid)?;
            let nvlink = view
                .topology
                .levels
                .into_iter()
                .filter(|level| level.as_str() == NVLINK);
            topology.levels.splice(..0, nvlink);
            topology
        }
        TopologyCommand::Delete => Topology::default(),
    };
    let done: Applied = client.command(Method::PUT, PATH, &topology).await?.body;
    let view: TopologyView = client.get(PATH).await?.body;
    for level in topology.levels.iter().filter(|level| level.as_str() != NVLINK) {
        let outside = view.domains.iter().filter(|(_, domains)| !domains.contains_key(level));
        warn(console, &format!("nodes in no {level}"), outside.map(|(node, _)| node));
    }
    let absent = topology.nodes.keys().filter(|node| !view.domains.contains_key(*node));
    warn(console, "imported nodes that have not joined", absent);
    console.show(&done, |_, _| match topology.levels.is_empty() {
        true => "network topology deleted".to_owned(),
        false => format!(
            "network levels: {}; see `holdfast topology show`",
            names(&topology.levels).join(", ")
        ),
    })
}

fn names<'a>(names: impl IntoIterator<Item = &'a Name>) -> Vec<&'a str> {
    names.into_iter().map(Name::as_str).collect()
}

fn warn<'a>(console: &mut Console<'_>, what: &str, nodes: impl Iterator<Item = &'a Name>) {
    let nodes = names(nodes);
    match nodes.split_at(nodes.len().min(NAMED_MAX)) {
        ([], _) => {}
        (all, []) => console.note(&format!("warning: {what}: {}", all.join(", "))),
        (first, rest) => console.note(&format!(
            "warning: {what}: {} and {} more",
            first.join(", "),
            rest.len()
        )),
    }
}

fn table(console: &Console<'_>, view: &TopologyView) -> String {
    let levels = &view.topology.levels;
    if levels.is_empty() {
        return "no network levels; an operator names them with `holdfast topology set` or `import`".to_owned();
    }
    let row = |(node, domains): (&Name, &Domains)| {
        let cells = levels
            .iter()
            .map(|level| render::plain(domains.get(level).map_or("", String::as_str)));
        Vec::from_iter([node.to_string()].into_iter().chain(cells))
    };
    let mut rows = Vec::from_iter(view.domains.iter().map(row));
    rows.sort_by(|one, other| one.iter().rev().cmp(other.iter().rev()));
    render::table(console.width, &[vec!["node"], names(levels)].concat(), rows)
}
