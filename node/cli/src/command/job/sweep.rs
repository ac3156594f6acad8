//! The flags for arrays, dependencies and inputs from other leases.

use clap::Args;
use holdfast_base::moment::{self, Moment};
use holdfast_client::wire::options::LeaseOptions;
use holdfast_client::wire::session::Session;
use holdfast_client::{Client, ClientError};
use holdfast_proto::array::{ArraySpec, MatrixAxis};
use holdfast_proto::gate::{DEPENDENCIES_MAX, LeaseInput};
use holdfast_proto::id::Name;

use super::{InputArg, JobArgs, matrix};
use crate::command::error::CliError;
use crate::command::lease_ref::{self, LeaseRef};
use crate::command::terminal::Console;

/// A time that is typed to the minute may have begun.
const BEGIN_SLACK_MS: u64 = 60_000;

/// How many tasks run, and when.
#[derive(Debug, Args)]
pub(in crate::command) struct SweepArgs {
    /// Run a task for each HOLDFAST_ARRAY_INDEX: 0-99, 1,3,7 or 0-20:5; append %8 to run at most 8 at once. The GPUs and --for
    /// apply to each task, and --cap to all together.
    #[arg(long, value_name = "INDEXES", value_parser = indexes)]
    array: Option<String>,
    /// Run a task for each combination of variables, such as LR=1e-3,3e-4; repeatable. Quote a value that has commas:
    /// 'BETAS="0.9,0.99","0.8,0.9"'. Add --array %8 to run at most 8 at once.
    #[arg(long, value_name = "NAME=VALUES", value_parser = matrix::parse)]
    matrix: Vec<MatrixAxis>,
    /// Wait, unbilled, until these leases or arrays have succeeded; comma-separated or repeated.
    #[arg(long, value_name = "LEASE", value_delimiter = ',', value_parser = dependency)]
    after: Vec<LeaseRef>,
    /// Start only after all of these leases or arrays have ended, whatever their outcome.
    #[arg(long, value_name = "LEASE", value_delimiter = ',', value_parser = dependency)]
    after_any: Vec<LeaseRef>,
    /// Wait, unbilled, until this time: 18:00, 6pm, '2027-01-15 18:00', or a delay such as 2h.
    #[arg(long, value_name = "WHEN", value_parser = begin)]
    begin: Option<Moment>,
    /// Queue the lease if too little of the tenant's quota is free, instead of rejecting it; implied by an array, a
    /// dependency or --begin.
    #[arg(long)]
    wait_for_quota: bool,
}

fn indexes(text: &str) -> Result<String, String> {
    // A bare limit is checked together with the matrix.
    if !text.trim_start().starts_with('%') {
        ArraySpec::parse(text, Vec::new()).map_err(|error| error.to_string())?;
    }
    Ok(text.to_owned())
}

/// Also accepts Slurm's `now+2hours`.
fn begin(text: &str) -> Result<Moment, String> {
    moment::parse(text.strip_prefix("now+").unwrap_or(text))
}

fn dependency(text: &str) -> Result<LeaseRef, String> {
    lease_ref::parse(text.trim())
}

impl SweepArgs {
    pub(in crate::command) fn begin_ms(&self, console: &Console<'_>) -> Result<Option<u64>, CliError> {
        let now_ms = console.clock.wall_ms();
        // A mistyped year would otherwise spend money at once.
        let at = self.begin.as_ref().map(|begin| {
            begin
                .ms(now_ms, &console.zone)
                .filter(|at| at + BEGIN_SLACK_MS >= now_ms)
        });
        at.map(|at| at.ok_or_else(|| CliError::Usage("--begin is in the past, or out of range".to_owned())))
            .transpose()
    }

    /// Returns the array, if the flags describe one.
    pub(in crate::command) fn spec(&self) -> Result<Option<ArraySpec>, CliError> {
        if self.array.is_none() && self.matrix.is_empty() {
            return Ok(None);
        }
        let mut axes: Vec<MatrixAxis> = Vec::new();
        for axis in self.matrix.iter().cloned() {
            // A shell expands `--matrix=SEED={1..3}` to one flag for each value.
            match axes.iter_mut().find(|known| known.name == axis.name) {
                Some(known) => known.values.extend(axis.values),
                None => axes.push(axis),
            }
        }
        let spec = ArraySpec::parse(self.array.as_deref().unwrap_or_default(), axes);
        spec.map(Some)
            .map_err(|error| CliError::Usage(format!("invalid array: {error}")))
    }
}

impl JobArgs {
    /// Whether the lease waits for quota, and perhaps for other leases.
    pub(in crate::command) fn is_gated(&self) -> bool {
        let sweep = &self.sweep;
        sweep.wait_for_quota
            || sweep.begin.is_some()
            || sweep.array.is_some()
            || !sweep.matrix.is_empty()
            || self.dependency_count() > 0
    }

    fn dependency_count(&self) -> usize {
        let inputs = self
            .input
            .iter()
            .filter(|input| matches!(input, InputArg::Lease { .. }));
        self.sweep.after.len() + self.sweep.after_any.len() + inputs.count()
    }

    /// Adds the dependencies to `options`. An operator sees every tenant's leases, so names are resolved within the
    /// paying tenant.
    pub(in crate::command) async fn resolve(
        &self,
        tenant: Option<&Name>,
        options: &mut LeaseOptions,
        client: &Client,
    ) -> Result<(), CliError> {
        options.wait_for_quota = self.sweep.wait_for_quota.then_some(true);
        let tenant = match self.dependency_count() {
            0 => return Ok(()),
            count if count > DEPENDENCIES_MAX => {
                return Err(CliError::Usage(format!(
                    "a lease has at most {DEPENDENCIES_MAX} dependencies; an array counts as one"
                )));
            }
            _ => paying_tenant(tenant, client).await?,
        };
        let find = async |which: &LeaseRef| which.locate_in(tenant.as_ref(), client).await?.lease();
        for (names, ids) in [
            (&self.sweep.after, &mut options.after),
            (&self.sweep.after_any, &mut options.after_any),
        ] {
            for name in names {
                ids.get_or_insert_default().push(find(name).await?);
            }
        }
        for input in &self.input {
            if let InputArg::Lease {
                source,
                path,
                destination,
            } = input
            {
                let input = LeaseInput::new(find(source).await?, path.clone(), destination.clone());
                options.lease_inputs.get_or_insert_default().push(input);
            }
        }
        Ok(())
    }
}

/// Returns the named tenant, or else the caller's default tenant.
pub(in crate::command) async fn paying_tenant(named: Option<&Name>, client: &Client) -> Result<Option<Name>, CliError> {
    if named.is_some() {
        return Ok(named.cloned());
    }
    let session: Session = client.get("/v1/session").await?.body;
    Ok(session.tenant.or("default".parse().ok()))
}

/// Returns the detail text if `error` is a quota rejection.
fn quota_detail(error: &mut CliError) -> Option<&mut String> {
    let CliError::Client(ClientError::Refused { problem }) = error else {
        return None;
    };
    let codes = [
        "quota-exceeded",
        "model-quota-exceeded",
        "spend-quota-exceeded",
        "member-quota",
    ];
    codes.contains(&problem.code.as_str()).then_some(&mut problem.detail)
}

/// Adds a hint about `--wait-for-quota` to a quota rejection.
pub(in crate::command) fn suggest_waiting(mut error: CliError) -> CliError {
    if let Some(detail) = quota_detail(&mut error) {
        detail.push_str("; --wait-for-quota queues a lease that fits the quota by itself");
    }
    error
}

/// Replaces the advice to release leases: a request that waits for quota is rejected only if it exceeds the entire
/// quota.
pub(in crate::command) fn suggest_less(mut error: CliError) -> CliError {
    if let Some(detail) = quota_detail(&mut error) {
        detail.truncate(detail.find(';').unwrap_or(detail.len()));
        detail.push_str(", even with nothing else running; request less, or ask for a higher quota");
    }
    error
}
