//! Reconciles the node's replicated inventory with the devices that are present.

use std::sync::Arc;
use std::time::Duration;

use holdfast_consensus::Propose;
use holdfast_proto::command::{Command, by_node};
use holdfast_proto::device::Device;
use holdfast_proto::id::{Incarnation, NodeId};
use holdfast_proto::node::Inventory;
use holdfast_storage::source::{ReadState, Subscription};
use openraft_rt::{AsyncRuntime, Select2};
use tokio::sync::watch;

/// Delay after a report, before the state is checked again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reports the inventory of one incarnation of a node.
pub struct InventoryTask {
    /// The node.
    pub me: NodeId,
    /// This daemon's incarnation.
    pub incarnation: Incarnation,
    /// The inventory apart from its devices.
    pub measured: Inventory,
    /// This replica's state.
    pub state: ReadState,
    /// Proposes commands through the leader.
    pub propose: Arc<dyn Propose>,
}

impl InventoryTask {
    /// Proposes the inventory whenever the detected devices differ from those recorded for this incarnation. Returns
    /// when the replica or the device sampler stops.
    pub async fn run<RT: AsyncRuntime>(self, mut detected: watch::Receiver<Vec<Device>>, mut applied: Subscription) {
        loop {
            let mut inventory = self.measured.clone();
            inventory.devices.clone_from(&detected.borrow_and_update());
            inventory.devices.sort_by_key(|device| device.id);
            let state = (self.state)();
            let recorded = state.nodes.get(&self.me);
            let registered = recorded.is_some_and(|node| node.incarnation == Some(self.incarnation));
            let is_current =
                recorded.is_some_and(|node| node.inventory_known() && node.inventory.as_ref() == Some(&inventory));
            // The state machine rejects an empty list from a node that had devices; health reports cover that case.
            let previous = recorded.and_then(|node| node.inventory.as_ref());
            let emptied = inventory.devices.is_empty() && previous.is_some_and(|previous| !previous.devices.is_empty());
            if registered && !is_current && !emptied {
                let command = Command::ReportInventory {
                    node: self.me,
                    incarnation: self.incarnation,
                    inventory,
                };
                let outcome = self.propose.propose(by_node(self.me, command)).await;
                tracing::debug!(?outcome, "inventory report");
                RT::sleep(RETRY_DELAY).await;
                continue;
            }
            let is_running = if registered {
                detected.changed().await.is_ok()
            } else {
                match RT::select2(detected.changed(), applied.changed()).await {
                    Select2::First(changed) => changed.is_ok(),
                    Select2::Second(advanced) => advanced.is_some(),
                }
            };
            if !is_running {
                return;
            }
        }
    }
}
