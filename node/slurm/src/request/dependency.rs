//! Job IDs, and the value of `--dependency`.

use holdfast_client::wire::slurm::SlurmJobView;
use holdfast_proto::array::ArraySpec;

use crate::Error;

/// A job, or some tasks of an array: `12`, `12_3`, `12_[1-3,7]`, and with a step, `12.0` or `12.batch`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobId {
    pub number: u64,
    pub tasks: Option<ArraySpec>,
    pub step: Option<String>,
}

impl JobId {
    /// Whether its number is that of a job, of the job's array, or of that array's rerun.
    pub fn names(&self, job: &SlurmJobView) -> bool {
        [Some(job.id), job.array, job.rerun].contains(&Some(self.number))
    }

    pub fn parse(text: &str) -> Result<Self, Error> {
        let parse = || {
            let (job, step) = text
                .split_once('.')
                .map_or((text, None), |(job, step)| (job, Some(step.to_owned())));
            let (number, tasks) = job.split_once('_').unwrap_or((job, "*"));
            let tasks = (tasks != "*")
                .then(|| ArraySpec::parse(tasks, Vec::new()))
                .transpose()
                .ok()?;
            let number = number.strip_prefix("lease-").unwrap_or(number).parse().ok()?;
            Some(Self { number, tasks, step })
        };
        parse().ok_or_else(|| Error::failed(format!("Invalid job id: {text}")))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dependencies {
    pub after_success: Vec<JobId>,
    pub after_any: Vec<JobId>,
    pub after_failure: Vec<JobId>,
    /// It waits for its user's earlier jobs of the same name.
    pub is_singleton: bool,
}

impl Dependencies {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let mut all = Self::default();
        if text.contains('?') {
            return Err(Error::lacking("a dependency with alternatives (?)"));
        }
        for term in text.split(',').map(str::trim).filter(|term| !["", "0"].contains(term)) {
            let (list, ids) = match term.split_once(':') {
                None if term == "singleton" => {
                    all.is_singleton = true;
                    continue;
                }
                None => (&mut all.after_any, term),
                Some(("afterok", ids)) => (&mut all.after_success, ids),
                Some(("afterany", ids)) => (&mut all.after_any, ids),
                Some(("afternotok", ids)) => (&mut all.after_failure, ids),
                Some((kind, _)) => return Err(Error::lacking(format_args!("--dependency={kind}"))),
            };
            for id in ids.split(':') {
                list.push(
                    JobId::parse(id)
                        .map_err(|error| Error::failed(format!("Job dependency problem: {}", error.text)))?,
                );
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_sorted_by_kind() {
        let all = Dependencies::parse("afterok:1:2_3,singleton,afternotok:4,5").unwrap();
        let numbers = |ids: &[JobId]| Vec::from_iter(ids.iter().map(|id| id.number));
        assert_eq!(
            [
                numbers(&all.after_success),
                numbers(&all.after_failure),
                numbers(&all.after_any)
            ],
            [vec![1, 2], vec![4], vec![5]]
        );
        assert!(all.is_singleton && all.after_success[1].tasks.as_ref().unwrap().contains(3));
        for text in ["afterok:", "afterok:x", "aftercorr:1", "afterok:1?afterok:2"] {
            assert!(Dependencies::parse(text).is_err(), "{text}");
        }
    }
}
