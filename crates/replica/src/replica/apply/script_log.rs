//! Writes the output of `redis.log` to the server log of the gateway node.

use quorate_keyspace::{LogLevel, LogLine};

/// Logs a line of `redis.log` at the level that the script chose.
pub fn report(line: &LogLine) {
    let text = &line.text;
    match line.level {
        LogLevel::Debug => tracing::trace!(target: "quorate::script", "{text}"),
        LogLevel::Verbose => tracing::debug!(target: "quorate::script", "{text}"),
        LogLevel::Notice => tracing::info!(target: "quorate::script", "{text}"),
        LogLevel::Warning => tracing::warn!(target: "quorate::script", "{text}"),
    }
}
