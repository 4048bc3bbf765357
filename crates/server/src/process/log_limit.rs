//! The rate limit for all warnings and errors of the process, except the audit log.
//!
//! Each log statement has its own limits, so a flood hides no warning of another statement. What was
//! suppressed is counted, and logged at the end of the minute and when the process ends.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const PERIOD: Duration = Duration::from_secs(60);
/// The lines per period with the same text.
const EQUAL_MAX: u32 = 5;
/// The lines per period that differ only in numbers, such as ports.
const SIMILAR_MAX: u32 = 100;
/// The lines per period of one statement. This also bounds the counters.
const STATEMENT_MAX: u32 = 1000;
/// How much of a suppressed line its summary quotes.
const QUOTED_BYTES: usize = 512;
/// The target of the summaries.
const SUMMARIES: &str = "quorate::suppressed";

/// By the name of the event, which has its file and line. One per process, like the log itself.
static STATEMENTS: Mutex<BTreeMap<&str, Statement>> = Mutex::new(BTreeMap::new());

/// What one log statement has produced in this period.
#[derive(Default)]
struct Statement {
    logged: u32,
    /// The logged lines, by the hash of their text, and of their text without digits.
    equal: BTreeMap<u64, u32>,
    similar: BTreeMap<u64, u32>,
    /// The number of suppressed lines and the last one, by their key in `similar` if they have one.
    suppressed: BTreeMap<Option<u64>, (u64, String)>,
}

impl Statement {
    /// Counts a line, and returns whether it is logged. `span` distinguishes equal lines of different shards.
    fn admit(&mut self, text: &str, span: Option<u64>) -> bool {
        let (equal, similar) = (hash((text, span)), hash(text.replace(|c: char| c.is_ascii_digit(), "")));
        let is_logged = self.logged < STATEMENT_MAX
            && self.equal.get(&equal) < Some(&EQUAL_MAX)
            && self.similar.get(&similar) < Some(&SIMILAR_MAX);
        if is_logged {
            self.logged += 1;
            *self.equal.entry(equal).or_default() += 1;
            *self.similar.entry(similar).or_default() += 1;
        } else {
            let (count, last) =
                self.suppressed.entry(self.similar.contains_key(&similar).then_some(similar)).or_default();
            *count += 1;
            text[..text.floor_char_boundary(QUOTED_BYTES)].clone_into(last);
        }
        is_logged
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The layer that suppresses events.
pub(super) struct RateLimit(());

impl RateLimit {
    /// Also starts the thread that ends each period.
    #[allow(clippy::disallowed_methods, reason = "logging starts before any event loop, and outlives it")]
    pub(super) fn start() -> io::Result<Self> {
        std::thread::Builder::new().name("log-limit".to_owned()).spawn(|| {
            loop {
                std::thread::sleep(PERIOD);
                end_period();
            }
        })?;
        Ok(Self(()))
    }
}

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, context: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::WARN || ["quorate_audit", SUMMARIES].contains(&metadata.target()) {
            return true;
        }
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Writing to a String cannot fail.
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let span = context.current_span().id().map(tracing::Id::into_u64);
        let mut statements = STATEMENTS.lock().unwrap_or_else(PoisonError::into_inner);
        statements.entry(metadata.name()).or_default().admit(&text, span)
    }
}

/// Logs the counts of the suppressed lines, and resets the limits.
pub(crate) fn end_period() {
    let statements = std::mem::take(&mut *STATEMENTS.lock().unwrap_or_else(PoisonError::into_inner));
    for (count, last) in statements.into_values().flat_map(|statement| statement.suppressed.into_values()) {
        tracing::warn!(target: SUMMARIES, "suppressed {count} similar lines in the last minute; the last \
             was: {last}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floods_are_counted_in_bounded_memory_and_other_lines_pass() {
        let mut statement = Statement::default();
        let mut logged =
            |text: fn(usize) -> String| (0..2000).filter(|n| statement.admit(&text(*n), None)).count() as u32;
        assert_eq!(logged(|_| "node 2 is down".into()), EQUAL_MAX);
        assert_eq!(logged(|_| "node 3 is down".into()), EQUAL_MAX);
        assert_eq!(logged(|port| format!("refused 10.0.0.1:{port}")), SIMILAR_MAX);
        assert_eq!(logged(|n| "x".repeat(n)), STATEMENT_MAX - SIMILAR_MAX - 2 * EQUAL_MAX);
        let counts = Vec::from_iter(statement.suppressed.values().map(|(count, _)| *count));
        assert_eq!((counts.len(), counts.iter().sum()), (3, 8000 - u64::from(STATEMENT_MAX)));
        assert!(statement.equal.len() <= STATEMENT_MAX as usize);
    }
}
