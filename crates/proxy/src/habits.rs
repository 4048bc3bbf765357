//! What commands do to a session, and how a session at another node becomes like it.

use std::collections::BTreeMap;

use quorate_keyspace::command::{Flags, Handler, resolve};
use quorate_keyspace::{keys_of, slot};

/// What the proxy has to know of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It reads keys, the first of them in this slot.
    Read(u16),
    /// It neither shows data nor changes anything.
    Idle,
    /// It changes nothing, and may show data.
    Look,
    /// It may change something,
    Write,
    /// and may take any time.
    Wait,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    /// It changes the session in a way that can be repeated.
    Habit,
    /// READONLY and READWRITE, which change how the proxy routes reads.
    ReadOnly(bool),
    /// It asks to be told of other nodes.
    Redirect,
    /// Behind it replies cannot be counted, or the node has something that no other one can be given.
    Binds,
    /// A line of an HTTP request, which a web page can make a browser send.
    Http,
    /// Not known here: if the node takes it, it binds.
    Strange,
}

impl Kind {
    pub(crate) fn of(args: &[&[u8]]) -> Self {
        let Ok(command) = resolve(args) else {
            let is = |name: &[u8]| args[0].eq_ignore_ascii_case(name);
            return match () {
                // A refused EXEC ends its transaction, too.
                () if is(b"exec") => Self::Exec,
                () if is(b"post") || is(b"host:") => Self::Http,
                () => Self::Strange,
            };
        };
        match command.handler {
            _ if command.may_wait(args) => return Self::Wait,
            Handler::Read(_) | Handler::ReadOrWait { .. } => {
                return keys_of(args).next().map_or(Self::Look, |key| Self::Read(slot(key)));
            }
            Handler::Write(_) => return Self::Write,
            _ => {}
        }
        match command.name {
            "multi" => Self::Multi,
            "exec" => Self::Exec,
            "discard" => Self::Discard,
            "watch" => Self::Watch,
            "unwatch" => Self::Unwatch,
            "ping" | "echo" | "time" | "info" => Self::Idle,
            "wait" | "waitaof" => Self::Wait,
            "auth" | "hello" | "select" | "reset" | "client|setname" | "client|setinfo"
            | "client|no-evict" | "client|no-touch" => Self::Habit,
            "readonly" | "readwrite" => Self::ReadOnly(command.name == "readonly"),
            "quorate|redirect" | "client|maint_notifications" => Self::Redirect,
            "monitor" | "client|reply" | "client|tracking" | "quorate|backup" | "sync" | "psync"
            | "replconf" | "quit" | "shutdown" => Self::Binds,
            name if name.ends_with("subscribe") => Self::Binds,
            _ if command.flags.contains(Flags::READONLY) => Self::Look,
            _ => Self::Write,
        }
    }

    /// Whether it is sent when all before it is answered, and answered before anything else is sent.
    pub(crate) fn stands_alone(self) -> bool {
        matches!(
            self,
            Self::Habit | Self::ReadOnly(_) | Self::Redirect | Self::Binds | Self::Http | Self::Strange
        )
    }

    /// Whether it may be sent again.
    pub(crate) fn is_harmless(self) -> bool {
        matches!(
            self,
            Self::Read(_)
                | Self::Idle
                | Self::Look
                | Self::Habit
                | Self::ReadOnly(_)
                | Self::Watch
                | Self::Unwatch
                | Self::Multi
        )
    }
}

/// What a session is like.
#[derive(Default)]
pub(crate) struct Habits {
    /// The last command that has set each thing. The login comes first.
    lines: BTreeMap<Vec<u8>, Vec<Vec<u8>>>,
    pub(crate) is_logged_in: bool,
    pub(crate) is_readonly: bool,
    pub(crate) in_multi: bool,
    watches: bool,
}

impl Habits {
    pub(crate) fn lines(&self) -> impl Iterator<Item = &Vec<Vec<u8>>> {
        self.lines.values()
    }

    /// Whether only its home can go on with it for now.
    pub(crate) fn in_transaction(&self) -> bool {
        self.in_multi || self.watches
    }

    /// A command was answered, with an error or not.
    pub(crate) fn follow(&mut self, kind: Kind, is_taken: bool) {
        match kind {
            Kind::Multi => self.in_multi |= is_taken,
            Kind::Exec | Kind::Discard if self.in_multi && (is_taken || kind == Kind::Exec) => {
                (self.in_multi, self.watches) = (false, false)
            }
            Kind::Watch | Kind::Unwatch if is_taken && !self.in_multi => self.watches = kind == Kind::Watch,
            _ => {}
        }
    }

    /// The node has taken a [`Kind::Habit`].
    pub(crate) fn learn(&mut self, line: &[&[u8]]) {
        let name = line[0].to_ascii_lowercase();
        self.is_logged_in = true;
        let (thing, line) = match (&name[..], line) {
            (b"reset", _) => return *self = Self::default(),
            (b"hello", [_]) => return,
            (b"hello", [_, _, options @ ..]) => {
                let mut options = options;
                while let [word, value, rest @ ..] = options {
                    options = if word.eq_ignore_ascii_case(b"auth") && !rest.is_empty() {
                        self.learn(&options[..3]);
                        &rest[1..]
                    } else {
                        self.learn(&[b"client", word, value]);
                        rest
                    };
                }
                (name, &line[..2])
            }
            (b"client", [words @ .., _]) => (words.concat().to_ascii_lowercase(), line),
            _ => (name, line),
        };
        self.lines.insert(thing, line.iter().map(|word| word.to_vec()).collect());
    }
}
