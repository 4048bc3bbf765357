//! Classifies commands by their effect on a session, and records the session state so that it can be replayed
//! at another node.

use std::collections::BTreeMap;

use quorate_keyspace::command::{Control, Flags, Handler, Props, SearchCommand, control_of, resolve};
use quorate_keyspace::{keys_of, slot};

/// The class of a command, which decides how it is routed and whether it can be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Reads keys. The first key is in this slot.
    Read(u16),
    /// Neither returns data nor changes anything.
    NoData,
    /// Changes nothing, but may return data.
    OtherRead,
    /// May change something.
    Write,
    /// May change something, and may block indefinitely.
    Blocking,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    /// Changes the session state in a way that can be replayed.
    SetsState,
    /// READONLY and READWRITE, which change how the proxy routes reads.
    ReadOnly(bool),
    /// Asks for redirects or notifications that name other nodes.
    Redirect,
    /// Pins the connection: replies can no longer be matched to commands, or the node has state that cannot
    /// be replayed.
    Pins,
    /// A line of an HTTP request, which a web page can make a browser send.
    Http,
    /// Unknown to the proxy. If the node accepts it, it pins the connection.
    Unknown,
}

impl Kind {
    pub(crate) fn of(args: &[&[u8]]) -> Self {
        let Ok(command) = resolve(args) else {
            let is = |name: &[u8]| args[0].eq_ignore_ascii_case(name);
            return match () {
                // A refused EXEC ends its transaction, too.
                () if control_of(args[0]) == Control::Exec => Self::Exec,
                () if is(b"post") || is(b"host:") => Self::Http,
                () => Self::Unknown,
            };
        };
        match command.handler {
            _ if command.may_block(args) => return Self::Blocking,
            Handler::Read(_) | Handler::ReadOrBlock { .. } => {
                return keys_of(args).next().map_or(Self::OtherRead, |key| Self::Read(slot(key)));
            }
            Handler::Write(_) => return Self::Write,
            _ => {}
        }
        match command.control {
            Control::Multi => Self::Multi,
            Control::Exec => Self::Exec,
            Control::Discard => Self::Discard,
            Control::Watch => Self::Watch,
            Control::Unwatch => Self::Unwatch,
            Control::ReadOnly(is_on) => Self::ReadOnly(is_on),
            _ if command.has(Props::NO_DATA) => Self::NoData,
            _ if command.has(Props::WAITS) => Self::Blocking,
            _ if command.has(Props::SETS_STATE) => Self::SetsState,
            _ if command.has(Props::NAMES_NODES) => Self::Redirect,
            _ if command.has(Props::PINS) => Self::Pins,
            // Repeating a cursor read would skip a page.
            _ if matches!(command.search, Some(SearchCommand::CursorRead | SearchCommand::CursorDelete)) => {
                Self::Write
            }
            _ if command.flags.contains(Flags::READONLY) => Self::OtherRead,
            _ => Self::Write,
        }
    }

    /// Whether the command must be the only one in flight.
    pub(crate) fn stands_alone(self) -> bool {
        matches!(
            self,
            Self::SetsState | Self::ReadOnly(_) | Self::Redirect | Self::Pins | Self::Http | Self::Unknown
        )
    }

    /// Whether the command is safe to retry.
    pub(crate) fn is_retryable(self) -> bool {
        matches!(
            self,
            Self::Read(_)
                | Self::NoData
                | Self::OtherRead
                | Self::SetsState
                | Self::ReadOnly(_)
                | Self::Watch
                | Self::Unwatch
                | Self::Multi
        )
    }
}

/// The state of a client's session.
#[derive(Default)]
pub(crate) struct SessionState {
    /// The last command that set each property. AUTH sorts first.
    lines: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    pub(crate) is_logged_in: bool,
    pub(crate) is_readonly: bool,
    pub(crate) in_multi: bool,
    watches: bool,
}

impl SessionState {
    pub(crate) fn lines(&self) -> impl Iterator<Item = &Vec<Vec<u8>>> {
        self.lines.values()
    }

    /// Whether the session is in MULTI or watches keys, and so cannot move to another node.
    pub(crate) fn in_transaction(&self) -> bool {
        self.in_multi || self.watches
    }

    /// Updates the transaction state after a reply. `succeeded`: the reply was not an error.
    pub(crate) fn on_reply(&mut self, kind: Kind, succeeded: bool) {
        match kind {
            Kind::Multi => self.in_multi |= succeeded,
            Kind::Exec | Kind::Discard if self.in_multi && (succeeded || kind == Kind::Exec) => {
                (self.in_multi, self.watches) = (false, false)
            }
            Kind::Watch | Kind::Unwatch if succeeded && !self.in_multi => self.watches = kind == Kind::Watch,
            _ => {}
        }
    }

    /// Records a [`Kind::SetsState`] command that the node has accepted.
    pub(crate) fn record(&mut self, line: &[&[u8]]) {
        let name = line[0].to_ascii_lowercase();
        self.is_logged_in = true;
        // By name: the name is the key under which a later command replaces this one.
        let (property, line) = match (&name[..], line) {
            (b"reset", _) => return *self = Self::default(),
            (b"hello", [_]) => return,
            (b"hello", [_, _, options @ ..]) => {
                let mut options = options;
                while let [word, value, rest @ ..] = options {
                    options = if word.eq_ignore_ascii_case(b"auth") && !rest.is_empty() {
                        self.record(&options[..3]);
                        &rest[1..]
                    } else {
                        self.record(&[b"client", word, value]);
                        rest
                    };
                }
                (name, &line[..2])
            }
            (b"client", [words @ .., _]) => (words.concat().to_ascii_lowercase(), line),
            _ => (name, line),
        };
        self.lines.insert(property, line.iter().map(|word| word.to_vec()).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_is_a_read_and_a_cursor_read_is_not() {
        let kind = |line: &str| Kind::of(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
        for line in ["FT.SEARCH i *", "FT.AGGREGATE i * WITHCURSOR", "FT.INFO i", "FT.TAGVALS i tag"] {
            assert!(matches!(kind(line), Kind::OtherRead), "{line}");
        }
        for line in ["FT.CURSOR READ i 1", "FT.CURSOR DEL i 1", "FT.DROPINDEX i", "FT.DROPINDEX i DD"] {
            assert!(matches!(kind(line), Kind::Write), "{line}");
        }
    }
}
