//! Sets a pseudoterminal's size and modes, and ends its input, through its master.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use holdfast_client::wire::job::Size;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer};
use rustix::termios::{
    self, InputModes, LocalModes, OptionalActions, OutputModes, QueueSelector, SpecialCodeIndex as Code, Termios,
    Winsize,
};

// The opcodes of RFC 4254, section 8, and RFC 8160 that Linux has. A pseudoterminal ignores parity and character size.
const CHARACTERS: [(u8, Code); 15] = [
    (1, Code::VINTR),
    (2, Code::VQUIT),
    (3, Code::VERASE),
    (4, Code::VKILL),
    (5, Code::VEOF),
    (6, Code::VEOL),
    (7, Code::VEOL2),
    (8, Code::VSTART),
    (9, Code::VSTOP),
    (10, Code::VSUSP),
    (12, Code::VREPRINT),
    (13, Code::VWERASE),
    (14, Code::VLNEXT),
    (16, Code::VSWTC),
    (18, Code::VDISCARD),
];
/// From opcode 30.
const INPUT: [InputModes; 13] = [
    InputModes::IGNPAR,
    InputModes::PARMRK,
    InputModes::INPCK,
    InputModes::ISTRIP,
    InputModes::INLCR,
    InputModes::IGNCR,
    InputModes::ICRNL,
    InputModes::IUCLC,
    InputModes::IXON,
    InputModes::IXANY,
    InputModes::IXOFF,
    InputModes::IMAXBEL,
    InputModes::IUTF8,
];
/// From opcode 50.
const LOCAL: [LocalModes; 13] = [
    LocalModes::ISIG,
    LocalModes::ICANON,
    LocalModes::XCASE,
    LocalModes::ECHO,
    LocalModes::ECHOE,
    LocalModes::ECHOK,
    LocalModes::ECHONL,
    LocalModes::NOFLSH,
    LocalModes::TOSTOP,
    LocalModes::IEXTEN,
    LocalModes::ECHOCTL,
    LocalModes::ECHOKE,
    LocalModes::PENDIN,
];
/// From opcode 70.
const OUTPUT: [OutputModes; 6] = [
    OutputModes::OPOST,
    OutputModes::OLCUC,
    OutputModes::ONLCR,
    OutputModes::OCRNL,
    OutputModes::ONOCR,
    OutputModes::ONLRET,
];
const OUTPUT_SPEED: u8 = 129;
/// The value of a character that is turned off. Linux uses 0.
const DISABLED: u32 = 255;
/// How often Ctrl-D is offered after the input has ended, and for how long.
const OFFER_EVERY: Duration = Duration::from_millis(250);
const OFFER_FOR: Duration = Duration::from_millis(10);

pub(super) fn resize(master: &OwnedFd, Size { rows, columns }: Size) -> io::Result<()> {
    Ok(termios::tcsetwinsize(
        master,
        Winsize {
            ws_row: rows,
            ws_col: columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )?)
}

/// Applies the modes of an SSH client's terminal.
pub(super) fn set_modes(master: &OwnedFd, modes: &[(u8, u32)]) -> io::Result<()> {
    let mut settings = termios::tcgetattr(master)?;
    modes
        .iter()
        .for_each(|(opcode, value)| set_mode(&mut settings, *opcode, *value));
    Ok(termios::tcsetattr(master, OptionalActions::Now, &settings)?)
}

/// Types Ctrl-D once all input has been read, because a terminal cannot be half closed.
///
/// In canonical mode every waiting reader gets one, as from a pipe. One that nobody reads is taken back, because Linux turns
/// it into a NUL when a program changes to raw mode. In raw mode it is a key, so it is typed once.
pub(super) async fn end_input(master: &OwnedFd) -> io::Result<()> {
    // Not kept open, or the master would not see the end of the output.
    let slave = || ioctl_tiocgptpeer(master, OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC);
    loop {
        tokio::time::sleep(OFFER_EVERY).await;
        let settings = termios::tcgetattr(master)?;
        let key = settings.special_codes[Code::VEOF];
        if key == 0 || has_input(&slave()?)? {
            continue;
        }
        rustix::io::write(master, &[key])?;
        if !settings.local_modes.contains(LocalModes::ICANON) {
            return Ok(());
        }
        tokio::time::sleep(OFFER_FOR).await;
        // Ctrl-D counts as input but not as a byte, unlike an unfinished line that it has completed.
        let slave = slave()?;
        if has_input(&slave)? && rustix::io::ioctl_fionread(&slave)? == 0 {
            termios::tcflush(&slave, QueueSelector::IFlush)?;
        }
    }
}

fn has_input(slave: &OwnedFd) -> io::Result<bool> {
    Ok(poll(&mut [PollFd::new(slave.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO)? > 0)
}

fn set_mode(settings: &mut Termios, opcode: u8, value: u32) {
    match usize::from(opcode) {
        at @ 30..=42 => settings.input_modes.set(INPUT[at - 30], value != 0),
        at @ 50..=62 => settings.local_modes.set(LOCAL[at - 50], value != 0),
        at @ 70..=75 => settings.output_modes.set(OUTPUT[at - 70], value != 0),
        // Speed 0 would mean a hangup.
        _ if opcode == OUTPUT_SPEED && value > 0 => drop(settings.set_speed(value)),
        _ if let Some((_, code)) = CHARACTERS.iter().find(|(known, _)| *known == opcode) => {
            settings.special_codes[*code] = if value == DISABLED { 0 } else { value as u8 };
        }
        _ => {}
    }
}
