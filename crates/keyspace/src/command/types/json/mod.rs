//! Commands on JSON documents. A path with `$` gets an array with a result for each match. A legacy path gets
//! one result.

pub(crate) mod reads;
pub(crate) mod writes;

use quorate_data::error::CommandError;
use quorate_data::number::parse_i64;
use quorate_data::types::json::{Number, Steps};

pub(crate) use self::writes::repeat;
use crate::command::estimates::PATH_STEP_BYTES;
use crate::command::reply::Reply;
use crate::state::requests::request_limits::Limits;

type Outcome<T = ()> = Result<T, CommandError>;

const NO_SUCH_PATH: CommandError = CommandError::fixed("ERR Path does not exist");
/// The path of a command that names none.
const LEGACY_ROOT: &[u8] = b".";

/// Runs a handler within the work limit, and reports its work.
pub(crate) fn counted(
    limits: Limits,
    reply: &mut Reply<'_>,
    run: impl FnOnce(&mut Reply<'_>, &mut Steps) -> Outcome,
) -> Outcome {
    // Each step may keep a match or a copy, so the memory limit lowers the steps.
    let mut steps = Steps::at_most(usize::try_from(limits.bytes / PATH_STEP_BYTES).unwrap_or(usize::MAX));
    let withheld = steps.spent();

    let outcome = run(reply, &mut steps);
    reply.set_work(steps.spent() - withheld);
    match outcome {
        Err(error) if withheld > 0 && Steps::is_exhausted_error(&error) => Err(CommandError::REQUEST_MEMORY),
        outcome => outcome,
    }
}

fn integer(text: &[u8]) -> Outcome<i64> {
    parse_i64(text).ok_or(CommandError::NOT_AN_INTEGER)
}

/// Refuses the options of Redis that Quorate lacks.
fn refuse_unsupported(option: &[u8]) -> Outcome {
    match ["FORMAT", "FPHA"].iter().find(|name| option.eq_ignore_ascii_case(name.as_bytes())) {
        Some(name) => Err(CommandError::new(format!("ERR the option {name} is not supported"))),
        None => Ok(()),
    }
}

fn put_number(reply: &mut Reply<'_>, number: Number) {
    match number {
        Number::Signed(n) => reply.int(n),
        Number::Unsigned(n) => reply.big_number(itoa::Buffer::new().format(n)),
        Number::Float(x) => reply.double(x),
    }
}
