//! Import from a running server. One thread replicates from each primary. The calling thread monitors them,
//! reports the lag and performs the cut-over.

use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use crate::announcement::{self, SourceKind};
use crate::check::Limits;
use crate::checkpoint::{self, Checkpoint, TakenOver};
use crate::compare_keys::{self, Side, Skips};
use crate::connection::Connection;
use crate::endpoint::{Endpoint, QUERY_TIMEOUT, fields, info};
use crate::follow::{Follower, RESHARDING_ERROR, Shared};
use crate::loader::load_function;
use crate::local::libraries;
use crate::options::Import;
use crate::progress::{LeftOut, locked, print_line};
use crate::recopy::{Recopy, Scope};
use crate::source_replica::{self, Goal, NamedPrimary};
use crate::translate::Translator;
use crate::{indexes, postponed_ttls, users};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The source must be free of writes for this long before the cut-over.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

pub(crate) fn run(command: &Import, url: &str, mut target: Connection) -> anyhow::Result<()> {
    ensure!(!command.merge, "--merge is for files: an import from a running server needs an empty cluster");
    let source = Endpoint::discover(url, command.source_password.as_deref())?;
    let source_primary = NamedPrimary::parse(command, &source.login)?;
    let primaries = source.primaries()?;
    let mut first = Connection::open(&primaries[0].addr, &source.login)?;
    ensure!(
        !first.is_quorate(),
        "the source is Quorate: join nodes to it, or use `quorate backup` and `restore`"
    );
    if let Some(primary) = &source_primary {
        primary.check(&mut first)?;
    }
    check_eviction(&mut target)?;
    let limits = Limits::query(&mut target)?;
    if let Some(prefix) = limits.origins.first() {
        bail!(
            "nothing was written: the cluster would send the copies of {prefix}* to their cache origin. \
             Until the cut-over, run the nodes without write= in the parameter `origin`"
        );
    }
    let mut checkpoint = Checkpoint::begin(target.duplicate(), &source.name, true, command)?;
    let advice =
        if source.is_cluster() { None } else { announcement::advice(SourceKind::Standalone, &mut target)? };
    advice.iter().for_each(print_line);
    if checkpoint.state.is_finishing {
        check_resumed_cut_over(command, &source, &target, &limits)?;
        return finish(&mut checkpoint);
    }
    if command.users {
        users::import(&mut first, &mut checkpoint)?;
    }
    let mut known = std::mem::take(&mut checkpoint.state.positions);
    for name in primaries.iter().map(|primary| primary.slots.name()) {
        checkpoint.state.positions.insert(name.clone(), known.remove(&name).flatten());
    }
    print_line(match command.cut_over {
        true => "The cut-over starts when writes to the source have stopped.",
        false => {
            "Do not let clients use the cluster yet. To switch, stop the writers and run the same command \
             with --cut-over."
        }
    });
    let (run, left_out, (writes, should_stop)) =
        (checkpoint.run.clone(), &LeftOut::default(), Default::default());
    let translator = Translator {
        options: command,
        left_out,
        has_late_ttls: checkpoint.state.has_late_ttls.into(),
        has_module_types: limits.level.has_module_types,
        has_module_commands: checkpoint.state.has_module_commands.into(),
    };
    let shared = &Shared {
        command,
        source,
        checkpoint: Mutex::new(checkpoint),
        translator,
        limits,
        writes,
        should_stop,
    };
    let followers = primaries.into_iter().enumerate().map(|(n, primary)| Follower {
        shared,
        slots: primary.slots,
        replicates_indexes: n == 0,
        addr: Mutex::new(primary.addr),
        reached: Mutex::default(),
    });
    let followers = &followers.collect::<Vec<_>>();
    match (Monitor { shared, followers, target, run, source_primary, changes: 0, is_cut_off: false }).run() {
        Err(error) if error.is::<TakenOver>() && command.cut_over => bail!(
            "no cut-over: {TakenOver}. Stop that importer and any service that restarts it, and run the \
             same command again"
        ),
        Err(error) if error.is::<TakenOver>() => print_line(TakenOver),
        Err(error) => {
            let mut checkpoint = locked(&shared.checkpoint);
            // If this fails, the key stays, and the next import replaces it.
            if checkpoint.state.is_untouched && checkpoint.state.users.is_empty() && checkpoint.end().is_ok()
            {
                return Err(error.context("nothing was written"));
            }
            return Err(error);
        }
        Ok(()) => {
            left_out.report();
            advice.iter().for_each(print_line);
            finish(&mut locked(&shared.checkpoint))?;
        }
    }
    Ok(())
}

/// Replication ended when the cut-over began to set the TTLs. Clients may have written to either side since.
fn check_resumed_cut_over(
    command: &Import,
    source: &Endpoint,
    target: &Connection,
    limits: &Limits,
) -> anyhow::Result<()> {
    print_line("resuming an interrupted cut-over: comparing the source (A) with the cluster (B)");
    let sides = [Side::connect(source)?, Side::single(target.duplicate())];
    let differences = compare_keys::run(sides, None, 0, skips(command, limits))?;
    ensure!(
        differences.count == differences.losses,
        "no cut-over: {} keys differ since the interrupted one. If the clients use the source, copy \
         everything again with --anew. If they use the cluster, run --finish",
        differences.count
    );
    Ok(())
}

/// The keys of the source that the import has left out on purpose.
fn skips(command: &Import, limits: &Limits) -> Skips {
    let unsupported = command.skip_unsupported;
    Skips { unsupported, modules: unsupported && !limits.level.has_module_types }
}

/// The eviction policy of the cluster, if it can evict keys.
fn eviction_policy(target: &mut Connection) -> anyhow::Result<Option<String>> {
    let mut memory = fields(&target.call_raw(0, &[b"INFO", b"memory"])?);
    let is_limited = memory.get("maxmemory").is_some_and(|bytes| bytes != "0");
    Ok(memory.remove("maxmemory_policy").filter(|policy| is_limited && policy != "noeviction"))
}

/// Refuses an eviction policy that could evict the checkpoint. Without the checkpoint, postponed TTLs would
/// never be restored.
fn check_eviction(target: &mut Connection) -> anyhow::Result<()> {
    match eviction_policy(target)?.filter(|policy| policy.starts_with("allkeys")) {
        Some(policy) => bail!(
            "nothing was written: with {policy} the cluster may evict the checkpoint key of the import. \
             Until the cut-over, use CONFIG SET maxmemory-policy noeviction"
        ),
        None => Ok(()),
    }
}

/// `--finish`: ends an import without its source.
pub(crate) fn finish_without_source(command: &Import, mut target: Connection) -> anyhow::Result<()> {
    Checkpoint::load(&mut target)?.context("this cluster has no unfinished import")?;
    let mut checkpoint = Checkpoint::take_over(target, command)?;
    let state = &checkpoint.state;
    print_line(format!(
        "Ending the import of {} with the data received so far. Nothing is verified.",
        state.source
    ));
    if !state.is_live || state.is_untouched {
        return checkpoint.end();
    }
    if state.positions.is_empty() || state.positions.values().any(Option::is_none) {
        print_line("KEYS ARE MISSING: a full sync was in progress.");
    }
    if state.has_module_commands {
        print_line(
            "WARNING: replicated JSON and filter commands can have other results here than on the source.",
        );
    }
    if state.has_failed_commands {
        print_line("WARNING: replicated commands have failed here, and their keys were not copied again.");
    } else if state.has_lost_replies {
        print_line(
            "WARNING: the replies to some replicated commands were lost, so one may have failed here.",
        );
    }
    finish(&mut checkpoint)
}

fn finish(checkpoint: &mut Checkpoint) -> anyhow::Result<()> {
    checkpoint.state.is_finishing = true;
    checkpoint.save()?;
    postponed_ttls::restore_ttls(checkpoint)
        .context("not all TTLs are restored yet: run the same command again")?;
    checkpoint.end()?;
    print_line(format!(
        "Done. Point the clients at any of {}, and start them.\n\
         Later writes to {} are not replicated. Scripts for EVALSHA have to be loaded again.",
        checkpoint.conn.addrs().join(", "),
        checkpoint.state.source
    ));
    Ok(())
}

struct Monitor<'a> {
    shared: &'a Shared<'a>,
    followers: &'a [Follower<'a>],
    target: Connection,
    run: String,
    source_primary: Option<NamedPrimary>,
    /// The sum of `rdb_changes_since_last_save` over the primaries. It counts deletions by clients but not by
    /// expiry, which look alike in the stream.
    changes: u64,
    /// The source is a replica whose link to its primary is down.
    is_cut_off: bool,
}

impl Monitor<'_> {
    /// Runs the followers. Returns `Ok` when it is time to cut over.
    fn run(&mut self) -> anyhow::Result<()> {
        let (should_stop, followers) = (&self.shared.should_stop, self.followers);
        thread::scope(|scope| {
            let follow =
                |follower: &Follower<'_>| follower.run().inspect_err(|_| should_stop.store(true, SeqCst));
            let threads: Vec<_> =
                followers.iter().map(|follower| scope.spawn(move || follow(follower))).collect();
            let outcome = self.watch();
            should_stop.store(true, SeqCst);
            threads.into_iter().try_for_each(|thread| thread.join().expect("a panic aborts the process"))?;
            outcome
        })
    }

    fn watch(&mut self) -> anyhow::Result<()> {
        let (mut activity, mut quiet_since) = ((0, 0), Instant::now());
        let (mut reported, mut reported_at) = (None, Instant::now());
        loop {
            let (lag, now @ (writes, _)) = (self.lag()?, self.activity());
            if std::mem::replace(&mut activity, now) != now {
                quiet_since = Instant::now();
            } else {
                locked(&self.shared.checkpoint).confirm_replies()?;
            }
            if let Some(lag) = lag
                && reported.is_none_or(|reported| {
                    reported != (lag, writes) && reported_at.elapsed() >= REPORT_INTERVAL
                })
            {
                print_line(format!("following: {lag} bytes behind, {writes} writes so far"));
                (reported, reported_at) = (Some((lag, writes)), Instant::now());
            }
            if self.shared.command.cut_over
                && lag == Some(0)
                && quiet_since.elapsed() >= QUIET_PERIOD
                && self.verify(activity)?
            {
                return Ok(());
            }
        }
    }

    /// A value that stays the same while no client writes to the source.
    fn activity(&self) -> (u64, u64) {
        (self.shared.writes.load(SeqCst), self.changes)
    }

    /// Queries the offsets of the primaries, waits briefly, and returns how many bytes up to those offsets
    /// are still missing. `None` if some primary is not being replicated.
    fn lag(&mut self) -> anyhow::Result<Option<u64>> {
        ensure!(!self.shared.should_stop.load(SeqCst), "replication from a primary has stopped");
        checkpoint::check_owner(&mut self.target, &self.run)?;
        let source = &self.shared.source;
        let primaries = source.primaries().unwrap_or_default();
        let mut goals = Vec::new();
        for (primary, follower) in primaries.iter().zip(self.followers) {
            ensure!(primary.slots == follower.slots, RESHARDING_ERROR);
            locked(&follower.addr).clone_from(&primary.addr);
            let fields = source.login.connect(&primary.addr, QUERY_TIMEOUT).and_then(|mut client| {
                let mut fields = info(&mut client, "replication")?;
                // A replica counts the keys that expire on its primary as changes, so only a primary's
                // counter is used.
                if fields.get("role").is_some_and(|role| role == "master") {
                    fields.extend(info(&mut client, "persistence")?);
                }
                Ok(fields)
            });
            goals.push(fields.unwrap_or_default());
        }
        self.changes = goals
            .iter()
            .filter_map(|goal| goal.get("rdb_changes_since_last_save")?.parse::<u64>().ok())
            .sum();

        let was_cut_off =
            std::mem::replace(&mut self.is_cut_off, goals.iter().any(source_replica::is_cut_off));
        if self.is_cut_off && !was_cut_off {
            print_line(
                "the source is a replica that has lost its primary: no cut-over until that link is up. \
                 --finish accepts the data received so far",
            );
        }

        sleep(POLL_INTERVAL);
        let lags = self.followers.iter().enumerate().map(|(n, follower)| {
            let (goal, reached) = (goals.get(n)?, locked(&follower.reached).clone()?);
            let is_cut_off = source_replica::is_cut_off(goal);
            let is_same = goal.get("master_replid").is_none_or(|id| *id == reached.id) && !is_cut_off;
            Some(
                goal.get("master_repl_offset")
                    .filter(|_| is_same)?
                    .parse::<u64>()
                    .ok()?
                    .saturating_sub(reached.offset),
            )
        });
        Ok(lags.sum())
    }

    /// Catches up, and returns whether the source has had no write since `activity` was sampled.
    fn is_quiet(&mut self, activity: (u64, u64)) -> anyhow::Result<bool> {
        while self.lag()? != Some(0) && self.activity() == activity {}
        let is_quiet = self.activity() == activity;
        if !is_quiet {
            print_line("the source still receives writes: delaying the cut-over");
        }
        Ok(is_quiet)
    }

    /// The number of keys to compare, or `None` for all. Samples could miss the few keys that are known to be
    /// at risk.
    fn samples(&mut self, checked: Option<Scope>) -> anyhow::Result<Option<u64>> {
        let Some(samples) = self.shared.command.samples else { return Ok(None) };
        let has_lost_replies = locked(&self.shared.checkpoint).state.has_lost_replies;
        let risk = if has_lost_replies && checked != Some(Scope::AllKeys) {
            "the replies to some commands were lost"
        } else if eviction_policy(&mut self.target)?.is_some() {
            "the cluster may have evicted keys"
        } else {
            return Ok(Some(samples));
        };
        print_line(format!("{risk}: comparing all keys despite --samples"));
        Ok(None)
    }

    /// Compares the source with the cluster. Returns false if the source received writes after `activity` was
    /// sampled.
    fn verify(&mut self, activity: (u64, u64)) -> anyhow::Result<bool> {
        let shared @ Shared { command, source, checkpoint, translator, .. } = self.shared;
        let scope = match locked(checkpoint).state.has_failed_commands {
            true => Some(Scope::AllKeys),
            false => translator.has_module_commands.load(SeqCst).then_some(Scope::Modules),
        };
        if let Some(scope) = scope {
            print_line(format!("caught up: checking all {}", scope.name()));
            if !Recopy::new(shared, scope, activity.0, || self.is_quiet(activity)).run()? {
                return Ok(false);
            }
        }
        print_line("caught up: comparing the source (A) with the cluster (B)");
        let sides = [Side::connect(source)?, Side::single(self.target.duplicate())];
        let differences = compare_keys::run(sides, self.samples(scope)?, 0, skips(command, &shared.limits))?;
        if !self.is_quiet(activity)? {
            return Ok(false);
        }
        ensure!(
            differences.count == differences.losses,
            "no cut-over: {} keys differ. Use --anew to copy everything again, or --finish to accept the \
             differences",
            differences.count
        );
        if differences.losses > 0 {
            print_line(format!(
                "WARNING: {} documents differ in what Quorate cannot store",
                differences.losses
            ));
        }
        let addr = locked(&self.followers[0].addr).clone();
        let mut first = Connection::open(&addr, &source.login)?;
        self.import_functions(&mut first)?;
        indexes::compare(&mut first, &mut self.target)?;
        if command.users {
            users::import(&mut first, &mut locked(checkpoint))?;
        }

        // This comes last, so that `--finish` after a refusal leaves out no other step.
        self.has_writes_of_primary(&mut first, activity)
    }

    /// Fails if the source is a replica that does not catch up with its primary. Returns false if it received
    /// writes after `activity` was sampled.
    fn has_writes_of_primary(
        &mut self,
        source: &mut Connection,
        activity: (u64, u64),
    ) -> anyhow::Result<bool> {
        let mut replication = || source.with_retries(|client| Ok(info(client, "replication")?));
        let Some(goal) = Goal::query(self.source_primary.as_ref(), &replication()?)? else {
            return Ok(true);
        };

        print_line(format!("the source is a replica: waiting for {}", goal.name()));
        let deadline = Instant::now() + goal.timeout();
        while !goal.is_reached_by(&replication()?) {
            self.lag()?;
            if self.activity() != activity {
                return Ok(false);
            }
            ensure!(
                Instant::now() < deadline,
                "no cut-over: the source is a replica that has not received {}. Repair its link and run the \
                 same command again, or use --finish to accept a loss of writes",
                goal.name()
            );
        }

        let is_quiet = self.is_quiet(activity)?;
        if is_quiet && !goal.is_confirmed {
            print_line(
                "WARNING: the source is a replica, and without --source-primary a link that delays writes \
                 cannot be detected. Run `quorate compare` with the primary before you start the clients.",
            );
        }
        Ok(is_quiet)
    }

    /// Copies the function libraries, because the full sync may have been made by a run without
    /// `--functions`.
    fn import_functions(&mut self, source: &mut Connection) -> anyhow::Result<()> {
        let reply = source.with_retries(|client| Ok(client.call(&["FUNCTION", "LIST", "WITHCODE"])?))?;
        // Before Redis 7 the command does not exist.
        if let Some(text) =
            reply.as_error().filter(|text| self.shared.command.functions && !text.starts_with("ERR"))
        {
            bail!("cannot list the functions of the source: {text}");
        }
        for code in libraries(&reply) {
            match self.shared.command.functions {
                true => load_function(&mut locked(&self.shared.checkpoint), code)?,
                false => self.shared.translator.left_out.functions(),
            }
        }
        Ok(())
    }
}
