//! Fault injection scripts for simulated GPUs.
//!
//! Each line is `TIME gpuSLOT ACTION [VALUE]`, for example `10s gpu3 xid 79`, and `#` starts a comment. Times are
//! relative to the simulator's start. The whole script is validated before any of it runs.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::str::FromStr;

use holdfast_base::duration;
use holdfast_base::text::decode;

const FILE_BYTES_MAX: u64 = 1 << 20;

/// A fault or repair applied to one GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// `temperature C`: the core is held at this temperature.
    Temperature(i32),
    /// `cool`: the temperature follows the load again.
    Cool,
    /// `ecc-single N`: adds N corrected ECC errors.
    EccSingle(u32),
    /// `ecc-double N`: adds N uncorrected ECC errors.
    EccDouble(u32),
    /// `xid CODE`: the driver reports an Xid error.
    Xid(u32),
    /// `remap-pending`: a row remap is pending until a reset.
    RemapPending,
    /// `remap-failed`: a row remap failed.
    RemapFailed,
    /// `pcie-replays N`: adds N PCIe replays.
    PcieReplays(u32),
    /// `nvlink-errors N`: adds N NVLink CRC errors.
    NvlinkErrors(u32),
    /// `throttle MASK`: sets the clock throttle reasons; 0 clears them.
    Throttle(u64),
    /// `leak MIB`: memory stays in use after the workload exits; 0 frees it.
    Leak(u32),
    /// `lose`: the GPU falls off the bus with Xid 79.
    Lose,
    /// `hang`: driver calls for this GPU time out.
    Hang,
    /// `mend`: clears all injected faults. Error counters keep their values.
    Mend,
    /// `idle`: it runs no kernel, even while it is leased.
    Idle,
}

impl Action {
    /// `stall`: full utilization at flat, low power. A new variant would break callers' exhaustive matches, so it is
    /// encoded as a throttle bit that NVML does not use.
    pub(crate) const STALL: Self = Self::Throttle(1 << 63);
}

/// One line of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScriptStep {
    /// Milliseconds after the simulator's start.
    pub at_ms: u64,
    /// The GPU's zero-based index in the specification.
    pub slot: u32,
    /// The action to apply.
    pub action: Action,
}

/// A whole script, ordered by time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Script {
    /// The steps. Those with equal times keep their order in the file.
    pub cues: Vec<ScriptStep>,
}

/// An invalid script line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}; example: `10s gpu3 xid 79`")]
pub struct ScriptError {
    /// The line number, starting at 1.
    pub line: usize,
    /// A description of the error.
    pub problem: String,
}

impl FromStr for Script {
    type Err = ScriptError;

    fn from_str(text: &str) -> Result<Self, ScriptError> {
        Self::parse(text, None)
    }
}

impl Script {
    /// Reads a script for a node with `gpus` simulated GPUs.
    #[doc(hidden)]
    pub fn read(path: &Path, gpus: u32) -> io::Result<Self> {
        let mut bytes = Vec::new();
        if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other("the file is larger than 1 MiB"));
        }
        Self::parse(&decode(&bytes), Some(gpus)).map_err(io::Error::other)
    }

    fn parse(text: &str, gpus: Option<u32>) -> Result<Self, ScriptError> {
        let exists = |step: ScriptStep| match gpus.filter(|count| step.slot >= *count) {
            Some(count) => Err(format!("gpu{} does not exist; the last is gpu{}", step.slot, count - 1)),
            None => Ok(step),
        };
        let text = text.trim_start_matches('\u{feff}').to_ascii_lowercase();
        let mut steps = Vec::new();
        for (index, line) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            let step = parse_step(line).and_then(exists).map_err(|problem| ScriptError {
                line: index + 1,
                problem,
            })?;
            steps.push(step);
        }
        steps.sort_by_key(|step| step.at_ms);
        Ok(Self { cues: steps })
    }
}

fn parse_step(line: &str) -> Result<ScriptStep, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (time, gpu, action, value) = match words[..] {
        [time, gpu, action] => (time, gpu, action, None),
        [time, gpu, action, value] => (time, gpu, action, Some(value)),
        _ => return Err("expected a time, a GPU, an action and at most one value".to_owned()),
    };
    let at_ms = parse_time(time).ok_or_else(|| format!("{time:?} is not a time such as 250ms, 10s or 2m"))?;
    let slot = gpu.strip_prefix("gpu").and_then(|digits| digits.parse().ok());
    let slot = slot.ok_or_else(|| format!("{gpu:?} is not a GPU such as gpu0"))?;
    Ok(ScriptStep {
        at_ms,
        slot,
        action: parse_action(action, value)?,
    })
}

fn parse_time(text: &str) -> Option<u64> {
    Some(duration::parse(text.trim_start_matches('+')).ok()?.0)
}

fn parse_action(action: &str, value: Option<&str>) -> Result<Action, String> {
    let plain = match action {
        "cool" => Some(Action::Cool),
        "remap-pending" => Some(Action::RemapPending),
        "remap-failed" => Some(Action::RemapFailed),
        "lose" => Some(Action::Lose),
        "idle" => Some(Action::Idle),
        "stall" => Some(Action::STALL),
        "hang" => Some(Action::Hang),
        "mend" => Some(Action::Mend),
        _ => None,
    };
    match (plain, value) {
        (Some(action), None) => Ok(action),
        (Some(_), Some(_)) => Err(format!("{action} takes no value")),
        (None, value) => parse_valued(action, value),
    }
}

fn parse_valued(action: &str, value: Option<&str>) -> Result<Action, String> {
    match action {
        "temperature" => number(action, value).map(Action::Temperature),
        "ecc-single" => number(action, value).map(Action::EccSingle),
        "ecc-double" => number(action, value).map(Action::EccDouble),
        "xid" => number(action, value).map(Action::Xid),
        "pcie-replays" => number(action, value).map(Action::PcieReplays),
        "nvlink-errors" => number(action, value).map(Action::NvlinkErrors),
        "throttle" => number(action, value).map(Action::Throttle),
        "leak" => number(action, value).map(Action::Leak),
        _ => Err(format!("unknown action {action:?}")),
    }
}

fn number<T: FromStr>(action: &str, value: Option<&str>) -> Result<T, String> {
    value
        .and_then(|value| match value.strip_prefix("0x") {
            Some(digits) => u64::from_str_radix(digits, 16).ok()?.to_string().parse().ok(),
            None => value.parse().ok(),
        })
        .ok_or_else(|| format!("{action} needs a number"))
}

released_names!(script);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn steps_are_sorted_by_time() {
        let script: Script = "# two faults\n2m gpu1 lose\n\n10s gpu3 xid 79  # off the bus\n10s gpu0 ecc-double 1\n"
            .parse()
            .unwrap();
        let expected = [
            ScriptStep {
                at_ms: 10_000,
                slot: 3,
                action: Action::Xid(79),
            },
            ScriptStep {
                at_ms: 10_000,
                slot: 0,
                action: Action::EccDouble(1),
            },
            ScriptStep {
                at_ms: 120_000,
                slot: 1,
                action: Action::Lose,
            },
        ];
        assert_eq!(script.cues, expected);
    }

    #[test]
    fn ordinary_spellings_and_encodings_are_accepted() {
        let expected = [ScriptStep {
            at_ms: 90_000,
            slot: 1,
            action: Action::Throttle(64),
        }];
        for text in ["1m30s GPU1 Throttle 0x40\r\n", "# 90 °C\r1.5m\tgpu1  throttle 64"] {
            let marked = format!("\u{feff}{text}");
            let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), marked.as_bytes(), &utf16] {
                assert_eq!(Script::parse(&decode(bytes), Some(2)).unwrap().cues, expected);
            }
        }
    }

    #[test]
    fn errors_name_the_line_and_the_problem() {
        for (line, problem) in [
            ("10s gpu0", "expected a time"),
            ("10s gpu0 xid 7 9", "expected a time"),
            ("10 gpu0 lose", "is not a time"),
            ("99999999999999999999s gpu0 lose", "is not a time"),
            ("18446744073709551615h gpu0 lose", "is not a time"),
            ("10s card0 lose", "is not a GPU"),
            ("10s gpu-1 lose", "is not a GPU"),
            ("10s gpu0 explode", "unknown action"),
            ("10s gpu0 xid", "needs a number"),
            ("10s gpu0 xid -1", "needs a number"),
            ("10s gpu0 lose 1", "takes no value"),
        ] {
            let error = format!("\n{line}").parse::<Script>().unwrap_err();
            assert_eq!(error.line, 2);
            assert!(error.problem.contains(problem), "{line}: {}", error.problem);
        }
    }
}
