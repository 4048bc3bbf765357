//! The subcommands that have no crate of their own: `check`, `proxy`, `region`, `replay`, `status` and
//! `upgrade`. `status` and `check` share `overview`.

pub(crate) mod check;
pub(crate) mod overview;
pub(crate) mod proxy;
pub(crate) mod region;
pub(crate) mod replay;
pub(crate) mod status;
pub(crate) mod upgrade;
