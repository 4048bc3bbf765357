//! The output of `redis.log`. It is not replicated state. Only the node whose client waits for the reply
//! buffers the lines, until the code that applies entries collects them.

/// The maximum length of a line, in bytes.
const LINE_BYTES_MAX: usize = 1024;

/// The maximum number of lines per run, and of lines waiting to be collected.
const LINES_MAX: usize = 100;

/// The severity of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// `redis.LOG_DEBUG`
    Debug,
    /// `redis.LOG_VERBOSE`
    Verbose,
    /// `redis.LOG_NOTICE`
    Notice,
    /// `redis.LOG_WARNING`
    Warning,
}

impl LogLevel {
    /// Converts the level argument of `redis.log`.
    pub(super) fn of(number: f64) -> Option<Self> {
        match number as i64 {
            0 => Some(Self::Debug),
            1 => Some(Self::Verbose),
            2 => Some(Self::Notice),
            3 => Some(Self::Warning),
            _ => None,
        }
    }
}

/// A line that a script has logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// The severity.
    pub level: LogLevel,
    /// The text, with control characters replaced by spaces.
    pub text: String,
}

/// A bounded buffer of log lines.
#[derive(Debug, Default)]
pub struct LogBuffer {
    kept: Vec<LogLine>,
    /// The number of lines dropped because the buffer was full.
    dropped: usize,
}

impl LogBuffer {
    /// Adds a line that consists of `parts`, separated by spaces.
    pub(super) fn push(&mut self, level: LogLevel, parts: &[impl AsRef<[u8]>]) {
        if self.kept.len() >= LINES_MAX {
            self.dropped += 1;
            return;
        }
        let separated = parts.iter().flat_map(|part| b" ".iter().chain(part.as_ref()));
        let bytes: Vec<u8> = separated.skip(1).take(LINE_BYTES_MAX).copied().collect();
        let text = String::from_utf8_lossy(&bytes);
        let text = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        self.kept.push(LogLine { level, text });
    }

    pub(super) fn clear(&mut self) {
        self.kept.clear();
        self.dropped = 0;
    }

    /// Whether there is nothing to collect.
    pub fn is_empty(&self) -> bool {
        self.kept.is_empty() && self.dropped == 0
    }

    /// Moves the lines of a run to the end of this buffer.
    pub fn append(&mut self, run: &mut Self) {
        if run.is_empty() {
            return;
        }
        let room = LINES_MAX.saturating_sub(self.kept.len()).min(run.kept.len());
        self.dropped += run.dropped + run.kept.len() - room;
        self.kept.extend(run.kept.drain(..room));
        run.clear();
    }

    /// Drains the buffer. If lines were dropped, a final warning reports their number.
    pub fn take(&mut self) -> Vec<LogLine> {
        let mut lines = std::mem::take(&mut self.kept);
        let dropped = std::mem::take(&mut self.dropped);
        if dropped > 0 {
            let text = format!("{dropped} more script log lines were dropped");
            lines.push(LogLine { level: LogLevel::Warning, text });
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_bounded_in_number_and_size() {
        let mut run = LogBuffer::default();
        for _ in 0..LINES_MAX + 7 {
            run.push(LogLevel::Notice, &[vec![b'x'; 5000], b"more".to_vec()]);
        }
        let mut lines = LogBuffer::default();
        lines.push(LogLevel::Debug, &[b"one\r\ntwo\x1b[0m".to_vec(), b"three".to_vec()]);
        lines.append(&mut run);
        assert!(run.is_empty() && !lines.is_empty());
        let taken = lines.take();
        assert!(lines.is_empty());
        assert_eq!(taken[0], LogLine { level: LogLevel::Debug, text: "one  two [0m three".to_owned() });
        assert_eq!(taken.len(), LINES_MAX + 1);
        assert!(taken.iter().all(|line| line.text.len() <= LINE_BYTES_MAX));
        assert_eq!(taken[LINES_MAX].text, "8 more script log lines were dropped");
    }
}
