//! Reads Slurm's `topology.conf`, for its tree and its block plugin.
//!
//! A switch's level is its height above the nodes. Switches of one level that share a node form one domain, so a fat tree
//! or a rail-optimised network needs no special notation.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_proto::id::Name;
use holdfast_proto::topology::{NODES_MAX, Topology};

use holdfast_slurm::hostlist;

/// The names of the levels, by height. One more is left for NVLink.
const LEVELS: [&str; 7] = ["leaf", "spine", "core", "level4", "level5", "level6", "level7"];
/// Names that all lists of a file may expand to, which bounds the time to read it.
const MENTIONS_MAX: usize = 64 * NODES_MAX;

/// A switch or a block.
#[derive(Default)]
struct Switch {
    name: String,
    is_block: bool,
    nodes: Vec<Name>,
    children: Vec<String>,
}

pub(super) fn parse(text: &str) -> Result<Topology, String> {
    let mut pending = switches(text)?;
    if pending.is_empty() {
        return Err("expected lines such as `SwitchName=s1 Nodes=gpu[01-04]`".to_owned());
    }
    let levels: &[&str] = if pending.iter().all(|switch| switch.is_block) {
        &["block"]
    } else {
        &LEVELS
    };
    let mut topology = Topology::default();
    // One node below each finished switch, and the domain of each node so far.
    let (mut below, mut domains) = (BTreeMap::<String, Option<Name>>::new(), BTreeMap::<Name, String>::new());
    for level in levels.iter().filter_map(|level| level.parse::<Name>().ok()) {
        let is_ready = |switch: &mut Switch| switch.children.iter().all(|child| below.contains_key(child));
        let ready = Vec::from_iter(pending.extract_if(.., is_ready));
        if ready.is_empty() {
            break;
        }
        for Switch {
            name,
            mut nodes,
            children,
            ..
        } in ready
        {
            nodes.extend(children.iter().filter_map(|child| below[child].clone()));
            let joined = BTreeSet::from_iter(nodes.iter().filter_map(|node| domains.get(node)).cloned());
            for domain in domains.values_mut().filter(|domain| joined.contains(*domain)) {
                domain.clone_from(&name);
            }
            domains.extend(nodes.iter().map(|node| (node.clone(), name.clone())));
            if domains.len() > NODES_MAX {
                return Err(format!("it has more than {NODES_MAX} nodes; use node labels instead"));
            }
            below.insert(name, nodes.pop());
        }
        for (node, domain) in &domains {
            topology
                .nodes
                .entry(node.clone())
                .or_default()
                .insert(level.clone(), domain.clone());
        }
        topology.levels.push(level);
    }
    let is_undefined =
        |child: &&String| !below.contains_key(*child) && pending.iter().all(|other| other.name != **child);
    let mut children = pending.iter().flat_map(|switch| &switch.children);
    match pending.first() {
        Some(_) if let Some(child) = children.find(is_undefined) => Err(format!("switch {child} is not defined")),
        Some(Switch { name, .. }) => Err(format!(
            "the switches below {name} form a loop or have more than {} levels",
            levels.len()
        )),
        None if topology.nodes.is_empty() => Err("it names no node".to_owned()),
        None => Ok(topology),
    }
}

fn switches(text: &str) -> Result<Vec<Switch>, String> {
    let (mut switches, mut entry, mut mentions) = (Vec::<Switch>::new(), String::new(), 0);
    // The last line may end with a backslash too.
    for (number, line) in (1..).zip(text.lines().chain([""])) {
        let line = line.split('#').next().unwrap_or_default().trim_end();
        entry.push_str(line.trim_end_matches('\\'));
        if line.ends_with('\\') {
            continue;
        }
        let switch = switch(&std::mem::take(&mut entry)).map_err(|why| format!("line {number}: {why}"))?;
        mentions += switch.nodes.len() + switch.children.len();
        if mentions > MENTIONS_MAX || switches.len() == NODES_MAX {
            return Err(format!("it has more than {NODES_MAX} switches or {MENTIONS_MAX} links"));
        } else if switches.iter().any(|other| other.name == switch.name) {
            return Err(format!("line {number}: {} is defined twice", switch.name));
        }
        switches.extend((!switch.name.is_empty()).then_some(switch));
    }
    Ok(switches)
}

/// Parses `KEY=VALUE` pairs. An entry that defines no switch gives one without a name.
fn switch(entry: &str) -> Result<Switch, String> {
    let (mut switch, mut rest) = (Switch::default(), entry.trim());
    while !rest.is_empty() {
        let (key, after) = rest
            .split_once('=')
            .ok_or("expected KEY=VALUE; join included files into one")?;
        let after = after.trim_start();
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').ok_or("a quote is not closed")?,
            None => after.split_once(char::is_whitespace).unwrap_or((after, "")),
        };
        match key.trim().to_ascii_lowercase().as_str() {
            "switchname" => value.clone_into(&mut switch.name),
            "blockname" => (switch.name, switch.is_block) = (value.to_owned(), true),
            "switches" => switch.children = hostlist::expand(value, NODES_MAX)?,
            "nodes" => {
                let names = hostlist::expand(value, NODES_MAX)?
                    .into_iter()
                    .map(|name| name.parse::<Name>());
                switch.nodes = names.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
            }
            "linkspeed" | "blocksizes" => {}
            _ => return Err(format!("unknown key {:.64}", key.trim())),
        }
        rest = after.trim_start();
    }
    match switch.name.is_empty() && !(switch.nodes.is_empty() && switch.children.is_empty()) {
        true => Err("expected SwitchName or BlockName".to_owned()),
        false => Ok(switch),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Formats each node with its domains, smallest first.
    fn read(text: &str) -> String {
        let topology = parse(text).unwrap();
        let path = |(node, domains): (&Name, &BTreeMap<Name, String>)| {
            let path = topology
                .levels
                .iter()
                .map(|level| format!(" {level}={}", domains[level]));
            format!("{node}{}", String::from_iter(path))
        };
        Vec::from_iter(topology.nodes.iter().map(path)).join("; ")
    }

    #[test]
    fn a_tree_gives_a_level_for_each_height() {
        let text = "# hall 1\nSwitchName=top Switches=s[1-2] LinkSpeed=400\n\n switchname = s1 \\\n nodes=\"a1, a2\" # full\nSwitchName=s2\tNodes=b";
        assert_eq!(
            read(text),
            "a1 leaf=s1 spine=top; a2 leaf=s1 spine=top; b leaf=s2 spine=top"
        );
    }

    #[test]
    fn switches_that_share_a_node_are_one_domain() {
        let text = "SwitchName=rail0 Nodes=a\nSwitchName=rail1 Nodes=a\nSwitchName=l2 Nodes=b\nSwitchName=l3 Nodes=c\n\
                    SwitchName=p0 Switches=rail0,l2\nSwitchName=p1 Switches=rail1\nSwitchName=top Switches=p[0-1],l3";
        assert_eq!(
            read(text),
            "a leaf=rail1 spine=p1 core=top; b leaf=l2 spine=p1 core=top; c leaf=l3 spine=l3 core=top"
        );
    }

    #[test]
    fn blocks_are_one_level() {
        let text = "BlockName=b1 Nodes=a\nBlockName=b2 Nodes=b\nBlockName=spare\nBlockSizes=1,2";
        assert_eq!(read(text), "a block=b1; b block=b2");
    }

    #[test]
    fn an_error_names_the_line_or_the_switch() {
        for (text, problem) in [
            ("# nothing", "expected lines"),
            ("SwitchName=a Switches=b", "switch b is not defined"),
            ("SwitchName=a Switches=a", "below a"),
            (
                "SwitchName=a Nodes=x\nSwitchName=a Nodes=y",
                "line 2: a is defined twice",
            ),
            ("\nSwitchName=a Node=x", "line 2: unknown key Node"),
            ("Include more.conf", "line 1: expected KEY=VALUE"),
            ("Nodes=x", "expected SwitchName"),
            ("SwitchName=a", "it names no node"),
            ("SwitchName=a Nodes=x[1-99999999]", "at most 4096"),
        ] {
            assert!(parse(text).unwrap_err().contains(problem), "{text}");
        }
    }
}
