//! The declared devices for which the operator has configured program and reset commands.

use std::collections::BTreeMap;
use std::sync::Mutex;

use holdfast_proto::id::{DeviceId, Name};
use serde::Deserialize;

/// One of the `[[devices.commands]]` of the node's configuration. Commands run in `sh`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Commands {
    /// A declared model.
    #[serde(deserialize_with = "holdfast_base::gpus::deserialize_model")]
    pub model: Name,
    /// Loads `$HOLDFAST_BITSTREAM`.
    pub program: Option<String>,
    /// Clears the state that a lease has left on the device.
    pub reset: String,
    /// A command that takes longer has failed.
    #[serde(default = "timeout_seconds")]
    pub timeout_seconds: u32,
}

fn timeout_seconds() -> u32 {
    300
}

pub(crate) struct Board {
    pub(crate) id: DeviceId,
    pub(crate) index: u16,
    pub(crate) commands: Commands,
    /// Held while a command runs, or while the marker file that names the device's last run is read.
    pub(crate) busy: Mutex<()>,
}

/// The devices that have commands.
#[derive(Default)]
pub struct Boards(pub(crate) BTreeMap<DeviceId, Board>);

impl Boards {
    /// Adds a device, with its number within its model.
    pub fn add(&mut self, id: DeviceId, index: u16, commands: Commands) {
        let busy = Mutex::default();
        self.0.insert(
            id,
            Board {
                id,
                index,
                commands,
                busy,
            },
        );
    }
}
