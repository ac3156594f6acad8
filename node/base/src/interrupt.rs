//! Handles the signals that interrupt a CLI command: SIGINT, SIGTERM and SIGHUP.
//!
//! A command starts listening once it has created something in the cluster that it must report, and keeps the listener
//! so that no signal is lost between waits. A signal ends only the command, never anything in the cluster.

#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows;

/// Added to the signal number to form the exit code, as shells do.
const SIGNALLED: u8 = 128;

/// A listener for interrupt signals.
#[derive(Debug)]
pub struct Interrupts {
    #[cfg(unix)]
    signals: Vec<(u8, Signal)>,
    #[cfg(windows)]
    events: std::io::Result<(windows::CtrlC, windows::CtrlBreak, windows::CtrlClose)>,
}

#[cfg(unix)]
impl Interrupts {
    /// Installs the signal handlers. A signal whose handler cannot be installed still terminates the process.
    pub fn listen() -> Self {
        let kinds = [
            (1, SignalKind::hangup()),
            (2, SignalKind::interrupt()),
            (15, SignalKind::terminate()),
        ];
        let listeners = kinds
            .into_iter()
            .filter_map(|(number, kind)| Some((number, signal(kind).ok()?)));
        Self {
            signals: listeners.collect(),
        }
    }

    /// Waits for the next signal and returns its exit code.
    pub async fn next(&mut self) -> u8 {
        let waits = self
            .signals
            .iter_mut()
            .map(|(number, signal)| Box::pin(async move { signal.recv().await.map_or(0, |()| *number) }));
        let waits: Vec<_> = waits.collect();
        if waits.is_empty() {
            std::future::pending::<()>().await;
        }
        SIGNALLED + futures_util::future::select_all(waits).await.0
    }
}

#[cfg(windows)]
impl Interrupts {
    /// Installs the console's handlers. If that fails, an event still terminates the process.
    pub fn listen() -> Self {
        let install = || Ok((windows::ctrl_c()?, windows::ctrl_break()?, windows::ctrl_close()?));
        Self { events: install() }
    }

    /// Waits for the next event, and returns the exit code of SIGINT, or of SIGHUP for a closed window.
    pub async fn next(&mut self) -> u8 {
        let Ok((ctrl_c, ctrl_break, close)) = &mut self.events else {
            return std::future::pending().await;
        };
        tokio::select! {
            _ = ctrl_c.recv() => SIGNALLED + 2,
            _ = ctrl_break.recv() => SIGNALLED + 2,
            _ = close.recv() => SIGNALLED + 1,
        }
    }
}
