//! `holdfast top`: live GPU, lease and cluster figures in a terminal.

mod screen;
mod sheet;
mod snapshot;
#[cfg(test)]
mod tests;

use std::io::{self, IsTerminal};
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_base::interrupt::Interrupts;
use holdfast_client::Client;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use tokio::sync::mpsc;

use self::screen::Screen;
use self::sheet::Tab;
use self::snapshot::Snapshot;
use super::error::{CliError, code};
use super::render;
use super::terminal::Console;

/// Time from one response to the next request.
const REFRESH: Duration = Duration::from_secs(2);
/// A refresh that takes longer is reported on the screen, and tried again.
const FETCH_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) async fn top(client: &Client, console: &mut Console<'_>) -> Result<u8, CliError> {
    let snapshot = Snapshot::fetch(client).await?;
    if console.json || !console.is_terminal || !io::stdout().is_terminal() {
        console.show(&snapshot, |console, snapshot| text(snapshot, console.width))?;
        return Ok(code::DONE);
    }
    // Install signal handlers before entering raw mode, so that a signal cannot leave the terminal unrestored.
    let interrupts = Interrupts::listen();
    let mut terminal = ratatui::try_init().map_err(CliError::Io)?;
    let result = watch(&mut terminal, Screen::new(snapshot), client, interrupts).await;
    // After a hangup there is no terminal to restore, and the destructor would panic while printing that error.
    if ratatui::try_restore().and(terminal.show_cursor()).is_err() {
        std::mem::forget(terminal);
    }
    result
}

fn text(snapshot: &Snapshot, width: u16) -> String {
    let mut text: String = snapshot.summary().map(|line| render::plain(&line) + "\n").concat();
    for tab in Tab::ALL {
        let rows = tab.rows(snapshot).into_iter();
        let rows: Vec<Vec<String>> = rows
            .map(|row| row.into_iter().map(|cell| cell.text).collect())
            .collect();
        if !rows.is_empty() {
            text += &format!("\n{}", render::table(width, tab.columns(), rows));
        }
    }
    text
}

async fn watch(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    client: &Client,
    mut interrupts: Interrupts,
) -> Result<u8, CliError> {
    let (sender, mut input) = mpsc::channel(64);
    // Reading blocks, so it has its own thread, which ends with the process.
    std::thread::spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {});
    let mut refreshes = pin!(futures_util::stream::repeat(()).then(|()| async {
        tokio::time::sleep(REFRESH).await;
        tokio::time::timeout(FETCH_TIMEOUT, Snapshot::fetch(client)).await
    }));
    loop {
        terminal.draw(|frame| screen.draw(frame)).map_err(CliError::Io)?;
        tokio::select! {
            exit_code = interrupts.next() => return Ok(exit_code),
            event = input.recv() => match event {
                Some(Event::Key(key)) => match key.code {
                    KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return Ok(code::INTERRUPTED),
                    KeyCode::Char('q') | KeyCode::Esc => return Ok(code::DONE),
                    key => screen.press(key),
                },
                Some(_) => {}
                None => return Ok(code::IO),
            },
            Some(refresh) = refreshes.next() => match refresh {
                Ok(Ok(snapshot)) => screen.update(snapshot),
                Ok(Err(error)) => match CliError::from(error) {
                    error if error.exit_code() == code::NO_PERMISSION => return Err(error),
                    error => screen.fail(&error.message()),
                },
                Err(_) => screen.fail("no node responds"),
            },
        }
    }
}
