//! Script errors: the text that the client receives, and the value that a script catches.

use mlua::{Error, Lua, Value};

use super::convert;

/// Lua's out-of-memory message.
pub(super) const NO_MEMORY: &str = "not enough memory";

/// The message for a call with more arguments than a Rust function accepts.
pub(super) const TOO_MANY_ARGUMENTS: &str = "too many arguments";

/// An error with a text for the client, as `redis.call` raises it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct CallError(pub(crate) String);

impl CallError {
    /// Wraps `text` in a Lua error.
    pub(crate) fn raise(text: String) -> Error {
        Error::external(Self(text))
    }
}

/// A script error and its location.
#[derive(Debug)]
pub struct ScriptError {
    /// The text, starting with the error code.
    pub text: String,
    /// The source name and the line number.
    pub location: Option<(String, i64)>,
}

impl ScriptError {
    pub(super) fn of(error: &Error) -> Self {
        Self { text: text_of(error), location: None }
    }

    /// Whether this is an out-of-memory error. A script's own error with the same text matches too.
    #[must_use]
    pub fn is_out_of_memory(&self) -> bool {
        self.text.contains(NO_MEMORY)
    }

    /// Whether this is the interpreter's own out-of-memory error, with no other text.
    #[must_use]
    pub fn is_failed_allocation(&self) -> bool {
        self.text.strip_prefix("ERR ") == Some(NO_MEMORY)
    }
}

/// The result of `xpcall` in the prelude.
#[derive(Debug)]
pub(crate) enum Returned {
    /// A success flag, and the value or the error.
    Value(bool, Value),
    /// A short string, which the fast path has copied.
    Text,
}

impl From<(bool, Value)> for Returned {
    fn from((has_succeeded, value): (bool, Value)) -> Self {
        Self::Value(has_succeeded, value)
    }
}

/// The value that a script has returned.
#[derive(Clone, Copy, Debug)]
pub enum ScriptValue<'a> {
    /// A string, without a reference to Lua.
    Text(&'a [u8]),
    /// A value of any type.
    Lua(&'a Value),
}

/// Converts the result of `xpcall` to the value or the error of a run. `text` is that of [`Returned::Text`].
pub(super) fn outcome<'a>(
    returned: &'a mlua::Result<Returned>,
    text: &'a [u8],
) -> Result<ScriptValue<'a>, ScriptError> {
    let value = match returned.as_ref().map_err(ScriptError::of)? {
        Returned::Text => return Ok(ScriptValue::Text(text)),
        Returned::Value(true, value) => return Ok(ScriptValue::Lua(value)),
        Returned::Value(false, value) => value,
    };
    match value {
        Value::Table(table) => {
            let text = table.raw_get::<mlua::String>("err").map(|text| text.to_string_lossy());
            let location = match (table.raw_get::<String>("source"), table.raw_get::<i64>("line")) {
                (Ok(source), Ok(line)) => Some((source, line)),
                _ => None,
            };
            Err(ScriptError { text: text.unwrap_or_else(|error| text_of(&error)), location })
        }
        Value::Error(error) => Err(ScriptError::of(error)),
        // Lua does not call the error handler for an out-of-memory error.
        Value::String(text) if &*text.as_bytes() == NO_MEMORY.as_bytes() => {
            Err(ScriptError { text: format!("ERR {NO_MEMORY}"), location: None })
        }
        _ => Err(ScriptError { text: "ERR unknown error".to_owned(), location: None }),
    }
}

/// The text of an error, starting with the error code.
pub(super) fn text_of(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => text_of(cause),
        Error::ExternalError(error) => match error.downcast_ref::<CallError>() {
            Some(CallError(text)) => text.clone(),
            None => format!("ERR {error}"),
        },
        Error::MemoryError(_) => format!("ERR {NO_MEMORY}"),
        // Always name argument 1, so that scripts cannot observe at which argument the count was checked.
        Error::BadArgument { cause, .. } if is_too_many(cause) => format!("ERR bad argument #1: {cause}"),
        Error::RuntimeError(text) => format!("ERR {}", without_traceback(text)),
        error => format!("ERR {}", error.to_string().lines().next().unwrap_or_default()),
    }
}

fn is_too_many(error: &Error) -> bool {
    matches!(error, Error::RuntimeError(text) if text == TOO_MANY_ARGUMENTS)
}

/// Strips the stack traceback from a message.
fn without_traceback(text: &str) -> &str {
    text.split_once("\nstack traceback:").map_or(text, |(text, _)| text)
}

/// The value that a script catches: a table for an error from `redis.call`, and otherwise a string.
pub(super) fn error_value(lua: &Lua, error: &Error) -> mlua::Result<Value> {
    let text = text_of(error);
    if is_call_error(error) {
        return convert::error_table(lua, &text).map(Value::Table);
    }
    lua.create_string(text.strip_prefix("ERR ").unwrap_or(&text)).map(Value::String)
}

fn is_call_error(error: &Error) -> bool {
    match error {
        Error::CallbackError { cause, .. } => is_call_error(cause),
        Error::ExternalError(error) => error.is::<CallError>(),
        _ => false,
    }
}

/// Creates the error of a library function, prefixed with the location of the calling script line.
pub(super) fn error_here(lua: &Lua, text: &str) -> Error {
    let location =
        caller(lua).map(|(source, line)| format!("{}:{line}: ", source.trim_start_matches(['@', '='])));
    Error::RuntimeError(format!("{}{text}", location.unwrap_or_default()))
}

/// The location of the caller of a library function. `None` if the caller is not script code, as in
/// `pcall(cjson.decode, 'x')`.
fn caller(lua: &Lua) -> Option<(String, i64)> {
    (1..200).find_map(|level| {
        let frame = lua.inspect_stack(level, |frame| {
            let source = frame.source();
            let name = source.source.as_deref().unwrap_or_default().to_owned();
            let line = frame.current_line().and_then(|line| i64::try_from(line).ok());
            let is_script = source.what == "Lua" || source.what == "main";
            if name == "=prelude" { None } else { Some(line.filter(|_| is_script).map(|line| (name, line))) }
        });
        // The end of the stack also ends the search.
        frame.unwrap_or(Some(None))
    })?
}

/// The source name and the current line of the innermost script frame.
pub(super) fn location(lua: &Lua) -> (Option<String>, Option<i64>) {
    for level in 1..200 {
        let found = lua.inspect_stack(level, |frame| {
            let source = frame.source();
            let name = source.source.as_deref().unwrap_or_default().to_owned();
            let is_script = source.what == "Lua" || source.what == "main";
            (is_script && name != "=prelude").then(|| (name, frame.current_line()))
        });
        match found {
            None => break,
            Some(Some((name, line))) => return (Some(name), line.and_then(|line| i64::try_from(line).ok())),
            Some(None) => {}
        }
    }
    (None, None)
}
