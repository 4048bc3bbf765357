//! Reads and validates the settings of a node before it starts.
//!
//! - `flags`: the options of `quorate server`.
//! - `settings`: merges defaults, configuration file, environment and command line; CONFIG REWRITE.
//! - `args`: the validated result.
//! - `bind`, `announce`: the addresses that the node listens on and announces.
//! - `sources`: where each cluster-wide setting came from.
//! - `tls`: loads the certificates that the settings name.
//! - `lifecycle`: leaving and rejoining a cluster under an orchestrator.

pub(crate) mod announce;
pub(crate) mod args;
pub(crate) mod bind;
pub(crate) mod flags;
pub(crate) mod lifecycle;
pub(crate) mod settings;
pub(crate) mod sources;
pub(crate) mod tls;
