//! Replays all logs up to a recovery target, and reports what the result lacks.
//!
//! The logs have only their timestamps in common. A log stops at its first entry that is later than the
//! target, unless a [survey](super::timestamps) shows that the clock of that entry was wrong.

use std::io;

use quorate_env::calendar::utc;

use super::replay::time_of;
use super::shards::{ClusterReplay, ReplayOutcome};
use super::timestamps::Survey;
use super::{CLOCK_SKEW_MS, RecoveryPoint, RecoveryTarget, Remark, refused};

/// The position at the start of an entry.
fn start_of(shard: usize, entry: u64) -> RecoveryPoint {
    RecoveryPoint { shard, entry, command: 1 }
}

impl ClusterReplay {
    /// Replays all shards up to `moment`.
    pub(crate) fn replay_to(&mut self, moment: RecoveryTarget) -> io::Result<ReplayOutcome> {
        let base_ms = self.replays.iter().map(|replay| replay.base_ms).max().unwrap_or(0);
        let too_late = Ok(ReplayOutcome::TooLate(format!(
            "the available history reaches back to {} only",
            utc(base_ms)
        )));

        let until_ms = match moment {
            RecoveryTarget::Newest => {
                while self.step(|_, _| true)? {}
                u64::MAX
            }
            RecoveryTarget::Time(ms) if ms < base_ms => return too_late,
            RecoveryTarget::Time(ms) => {
                self.replay_until(ms)?;
                ms
            }
            RecoveryTarget::Before(point) => {
                let Some(replay) = self.replays.get(point.shard) else {
                    return refused(format!("there is no shard {} in this source", point.shard));
                };
                let next = replay.keyspace.index() + 1;
                if point.entry < next {
                    return Ok(ReplayOutcome::TooLate(format!(
                        "the available history reaches back to entry {next} only"
                    )));
                }
                self.replay_before(point)?
            }
        };
        self.review(moment, until_ms)?;

        // A shard that stops before the end of its log may lack entries that another snapshot depends on.
        let stops_early = self.replays.len() > 1 && self.next_shard(|_, _| true)?.is_some();
        if stops_early && !self.is_consistent()? {
            return too_late;
        }

        if let RecoveryTarget::Before(point) = moment {
            self.replays[point.shard].apply_before(point)?;
        }
        Ok(ReplayOutcome::Reached)
    }

    /// Applies everything up to a time. Fails if a log has that time twice, and either may be the right one.
    fn replay_until(&mut self, until_ms: u64) -> io::Result<()> {
        while self.step(|_, time_ms| time_ms <= until_ms)?
            || self.pass_wrong_times(until_ms, None, |survey| survey.is_ahead)?
        {}

        for (shard, replay) in self.replays.iter().enumerate() {
            if let Some(Survey { first: Some(first), returns_until: Some(last), is_ahead: false, .. }) =
                &replay.survey
            {
                return refused(format!(
                    "the log passes {} twice, because a clock was set back. If the clock was ahead and then \
                     corrected, use --before {}. If it was right and then behind, use --before {}",
                    utc(until_ms),
                    start_of(shard, last + 1),
                    start_of(shard, first.index)
                ));
            }
        }
        Ok(())
    }

    /// Applies everything that precedes an entry, in all shards. Returns the time up to which the other
    /// shards are replayed.
    fn replay_before(&mut self, point: RecoveryPoint) -> io::Result<u64> {
        let shard = point.shard;
        let until_ms = match &self.replays[..] {
            [_] => u64::MAX,
            several => several[shard].timestamps.first_from(point.entry)?.unwrap_or(u64::MAX),
        };
        // If a clock is set back only after the command, the entries after that are not its predecessors.
        let precedes_correction = until_ms < u64::MAX && self.survey_command(point, until_ms);
        let may_pass = |survey: &Survey| survey.is_ahead || !precedes_correction;

        let mut is_reached = false;
        loop {
            let is_at_entry = self.replays[shard].keyspace.index() + 1 >= point.entry;
            is_reached = is_reached || (is_at_entry && !self.has_unmet_dependency(shard)?);

            // The other shards catch up with the time of the entry, so that their earlier writes are kept.
            let is_due = |of, time_ms| if of == shard { !is_at_entry } else { time_ms <= until_ms };
            if self.step(is_due)? || self.pass_wrong_times(until_ms, Some(shard), may_pass)? {
                continue;
            }
            if is_reached {
                return Ok(until_ms);
            }

            // Clocks differ, so the entry may depend on some with later timestamps.
            if !self.step(|other, _| other != shard)? {
                self.check_new_shards()?;
                let last = self.replays[shard].keyspace.index();
                return refused(format!("the available history ends with entry {last}"));
            }
        }
    }

    /// Whether the timestamps of the command's own log later go back to before its time, `time_ms`.
    fn survey_command(&mut self, point: RecoveryPoint, time_ms: u64) -> bool {
        let survey = self.replays[point.shard].timestamps.survey(point.entry, time_ms.saturating_sub(1));
        if survey.is_ahead || survey.is_set_back {
            self.remarks.push(Remark::Note(format!(
                "the time of entry {}, {}, may be that of a clock that was ahead. The other shards are \
                 restored up to that time, and may then have writes from after the command",
                point.entry,
                utc(time_ms)
            )));
        }
        self.note_survey_error(point.shard, &survey);
        survey.returns_until.is_some()
    }

    /// Surveys the logs that have stopped at an entry later than `until_ms`, except that of `own_shard`. If
    /// the timestamps of one go back to that time and `may_pass` agrees, it continues. Returns whether any
    /// does.
    fn pass_wrong_times(
        &mut self,
        until_ms: u64,
        own_shard: Option<usize>,
        may_pass: impl Fn(&Survey) -> bool,
    ) -> io::Result<bool> {
        let mut continues = false;
        for shard in self.readable_shards().into_iter().filter(|shard| Some(*shard) != own_shard) {
            let replay = &mut self.replays[shard];
            let Some(entry) = replay.peek(0)?.filter(|entry| time_of(entry) > Some(until_ms)) else {
                continue;
            };
            // A survey covers the rest of the log, or else the entries up to its `returns_until`.
            let covers = |survey: &Survey| survey.returns_until.is_none_or(|last| entry.index <= last);
            if replay.survey.as_ref().is_some_and(covers) {
                continue;
            }

            let survey = replay.timestamps.survey(entry.index, until_ms);
            if let Some(last) = survey.returns_until.filter(|_| may_pass(&survey)) {
                replay.due_until = last;
                continues = true;
                self.remarks.push(Remark::Note(format!(
                    "a clock was set back after entry {} of shard {shard}. That entry counts as earlier \
                     than the target, although its time is {}",
                    entry.index,
                    utc(time_of(&entry).unwrap_or(0))
                )));
            }
            self.note_survey_error(shard, &survey);
            self.replays[shard].survey = Some(survey);
        }
        Ok(continues)
    }

    /// Damage after the target must not prevent a restore, so it is only reported.
    fn note_survey_error(&mut self, shard: usize, survey: &Survey) {
        if let Some(error) = &survey.error {
            self.remarks.push(Remark::Note(format!(
                "the log of shard {shard} after the target cannot be checked for a corrected clock: {error}"
            )));
        }
    }

    /// Records an omission for each log that has stopped before the target, which is at the time `until_ms`.
    /// Fails if an unreadable log may be the cause.
    pub(super) fn review(&mut self, target: RecoveryTarget, until_ms: u64) -> io::Result<()> {
        let own_shard = if let RecoveryTarget::Before(point) = target { Some(point.shard) } else { None };
        let ended = self.ended_shards()?;
        let mut is_any_waiting = false;

        for shard in self.readable_shards().into_iter().filter(|shard| Some(*shard) != own_shard) {
            let Some(entry) = self.replays[shard].peek(0)? else { continue };
            let replay = &self.replays[shard];
            let due_ms = replay.due_ms(&entry);
            let time_ms = time_of(&entry).unwrap_or(0);

            let why = if due_ms > until_ms {
                let is_doubtful = self.is_time_doubtful(shard, time_ms, own_shard, until_ms);
                is_doubtful.then_some("its clock may have been ahead, so it may precede the target")
            } else {
                is_any_waiting = true;
                // Close to the target, an entry may wait for one that is merely later than the target.
                let is_far = due_ms + CLOCK_SKEW_MS < until_ms;
                let is_incomplete = match target {
                    // The entries in a base backup reach beyond what it promises.
                    RecoveryTarget::Newest => replay.timestamps.continues_after_base(),
                    RecoveryTarget::Time(_) => is_far || !ended.is_empty(),
                    RecoveryTarget::Before(_) => is_far,
                };
                is_incomplete.then_some("it is part of a transaction that another shard has not reached")
            };
            if let Some(why) = why {
                self.omitted.insert(shard);
                self.remarks.push(Remark::Omission(format!(
                    "shard {shard} is restored without its entry {} of {} and all later ones: {why}",
                    entry.index,
                    utc(time_ms)
                )));
            }
        }

        let has_stopped_at_target = target != RecoveryTarget::Newest && !is_any_waiting;
        self.review_new_shards(has_stopped_at_target)
    }

    /// Whether the entry at which a shard has stopped may precede the target, although its time is later.
    fn is_time_doubtful(&self, shard: usize, time_ms: u64, own_shard: Option<usize>, until_ms: u64) -> bool {
        let replay = &self.replays[shard];
        let is_contradicted = replay.survey.as_ref().is_some_and(|it| it.is_ahead || it.is_set_back);

        // A clock was set back before the command, and this entry may be from before that.
        let own_ms = own_shard.map_or(0, |own| self.replays[own].keyspace.time_ms());
        let follows_correction = own_ms > until_ms.saturating_add(CLOCK_SKEW_MS);
        let has_same_correction = replay.keyspace.time_ms() > time_ms + CLOCK_SKEW_MS;
        is_contradicted || (follows_correction && !has_same_correction && time_ms <= own_ms + CLOCK_SKEW_MS)
    }
}
