//! Streams the output of an attached lease, either as one merged log or as separate stdout and stderr.

use futures_util::FutureExt;
use futures_util::future::select_all;
use holdfast_client::stream::Log;
use holdfast_client::wire::lease::LogLine;
use holdfast_client::wire::log::GAP_MARKER;
use holdfast_client::wire::log::{LogOptions, Stream};
use holdfast_client::{Client, ClientError};
use holdfast_proto::id::LeaseId;

use crate::command::error::CliError;
use crate::command::log::Printer;
use crate::command::terminal::Console;

struct Source<'a> {
    log: Log<'a>,
    printer: Printer,
    exhausted: bool,
}

/// An event from one of the log sources.
pub(super) enum Next {
    Line(LogLine),
    End,
    /// A partial line has held other ranks back for too long.
    Overdue,
}

pub(super) struct Output<'a> {
    sources: Vec<Source<'a>>,
    gap: bool,
}

impl<'a> Output<'a> {
    pub(super) fn new(lease: LeaseId, split: bool, client: &'a Client, json: bool) -> Self {
        let source = |stream, printer| Source {
            log: client.log(lease, true).with_options(LogOptions {
                raw: !json,
                stream,
                ..LogOptions::default()
            }),
            printer,
            exhausted: false,
        };
        let first = source(split.then_some(Stream::Stdout), Printer::new(lease));
        let errors = split.then(|| source(Some(Stream::Stderr), Printer::for_stderr(lease)));
        Self {
            sources: [first].into_iter().chain(errors).collect(),
            gap: false,
        }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.sources.iter().all(|source| source.exhausted)
    }

    /// Whether part of a separately recorded stream was discarded before it could be read.
    pub(super) fn has_gap(&self) -> bool {
        self.gap && self.sources.len() > 1
    }

    /// Reads what was written after the output seemed to end.
    pub(super) fn reopen(&mut self) {
        for source in self.sources.iter_mut().filter(|source| source.exhausted) {
            source.log.reopen();
            source.exhausted = false;
        }
    }

    /// Cancel-safe. At least one source must still be open.
    pub(super) async fn next(&mut self) -> Result<(usize, Next), ClientError> {
        let open = self
            .sources
            .iter_mut()
            .enumerate()
            .filter(|(_, source)| !source.exhausted);
        let waits = open.map(|(index, Source { log, printer, .. })| {
            let next = async move {
                tokio::select! {
                    biased;
                    line = log.next() => Ok((index, line?.map_or(Next::End, Next::Line))),
                    () = printer.overdue() => Ok((index, Next::Overdue)),
                }
            };
            next.boxed_local()
        });
        select_all(waits).await.0
    }

    pub(super) async fn print(
        &mut self,
        (index, next): (usize, Next),
        client: &Client,
        console: &mut Console<'_>,
    ) -> Result<(), CliError> {
        let source = &mut self.sources[index];
        match next {
            Next::Line(line) => {
                let is_gap = line.note.as_ref().is_some_and(|note| note.contains(GAP_MARKER));
                self.gap |= is_gap;
                // Both streams carry the same notes about epochs and nodes.
                match index == 0 || line.note.is_none() || is_gap {
                    true => source.printer.print(&line, client, console).await,
                    false => Ok(()),
                }
            }
            Next::End => {
                source.exhausted = true;
                source.printer.flush(console)
            }
            Next::Overdue => source.printer.flush(console),
        }
    }

    /// Prints a status line.
    pub(super) fn note(&mut self, text: &str, console: &mut Console<'_>) {
        // End a partial stdout line first, unless stdout is a separate stream that is not on a terminal.
        let (first, last) = (console.is_terminal || self.sources.len() == 1, self.sources.len() - 1);
        if first {
            self.sources[0].printer.end_screen_line(console);
        }
        self.sources[last].printer.note(text, console);
    }

    pub(super) fn finish(&mut self, console: &mut Console<'_>) -> Result<(), CliError> {
        self.sources
            .iter_mut()
            .try_for_each(|source| source.printer.finish(console))
    }
}
