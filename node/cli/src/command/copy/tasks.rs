//! `holdfast cp` from an array: each task's path becomes `DESTINATION/INDEX`, as with `--input`.

use std::io::{PipeReader, Read};
use std::path::PathBuf;
use std::pin::pin;

use futures_util::TryStreamExt;
use holdfast_base::tree::{local_path, top_name};
use holdfast_client::wire::array::{TaskStatus, TaskView};
use holdfast_client::wire::job::CopyReport;
use holdfast_client::{Client, ClientError};
use holdfast_proto::array::MATRIX_FILE;
use holdfast_proto::id::LeaseId;
use serde_json::{Value, json};

use super::{CopyArgs, files_url, save, unpack, warn_of_conflicts};
use crate::command::array::{self, named};
use crate::command::error::{CliError, code};
use crate::command::interrupt::interrupted;
use crate::command::terminal::Console;

/// Concurrent downloads. Below the per-tenant limit, so that the tenant's other copies are not starved.
const PARALLEL_MAX: usize = 4;
/// Upper bound on the header size of a tar entry with the longest name and link target.
const HEAD_BYTES: u64 = 16 << 10;

/// Copies the available files, and then fails if any task's files are missing.
pub(super) async fn download(
    (id, count): (LeaseId, u32),
    path: &str,
    args: &CopyArgs,
    client: &Client,
    console: &mut Console<'_>,
) -> Result<Value, CliError> {
    let copies = array::tasks(id, false, client)
        .map_ok(|task| async move { copy(&task, path, args, client).await.map(|copied| (task, copied)) });
    let mut copies = pin!(copies.try_buffer_unordered(PARALLEL_MAX));
    let (mut copied, mut unfinished, mut missing, mut cause) = (0, Vec::new(), Vec::new(), None);
    while let Some((task, result)) = copies.try_next().await? {
        match result {
            Ok(report) => {
                copied += 1;
                unfinished.extend((task.status != TaskStatus::Succeeded).then_some(task.index));
                warn_of_conflicts(
                    &report,
                    &format!("the lowest rank's version in task {}", task.index),
                    console,
                );
                report
                    .missing
                    .iter()
                    .for_each(|rank| console.note(&format!("task {}: {rank}", task.index)));
            }
            Err(why) => {
                missing.push(task.index);
                cause.get_or_insert(format!("task {}: {why}", task.index));
            }
        }
        console.progress("Copying", copied + missing.len(), count as usize);
    }
    if !unfinished.is_empty() {
        console.note(&format!(
            "warning: {} had not succeeded, so those files may be partial",
            named(&mut unfinished)
        ));
    }
    if let Some(cause) = cause {
        let message = format!(
            "copied {copied} of {}; the copy lacks {} ({cause})",
            array::format_task_count(count),
            named(&mut missing)
        );
        return Err(interrupted(code::UNAVAILABLE, message));
    }
    Ok(json!({ "copied": copied, "unfinished": unfinished }))
}

/// The inner error concerns this task only; the outer one would recur for all.
async fn copy(
    task: &TaskView,
    path: &str,
    args: &CopyArgs,
    client: &Client,
) -> Result<Result<CopyReport, String>, CliError> {
    let Some(lease) = array::last_lease(task) else {
        return Ok(Err("it has not started".to_owned()));
    };
    let target = PathBuf::from(&args.destination).join(task.index.to_string());
    let (directory, name) = (target.clone(), top_name(&local_path(path.as_bytes())).to_owned());
    let write = move |mut archive: PipeReader| {
        let mut head = Vec::new();
        (&mut archive).take(HEAD_BYTES).read_to_end(&mut head)?;
        let kind = tar::Archive::new(&head[..])
            .entries()?
            .next()
            .transpose()?
            .map(|first| first.header().entry_type());
        // A failed request leaves no directory.
        let Some(kind) = kind else { return Ok(None) };
        let (whole, top) = (
            head.as_slice().chain(archive),
            if kind.is_dir() { ".".into() } else { name },
        );
        save(whole, &directory, Some(&top))
    };
    match unpack(&files_url(lease, args.rank, path), &target, write, client, |_| Ok(())).await {
        Ok(Some(report)) if report.incomplete => Ok(Err(report.missing.join("; "))),
        Ok(report) => {
            if !task.variables.is_empty() && target.is_dir() {
                let file = target.join(MATRIX_FILE);
                // The copy may have brought a link of that name.
                let _ = std::fs::remove_file(&file);
                std::fs::write(&file, format!("{}\n", json!(task.variables))).map_err(CliError::at(&file))?;
            }
            Ok(Ok(report.unwrap_or_default()))
        }
        Err(error) if error.exit_code() == code::NO_PERMISSION => Err(error),
        Err(CliError::Client(error @ (ClientError::Refused { .. } | ClientError::Garbled { .. }))) => {
            Ok(Err(error.to_string()))
        }
        Err(error) => Err(error),
    }
}
