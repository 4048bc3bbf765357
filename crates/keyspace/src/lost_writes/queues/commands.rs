//! The ordinary commands that repeat the change of one job, or of the settings of a queue.

use quorate_data::types::queue::{Job, Queue, Schedule, Settings, Task};

/// The words of a command.
pub(crate) struct Line(pub(super) Vec<Vec<u8>>);

impl Line {
    pub(super) fn of(words: &[&[u8]]) -> Self {
        Self(words.iter().map(|word| word.to_vec()).collect())
    }

    /// Adds an option unless its value is empty.
    fn option(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            self.0.extend([name.into(), value.into()]);
        }
    }

    /// Adds an option unless its value is 0.
    pub(super) fn number(&mut self, name: &str, value: u64) {
        if value > 0 {
            self.option(name, value.to_string().as_bytes());
        }
    }

    fn task(&mut self, keyword: Option<&str>, task: &Task) {
        self.0.extend(keyword.map(Into::into));
        self.0.push(task.text.to_vec());
        self.0.extend(task.caller.map(|_| "CALL".into()));
        self.option("GROUP", &task.group);
    }

    pub(crate) fn words(&self) -> Vec<&[u8]> {
        self.0.iter().map(Vec::as_slice).collect()
    }
}

/// The commands for the settings that differ.
pub(crate) fn settings(key: &[u8], old: Settings, new: Settings) -> Vec<Line> {
    let options = |settings: Settings| {
        let Settings {
            tries,
            backoff_ms,
            limit,
            group_limit,
            max_len,
            keep,
            retain_ms,
            rate,
            group_rate,
            is_paused: _,
        } = settings;
        let [rate, group_rate] =
            [rate, group_rate].map(|rate| rate.map_or_else(|| "0 0".to_owned(), |rate| rate.to_string()));
        format!(
            "TRIES {tries},BACKOFF {backoff_ms},LIMIT {limit},GROUPLIMIT {group_limit},MAXLEN {max_len},KEEP \
             {keep},RETAIN {retain_ms},RATE {rate},GROUPRATE {group_rate}"
        )
    };
    let before = options(old);
    let after = options(new);

    // Only those, so that the other settings stay as the target has them.
    let mut lines = Vec::new();
    for (_, option) in before.split(',').zip(after.split(',')).filter(|(before, after)| before != after) {
        let mut line = Line::of(&[b"QSET", key]);
        line.0.extend(option.split(' ').map(Into::into));
        lines.push(line);
    }
    if old.is_paused != new.is_paused {
        lines.push(Line::of(&[b"QJOB", if new.is_paused { b"PAUSE" } else { b"RESUME" }, key, b"*"]));
    }
    lines
}

/// The command that changes one job in a queue that has had other changes too.
pub(super) fn merge(
    key: &[u8],
    old: Option<&Job>,
    new: Option<&Job>,
    queue: &Queue,
    now_ms: u64,
) -> Option<Line> {
    let qjob = |verb: &[u8], job: &Job| Some(Line::of(&[b"QJOB", verb, key, &job.id()]));
    match (old, new.filter(|job| !job.is_finished())) {
        // The target continues it, and a cancellation would compensate its steps.
        (Some(old), _) if old.saga.is_some() => None,
        (Some(old), None) if old.is_finished() || new.is_some_and(Job::is_dead_letter) => None,
        // A newer job may have the same name.
        (Some(old), None) if !old.name.is_empty() && old.schedule.is_empty() => None,
        (Some(old), None) => qjob(b"CANCEL", old),
        (Some(old), Some(_)) if old.is_dead_letter() => qjob(b"RETRY", old),
        (Some(old), Some(new)) if new.is_cancelled => qjob(b"CANCEL", old),
        (Some(old), Some(new)) => (!old.has_definition_of(new)).then(|| {
            let mut line = add(key, new, queue, now_ms);
            line.0.push("REPLACE".into());
            line
        }),
        // A dead-letter job gets new attempts, so that it is not lost.
        (None, unfinished) => {
            unfinished.or(new.filter(|job| job.is_dead_letter())).map(|job| add(key, job, queue, now_ms))
        }
    }
}

/// The command that adds a job, or the remaining steps of a saga.
pub(crate) fn add(key: &[u8], job: &Job, queue: &Queue, now_ms: u64) -> Line {
    if let Some(saga) = &job.saga {
        let mut line = Line::of(&[b"QSAGA", key, &job.name]);
        if saga.is_compensating {
            // The remaining compensations become the steps of the new saga.
            for task in saga.steps[..=saga.at].iter().rev().filter_map(|step| step.compensation.as_ref()) {
                line.task(Some("STEP"), task);
            }
            return line;
        }

        for step in &saga.steps[saga.at..] {
            line.task(Some("STEP"), &step.task);
            line.number("WITHIN", step.within_ms);
            if let Some(task) = &step.compensation {
                line.task(Some("UNDO"), task);
            }
        }
        return line;
    }

    let mut line = Line::of(&[b"QADD", key]);
    line.task(None, &job.task);
    line.option("ID", &job.name);
    line.number("PRIORITY", job.head_start_ms / 1000);
    line.number("WITHIN", job.within_ms);

    let details = job.details();
    line.option("TASK", &details.task_name);
    line.number("TRIES", details.max_tries.unwrap_or(0));
    if let Some(ms) = details.backoff_ms {
        line.option("BACKOFF", ms.to_string().as_bytes());
    }

    for other in job.after.iter().filter_map(|number| queue.job(*number)) {
        if other.name.is_empty() {
            line.option("AFTER", other.number.to_string().as_bytes());
        } else {
            line.option("AFTER", &other.name);
        }
    }
    add_schedule(&mut line, job, now_ms);
    line
}

/// Adds the options of QADD that say when a job is due.
fn add_schedule(line: &mut Line, job: &Job, now_ms: u64) {
    let fields =
        Vec::from_iter(job.schedule.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty()));
    let has_zone = Schedule::parse(&job.schedule).is_some_and(|schedule| schedule.has_zone());

    match fields.split_at(fields.len() - usize::from(has_zone)) {
        ([], _) => line.number("DELAY", job.due_ms.saturating_sub(now_ms)),
        ([period], _) if !period.starts_with(b"@") => line.option("EVERY", period),
        (cron, zone) => {
            line.option("CRON", &cron.join(&b' '));
            line.option("TZ", &zone.concat());
        }
    }
}
