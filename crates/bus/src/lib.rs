//! The parts of the cluster bus that `quorate dev` and `quorate torture` share with a node. The protocol is
//! in `quorate_replica`, on which these tools must not depend: they would be compiled again after each change
//! of a command.
//!
//! - [`secret`]: the cluster secret and its file.
//! - [`greeting`]: the first message of a connection.

pub mod greeting;
pub mod secret;
