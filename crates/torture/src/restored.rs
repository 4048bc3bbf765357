//! Checks point-in-time recovery. The cluster takes continuous backups during the run. A random second is
//! restored into a new cluster, whose state must match the history up to that time.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_checkers::{OpOutcome, Promise, Violation};
use quorate_client::{Client, admin};
use quorate_env::calendar::utc;
use quorate_env::{Instant, wall_ms};
use quorate_local::interrupt::StopFlag;
use quorate_local::{LocalCluster, free_ports};

use crate::clients::Control;
use crate::history::{Answer, Event};
use crate::{START_TIMEOUT, final_state, verdict};

/// The backup location, inside the run directory.
pub(crate) const BACKUPS: &str = "backups";
/// The data directory of the restored node.
const RESTORED: &str = "restored";
/// The number of random times to try. Some precede the first backup, or fall into an outage that outlasted
/// the run's small log.
const TRIES: usize = 40;
/// How long to wait for the backups to cover the first half of the run.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The tolerated clock difference between processes on one machine.
const DRIFT: Duration = Duration::from_millis(50);

/// Returns the time up to which the shipping node reports complete backups. Waits, with a timeout, until that
/// covers half of the run. Also returns the ID of the current backup chain, because a forced recovery starts
/// a new one.
pub(crate) fn complete_ms(addrs: &[(u64, String)], control: &Control) -> Option<(u64, String)> {
    let half = wall_ms().saturating_sub(millis(control.time()) / 2);
    let ask = |addr: &str| {
        let mut client = Client::connect(addr, None, START_TIMEOUT).ok()?;
        let complete = admin::node_view(&mut client).ok()?.backups_complete_ms?;
        Some((complete, client.call(&["QUORATE", "BACKUP", "CLUSTER"]).ok()?.as_str()?.to_owned()))
    };
    let deadline = Instant::now() + BACKUP_TIMEOUT;
    loop {
        let reported = addrs.iter().filter_map(|(_, addr)| ask(addr)).max();
        if reported.as_ref().is_some_and(|(complete, _)| *complete >= half) || Instant::now() > deadline {
            return reported;
        }
        std::thread::sleep(crate::TICK);
    }
}

/// Restores a random point in time. Returns that time and the violations found.
pub(crate) fn check(
    dir: &Path,
    events: &[Event],
    control: &Control,
    complete_ms: Option<(u64, String)>,
    stop: &StopFlag,
) -> anyhow::Result<(Option<Duration>, Vec<Violation>)> {
    let nothing = |why: String| Ok((None, vec![Violation::new(Promise::NoLostAck, why)]));
    let Some((complete, chain)) = complete_ms else {
        return nothing("the cluster has written no backups".into());
    };
    let start = wall_ms().saturating_sub(millis(control.time()));
    // Not the seed of the run: the restorable range differs between runs anyway.
    let mut rng = fastrand::Rng::with_seed(complete);
    let mut why = String::new();
    // Operators restore to whole seconds. After a lost majority, the log may only reach back to a recent base
    // backup.
    let seconds = (0..TRIES).map(|_| rng.u64(start..=complete.max(start)) / 1000 * 1000);
    for at in seconds.chain([complete]).filter(|at| *at >= start) {
        match restore(dir, &chain, at) {
            Ok(()) => {
                let at = Duration::from_millis(at - start);
                return Ok((Some(at), compare(dir, &history_until(events, at), at, control, stop)?));
            }
            Err(error) => why = format!("{error:#}"),
        }
    }
    nothing(format!("no point in time could be restored from the backups: {why}"))
}

fn restore(dir: &Path, chain: &str, at_ms: u64) -> anyhow::Result<()> {
    let time = utc(at_ms);
    let done = Command::new(std::env::current_exe()?)
        .arg("restore")
        .arg(dir.join(BACKUPS))
        .args(["--cluster", chain, "--time", &time[..23], "--data-dir"])
        .arg(dir.join(RESTORED))
        .output()
        .context("quorate restore")?;
    match done.status.success() {
        true => Ok(()),
        false => bail!("{}", String::from_utf8_lossy(&done.stderr).trim()),
    }
}

fn compare(
    dir: &Path,
    events: &[Event],
    at: Duration,
    control: &Control,
    stop: &StopFlag,
) -> anyhow::Result<Vec<Violation>> {
    let mut cluster = LocalCluster::from_data_dir(&dir.join(RESTORED), free_ports(1)?)?;
    if let Err(error) = cluster.start(START_TIMEOUT, stop).context("the restored node") {
        if stop.is_set() {
            return Err(error);
        }
        // The backups are useless, and the verdicts on the run itself still count.
        return Ok(vec![Violation::new(Promise::NoLostAck, format!("{error:#}"))]);
    }
    let id = cluster.nodes()[0].id;
    let mut found = final_state::read(&mut cluster.connect(id, START_TIMEOUT)?, events.iter(), control)?;
    found.at = at;
    cluster.stop();
    let annotate = |mut violation: Violation| {
        violation.what = format!("restored as of {:.0} s: {}", at.as_secs_f64(), violation.what);
        violation
    };
    Ok(verdict::check_history(events, &found).violations.into_iter().map(annotate).collect())
}

/// Truncates the history at `at`. Writes that were in flight then have an unknown outcome.
fn history_until(events: &[Event], at: Duration) -> Vec<Event> {
    let known = |event: &Event| event.answered() <= at || event.answer.outcome() == OpOutcome::Refused;
    let begun = events.iter().filter(|event| event.called() <= at + DRIFT);
    let relevant = begun.filter(|event| known(event) || event.call.writes());
    let cut = |event: &Event| {
        let mut event = event.clone();
        event.begin = event.begin.min(nanos(at));
        if !known(&event) {
            event.answer = Answer::Unknown("under way".into());
        }
        event
    };
    relevant.map(cut).collect()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Call;

    #[test]
    fn writes_in_flight_have_an_unknown_outcome() {
        let event = |begin: u64, end: u64, call, answer| Event {
            client: 0,
            connection: 0,
            node: 1,
            begin: begin * 1_000_000,
            end: end * 1_000_000,
            call,
            answer,
        };
        let refused = Answer::Refused("CLUSTERDOWN".into());
        let events = [
            event(10, 20, Call::Note(1), Answer::Done),
            event(90, 110, Call::Note(2), Answer::Done),
            event(95, 110, Call::Note(3), refused.clone()),
            event(95, 110, Call::Read { register: 1 }, Answer::Value(None)),
            // Within the tolerated clock difference.
            event(110, 120, Call::Note(4), Answer::Done),
            event(200, 210, Call::Note(5), Answer::Done),
        ];
        let cut = history_until(&events, Duration::from_millis(100));
        let seen: Vec<_> =
            cut.iter().map(|event| (&event.call, event.begin / 1_000_000, &event.answer)).collect();
        let unknown = Answer::Unknown("under way".into());
        let wanted = [
            (&Call::Note(1), 10, &Answer::Done),
            (&Call::Note(2), 90, &unknown),
            (&Call::Note(3), 95, &refused),
            (&Call::Note(4), 100, &unknown),
        ];
        assert_eq!(seen, wanted);
    }
}
