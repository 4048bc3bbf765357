//! The MONITOR clients, which receive the commands that this node's clients execute.

use std::cell::{Cell, RefCell};
use std::fmt::Write;
use std::rc::{Rc, Weak};

use quorate_env::clock;
use quorate_keyspace::command::{Command, Flags};

use super::redacted_args;
use crate::connection::Connection;

/// Longer arguments are truncated.
const ARG_BYTES_MAX: usize = 1 << 20;
/// Once a line has this length, the remaining arguments are omitted.
const LINE_BYTES_MAX: usize = 4 << 20;

/// The connections in MONITOR mode.
#[derive(Default)]
pub(crate) struct Monitors {
    is_active: Cell<bool>,
    connections: RefCell<Vec<Weak<Connection>>>,
}

impl Monitors {
    /// Whether there is any monitor. Checked for every command.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// Puts a connection into MONITOR mode.
    pub(crate) fn add(&self, connection: &Rc<Connection>) {
        if !connection.modes.monitors.replace(true) {
            self.connections.borrow_mut().push(Rc::downgrade(connection));
            self.is_active.set(true);
        }
    }

    /// Takes a connection out of MONITOR mode.
    pub(crate) fn remove(&self, connection: &Connection) {
        connection.modes.monitors.set(false);
        self.clean();
    }

    fn clean(&self) {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|c| c.upgrade().is_some_and(|c| c.modes.monitors.get() && !c.closing.get()));
        self.is_active.set(!connections.is_empty());
    }

    /// The line for a command, unless it is hidden from monitors. `by` is the client's address, or `lua`.
    pub(crate) fn line(db: usize, by: &str, command: &Command, args: &[&[u8]]) -> Option<String> {
        if command.flags.intersects(Flags::ADMIN.union(Flags::SKIP_MONITOR)) && !is_script(command) {
            return None;
        }
        let mut line = format!("[{db} {by}]");
        let args = redacted_args(command, args);
        for (n, arg) in args.iter().enumerate() {
            if line.len() > LINE_BYTES_MAX {
                // Writing to a String cannot fail.
                let _ = write!(line, " ... ({} more arguments)", args.len() - n);
                break;
            }
            line.push_str(" \"");
            quote(&arg[..arg.len().min(ARG_BYTES_MAX)], &mut line);
            if arg.len() > ARG_BYTES_MAX {
                // Writing to a String cannot fail.
                let _ = write!(line, "... ({} more bytes)", arg.len() - ARG_BYTES_MAX);
            }
            line.push('"');
        }
        Some(line)
    }

    /// Sends a line to all monitors.
    pub(crate) fn feed(&self, line: &str) {
        let ms = clock::wall_ms();
        let line = format!("+{}.{:06} {line}\r\n", ms / 1000, ms % 1000 * 1000);
        let connections: Vec<_> = self.connections.borrow().iter().filter_map(Weak::upgrade).collect();
        connections.iter().for_each(|c| c.push(line.as_bytes()));
        if connections.is_empty() || connections.iter().any(|c| c.closing.get()) {
            self.clean();
        }
    }
}

/// EVAL and FCALL are shown despite their flags, because in Redis they feed the monitors themselves.
fn is_script(command: &Command) -> bool {
    command.is_script()
}

/// Escapes bytes for a quoted string.
fn quote(bytes: &[u8], out: &mut String) {
    for byte in bytes {
        match byte {
            b'\\' | b'"' => out.extend(['\\', char::from(*byte)]),
            b'\n' => out.push_str("\\n"),
            b'\r' => out.push_str("\\r"),
            b'\t' => out.push_str("\\t"),
            0x07 => out.push_str("\\a"),
            0x08 => out.push_str("\\b"),
            b' '..=b'~' => out.push(char::from(*byte)),
            _ => {
                let _ = write!(out, "\\x{byte:02x}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::command::named;

    use super::*;

    fn line(args: &[&[u8]]) -> Option<String> {
        Monitors::line(3, "127.0.0.1:5", named(args).expect("the command exists"), args)
    }

    #[test]
    fn arguments_are_quoted_and_secrets_hidden() {
        let shown = line(&[b"set", b"a b\"\\", b"\x00\xff\r\n\t\x07\x08"]);
        assert_eq!(shown.as_deref(), Some(r#"[3 127.0.0.1:5] "set" "a b\"\\" "\x00\xff\r\n\t\a\b""#));
        assert_eq!(line(&[b"auth", b"pw"]).as_deref(), Some(r#"[3 127.0.0.1:5] "auth" "(redacted)""#));
    }

    #[test]
    fn admin_commands_are_hidden_and_scripts_are_shown() {
        assert_eq!(line(&[b"config", b"get", b"port"]), None);
        assert!(line(&[b"eval", b"return 1", b"0"]).is_some());
        assert!(line(&[b"fcall", b"f", b"0"]).is_some());
    }

    #[test]
    fn a_very_long_argument_is_cut() {
        let long = vec![b'x'; ARG_BYTES_MAX + 7];
        let shown = line(&[b"echo", &long]).expect("the command is shown");
        assert!(shown.ends_with("xxx... (7 more bytes)\""));
    }
}
