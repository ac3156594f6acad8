//! Values as people type them, through the CLI and the API.
