//! Where the node's reports go: one line each, to the standard error stream or a file.
//!
//! The file is the one that has the name now: whoever rotates logs may move it away at any time, with SIGHUP or without, as
//! with Redis, which opens its file for each line.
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

/// A file to which whole lines are appended.
#[derive(Debug, Clone)]
pub(crate) struct LogFile {
    path: PathBuf,
    open: Arc<Mutex<File>>,
}

impl LogFile {
    fn open(path: &Path) -> io::Result<Self> {
        // Whatever becomes of the current folder.
        let path = std::path::absolute(path)?;
        let open = Arc::new(Mutex::new(append_to(&path)?));
        Ok(Self { path, open })
    }

    /// Opens the file anew if another one has its name now, or none. After an error the old one stays open: nothing is lost.
    pub(crate) fn follow_name(&self) -> io::Result<()> {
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
        // There is nobody to tell but the old file, which is written to then.
        let _ = self.follow_name();
        self.open.lock().unwrap_or_else(PoisonError::into_inner).write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps each event on one line, whatever text of a client it quotes. The formatter writes an event with a single call.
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

/// Starts reporting as `config` says (`loglevel`, `logfile`), and follows CONFIG SET loglevel. The file, if there is one.
pub(crate) fn start(config: &Config) -> anyhow::Result<Option<LogFile>> {
    let file = match &*config.logfile() {
        "" => None,
        path => Some(LogFile::open(Path::new(path)).with_context(|| format!("the log file {path}"))?),
    };
    let writer = match file.clone() {
        None => BoxMakeWriter::new(|| OneLine(io::stderr())),
        Some(file) => BoxMakeWriter::new(move || OneLine(file.clone())),
    };
    let asked = config.get(LEVELS).unwrap_or_default();
    let (filter, handle) =
        reload::Layer::new(targets(config.loglevel(), &parts(&asked).map_err(anyhow::Error::msg)?));
    let lines = fmt::layer().with_ansi(false).with_writer(writer);
    let lines: Box<dyn Layer<_> + Send + Sync> = match config.get("log-format").as_deref() {
        Some("json") => Box::new(lines.json().flatten_event(true)),
        _ => Box::new(lines.compact()),
    };
    tracing_subscriber::registry().with(filter).with(lines).try_init().context("starting the log")?;
    config.judge_with(|changes| match changes.iter().find(|change| change.name == LEVELS) {
        Some(change) => parts(&change.value).map(|_| ()).map_err(|why| (LEVELS, why)),
        None => Ok(()),
    });
    let values = config.clone();
    config.on_change(move |change| {
        if ["loglevel", LEVELS].contains(&change.name) {
            let parts = parts(&values.get(LEVELS).unwrap_or_default()).unwrap_or_default();
            // It fails only when nothing reports any more.
            let _ = handle.reload(targets(values.loglevel(), &parts));
        }
    });
    Ok(file)
}

/// Quorate's own crates speak at the level asked for, libraries more quietly. openraft warns of every heartbeat that an
/// unreachable node does not answer, which would bury all else.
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

/// Its only error is an answer that comes when consensus has stopped, as it may at any planned stop.
const HEARTBEATS: &str = "openraft::core::heartbeat::worker";

/// The parameter that says how much single parts of the program speak.
const LEVELS: &str = "log-levels";

/// What it says.
fn parts(text: &str) -> Result<Vec<(String, LevelFilter)>, String> {
    let one = |part: &str| {
        let (name, level) = part.split_once('=').ok_or_else(|| format!("'{part}' is not PART=LEVEL"))?;
        let level = level.trim().parse().map_err(|_| {
            format!("'{}' is no level: there are off, error, warn, info, debug and trace", level.trim())
        })?;
        Ok((name.trim().to_owned(), level))
    };
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(one).collect()
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test that moves files about")]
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
        // Emptied in place, as `copytruncate` does.
        std::fs::write(&path, b"").unwrap();
        file.write_all(b"three\n").unwrap();
        std::fs::remove_file(&path).unwrap();
        file.follow_name().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"", "made at once");
        // Where none can be made, the old one goes on.
        std::fs::rename(&path, dir.path().join("log.2")).unwrap();
        std::fs::create_dir(&path).unwrap();
        file.write_all(b"four\n").unwrap();
        assert!(file.follow_name().is_err());
        assert_eq!(std::fs::read(moved).unwrap(), b"one\n");
        assert_eq!(std::fs::read(dir.path().join("log.2")).unwrap(), b"four\n");
    }

    #[test]
    fn quorate_speaks_louder_than_its_libraries() {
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
    fn a_heartbeat_that_outlives_consensus_is_told_only_to_who_asks() {
        assert!(!targets(LogLevel::Notice, &[]).would_enable(HEARTBEATS, &Level::ERROR));
        assert!(targets(LogLevel::Verbose, &[]).would_enable(HEARTBEATS, &Level::WARN));
        assert!(
            targets(LogLevel::Notice, &parts("openraft=warn").unwrap())
                .would_enable(HEARTBEATS, &Level::WARN)
        );
    }

    #[test]
    fn parts_of_the_program_may_say_more_or_less() {
        let parts = parts("quorate_replica=debug, openraft=off").unwrap();
        let targets = targets(LogLevel::Notice, &parts);
        assert!(targets.would_enable("quorate_replica::bus", &Level::DEBUG));
        assert!(
            !targets.would_enable("quorate_session", &Level::DEBUG)
                && !targets.would_enable("openraft", &Level::ERROR)
        );
        for (wrong, told) in [("quorate", "PART=LEVEL"), ("quorate=loud", "'loud' is no level")] {
            assert!(super::parts(wrong).unwrap_err().contains(told), "{wrong}");
        }
    }
}
