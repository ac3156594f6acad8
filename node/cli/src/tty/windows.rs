//! The console and standard input on Windows, set up to behave like a terminal of Unix.

use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::os::windows::io::{AsHandle, AsRawHandle};
use std::time::Duration;

use holdfast_client::wire::job::Size;
use windows_sys::Win32::System::Console::{
    CONSOLE_MODE, CONSOLE_SCREEN_BUFFER_INFO, DISABLE_NEWLINE_AUTO_RETURN, ENABLE_ECHO_INPUT, ENABLE_LINE_INPUT,
    ENABLE_PROCESSED_INPUT, ENABLE_PROCESSED_OUTPUT, ENABLE_VIRTUAL_TERMINAL_INPUT, ENABLE_VIRTUAL_TERMINAL_PROCESSING,
    GetConsoleMode, GetConsoleOutputCP, GetConsoleScreenBufferInfo, SetConsoleMode, SetConsoleOutputCP,
};

/// The terminal's type if `TERM` is unset.
pub(crate) const TERM: &str = "xterm-256color";
const UTF_8: u32 = 65_001;
const CTRL_Z: u8 = 0x1a;
/// A console reports a new size only among its key events, which reading text discards.
const RESIZE_POLL: Duration = Duration::from_millis(200);

fn mode(stream: &dyn AsRawHandle) -> io::Result<CONSOLE_MODE> {
    let mut mode = 0;
    // SAFETY: the call writes only `mode`, and fails for a handle that is no console.
    match unsafe { GetConsoleMode(stream.as_raw_handle(), &raw mut mode) } {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(mode),
    }
}

fn set_mode(stream: &dyn AsRawHandle, mode: CONSOLE_MODE) -> io::Result<()> {
    // SAFETY: the call takes no pointer, and fails for a handle that is no console.
    match unsafe { SetConsoleMode(stream.as_raw_handle(), mode) } {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Restores a console's mode when it is dropped.
struct ModeChange(Box<dyn AsRawHandle>, CONSOLE_MODE);

impl ModeChange {
    fn new(stream: impl AsRawHandle + 'static, set: CONSOLE_MODE, clear: CONSOLE_MODE) -> io::Result<Self> {
        let before = mode(&stream)?;
        set_mode(&stream, (before | set) & !clear)?;
        Ok(Self(Box::new(stream), before))
    }
}

impl Drop for ModeChange {
    fn drop(&mut self) {
        // The console may be gone.
        let _ = set_mode(&*self.0, self.1);
    }
}

/// Runs a command with buffered standard input, on a console that understands escape sequences and UTF-8.
pub(crate) fn with_input<T>(command: impl FnOnce(&mut dyn BufRead) -> T) -> T {
    const ESCAPES: CONSOLE_MODE = ENABLE_PROCESSED_OUTPUT | ENABLE_VIRTUAL_TERMINAL_PROCESSING;
    // A tuple would drop its fields in order, and both streams usually share one mode.
    let _stdout = ModeChange::new(io::stdout(), ESCAPES, 0);
    let _stderr = ModeChange::new(io::stderr(), ESCAPES, 0);
    // With another code page, Rust rejects output that is not UTF-8, and a workload may print any bytes.
    // SAFETY: these calls take no pointer, and fail without a console.
    let before = unsafe { GetConsoleOutputCP() };
    // SAFETY: as above.
    let set_code_page = |page| unsafe { SetConsoleOutputCP(page) };
    // A shell decodes a pipe with the same code page, so it is left alone unless output goes to the console.
    let is_changed = io::stdout().is_terminal() && set_code_page(UTF_8) != 0;
    // Not locked: only `io::Stdin` decodes the console's UTF-16, so `stdin` must use it too.
    let result = command(&mut BufReader::new(io::stdin()));
    if is_changed {
        set_code_page(before);
    }
    result
}

/// Standard input as a workload expects it.
pub(crate) struct Stdin(());

/// Standard input, without the buffer of [`with_input`].
pub(crate) fn stdin() -> io::Result<Stdin> {
    Ok(Stdin(()))
}

impl Read for Stdin {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = io::stdin().read(buffer)?;
            let is_raw = match mode(&io::stdin()) {
                Ok(mode) => mode & ENABLE_LINE_INPUT == 0,
                // A pipe or a file passes unchanged.
                Err(_) => return Ok(count),
            };
            match (is_raw, count) {
                // Rust reports Ctrl-Z as the end of input.
                (true, 0) => return [CTRL_Z].as_slice().read(buffer),
                (true, _) | (false, 0) => return Ok(count),
                (false, _) => {
                    let line = Vec::from_iter(buffer[..count].iter().copied().filter(|byte| *byte != b'\r'));
                    if !line.is_empty() {
                        return line.as_slice().read(buffer);
                    }
                }
            }
        }
    }
}

/// Returns a standard stream, for use outside the thread that has locked it.
pub(crate) fn unlocked(stream: impl AsHandle) -> io::Result<std::fs::File> {
    stream.as_handle().try_clone_to_owned().map(Into::into)
}

/// Whether standard input may have data.
pub(crate) fn has_input() -> bool {
    !io::stdin().as_raw_handle().is_null()
}

/// Windows stops no process for reading its console.
pub(crate) fn never_stop_for_input() {}

/// Returns the size of the console's window, if the stream is a console.
pub(crate) fn size(stream: impl IsTerminal) -> Option<Size> {
    // Only an output handle has a size.
    let handles = [io::stdout().as_raw_handle(), io::stderr().as_raw_handle()];
    handles.into_iter().filter(|_| stream.is_terminal()).find_map(|handle| {
        let mut info = CONSOLE_SCREEN_BUFFER_INFO::default();
        // SAFETY: the call writes only `info`, and fails for a handle that is no console.
        let window = (unsafe { GetConsoleScreenBufferInfo(handle, &raw mut info) } != 0).then_some(info.srWindow)?;
        Some(Size {
            rows: u16::try_from(window.Bottom - window.Top + 1).ok()?,
            columns: u16::try_from(window.Right - window.Left + 1).ok()?,
        })
    })
}

/// Follows the size of the console's window.
pub(crate) struct Resizes(Option<Size>);

/// Listens for changes of the terminal's size.
pub(crate) fn resizes() -> io::Result<Resizes> {
    Ok(Resizes(size(io::stdin())))
}

impl Resizes {
    /// Waits for the next change. Returns `None` without a console.
    pub(crate) async fn recv(&mut self) -> Option<()> {
        while size(io::stdin())? == self.0? {
            tokio::time::sleep(RESIZE_POLL).await;
        }
        self.0 = size(io::stdin());
        Some(())
    }
}

/// A change to the console's input, which lasts until it is dropped.
pub(crate) struct InputMode {
    _input: ModeChange,
    /// Set in raw mode only.
    output: Option<io::Result<ModeChange>>,
}

impl InputMode {
    /// Passes every key on as it is typed.
    pub(crate) fn raw() -> io::Result<Self> {
        let cooked = ENABLE_LINE_INPUT | ENABLE_ECHO_INPUT | ENABLE_PROCESSED_INPUT;
        Ok(Self {
            _input: ModeChange::new(io::stdin(), ENABLE_VIRTUAL_TERMINAL_INPUT, cooked)?,
            output: Some(ModeChange::new(io::stdout(), DISABLE_NEWLINE_AUTO_RETURN, 0)),
        })
    }

    /// Echoes only the end of a line.
    pub(crate) fn without_echo() -> io::Result<Self> {
        Ok(Self {
            _input: ModeChange::new(io::stdin(), 0, ENABLE_ECHO_INPUT)?,
            output: None,
        })
    }
}

impl Drop for InputMode {
    fn drop(&mut self) {
        if self.output.is_none() {
            // The console did not echo Enter either.
            eprintln!();
        }
    }
}
