//! The handlers of scripts and functions, and of the node-local commands that they may call.

pub(crate) mod functions;
pub(crate) mod node_queries;
pub(crate) mod script_results;
pub(crate) mod scripting;
pub(crate) mod shebang;
