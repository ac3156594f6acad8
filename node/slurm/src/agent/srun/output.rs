//! Writes the output of a step's tasks, in whole lines, to `srun`'s streams or to files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};

use super::tasks::Planned;
use crate::Error;
use crate::agent::job::{self, Job};
use crate::agent::lock;
use crate::environment::Variables;
use crate::link::{READ_BYTES, Stream};
use crate::options::Options;
use crate::pattern::Symbols;

type Sink = Arc<Mutex<File>>;

/// Where each task's two streams go.
pub(super) struct Outputs {
    tasks: Vec<(String, [Sink; 2])>,
    is_buffered: bool,
}

impl Outputs {
    pub(super) fn open(
        job: &Job,
        options: &Options,
        variables: &Variables,
        planned: &mut [Planned],
    ) -> Result<Self, Error> {
        let sink = |file| Arc::new(Mutex::new(file));
        let own = [
            io::stdout().as_fd().try_clone_to_owned()?,
            io::stderr().as_fd().try_clone_to_owned()?,
        ];
        let (own, mut files) = (own.map(|fd| sink(File::from(fd))), BTreeMap::new());
        let appends = options.appends()?.unwrap_or(job.launch.appends);
        let is_labelled = options.has("label") || variables.contains_key("SLURM_LABELIO");
        let (width, mut tasks) = (planned.len().saturating_sub(1).to_string().len(), Vec::new());
        for one in planned.iter_mut() {
            let symbols = Symbols {
                host: &job.hosts[one.node].name,
                node: one.step_node,
                task: one.id,
                step: Some(one.task.step),
                ..job.symbols()
            };
            let mut open = |pattern: Option<&str>, own: &Sink| {
                let path = match pattern {
                    None | Some("all") => return Ok(own.clone()),
                    Some("none") => "/dev/null".into(),
                    Some(pattern) => one.task.directory.join(symbols.expand(pattern)),
                };
                if !files.contains_key(&path) {
                    files.insert(path.clone(), sink(job::open_output(&path, appends)?));
                }
                io::Result::Ok(files[&path].clone())
            };
            let output = options.get("output");
            let sinks = [open(output, &own[0])?, open(options.get("error").or(output), &own[1])?];
            let [output, error] = sinks
                .each_ref()
                .map(|sink| lock(sink).metadata().map(|file| (file.dev(), file.ino())));
            one.task.merges_streams = output? == error?;
            tasks.push((
                if is_labelled {
                    format!("{:width$}: ", one.id)
                } else {
                    String::new()
                },
                sinks,
            ));
        }
        // One task's output mixes with no other's.
        let is_buffered = is_labelled || (planned.len() > 1 && !options.has("unbuffered"));
        Ok(Self { tasks, is_buffered })
    }

    pub(super) fn writer(&self, at: usize, stream: Stream) -> Writer<'_> {
        let (label, sinks) = &self.tasks[at];
        Writer {
            label,
            sink: &sinks[usize::from(stream == Stream::Error)],
            is_buffered: self.is_buffered,
            pending: Vec::new(),
        }
    }
}

pub(super) struct Writer<'a> {
    label: &'a str,
    sink: &'a Sink,
    is_buffered: bool,
    /// The start of a line.
    pending: Vec<u8>,
}

impl Writer<'_> {
    fn emit(&mut self, count: usize) -> io::Result<()> {
        let mut text = Vec::new();
        for line in self
            .pending
            .drain(..count)
            .as_slice()
            .split_inclusive(|byte| *byte == b'\n')
        {
            text.extend([self.label.as_bytes(), line].concat());
            text.extend((!self.label.is_empty() && !line.ends_with(b"\n")).then_some(b'\n'));
        }
        lock(self.sink).write_all(&text)
    }
}

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pending.extend(bytes);
        // A progress bar ends its lines with a carriage return.
        let is_end = |byte: &u8| *byte == b'\n' || (*byte == b'\r' && self.label.is_empty());
        let count = match self.is_buffered && self.pending.len() < 2 * READ_BYTES {
            true => self.pending.iter().rposition(is_end).map_or(0, |last| last + 1),
            false => self.pending.len(),
        };
        self.emit(count).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.emit(self.pending.len())
    }
}
