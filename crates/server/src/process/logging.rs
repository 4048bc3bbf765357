//! Logging: one line per event, to stderr or a file.
//!
//! Each line goes to the file that currently has the configured name. Log rotation may therefore move the
//! file at any time, with or without SIGHUP, as with Redis, which reopens its file for each line.
#![allow(clippy::disallowed_types, reason = "the log file of the process is not data: it needs no env")]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use quorate_cluster::config::{Config, LogLevel};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt, reload};

use super::log_limit::RateLimit;
use super::log_targets;

/// A file to which whole lines are appended.
#[derive(Debug, Clone)]
pub(crate) struct LogFile {
    path: PathBuf,
    open: Arc<Mutex<File>>,
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        // The working directory may change later.
        let path = std::path::absolute(path)?;
        let open = Arc::new(Mutex::new(append_to(&path)?));
        Ok(Self { path, open })
    }

    /// Reopens the path if the file was moved, replaced or deleted. On an error the old file stays open, so
    /// no line is lost.
    pub(crate) fn reopen_if_moved(&self) -> io::Result<()> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let id = |metadata: std::fs::Metadata| (metadata.dev(), metadata.ino());
        if std::fs::metadata(&self.path).map(id).ok() != Some(id(open.metadata()?)) {
            *open = append_to(&self.path)?;
        }
        Ok(())
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // On an error the line goes to the old file. There is nowhere else to report it.
        let _ = self.reopen_if_moved();
        self.open.lock().unwrap_or_else(PoisonError::into_inner).write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps each event on one line, even if it quotes text from a client. The formatter writes an event with a
/// single call.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        let mut line = String::with_capacity(event.len());
        for c in text.chars() {
            // These escapes are valid in JSON strings, too.
            match c {
                '\n' => line.push_str("\\n"),
                '\r' => line.push_str("\\r"),
                _ if c.is_control() && c != '\t' || matches!(c, '\u{2028}' | '\u{2029}') => {
                    line += &format!("\\u{:04x}", u32::from(c));
                }
                _ => line.push(c),
            }
        }
        line.push('\n');
        self.0.write_all(line.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Sets up logging from `loglevel` and `logfile`, and applies later CONFIG SET changes of the level. Returns
/// the log file, if any.
pub(crate) fn start(config: &Config) -> anyhow::Result<Option<LogFile>> {
    let file = match &*config.logfile() {
        "" => None,
        path => {
            Some(LogFile::open(Path::new(path)).with_context(|| format!("cannot open the log file {path}"))?)
        }
    };
    let writer = match file.clone() {
        None => BoxMakeWriter::new(|| OneLine(io::stderr())),
        Some(file) => BoxMakeWriter::new(move || OneLine(file.clone())),
    };
    let asked = parse_levels(&config.get(LEVELS).unwrap_or_default()).map_err(anyhow::Error::msg)?;
    let (filter, handle) = reload::Layer::new(targets(config.loglevel(), &asked));
    let lines = fmt::layer().with_ansi(false).with_writer(writer);
    let lines: Box<dyn Layer<_> + Send + Sync> = match config.get("log-format").as_deref() {
        Some("json") => Box::new(lines.json().flatten_event(true)),
        _ => Box::new(lines.compact()),
    };
    tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .with(RateLimit::start()?)
        .try_init()
        .context("cannot set up logging")?;
    warn_of_unknown_modules(&asked);
    config.add_validator(|changes| match changes.iter().find(|change| change.name == LEVELS) {
        Some(change) => parse_levels(&change.value).map(|_| ()).map_err(|why| (LEVELS, why)),
        None => Ok(()),
    });
    let values = config.clone();
    config.on_change(move |change| {
        if ["loglevel", LEVELS].contains(&change.name) {
            let parts = parse_levels(&values.get(LEVELS).unwrap_or_default()).unwrap_or_default();
            // This fails only if the subscriber is gone.
            let _ = handle.reload(targets(values.loglevel(), &parts));
            warn_of_unknown_modules(&parts);
        }
    });
    Ok(file)
}

fn warn_of_unknown_modules(parts: &[(String, LevelFilter)]) {
    let warnings = Vec::from_iter(parts.iter().filter_map(|(name, _)| log_targets::warning(name)));
    // One line, because the rate limit would drop some of many.
    if !warnings.is_empty() {
        tracing::warn!("{}", warnings.join("; "));
    }
}

/// Quorate's crates log at the requested level, and libraries log less. openraft is the quietest, because it
/// warns of every missed heartbeat of an unreachable node, which would flood the log.
fn targets(level: LogLevel, parts: &[(String, LevelFilter)]) -> Targets {
    let (own, libraries, openraft) = match level {
        LogLevel::Debug => (LevelFilter::TRACE, LevelFilter::DEBUG, LevelFilter::DEBUG),
        LogLevel::Verbose => (LevelFilter::DEBUG, LevelFilter::INFO, LevelFilter::WARN),
        LogLevel::Notice => (LevelFilter::INFO, LevelFilter::WARN, LevelFilter::ERROR),
        LogLevel::Warning => (LevelFilter::WARN, LevelFilter::ERROR, LevelFilter::ERROR),
    };
    let mut targets =
        Targets::new().with_default(libraries).with_target("quorate", own).with_target("openraft", openraft);
    if openraft == LevelFilter::ERROR && !parts.iter().any(|(part, _)| part.starts_with("openraft")) {
        targets = targets.with_target(HEARTBEATS, LevelFilter::OFF);
    }
    parts.iter().fold(targets, |targets, (part, level)| targets.with_target(part.clone(), *level))
}

/// The only error of this target is a response that arrives after Raft has stopped, which can happen in any
/// clean shutdown.
const HEARTBEATS: &str = "openraft::core::heartbeat::worker";

/// The parameter with the log levels of individual modules.
const LEVELS: &str = "log-levels";

/// Parses `log-levels` into pairs of target and level.
fn parse_levels(text: &str) -> Result<Vec<(String, LevelFilter)>, String> {
    let one = |part: &str| {
        let (name, level) = part.split_once('=').ok_or_else(|| format!("'{part}' is not MODULE=LEVEL"))?;
        let level = level.trim().parse().map_err(|_| {
            format!("'{}' is not a log level: use off, error, warn, info, debug or trace", level.trim())
        })?;
        Ok((name.trim().to_owned(), level))
    };
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(one).collect()
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test renames files")]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn lines_go_to_the_file_that_has_the_name() {
        let dir = tempfile::tempdir().unwrap();
        let (path, moved) = (dir.path().join("log"), dir.path().join("log.1"));
        let mut file = LogFile::open(&path).unwrap();
        file.write_all(b"one\n").unwrap();
        std::fs::rename(&path, &moved).unwrap();
        file.write_all(b"two\n").unwrap();
        // Truncated in place, as logrotate's `copytruncate` does.
        std::fs::write(&path, b"").unwrap();
        file.write_all(b"three\n").unwrap();
        std::fs::remove_file(&path).unwrap();
        file.reopen_if_moved().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"", "the file is created at once");
        // If no new file can be created, logging continues to the old one.
        std::fs::rename(&path, dir.path().join("log.2")).unwrap();
        std::fs::create_dir(&path).unwrap();
        file.write_all(b"four\n").unwrap();
        assert!(file.reopen_if_moved().is_err());
        assert_eq!(std::fs::read(moved).unwrap(), b"one\n");
        assert_eq!(std::fs::read(dir.path().join("log.2")).unwrap(), b"four\n");
    }

    #[test]
    fn quorate_logs_more_than_its_libraries() {
        let notice = targets(LogLevel::Notice, &[]);
        assert!(notice.would_enable("quorate_replica::consensus", &Level::INFO));
        assert!(!notice.would_enable("quorate_replica::consensus", &Level::DEBUG));
        assert!(!notice.would_enable("openraft::core", &Level::WARN));
        assert!(notice.would_enable("openraft::core", &Level::ERROR));
        assert!(notice.would_enable("hyper", &Level::WARN));
        assert!(targets(LogLevel::Debug, &[]).would_enable("quorate::node", &Level::TRACE));
        assert!(!targets(LogLevel::Warning, &[]).would_enable("quorate", &Level::INFO));
    }

    #[test]
    fn late_heartbeat_errors_are_logged_only_on_request() {
        assert!(!targets(LogLevel::Notice, &[]).would_enable(HEARTBEATS, &Level::ERROR));
        assert!(targets(LogLevel::Verbose, &[]).would_enable(HEARTBEATS, &Level::WARN));
        assert!(
            targets(LogLevel::Notice, &parse_levels("openraft=warn").unwrap())
                .would_enable(HEARTBEATS, &Level::WARN)
        );
    }

    #[test]
    fn modules_can_have_their_own_log_level() {
        let parts = parse_levels("quorate_replica=debug, openraft=off").unwrap();
        let targets = targets(LogLevel::Notice, &parts);
        assert!(targets.would_enable("quorate_replica::bus", &Level::DEBUG));
        assert!(
            !targets.would_enable("quorate_session", &Level::DEBUG)
                && !targets.would_enable("openraft", &Level::ERROR)
        );
        for (wrong, expected) in [("quorate", "MODULE=LEVEL"), ("quorate=loud", "'loud' is not a log level")]
        {
            assert!(super::parse_levels(wrong).unwrap_err().contains(expected), "{wrong}");
        }
    }
}
