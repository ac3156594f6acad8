//! The options that request GPUs, and that bind them to tasks.

use crate::Error;
use crate::options::Options;

const OPTIONS: [&str; 4] = ["gres", "gpus-per-node", "gpus-per-task", "gpus"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Gpus {
    PerNode(u32),
    PerTask(u32),
    Total(u32),
}

/// Reads `[TYPE:]COUNT`, or for `--gres`, `gpu[:TYPE][:COUNT]`.
fn read<'a>(options: &'a Options, name: &str) -> Result<Option<(Option<&'a str>, u32)>, Error> {
    let Some(mut text) = options.get(name).map(str::trim) else {
        return Ok(None);
    };
    if name == "gres" {
        let own = text.trim_start_matches("gres:").trim_start_matches("gres/");
        text = match own.split_once(':').unwrap_or((own, "1")) {
            ("gpu", rest) if !rest.contains(',') => rest,
            ("" | "none", _) => "0",
            _ => return Err(Error::lacking(format_args!("--gres={text}, unlike one kind of gpu,"))),
        };
    }
    let parsed = match text.rsplit_once(':') {
        Some((model, count)) => count.parse::<u16>().ok().map(|count| (Some(model), count)),
        None if name == "gres" && !text.starts_with(|c: char| c.is_ascii_digit()) => Some((Some(text), 1)),
        None => text.parse().ok().map(|count| (None, count)),
    };
    let (model, count) = parsed.ok_or_else(|| Error::invalid(name))?;
    Ok(Some((model, count.into())))
}

impl Gpus {
    pub fn read(options: &Options) -> Result<Option<Self>, Error> {
        let count = |name| Self::count_of(options, name);
        let per_node = options
            .last_of(&OPTIONS[..2])
            .map_or(Ok(None), |(name, _)| count(name))?;
        let (total, per_task) = (
            count("gpus")?.map(Self::Total),
            count("gpus-per-task")?.map(Self::PerTask),
        );
        Ok(per_node.map(Self::PerNode).or(total).or(per_task))
    }

    pub(crate) fn count_of(options: &Options, name: &str) -> Result<Option<u32>, Error> {
        Ok(read(options, name)?.map(|(_, count)| count))
    }

    /// Returns the GPU types that the options name.
    pub(super) fn types(options: &Options) -> Result<Vec<&str>, Error> {
        let all: Result<Vec<_>, _> = OPTIONS.iter().map(|name| read(options, name)).collect();
        Ok(all?.into_iter().flatten().filter_map(|(model, _)| model).collect())
    }

    pub(crate) fn count(self) -> u32 {
        let (Self::PerNode(count) | Self::PerTask(count) | Self::Total(count)) = self;
        count
    }

    pub(crate) fn total(self, nodes: u32, tasks: u32) -> u32 {
        match self {
            Self::PerNode(count) => count.saturating_mul(nodes),
            Self::PerTask(count) => count.saturating_mul(tasks),
            Self::Total(count) => count,
        }
    }
}

/// Which of its step's GPUs on a node a task sees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Binding {
    All,
    /// It has this many to itself.
    PerTask(u32),
    /// This many tasks share one.
    Single(u32),
    /// The GPU of each task in turn.
    Map(Vec<u32>),
}

impl Binding {
    /// Reads `--gpu-bind`.
    pub fn read(text: Option<&str>) -> Result<Option<Self>, Error> {
        let Some(text) = text.map(|text| text.trim_start_matches("verbose").trim_start_matches(',')) else {
            return Ok(None);
        };
        let count = |text: &str| text.parse().ok().filter(|count| *count > 0);
        let binding = match text.split_once(':').unwrap_or((text, "")) {
            // No task is bound to cores, so every GPU is as close as any other.
            ("" | "none" | "closest", _) => Some(Self::All),
            ("per_task", rest) => count(rest).map(Self::PerTask),
            ("single", rest) => count(rest).map(Self::Single),
            ("map_gpu", list) => list
                .split(',')
                .map(|index| index.parse().ok())
                .collect::<Option<_>>()
                .map(Self::Map),
            _ => None,
        };
        binding
            .map(Some)
            .ok_or_else(|| Error::lacking(format_args!("--gpu-bind={text}")))
    }

    /// Returns the GPUs of the task with this number on its node.
    pub fn select(&self, gpus: &[u32], task: u32) -> Vec<u32> {
        let at = |index: u32| gpus.get(index as usize % gpus.len().max(1)).copied();
        match self {
            Self::All => gpus.to_vec(),
            Self::PerTask(count) => {
                let offsets = 0..(*count).min(gpus.len() as u32);
                offsets
                    .filter_map(|offset| at(task.wrapping_mul(*count).wrapping_add(offset)))
                    .collect()
            }
            Self::Single(tasks) => Vec::from_iter(at(task / tasks)),
            Self::Map(indexes) => Vec::from_iter(at(indexes[task as usize % indexes.len()])),
        }
    }
}
