//! The options by which `squeue`, `sacct` and `scancel` select jobs.

use holdfast_client::wire::slurm::SlurmJobView;
use holdfast_proto::array::format_indexes;
use holdfast_proto::slurm::name_for;

use super::field::{STATES, state};
use super::{Viewer, indexes};
use crate::Error;
use crate::options::Options;
use crate::request::dependency::JobId;
use crate::request::hosts;

const SELECTORS: [&str; 9] = [
    "jobs",
    "user",
    "name",
    "partition",
    "account",
    "accounts",
    "nodelist",
    "state",
    "states",
];

/// An empty list selects all.
#[derive(Debug, Default)]
pub struct Filter {
    pub ids: Vec<JobId>,
    pub users: Vec<String>,
    pub names: Vec<String>,
    pub(super) states: Vec<&'static str>,
    partitions: Vec<String>,
    accounts: Vec<String>,
    nodes: Vec<String>,
}

impl Filter {
    /// `ids` are further job IDs.
    pub fn read(options: &Options, ids: &[String], viewer: &Viewer) -> Result<Self, Error> {
        let list = |names: &[&str]| {
            Vec::from_iter(
                names
                    .iter()
                    .filter_map(|name| options.list(name))
                    .flatten()
                    .map(str::to_owned),
            )
        };
        let named = [
            list(&["jobs"]),
            ids.iter()
                .flat_map(|word| crate::hostlist::split(word))
                .map(str::to_owned)
                .collect(),
        ]
        .concat();
        let mut filter = Self {
            ids: named.iter().map(|id| JobId::parse(id)).collect::<Result<_, _>>()?,
            users: list(&["user"]),
            // A name may contain spaces.
            names: options
                .get("name")
                .into_iter()
                .flat_map(|names| names.split(','))
                .map(str::to_owned)
                .collect(),
            partitions: list(&["partition"]),
            accounts: list(&["account", "accounts"]),
            nodes: hosts(options, "nodelist")?,
            states: Vec::new(),
        };
        // An empty variable in a script must not select every job.
        if let Some(name) = options.first_empty(&SELECTORS) {
            return Err(Error::invalid(name));
        }
        if let Some(word) = ids.iter().find(|word| crate::hostlist::split(word).next().is_none()) {
            return Err(Error::failed(format!("Invalid job id: '{word}'")));
        }
        filter.users.extend(options.has("me").then(|| viewer.login.clone()));
        for name in list(&["states", "state"]) {
            let is_named = |word: &str| word.eq_ignore_ascii_case(&name) || name.eq_ignore_ascii_case("all");
            let found = Vec::from_iter(STATES.iter().filter(|(long, code)| is_named(long) || is_named(code)));
            if found.is_empty() {
                return Err(Error::failed(format!("Invalid job state specified: {name}")));
            }
            filter.states.extend(found.into_iter().map(|(long, _)| *long));
        }
        Ok(filter)
    }

    pub fn is_empty(&self) -> bool {
        let lists = [&self.users, &self.names, &self.partitions, &self.accounts, &self.nodes];
        self.ids.is_empty() && self.states.is_empty() && lists.iter().all(|list| list.is_empty())
    }

    /// Whether it names a state of ended jobs.
    pub fn wants_ended(&self) -> bool {
        self.states
            .iter()
            .any(|state| !["PENDING", "RUNNING", "COMPLETING"].contains(state))
    }

    /// Keeps the jobs that match, and of a group of tasks those that are named.
    pub fn apply(&self, jobs: &mut Vec<SlurmJobView>, viewer: &Viewer) {
        jobs.retain_mut(|job| self.matches(job, viewer) && self.narrow(job));
    }

    fn matches(&self, job: &SlurmJobView, viewer: &Viewer) -> bool {
        let any = |list: &[String], is: &dyn Fn(&str) -> bool| list.is_empty() || list.iter().any(|item| is(item));
        let is_user = |name: &str| match name == viewer.login || name.parse() == Ok(viewer.uid) {
            true => viewer.owns(job),
            false => {
                let mut names = job.own_name.as_deref().into_iter().chain([viewer.user(job)]);
                names.any(|user| user == name || user.split('@').next() == Some(name))
            }
        };
        any(&self.users, &is_user)
            && any(&self.names, &|name| name == job.job.name)
            && any(&self.partitions, &|name| name == job.job.partition)
            && any(&self.accounts, &|name| {
                job.project.is_some() && name_for(name) == job.project
            })
            && any(&self.nodes, &|name| job.hosts.iter().any(|host| host == name))
            && (self.states.is_empty() || self.states.contains(&state(job)))
    }

    fn narrow(&self, job: &mut SlurmJobView) -> bool {
        let named = Vec::from_iter(self.ids.iter().filter(|named| named.names(job)));
        if self.ids.is_empty() || named.iter().any(|named| named.tasks.is_none()) {
            return true;
        }
        let is_named = |index: &u32| {
            named
                .iter()
                .flat_map(|named| &named.tasks)
                .any(|tasks| tasks.contains(*index))
        };
        job.indexes = format_indexes(indexes(job).into_iter().filter(is_named).collect());
        !job.indexes.is_empty()
    }
}
