//! Selects jobs and nodes, and prints them in Slurm's formats.

mod field;
mod filter;
mod layout;
pub mod sacct;
pub mod scontrol;
pub mod sinfo;
pub mod squeue;

use holdfast_client::wire::slurm::SlurmJobView;
use jiff::tz::TimeZone;

pub use self::filter::Filter;

/// How long `squeue` and `scontrol` list a job after its end, in seconds.
pub const MIN_JOB_AGE_S: u64 = 300;

/// Who is looking, and when.
pub struct Viewer {
    pub login: String,
    pub uid: u32,
    pub zone: TimeZone,
    pub now_ms: u64,
}

impl Viewer {
    /// Without single sign-on or members, a tenant's users differ only in their login names.
    pub fn owns(&self, job: &SlurmJobView) -> bool {
        job.other_owner.is_none() && (!job.is_ownerless || job.job.user.is_empty() || job.job.user == self.login)
    }

    fn user<'a>(&'a self, job: &'a SlurmJobView) -> &'a str {
        match &job.other_owner {
            _ if self.owns(job) => &self.login,
            Some(owner) => owner,
            None => &job.job.user,
        }
    }
}

/// Returns the tasks that an item stands for; none unless it is of an array.
pub fn indexes(job: &SlurmJobView) -> Vec<u32> {
    // Not an `ArraySpec`: what is left of an array may have more ranges than a request can.
    let list = job.indexes.split('%').next().filter(|_| job.array.is_some());
    let ranges = list.into_iter().flat_map(|list| list.split(',')).filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<u32>().ok()?..=last.parse().ok()?)
    });
    ranges.flatten().collect()
}

/// Whether an item stands for tasks that have no lease yet, or never had one.
pub fn is_group(job: &SlurmJobView) -> bool {
    job.array == Some(job.id)
}

#[cfg(test)]
mod tests;
