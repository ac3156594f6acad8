//! The commands that take `--stale` and `--at`.

use super::checkpoint::CheckpointCommand;
use super::{Command, image, price, secret, tariff, tenant, token, topology, volume, webhook, workspace};

/// Whether a command only reads cluster state, and so can use a stale or historical view.
pub(super) fn reads(command: &Command) -> bool {
    use super::node_syntax::ClusterCommand as Cluster;
    match command {
        Command::Token(command) => matches!(command, token::TokenCommand::List),
        Command::Tenant(command) => matches!(command, tenant::TenantCommand::List),
        Command::Secret(command) => matches!(command, secret::SecretCommand::List(_)),
        Command::Service(command) => command.is_read(),
        Command::Team(command) => command.is_read(),
        Command::Ssh(command) => command.is_read(),
        Command::Fleet(command) => command.is_read(),
        Command::Workspace(workspace::WorkspaceCommand::Shared(verb)) => verb.is_read(),
        Command::Volume(volume::VolumeCommand::Shared(verb)) => verb.is_read(),
        Command::SharedRoot(command) => command.is_read(),
        Command::Topology(command) => matches!(command, topology::TopologyCommand::Show),
        Command::Template(command) => command.is_read(),
        Command::Image(command) => matches!(command, image::ImageCommand::List),
        Command::Price(command) => matches!(command, price::PriceCommand::List),
        Command::Tariff(command) => matches!(command, tariff::TariffCommand::Show { .. }),
        Command::Storefront(command) => matches!(command, super::storefront::StorefrontCommand::Show),
        Command::SignUp(command) => matches!(command, super::sign_up::SignUpCommand::List { .. }),
        Command::Webhook(command) => {
            matches!(
                command,
                webhook::WebhookCommand::List | webhook::WebhookCommand::Show(_)
            )
        }
        Command::Cluster(Cluster::SupportBundle { .. }) => true,
        Command::Cluster(command) => matches!(command, Cluster::Status | Cluster::State | Cluster::Backup { .. }),
        Command::Nodes
        | Command::Gpus
        | Command::Balance(_)
        | Command::Payment(_)
        | Command::Plan(_)
        | Command::ListQueue(_)
        | Command::Reservations
        | Command::ListLeases(_)
        | Command::Show(_)
        | Command::Checkpoints(_)
        | Command::Checkpoint(CheckpointCommand::List(_) | CheckpointCommand::Download(_))
        | Command::Logs(_)
        | Command::Why(_)
        | Command::Events(_)
        | Command::Audit(_)
        | Command::Subscriptions
        | Command::Invoice(_)
        | Command::Invoices(_)
        | Command::Usage(_)
        | Command::Sla(_)
        | Command::Bill(_) => true,
        _ => false,
    }
}
