//! The subcommands that have no crate of their own: `check`, `proxy`, `status` and `upgrade`. `overview` is shared by `status` and `check`.

pub(crate) mod check;
pub(crate) mod overview;
pub(crate) mod proxy;
pub(crate) mod status;
pub(crate) mod upgrade;
