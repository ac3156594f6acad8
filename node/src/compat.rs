//! Paths under which released versions exported what now lives in other crates. New code imports from those crates.

pub use holdfast_base::{bearer, env, join};
pub use holdfast_client as client;
pub use holdfast_client::{history, wire};
pub use holdfast_device as device;
pub use holdfast_tools::{bench, demo, local, modelled_hosts as fleet, trainer};

#[doc(hidden)]
pub mod allocator {
    pub use mimalloc::MiMalloc as Allocator;
}

#[doc(hidden)]
pub mod api {
    pub use holdfast_api::read::past;
    pub use holdfast_api::route::openapi;
    pub use holdfast_api::{backend as seam, middleware as edge, *};

    // Ten handlers have another signature in `holdfast_api`. A named import shadows the glob.
    pub mod cluster {
        pub use holdfast_api::cluster::*;
        pub use holdfast_api::compat::{cluster_status as status, set_tariff};
    }

    pub mod lease {
        pub use holdfast_api::compat::create_lease as create;
        pub use holdfast_api::lease::*;
    }

    pub mod preview {
        pub use holdfast_api::compat::preview_lease as preview;
        pub use holdfast_api::preview::*;
    }

    pub mod quote {
        pub use holdfast_api::compat::quote_lease as quote;
        pub use holdfast_api::quote::*;
    }

    pub mod reservation {
        pub use holdfast_api::compat::{create_reservation as create, quote_reservation as quote};
        pub use holdfast_api::reservation::*;
    }

    pub mod tenant {
        pub use holdfast_api::compat::limit_tenant as limit;
        pub use holdfast_api::tenant::*;
    }

    pub mod token {
        pub use holdfast_api::compat::create_token as create;
        pub use holdfast_api::token::*;
    }

    pub mod webhook {
        pub use holdfast_api::compat::rotate_webhook as rotate;
        pub use holdfast_api::webhook::*;
    }
}

#[doc(hidden)]
pub mod consensus {
    pub use holdfast_consensus::{acknowledged as promise, clock_skew as walls, *};
}

#[doc(hidden)]
pub mod executor {
    pub use holdfast_executor::{assignment as duty, launch_config as outfit, *};

    pub mod supervisor {
        pub use holdfast_executor::supervisor::{lifecycle as course, *};
    }
}

#[doc(hidden)]
pub mod identity {
    pub use holdfast_base::identity::{ca as authority, data_dir as folder, *};
}

#[doc(hidden)]
pub mod net {
    pub use holdfast_net::{address_book as book, connection_limit as places, *};
}

#[doc(hidden)]
pub mod nodelease {
    pub use holdfast_consensus::nodelease::{client as asker, server as answerer, *};
}

#[doc(hidden)]
pub mod replay {
    pub use holdfast_tools::replay::*;
    pub use holdfast_tools::{table, trace};
}

#[doc(hidden)]
pub mod scheduler {
    pub use holdfast_scheduler::{cluster_view as picture, request as ask, *};
}

#[doc(hidden)]
pub mod telemetry {
    pub use holdfast_base::exposition;
    pub use holdfast_device::telemetry::*;

    pub mod task {
        pub use holdfast_control::telemetry::{AppliedGrade, report};
        pub use holdfast_device::telemetry::task::*;
    }
}

#[doc(hidden)]
pub mod transfer {
    pub use holdfast_net::rate_limit as budget;
    pub use holdfast_transfer::{replicator as courier, *};
}

#[doc(hidden)]
pub mod webhook {
    pub use holdfast_api::delivery::{egress as reach, lifecycle as course, *};
    pub use holdfast_api::dispatcher as deliver;
}

/// Declares a module's hidden aliases. The module invokes it, so that each alias has its released path.
macro_rules! released_names {
    (cli) => {
        #[doc(hidden)]
        pub use self::{PassthroughArgs as PassedOn, lease_ref as which, terminal as console};
    };
    (cli::cluster) => {
        #[doc(hidden)]
        pub use self::MinRunTime as Kept;
    };
    (cli::daemon) => {
        #[doc(hidden)]
        pub use self::{StartupSummary as Serving, exec_chaos as become_chaos};
    };
}

#[cfg(test)]
mod tests;
