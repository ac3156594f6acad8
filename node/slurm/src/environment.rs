//! Chooses the variables that a job or a step inherits.

use std::collections::BTreeMap;

use holdfast_proto::job::INTERFACE_VARIABLES;

pub type Variables = BTreeMap<String, String>;

/// Defaults that a node sets for PyTorch's launchers. A script for Slurm sets its own, and expects none.
const RENDEZVOUS: [&str; 4] = ["PET_", "MASTER_ADDR", "MASTER_PORT", "NODE_RANK"];
/// What else a node sets, to values that hold only for the lease that has them.
const OF_LEASE: [&str; 3] = ["NCCL_IB_HCA", "CUDA_MPS_", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"];

/// Returns this process's variables, except those that are not UTF-8.
pub fn current() -> Variables {
    let pairs = std::env::vars_os().map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    pairs.flatten().collect()
}

pub(crate) fn is_rendezvous(name: &str) -> bool {
    RENDEZVOUS.iter().any(|prefix| name.starts_with(prefix))
}

/// Removes the variables that describe the submitter's own machine, lease or job. They include its access token.
pub fn portable(mut variables: Variables) -> Variables {
    let (is_in_lease, is_in_job) = (
        variables.contains_key("HOLDFAST_LEASE"),
        variables.contains_key("SLURM_JOB_ID"),
    );
    // A node sets each default under two names, so one that differs from its twin is the user's.
    let is_changed = |name: &&str| variables.get(*name) != variables.get(&format!("PET_{name}"));
    let changed = Vec::from_iter(RENDEZVOUS.into_iter().filter(is_changed));
    variables.retain(|name, _| {
        let is_of_lease = (is_rendezvous(name) && !changed.contains(&name.as_str()))
            || OF_LEASE
                .iter()
                .chain(&INTERFACE_VARIABLES)
                .any(|prefix| name.starts_with(prefix));
        !(name.starts_with("HOLDFAST_")
            || name.ends_with("_VISIBLE_DEVICES")
            || name == "HOSTNAME"
            || (is_in_lease && is_of_lease)
            || (is_in_job && name.starts_with("SLURM")))
    });
    variables
}

/// Applies a value of `--export`: `ALL`, `NONE`, or names and assignments, which may follow `ALL`.
pub fn export(mut variables: Variables, spec: &str) -> Variables {
    let (mut is_all, mut named, mut quote) = (false, Variables::new(), None);
    let items = spec.split(|c: char| {
        quote = match quote {
            None => Some(c).filter(|c| ['"', '\''].contains(c)),
            open => open.filter(|open| *open != c),
        };
        c == ',' && quote.is_none()
    });
    for item in items {
        match item.split_once('=') {
            Some((name, value)) => {
                let unquoted = ['"', '\'']
                    .into_iter()
                    .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
                named.insert(name.to_owned(), unquoted.unwrap_or(value).to_owned());
            }
            None if item.eq_ignore_ascii_case("ALL") => is_all = true,
            None => named.extend(variables.get(item).map(|value| (item.to_owned(), value.clone()))),
        }
    }
    variables.retain(|name, _| is_all || name.starts_with("SLURM"));
    variables.extend(named.into_iter().filter(|(name, _)| !name.is_empty()));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pairs: &str) -> Variables {
        let pairs = pairs.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn a_job_inherits_nothing_of_its_submitters_lease() {
        let own = "HOLDFAST_TOKEN=t CUDA_VISIBLE_DEVICES=0 MASTER_PORT=1 SLURM_NTASKS=2 A=1";
        assert_eq!(portable(variables(own)), variables("MASTER_PORT=1 SLURM_NTASKS=2 A=1"));
        assert_eq!(
            portable(variables(&format!(
                "{own} HOLDFAST_LEASE=l SLURM_JOB_ID=1 PET_MASTER_PORT=1"
            ))),
            variables("A=1")
        );
        assert_eq!(
            portable(variables("HOLDFAST_LEASE=l MASTER_PORT=2 PET_MASTER_PORT=1")),
            variables("MASTER_PORT=2")
        );
    }

    #[test]
    fn export_selects_and_assigns() {
        for (spec, exported) in [
            ("ALL", "A=1 B=2"),
            ("NONE", ""),
            ("A,C='x,y',D", "A=1 C=x,y"),
            ("all,B=3", "A=1 B=3"),
        ] {
            assert_eq!(export(variables("A=1 B=2"), spec), variables(exported));
        }
    }
}
