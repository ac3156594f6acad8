//! The logs of an array, with the task's index in front of each line.

use futures_util::stream::{self, LocalBoxStream, StreamExt};
use holdfast_client::wire::lease::LogLine;
use holdfast_client::wire::log::LogOptions;
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::LeaseId;
use serde_json::json;

use super::LogsArgs;
use crate::command::array;
use crate::command::error::{CliError, code};
use crate::command::interrupt::interrupted;
use crate::command::terminal::Console;

/// Maximum tasks followed at once, within a connection's limit of 128 streams. The remaining tasks are read in full as
/// streams free up.
const FOLLOWED_MAX: usize = 100;

/// A task's index, and its next line.
type Item = Result<(u32, Result<LogLine, ClientError>), CliError>;

pub(super) async fn print(
    id: LeaseId,
    args: &LogsArgs,
    options: LogOptions,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<(), CliError> {
    let options = LogOptions { raw: false, ..options };
    let logs = array::tasks(id, args.follow, client).map(|task| -> LocalBoxStream<'_, Item> {
        let (index, lease) = match task {
            Ok(task) => (task.index, array::last_lease(&task)),
            Err(error) => return stream::iter([Err(error)]).boxed_local(),
        };
        let log = lease.map(|lease| client.log(lease, args.follow).of_rank(args.rank).with_options(options));
        let lines = stream::unfold(log, move |log| async move {
            let mut log = log?;
            let line = log.next().await.transpose()?;
            let rest = line.is_ok().then_some(log);
            Some((Ok((index, line)), rest))
        });
        lines.boxed_local()
    });
    let mut lines = match args.follow {
        true => logs.flatten_unordered(FOLLOWED_MAX).boxed_local(),
        false => logs.flatten().boxed_local(),
    };
    let (mut missing, mut cause) = (Vec::new(), None);
    while let Some(item) = lines.next().await {
        match item? {
            (index, Ok(line)) => print_line(index, &line, console)?,
            (index, Err(ClientError::Refused { problem })) if !matches!(problem.status, 400..=403) => {
                missing.push(index);
                cause.get_or_insert(problem.detail);
            }
            (_, Err(error)) => return Err(error.into()),
        }
    }
    cause.map_or(Ok(()), |cause| {
        Err(interrupted(
            code::UNAVAILABLE,
            format!("the logs of {} are missing: {cause}", array::named(&mut missing)),
        ))
    })
}

fn print_line(index: u32, line: &LogLine, console: &mut Console<'_>) -> Result<(), CliError> {
    if console.json {
        let mut value = json!(line);
        value["task"] = json!(index);
        return console.print_json(&value);
    }
    let prefix = match line.rank {
        0 => format!("[{index}] "),
        rank => format!("[{index}:{rank}] "),
    };
    if let Some(note) = &line.note {
        console.note(&format!("{prefix}{note}"));
        return Ok(());
    }
    // A progress bar would overwrite its prefix.
    let text = line
        .text
        .trim_end_matches(['\r', '\n'])
        .replace('\r', &format!("\r{prefix}"));
    console.print(&format!("{prefix}{text}\n"))
}
