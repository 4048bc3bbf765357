//! Progress output, and the tally of data that is skipped or changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Write};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::ensure;
use indicatif::{MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};

use crate::losses::Loss;

/// How often progress is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of categories of skipped data that are counted separately.
const KINDS_MAX: usize = 100;
/// The number of keys that a warning is printed for, for each reason. Further ones are only counted.
const WARNED_KEYS_MAX: usize = 1000;

/// The progress bars. They are drawn only if standard error is a terminal.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Prints a line. Errors are ignored, so that the work continues if standard output is closed.
pub(crate) fn print_line(text: impl Display) {
    let _ = BARS.suspend(|| writeln!(io::stdout(), "{text}"));
}

/// Quotes, escapes and truncates a key for messages.
pub(crate) fn quote_key(key: &[u8]) -> String {
    let head = &key[..key.len().min(200)];
    format!("\"{}{}\"", head.escape_ascii(), if head.len() < key.len() { "…" } else { "" })
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Counts processed keys, and shows the progress: as a bar on a terminal, and otherwise as a line at
/// intervals.
pub(crate) struct ProgressMeter {
    label: String,
    unit: &'static str,
    /// 0 if unknown.
    total: u64,
    pub(crate) done: u64,
    pub(crate) began: Instant,
    printed_at: Instant,
    bar: ProgressBar,
}

impl ProgressMeter {
    pub(crate) fn new(what: impl Into<String>, total: u64) -> Self {
        let label = what.into();
        let template = match total {
            0 => "{prefix}: {human_pos} ({per_sec:0})",
            _ => "{prefix}: {wide_bar} {human_pos}/{human_len} ({per_sec:0}, {eta} left)",
        };
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        let bar = ProgressBar::new(total).with_style(style).with_prefix(label.clone());
        Self {
            bar: BARS.add(bar.with_finish(ProgressFinish::AndClear)),
            label,
            unit: "keys",
            total,
            done: 0,
            began: Instant::now(),
            printed_at: Instant::now(),
        }
    }

    /// Counts something other than keys.
    pub(crate) fn counting(self, unit: &'static str) -> Self {
        Self { unit, ..self }
    }

    pub(crate) fn add(&mut self, keys: u64) {
        self.done += keys;
        if keys == 1 && !self.done.is_multiple_of(16) {
            return;
        }
        if !self.bar.is_hidden() {
            return self.bar.set_position(self.done);
        }
        if self.printed_at.elapsed() < REPORT_INTERVAL {
            return;
        }
        self.printed_at = Instant::now();
        let (what, unit, done, total) = (&self.label, self.unit, self.done, self.total);
        let rate = done.max(1) as f64 / self.began.elapsed().as_secs_f64();
        print_line(match total.checked_sub(done) {
            Some(left) => format!(
                "{what}: {done} of {total} {unit}, {rate:.0} per second, {:.0} s left",
                left as f64 / rate
            ),
            None => format!("{what}: {done} {unit}, {rate:.0} per second"),
        });
    }
}

/// Counts the data that is skipped or changed, by category.
#[derive(Default)]
pub(crate) struct LeftOut {
    skipped: Mutex<BTreeMap<String, u64>>,
    /// The categories of commands whose keys the cut-over copies again.
    deferred: Mutex<BTreeSet<String>>,
    /// The hashes of the names of the keys that may differ from the source, by reason.
    changed: Mutex<BTreeMap<&'static str, BTreeSet<u64>>>,
}

impl LeftOut {
    /// Counts a skipped item, and prints the first one of each category.
    pub(crate) fn record(&self, kind: &str, key: Option<&[u8]>) {
        let mut kinds = locked(&self.skipped);
        let kind = if kinds.len() < KINDS_MAX || kinds.contains_key(kind) { kind } else { "other things" };
        *kinds.entry(kind.to_owned()).or_insert_with(|| {
            print_line(format!("not imported: {kind}{}", example_key(key)));
            0
        }) += 1;
    }

    /// Like [`Self::record`] for data that Quorate does not support. Fails unless `may` allows skipping it.
    pub(crate) fn unsupported(&self, may: bool, kind: &str, key: Option<&[u8]>) -> anyhow::Result<()> {
        ensure!(
            may,
            "Quorate does not support {kind}{}. Use --skip-unsupported to skip such data",
            example_key(key)
        );
        self.record(kind, key);
        Ok(())
    }

    /// Prints the first command of each category that has not taken effect, and whose keys the cut-over
    /// copies again.
    pub(crate) fn defer(&self, kind: &str, key: Option<&[u8]>) {
        let mut kinds = locked(&self.deferred);
        if kinds.len() < KINDS_MAX && kinds.insert(kind.to_owned()) {
            print_line(format!(
                "not executed: {kind}{}. The cut-over copies such keys again",
                example_key(key)
            ));
        }
    }

    /// Warns once that a key may differ from the source. `reason` is a clause about the key.
    pub(crate) fn changed(&self, key: &[u8], reason: &'static str) {
        let mut changed = locked(&self.changed);
        let keys = changed.entry(reason).or_default();
        let is_new = keys.insert(BuildHasherDefault::<DefaultHasher>::default().hash_one(key));
        if is_new && keys.len() <= WARNED_KEYS_MAX {
            print_line(format!("WARNING: key {} may differ from the source: {reason}", quote_key(key)));
        }
    }

    /// Warns if Quorate decodes a `DUMP` payload with a loss.
    pub(crate) fn check_payload(&self, key: &[u8], payload: &[u8]) {
        if let Some(loss) = Loss::in_payload(payload) {
            self.changed(key, loss.describe());
        }
    }

    /// The number of key names that [`Self::changed`] has received.
    pub(crate) fn changed_count(&self) -> usize {
        locked(&self.changed).values().flatten().collect::<BTreeSet<_>>().len()
    }

    pub(crate) fn functions(&self) {
        self.record("functions (use --functions to import them)", None);
    }

    pub(crate) fn clear(&self) {
        locked(&self.skipped).clear();
    }

    pub(crate) fn report(&self) {
        locked(&self.skipped)
            .iter()
            .for_each(|(kind, count)| print_line(format!("left out {count} times: {kind}")));
        for (reason, keys) in locked(&self.changed).iter() {
            print_line(format!("WARNING for {} keys: {reason}", keys.len()));
        }
    }
}

fn example_key(key: Option<&[u8]>) -> String {
    key.map(|key| format!(", such as key {}", quote_key(key))).unwrap_or_default()
}
