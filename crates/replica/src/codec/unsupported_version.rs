//! The error for data that another version wrote (R84). It must not read like corruption, or the operator
//! might delete the data.

use std::fmt::Display;
use std::io;

/// Builds the error. `what` names the data and the versions that this binary supports.
pub(crate) fn other_version(what: impl Display) -> io::Error {
    let text = format!(
        "{what}. Another version of quorate wrote it: start that version, or a newer one, on this data \
         directory. Nothing is damaged, and nothing has to be removed"
    );
    io::Error::new(io::ErrorKind::Unsupported, text)
}
