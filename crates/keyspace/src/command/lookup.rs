//! Command lookup by name, with the arity check and Redis's errors.

use std::sync::LazyLock;

use quorate_data::{error::CommandError, level::Behaviour};

use super::compatibility::not_implemented;
use super::server::debug;
use super::{Command, Control, Props, table};

/// The size of the index. At most half of the buckets are used.
const BUCKETS: usize = table::HASH_BUCKETS;

/// The longest part of a command line that an error quotes.
const QUOTED_LEN_MAX: usize = 128;

/// An open-addressing hash table. It is on the hot path: every command is looked up twice.
struct Index(Box<[Option<Bucket>; BUCKETS]>);

#[derive(Clone, Copy)]
struct Bucket {
    fingerprint: Fingerprint,
    symbols: Symbols,
    command: &'static Command,
}

/// The bytes of a name that its fingerprint does not identify. It identifies up to 16 letters, in either
/// case.
#[derive(Clone, Copy)]
enum Symbols {
    None,
    /// One that is not a letter, as in `EVAL_RO` and `JSON.GET`.
    One {
        at: u8,
        byte: u8,
    },
    Unknown,
}

impl Symbols {
    fn of(name: &[u8]) -> Self {
        let mut others = (0..).zip(name).filter(|(_, byte)| !byte.is_ascii_alphabetic());
        match (others.next(), others.next()) {
            _ if name.len() > 16 => Self::Unknown,
            (None, _) => Self::None,
            (Some((at, &byte)), None) => Self::One { at, byte },
            _ => Self::Unknown,
        }
    }
}

static INDEX: LazyLock<Index> = LazyLock::new(|| {
    let mut buckets = Box::new([None; BUCKETS]);
    for command in table::all() {
        let name = command.name.as_bytes();
        let fingerprint = Fingerprint::of(name).expect("every command has a name");
        let free = (fingerprint.bucket()..)
            .find(|i| buckets[i % BUCKETS].is_none())
            .expect("half of the buckets are free");
        let symbols = Symbols::of(name);
        buckets[free % BUCKETS] = Some(Bucket { fingerprint, symbols, command });
    }
    Index(buckets)
});

/// Looks up a client command by its case-insensitive name. Internal commands are not found.
#[must_use]
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    let (wanted, buckets) = (Fingerprint::of(name)?, &INDEX.0);
    let mut i = wanted.bucket();
    while let Some(Bucket { fingerprint, symbols, command }) = &buckets[i % BUCKETS] {
        let is_confirmed = || match symbols {
            Symbols::None => true,
            Symbols::One { at, byte } => name[usize::from(*at)] == *byte,
            Symbols::Unknown => command.name.as_bytes().eq_ignore_ascii_case(name),
        };
        if *fingerprint == wanted && is_confirmed() {
            return Some(command);
        }
        i += 1;
    }
    None
}

/// Whether the client command of this name has any of these properties. Its subcommands do not count.
#[must_use]
pub fn has_props(name: &[u8], props: Props) -> bool {
    lookup(name).is_some_and(|command| command.has(props))
}

/// The [`Control`] of the client command of this name, for a line that may be invalid.
#[must_use]
pub fn control_of(name: &[u8]) -> Control {
    lookup(name).map_or(Control::None, |command| command.control)
}

/// A command that only Quorate itself writes to the log. [`lookup`] and [`resolve`], which handle client
/// input, cannot return one.
#[derive(Clone, Copy, Debug)]
pub struct Internal(&'static Command);

impl Internal {
    /// Its record in the table of internal commands.
    #[must_use]
    pub fn record(self) -> &'static Command {
        self.0
    }
}

/// The internal command of this name.
#[must_use]
pub fn lookup_internal(name: &[u8]) -> Option<Internal> {
    let may_be = name.first() == Some(&0);
    may_be.then(|| table::internal().find(|command| command.name.as_bytes() == name)).flatten().map(Internal)
}

/// Looks up a command that only sessions know, such as SENTINEL or PSYNC.
#[must_use]
pub fn lookup_session_only(name: &[u8]) -> Option<&'static Command> {
    table::session_only().find(|command| command.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Resolves a command line to its command or subcommand, and checks the arity.
///
/// # Errors
/// Redis's errors for an unknown command or subcommand and for a wrong number of arguments.
pub fn resolve(args: &[&[u8]]) -> Result<&'static Command, CommandError> {
    let Some(command) = args.first().and_then(|name| lookup(name)) else { return Err(unknown_command(args)) };
    check(command, args)
}

/// Like [`resolve`], at a cluster version: a command that needs a later version does not exist.
pub(crate) fn resolve_at(level: &Behaviour, args: &[&[u8]]) -> Result<&'static Command, CommandError> {
    match resolve(args) {
        Ok(command) => check_level(level, args, command),
        Err(error) => Err(unknown_at(level, args).unwrap_or(error)),
    }
}

/// The error for a line whose command is [not known](Command::is_known_at) at a cluster version, whatever its
/// arguments are.
#[cold]
#[must_use]
pub fn unknown_at(level: &Behaviour, args: &[&[u8]]) -> Option<CommandError> {
    (!lookup(args.first()?)?.is_known_at(level)).then(|| unknown_command(args))
}

/// Like [`resolve_at`], for a command in the log, which may be internal.
pub(crate) fn resolve_logged(args: &[&[u8]], level: &Behaviour) -> Result<&'static Command, CommandError> {
    match args.first().and_then(|name| lookup_internal(name)) {
        Some(internal) => check_level(level, args, check(internal.record(), args)?),
        None => resolve_at(level, args),
    }
}

#[inline]
fn check_level(
    level: &Behaviour,
    args: &[&[u8]],
    command: &'static Command,
) -> Result<&'static Command, CommandError> {
    if command.level <= level.level {
        return Ok(command);
    }
    Err(if command.short_name().len() < command.name.len() {
        let container = lookup(args[0]).expect("the container of a resolved subcommand exists");
        unknown_at(level, args).unwrap_or_else(|| unknown_subcommand(container, args[1]))
    } else {
        unknown_command(args)
    })
}

/// Like [`resolve_at`], for a read by the node itself, which may be internal. A client's command has passed
/// [`resolve`] before it gets here.
pub(crate) fn resolve_read(args: &[&[u8]], level: &Behaviour) -> Result<&'static Command, CommandError> {
    resolve_at(level, args).or_else(|error| {
        let internal = args.first().and_then(|name| lookup_internal(name)).ok_or(error)?;
        check(internal.record(), args)
    })
}

/// The command or subcommand that a command line names, without checking the arity.
#[must_use]
pub fn named(args: &[&[u8]]) -> Option<&'static Command> {
    let command = lookup(args.first()?)?;
    match args.get(1) {
        Some(word) if !command.subcommands.is_empty() => subcommand(command, word),
        _ => Some(command),
    }
}

#[inline(always)]
fn check(command: &'static Command, args: &[&[u8]]) -> Result<&'static Command, CommandError> {
    if command.subcommands.is_empty() && command.accepts_arg_count(args.len()) {
        return Ok(command);
    }
    check_with_subcommands(command, args)
}

fn check_with_subcommands(
    mut command: &'static Command,
    args: &[&[u8]],
) -> Result<&'static Command, CommandError> {
    if let (true, Some(word)) = (command.has(Props::DEBUG), args.get(1)) {
        let found = subcommand(command, word).filter(|command| command.accepts_arg_count(args.len()));
        return found.ok_or_else(|| debug::bad_subcommand(word));
    }
    if let (false, Some(word)) = (command.subcommands.is_empty(), args.get(1)) {
        command = subcommand(command, word).ok_or_else(|| unknown_subcommand(command, word))?;
    }
    if command.accepts_arg_count(args.len()) {
        Ok(command)
    } else {
        Err(CommandError::wrong_arity(command.name))
    }
}

/// The subcommand of this name.
pub(crate) fn subcommand(container: &'static Command, word: &[u8]) -> Option<&'static Command> {
    container.subcommands.iter().find(|sub| sub.short_name().as_bytes().eq_ignore_ascii_case(word))
}

/// The error for an unknown command.
#[must_use]
pub fn unknown_command(args: &[&[u8]]) -> CommandError {
    let name = args.first().copied().unwrap_or_default();
    if let Some(error) = not_implemented(None, name) {
        return error;
    }
    let mut quoted = String::new();
    for arg in args.iter().skip(1) {
        if quoted.len() >= QUOTED_LEN_MAX {
            break;
        }
        quoted.push_str(&format!("'{}' ", truncate_name(arg, QUOTED_LEN_MAX - quoted.len())));
    }
    let name = truncate_name(name, QUOTED_LEN_MAX);
    CommandError::new(format!("ERR unknown command '{name}', with args beginning with: {quoted}"))
}

/// The error for an unknown subcommand of `container`.
#[must_use]
pub fn unknown_subcommand(container: &Command, word: &[u8]) -> CommandError {
    if let Some(error) = not_implemented(Some(container.name), word) {
        return error;
    }
    let word = truncate_name(word, QUOTED_LEN_MAX);
    let container = container.name.to_ascii_uppercase();
    CommandError::new(format!("ERR unknown subcommand '{word}'. Try {container} HELP."))
}

/// Truncates to `len_max` bytes, or at the first NUL, as Redis does.
fn truncate_name(bytes: &[u8], len_max: usize) -> std::borrow::Cow<'_, str> {
    let shown = bytes.split(|&byte| byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(&shown[..shown.len().min(len_max)])
}

/// A case-insensitive fingerprint of a name: its length, and up to 8 bytes from each end.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Fingerprint {
    first: u64,
    last: u64,
    len: usize,
}

impl Fingerprint {
    /// `None` for an empty name.
    #[inline]
    fn of(name: &[u8]) -> Option<Self> {
        let word = |from: usize| name.get(from..from + 8)?.try_into().ok().map(u64::from_le_bytes);
        let half = |from: usize| name.get(from..from + 4)?.try_into().ok().map(u32::from_le_bytes);
        let (first, last) = match name.len() {
            0 => return None,
            len @ 1..4 => {
                (u64::from_le_bytes([name[0], name[len / 2], 0, 0, 0, 0, 0, 0]), name[len - 1].into())
            }
            len @ 4..8 => (half(0)?.into(), half(len - 4)?.into()),
            len => (word(0)?, word(len - 8)?),
        };
        // The bit that distinguishes lower case from upper case.
        const LOWER_CASE: u64 = 0x2020_2020_2020_2020;
        Some(Self { first: first | LOWER_CASE, last: last | LOWER_CASE, len: name.len() })
    }

    /// The bucket at which probing starts.
    fn bucket(self) -> usize {
        let mixed =
            self.first.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29) ^ self.last ^ self.len as u64;
        (mixed.wrapping_mul(0xd6e8_feb8_6659_fd93) >> 40) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_ignores_case() {
        let mut count = 0;
        for command in table::all() {
            assert!(std::ptr::eq(lookup(command.name.as_bytes()).unwrap(), command));
            assert!(std::ptr::eq(lookup(command.name.to_uppercase().as_bytes()).unwrap(), command));
            count += 1;
        }
        assert!(count > 80, "{count} commands");
        assert!(count < BUCKETS / 2);
    }

    #[test]
    fn a_name_with_any_other_byte_is_not_that_command() {
        for command in table::all() {
            let name = command.name.as_bytes();
            for (at, byte) in (0..name.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let other = [&name[..at], &[byte], &name[at + 1..]].concat();
                let is_found = lookup(&other).is_some_and(|found| std::ptr::eq(found, command));
                assert_eq!(is_found, other.eq_ignore_ascii_case(name), "{other:?}");
            }
        }
    }

    #[test]
    fn no_client_can_name_an_internal_command() {
        for command in table::internal() {
            assert!(command.name.starts_with('\0'));
            assert!(lookup(command.name.as_bytes()).is_none());
            assert!(lookup_internal(command.name.as_bytes()).is_some());
        }
        assert!(lookup(b"get\0").is_none());
        assert!(lookup(b"").is_none());
        assert!(lookup(b"bitfield\x7fro").is_none(), "case folding must not apply to an underscore");
        assert!(lookup(b"client\x5b").is_none());
        assert!(lookup(&[b'x'; 1000]).is_none());
    }

    #[test]
    fn errors_are_those_of_redis() {
        let text = |args: &[&[u8]]| resolve(args).unwrap_err().text().to_owned();
        assert_eq!(
            text(&[b"foo", b"bar", b"baz"]),
            "ERR unknown command 'foo', with args beginning with: 'bar' 'baz' "
        );
        assert_eq!(text(&[b"foo"]), "ERR unknown command 'foo', with args beginning with: ");
        assert_eq!(text(&[b"a\nb"]), "ERR unknown command 'a b', with args beginning with: ");
        assert_eq!(text(&[b"get"]), "ERR wrong number of arguments for 'get' command");
        assert_eq!(text(&[b"GET", b"a", b"b"]), "ERR wrong number of arguments for 'get' command");
        assert_eq!(text(&[b"config", b"nope"]), "ERR unknown subcommand 'nope'. Try CONFIG HELP.");
        assert_eq!(text(&[b"config", b"get"]), "ERR wrong number of arguments for 'config|get' command");
        assert_eq!(text(&[b"config"]), "ERR wrong number of arguments for 'config' command");
    }

    #[test]
    fn a_long_command_line_is_cut() {
        let long = [b'x'; 1000];
        let text = unknown_command(&[&long, &long, &long]).text().to_owned();
        assert!(text.len() < 350, "{}", text.len());
    }
}
