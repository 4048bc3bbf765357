//! Logs the documents that a limit or a panic keeps out of an index. Clients choose their number and their
//! names, so both are bounded.

use std::time::Duration;

use quorate_env::Instant;
use quorate_search::{Definition, LeftOut};

/// The node logs at most this many documents in each interval.
const LINES_MAX: usize = 20;
const INTERVAL: Duration = Duration::from_secs(60);
/// The log shows this much of a key or a reason.
const SHOWN_BYTES: usize = 256;

/// The limit on the lines of a node.
#[derive(Default)]
pub(super) struct LeftOutLog {
    interval_began: Option<Instant>,
    lines: usize,
}

impl LeftOutLog {
    pub(super) fn write(&mut self, db: usize, definition: &Definition, document: &LeftOut) {
        if self.interval_began.is_none_or(|began| began.elapsed() >= INTERVAL) {
            *self = Self { interval_began: Some(Instant::now()), lines: 0 };
        }
        if self.lines == LINES_MAX {
            return;
        }

        self.lines += 1;
        let reason = document.error.text().trim_start_matches("ERR ");
        tracing::warn!(
            db,
            index = %shown(&definition.name),
            key = %shown(&document.key),
            "a search index leaves a document out, so searches do not find it: {}",
            shown(reason.as_bytes()).replace("\\'", "'")
        );
    }
}

/// The start of a name, without control characters.
pub(super) fn shown(name: &[u8]) -> String {
    name[..name.len().min(SHOWN_BYTES)].escape_ascii().to_string()
}
