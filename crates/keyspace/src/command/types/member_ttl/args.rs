//! Argument parsing for the TTL commands on fields and members. Options may precede or follow the members.
//! Errors match Redis.

use quorate_data::error::CommandError;
use quorate_data::level::Behaviour;
use quorate_data::number::parse_i64;

use crate::state::keyspace::Expiry;

/// The latest expiry time that Redis accepts, in the year 4199.
pub(super) const EXPIRY_MS_MAX: u64 = (1 << 46) - 1;

/// How a time is given: its unit, and whether it is relative.
#[derive(Clone, Copy)]
pub(crate) struct TimeFormat {
    unit_ms: u64,
    is_from_now: bool,
}

pub(crate) const SECONDS: TimeFormat = TimeFormat { unit_ms: 1000, is_from_now: true };
pub(crate) const MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_from_now: true };
pub(crate) const AT_SECONDS: TimeFormat = TimeFormat { unit_ms: 1000, is_from_now: false };
pub(crate) const AT_MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_from_now: false };

impl TimeFormat {
    fn start(self, now_ms: u64) -> u64 {
        if self.is_from_now { now_ms } else { 0 }
    }

    fn parse(self, text: &[u8], command: &[u8], now_ms: u64) -> Result<Expiry, CommandError> {
        let number = parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)?;
        let number = u64::try_from(number).map_err(|_| error("invalid expire time, must be >= 0"))?;
        match number.saturating_mul(self.unit_ms).saturating_add(self.start(now_ms)) {
            ms @ ..=EXPIRY_MS_MAX => Ok(Expiry::At(ms)),
            _ => Err(CommandError::invalid_expire(&for_error(command).to_lowercase())),
        }
    }

    /// Converts an expiry time to this format, rounding up.
    pub(super) fn show(self, deadline_ms: u64, now_ms: u64) -> i64 {
        deadline_ms.saturating_sub(self.start(now_ms)).div_ceil(self.unit_ms).cast_signed()
    }
}

/// When a new TTL replaces the old one. For a command that writes members, NX and XX apply to the key
/// instead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Nx,
    Xx,
    Gt,
    Lt,
}

impl Condition {
    pub(super) fn holds(self, old_ms: Option<u64>, new_ms: u64) -> bool {
        match self {
            Self::Nx => old_ms.is_none(),
            Self::Xx => old_ms.is_some(),
            Self::Gt => new_ms > old_ms.unwrap_or(u64::MAX),
            Self::Lt => new_ms < old_ms.unwrap_or(u64::MAX),
        }
    }
}

/// The set of options that a command accepts.
#[derive(Clone, Copy)]
pub(super) enum Grammar {
    /// HEXPIRE and its variants: a time follows the key.
    Expire(TimeFormat),
    /// HGETEX.
    Get,
    /// HSETEX and SADDEX, with `width` arguments per member.
    Put { width: usize },
}

/// The parsed arguments.
#[derive(Default)]
pub(super) struct Request<'a> {
    /// At least one member. For HSETEX, fields alternate with values.
    pub(super) members: &'a [&'a [u8]],
    pub(super) expiry: Option<Expiry>,
    pub(super) condition: Option<Condition>,
    /// FXX or MXX (true): all members must exist. FNX or MNX (false): none may exist.
    pub(super) members_exist: Option<bool>,
}

impl<'a> Request<'a> {
    /// `word` is the keyword before the members: FIELDS or MEMBERS.
    pub(super) fn parse(
        args: &'a [&'a [u8]],
        word: &str,
        grammar: Grammar,
        now_ms: u64,
        level: &Behaviour,
    ) -> Result<Self, CommandError> {
        use Grammar::{Expire, Get, Put};
        let (mut request, mut rest) = (Self::default(), &args[2..]);
        if let Expire(time) = grammar {
            (request.expiry, rest) = (Some(time.parse(args[2], args[0], now_ms)?), &args[3..]);
        }
        // Redis reports conflicting conditions after all other errors.
        let mut conditions = Ok(());
        while let Some(option) = rest.split_off_first() {
            let mut set_condition = |condition| match request.set_condition(condition) {
                Err(conflict) if level.follows_redis_8_8 => {
                    conditions = Err(conflict);
                    Ok(())
                }
                outcome => outcome,
            };
            let mut until = |time: TimeFormat| {
                time.parse(
                    rest.split_off_first().ok_or_else(|| error("missing expire time"))?,
                    args[0],
                    now_ms,
                )
            };
            match (option.to_ascii_uppercase().as_slice(), grammar) {
                (b"NX", Expire(_) | Put { .. }) => set_condition(Condition::Nx),
                (b"XX", Expire(_) | Put { .. }) => set_condition(Condition::Xx),
                (b"GT", Expire(_)) => set_condition(Condition::Gt),
                (b"LT", Expire(_)) => set_condition(Condition::Lt),
                (b"EX", Get | Put { .. }) => request.set_expiry(until(SECONDS), grammar),
                (b"PX", Get | Put { .. }) => request.set_expiry(until(MILLISECONDS), grammar),
                (b"EXAT", Get | Put { .. }) => request.set_expiry(until(AT_SECONDS), grammar),
                (b"PXAT", Get | Put { .. }) => request.set_expiry(until(AT_MILLISECONDS), grammar),
                (b"PERSIST", Get) => request.set_expiry(Ok(Expiry::Clear), grammar),
                (b"KEEPTTL", Put { .. }) => request.set_expiry(Ok(Expiry::Keep), grammar),
                ([first, which @ (b'N' | b'X'), b'X'], Put { .. }) if *first == word.as_bytes()[0] => {
                    match request.members_exist.replace(*which == b'X') {
                        Some(_) => Err(only_one(&format!("{0}XX or {0}NX", &word[..1]))),
                        None => Ok(()),
                    }
                }
                (option, _) if option == word.as_bytes() => {
                    request.take_members(&mut rest, args[0], word, grammar)
                }
                _ => Err(error(&format!("unknown argument: {}", for_error(option)))),
            }?;
        }
        if request.members.is_empty() {
            Err(error(&format!("missing {word} argument")))
        } else {
            conditions.map(|()| request)
        }
    }

    fn set_condition(&mut self, condition: Condition) -> Result<(), CommandError> {
        match self.condition.replace(condition) {
            Some(other) if other != condition => Err(error("Multiple condition flags specified")),
            _ => Ok(()),
        }
    }

    fn set_expiry(
        &mut self,
        expiry: Result<Expiry, CommandError>,
        grammar: Grammar,
    ) -> Result<(), CommandError> {
        if self.expiry.is_some() {
            let last = if matches!(grammar, Grammar::Get) { "PERSIST" } else { "KEEPTTL" };
            return Err(only_one(&format!("EX, PX, EXAT, PXAT or {last}")));
        }
        self.expiry = Some(expiry?);
        Ok(())
    }

    /// Consumes the count and that many members.
    fn take_members(
        &mut self,
        rest: &mut &'a [&'a [u8]],
        command: &[u8],
        word: &str,
        grammar: Grammar,
    ) -> Result<(), CommandError> {
        let (many, expires) = (|| word.to_lowercase(), matches!(grammar, Grammar::Expire(_)));
        if !self.members.is_empty() {
            return Err(error(&format!("{word} keyword specified multiple times")));
        }
        if expires && rest.len() < 2 {
            let many = many();
            let one = many.trim_end_matches('s');
            return Err(error(&format!("{word} requires at least num{many} and one {one} argument")));
        }
        let count = rest
            .split_off_first()
            .ok_or_else(|| CommandError::wrong_arity(&for_error(command).to_lowercase()))?;
        let count =
            positive(count).filter(|count| i32::try_from(*count).is_ok()).ok_or_else(|| match expires {
                true => {
                    error(&format!("Parameter `num{}{}` should be greater than 0", &word[..1], &many()[1..]))
                }
                false => error(&format!("invalid number of {}", many())),
            })?;
        let width = if let Grammar::Put { width } = grammar { width } else { 1 };
        self.members = rest.split_off(..count * width).ok_or_else(|| error("wrong number of arguments"))?;
        Ok(())
    }
}

/// The members of a command without options.
pub(super) fn only_members<'a>(args: &'a [&'a [u8]], word: &str) -> Result<&'a [&'a [u8]], CommandError> {
    if !args[2].eq_ignore_ascii_case(word.as_bytes()) {
        return Err(error(&format!("Mandatory argument {word} is missing or not at the right position")));
    }
    match positive(args[3]) {
        Some(count) if count == args.len() - 4 => Ok(&args[4..]),
        Some(_) => Err(error(&format!(
            "The `num{}` parameter must match the number of arguments",
            word.to_lowercase()
        ))),
        None => Err(error(&format!("Number of {} must be a positive integer", word.to_lowercase()))),
    }
}

fn positive(text: &[u8]) -> Option<usize> {
    usize::try_from(parse_i64(text)?).ok().filter(|count| *count > 0)
}

fn only_one(options: &str) -> CommandError {
    error(&format!("Only one of {options} arguments can be specified"))
}

fn error(text: &str) -> CommandError {
    CommandError::new(format!("ERR {text}"))
}

fn for_error(word: &[u8]) -> std::borrow::Cow<'_, str> {
    const SHOWN_BYTES_MAX: usize = 128;
    String::from_utf8_lossy(&word[..word.len().min(SHOWN_BYTES_MAX)])
}
