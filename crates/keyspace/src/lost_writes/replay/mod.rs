//! Decides which lost writes a replay applies (R196). The rule is the same for both translators.
//!
//! A write applies if the cluster has changed none of its checked keys and definitions since the fork, and if
//! it depends on no withheld write. Any other write is *withheld*, and applies only on request.
//!
//! [`Planner::plan`] watches the keys of a batch before it compares them, so the transaction of the batch
//! aborts if a client writes one in between. That transaction also updates the state from which a later run
//! continues: a hash of stamps, and a set of withheld writes.
//!
//! | module | contents |
//! |---|---|
//! | `keys` | whether a key has changed |
//! | `definitions` | whether a user, a setting, a function library or a search index has changed |
//! | `jobs` | whether a job was requested again |
//! | `withheld` | the dependencies on withheld writes |
//! | `retries` | the requests that clients have retried |
//! | `ttls` | the TTL of a key whose later writes are not applied |
//! | `queries` | the node's side |

mod definitions;
pub(super) mod jobs;
mod keys;
mod queries;
mod retries;
mod ttls;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate_resp::Value;

use super::contents::shortened;
use super::infer::number;
use super::{PROGRESS_KEY, Words};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::footprint::{Footprint, Hazard, Role};
use definitions::Overwrite;
use keys::{CHANGED, Expected, Found, Stamps, compare, stamp_field, store_stamp};
use retries::Retries;
use ttls::RestoredTtls;
use withheld::WithheldEffects;

/// Precedes the number of a dropped write in the set of withheld ones.
const DROPPED_PREFIX: &str = "dropped ";

/// A connection to the cluster. It is in database 0 before and after each call of the planner.
pub trait Connection {
    /// Sends commands, and returns one reply for each.
    ///
    /// # Errors
    /// If the connection breaks.
    fn send(&mut self, commands: Vec<Words>) -> io::Result<Vec<Value>>;
}

/// What the operator has requested.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Begins the names of the keys that hold the state of the replay.
    pub key_prefix: String,
    /// The writes to leave out for good.
    pub skip: BTreeSet<u64>,
    /// The writes to apply although they would be withheld.
    pub overwrite: BTreeSet<u64>,
    /// Applies all writes that would be withheld, except over a user or a setting that the cluster may have
    /// changed, and except those that grant access or that an origin would get.
    pub overwrites_all: bool,
    /// A missing key counts as unchanged unless the node has a record of its deletion.
    pub creates_missing: bool,
    /// The prefixes of the keys in database 0 whose writes the cluster sends to an origin.
    pub origins: Vec<String>,
}

/// What becomes of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It is sent.
    Apply,
    /// The cluster has executed its ONCE request. Only the script of that request is sent, which notes that
    /// its additions are skipped.
    Retried,
    /// It waits for the operator, for these reasons.
    Withhold(Vec<String>),
    /// It is neither sent nor reported.
    Omit,
}

impl Decision {
    /// Whether this command of the write is sent.
    #[must_use]
    pub fn sends(&self, command: &Words) -> bool {
        match self {
            Self::Apply => true,
            Self::Retried => command[0] == b"SELECT" || is_script_of_request(command),
            Self::Withhold(_) | Self::Omit => false,
        }
    }

    /// Whether it drops a write that has further effects at the end of the file.
    fn drops_later_effects(&self, write: &Footprint) -> bool {
        let has_later_effects = !write.additions.is_empty() || !write.earlier_ttls.is_empty();
        *self == Self::Omit && has_later_effects
    }
}

/// Whether a command is a script that first checks for a retry of its ONCE request.
fn is_script_of_request(command: &Words) -> bool {
    let [name, source, ..] = &command[..] else { return false };
    name == b"EVAL" && memchr::memmem::find(source, b"ONCERESTORE").is_some()
}

/// The transaction for a batch. Its own commands run in database 0.
#[derive(Default)]
pub struct Plan {
    /// The commands before the writes.
    pub before: Vec<Words>,
    /// One for each write.
    pub decisions: Vec<Decision>,
    /// The commands after the writes.
    pub after: Vec<Words>,
}

/// Writes with their numbers, in the order of their file.
pub type Batch<'a> = [(u64, &'a Footprint)];

/// One run of a replay.
#[derive(Default)]
pub struct Planner {
    options: Options,
    /// Both names end like the progress key, which eviction spares.
    stamps_key: Vec<u8>,
    withheld_key: Vec<u8>,
    /// The last write that checks each key. Nothing is compared or stamped for it afterwards.
    last_check: BTreeMap<DbKey, u64>,
    /// The last write that an earlier run has decided on.
    done: u64,
    withheld: BTreeSet<u64>,
    /// The dropped writes whose jobs, stream entries or TTLs a later run must not apply either.
    dropped: BTreeSet<u64>,
    /// Whether an earlier run has left withheld writes.
    had_withheld: bool,
    /// The effects of the writes that this run has withheld or dropped in earlier batches.
    effects: WithheldEffects,
    retries: Retries,
    /// The keys that were found changed, with their values then. They are not watched again, so a busy key
    /// cannot stall the replay.
    changed: BTreeMap<DbKey, Found>,
    /// The plans since the last executed one.
    aborts: usize,
}

/// What the decisions on the earlier writes of a batch mean for the later ones. The planner itself changes
/// only when the transaction has been executed, because that may abort.
struct BatchState {
    /// The keys that were compared.
    found: BTreeMap<DbKey, Found>,
    effects: WithheldEffects,
    ttls: RestoredTtls,
    /// The withheld writes of the whole file, after these decisions.
    withheld_count: usize,
}

fn words(words: &[&[u8]]) -> Words {
    words.iter().map(|word| word.to_vec()).collect()
}

/// Turns an error reply into an error.
fn accepted(reply: Value) -> io::Result<Value> {
    match reply {
        Value::Error(why) => Err(io::Error::other(why)),
        reply => Ok(reply),
    }
}

/// Sends each command in its database, and ends in database 0.
fn send_in_databases(
    cluster: &mut dyn Connection,
    commands: impl Iterator<Item = (usize, Words)>,
) -> io::Result<Vec<Value>> {
    let mut replies = Vec::new();
    for of_database in Vec::from_iter(commands).chunk_by(|(db, _), (next_db, _)| db == next_db) {
        let (db, _) = &of_database[0];
        let mut lines = vec![words(&[b"SELECT", db.to_string().as_bytes()])];
        lines.extend(of_database.iter().map(|(_, line)| line.clone()));
        lines.push(words(&[b"SELECT", b"0"]));

        // If the first SELECT has failed, the replies are about the keys of another database.
        let mut all = cluster.send(lines)?;
        accepted(all.remove(0))?;
        replies.extend(all.into_iter().take(of_database.len()));
    }
    Ok(replies)
}

impl Hazard {
    fn reason(self) -> &'static str {
        match self {
            Self::UnnamedReads => "it has read keys that it does not name",
            Self::SeveralLogs => "it is a part of a transaction over several logs",
            Self::UnknownRetry => "it is a ONCE request that its client may have retried",
            Self::OutOfSequence => "the lost timeline may have skipped it, and the file may have it twice",
            Self::LacksAcknowledgement => {
                "the file lacks its acknowledgement, so a worker repeats its job: leave it out with --skip"
            }
            Self::Oversized => {
                "it is too large for a transaction, so stop the clients of its keys before you apply it"
            }
        }
    }
}

impl Footprint {
    /// Whether the write may change a key of an origin, or its queue. The cluster cannot know what the origin
    /// has stored since, and the files of release 0.2.0 also have fills and evictions as writes.
    fn may_reach_origin(&self, prefix: &str) -> bool {
        let is_of_origin = |key: &[u8]| {
            key.starts_with(prefix.as_bytes()) || key.strip_prefix(b"origin:") == Some(prefix.as_bytes())
        };
        self.is_unbounded || self.written_keys().any(|(db, key)| *db == 0 && is_of_origin(key))
    }

    /// Whether the write must be alone in its batch, because the checks of later writes must see its result.
    #[must_use]
    pub fn needs_own_batch(&self) -> bool {
        self.is_unbounded || !self.definitions.is_empty() || !self.databases.is_empty()
    }
}

impl Planner {
    /// [`Self::scan`] must then get all writes of the file.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let [stamps_key, withheld_key] =
            ["stamps", "withheld"].map(|name| format!("{}{name}:{PROGRESS_KEY}", options.key_prefix).into());
        Self { options, stamps_key, withheld_key, ..Self::default() }
    }

    /// Sets [`Options::origins`], once the cluster has named them.
    pub fn set_origins(&mut self, prefixes: Vec<String>) {
        self.options.origins = prefixes;
    }

    /// Notes the request of a write, and the keys that it checks.
    pub fn scan(&mut self, number: u64, write: &Footprint) {
        self.retries.scan(number, write);
        let checked = write.keys.iter().filter(|(_, key)| key.is_checked);
        self.last_check.extend(checked.map(|(at, _)| (at.clone(), number)));
    }

    /// Continues after the write `done`.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub fn resume(&mut self, cluster: &mut dyn Connection, done: u64) -> io::Result<()> {
        let members = accepted(cluster.send(vec![words(&[b"SMEMBERS", &self.withheld_key])])?.remove(0))?;
        let members = || members.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes);
        self.withheld = members().filter_map(number).collect();
        self.dropped =
            members().filter_map(|it| number(it.strip_prefix(DROPPED_PREFIX.as_bytes())?)).collect();

        self.had_withheld = !self.withheld.is_empty();
        self.done = done;
        self.retries.ask(cluster)
    }

    /// The keys that hold the state. They must be deleted before the first run, and may be once no write is
    /// withheld.
    #[must_use]
    pub fn state_keys(&self) -> Words {
        words(&[&self.stamps_key, &self.withheld_key])
    }

    /// Whether this run must decide on a write.
    #[must_use]
    pub fn is_pending(&self, number: u64, write: &Footprint) -> bool {
        // A withheld write that this run applies may suspend a TTL or skip an addition again.
        let cleans_up = self.had_withheld && write.role != Role::Effect;
        number > self.done || self.withheld.contains(&number) || self.dropped.contains(&number) || cleans_up
    }

    /// The number of withheld writes.
    #[must_use]
    pub fn withheld_count(&self) -> usize {
        self.withheld.len()
    }

    /// The number of keys that were found changed. An aborted transaction that raises it is progress.
    #[must_use]
    pub fn changed_count(&self) -> usize {
        self.changed.len()
    }

    /// Decides on pending writes. If their transaction aborts, plan them again.
    ///
    /// # Errors
    /// If the cluster does not answer, or another run has applied one of the writes.
    pub fn plan(&mut self, cluster: &mut dyn Connection, batch: &Batch<'_>) -> io::Result<Plan> {
        debug_assert!(
            batch.len() == 1 || batch.iter().all(|(_, write)| !write.needs_own_batch()),
            "the checks of later writes must see the result of a write that needs its own batch"
        );
        self.watch_withheld(cluster, batch)?;

        let mut plan = Plan::default();
        let mut state = BatchState {
            found: self.compare_keys(cluster, batch, &mut plan)?,
            effects: WithheldEffects::default(),
            ttls: RestoredTtls::default(),
            withheld_count: self.withheld.len(),
        };
        for &(number, write) in batch {
            let decision = self.decide(cluster, number, write, &state)?;
            self.follow_decision(number, write, &decision, &mut state);
            plan.decisions.push(decision);
        }

        plan.after.extend(state.ttls.commands());
        self.add_bookkeeping(&mut plan, batch, &state.found);
        // The transaction counts as aborted until `commit`.
        self.aborts += 1;
        Ok(plan)
    }

    /// Notes that the transaction of a plan has been executed.
    pub fn commit(&mut self, batch: &Batch<'_>, plan: &Plan) {
        debug_assert_eq!(batch.len(), plan.decisions.len(), "the plan is that of this batch");
        self.aborts = 0;

        for (&(number, write), decision) in batch.iter().zip(&plan.decisions) {
            if let Decision::Withhold(_) = decision {
                self.withheld.insert(number);
                self.effects.add(number, write);
            } else {
                self.withheld.remove(&number);
            }
            if decision.drops_later_effects(write) {
                self.dropped.insert(number);
                self.effects.add_dropped(number, write);
            }
        }
    }

    /// Keeps two runs from both applying a withheld write, for which the progress does not advance. The other
    /// run either has removed it from the set already, or aborts this transaction when it does.
    fn watch_withheld(&self, cluster: &mut dyn Connection, batch: &Batch<'_>) -> io::Result<()> {
        if !batch.iter().any(|(number, _)| self.withheld.contains(number)) {
            return Ok(());
        }

        let mut lines = vec![words(&[b"WATCH", &self.withheld_key])];
        let numbers = batch.iter().filter_map(|(number, _)| self.withheld.get(number));
        lines.extend(numbers.map(|number| self.on_withheld(b"SISMEMBER", *number)));

        for reply in cluster.send(lines)? {
            if accepted(reply)?.as_int() == Some(0) {
                return Err(io::Error::other("another replay is running"));
            }
        }
        Ok(())
    }

    /// Compares the keys of a batch that it or a later write checks.
    fn compare_keys(
        &mut self,
        cluster: &mut dyn Connection,
        batch: &Batch<'_>,
        plan: &mut Plan,
    ) -> io::Result<BTreeMap<DbKey, Found>> {
        let mut unknown = BTreeMap::new();
        let mut found = BTreeMap::new();
        for (number, write) in batch {
            for (at, key) in write.keys.iter().filter(|(at, _)| self.last_check.get(*at) >= Some(number)) {
                if let Some(changed) = self.changed.get(at) {
                    found.insert(at.clone(), changed.clone());
                } else {
                    unknown.entry(at).or_insert(Expected { base: key.base, fork: &write.fork });
                }
            }
        }

        if found.is_empty() && unknown.is_empty() {
            return Ok(found);
        }

        let stamps = Stamps::read(cluster, &self.stamps_key)?;
        plan.before.push(stamps.next_generation());
        found.extend(compare(cluster, &stamps, &unknown, self.options.creates_missing)?);

        let changed = found.iter().filter(|(_, found)| found.is_changed);
        self.changed.extend(changed.map(|(at, found)| (at.clone(), found.clone())));
        Ok(found)
    }

    /// Decides on one write of a batch.
    fn decide(
        &self,
        cluster: &mut dyn Connection,
        number: u64,
        write: &Footprint,
        state: &BatchState,
    ) -> io::Result<Decision> {
        if self.options.skip.contains(&number) || self.dropped.contains(&number) {
            return Ok(Decision::Omit);
        }

        match write.role {
            // The final TTL may be that of a write that is not applied.
            Role::ResumesTtl if state.ttls.has_key_of(write) => return Ok(Decision::Omit),
            // A later run needs the set for the withheld writes.
            Role::DeletesSkipped if state.withheld_count > 0 => return Ok(Decision::Omit),
            Role::DeletesSkipped | Role::ResumesTtl => return Ok(Decision::Apply),
            Role::Effect => {}
        }

        let needed = state.effects.needed_by(write).or(self.effects.needed_by(write));
        // In a file of release 0.2.0, a retried request repeats the effects that earlier writes would have
        // overwritten. So it must wait for those.
        let waits_if_retried = write.source.is_none() && needed.is_some();
        if self.retries.contains(number) && !waits_if_retried {
            return Ok(Decision::Retried);
        }
        self.apply_rule(cluster, number, write, needed, &state.found)
    }

    /// Applies a write unless there is a reason to withhold it. `needed` is a withheld write that it depends
    /// on.
    fn apply_rule(
        &self,
        cluster: &mut dyn Connection,
        number: u64,
        write: &Footprint,
        needed: Option<u64>,
        found: &BTreeMap<DbKey, Found>,
    ) -> io::Result<Decision> {
        let mut reasons = Vec::from_iter(needed.map(|earlier| format!("it depends on write {earlier}")));
        self.check_hazards(number, write, &mut reasons);
        check_keys(write, found, &mut reasons)?;

        let origin = self.options.origins.iter().find(|prefix| write.may_reach_origin(prefix));
        reasons.extend(origin.map(|prefix| {
            format!(
                "it could replace a newer value at the origin of {prefix}*, so --overwrite-all leaves it out"
            )
        }));

        let is_named = self.options.overwrite.contains(&number);
        let overwrites = match definitions::check(cluster, &self.options, number, write, &mut reasons)? {
            Overwrite::Allowed => is_named || (self.options.overwrites_all && origin.is_none()),
            Overwrite::ByNumber => is_named,
            Overwrite::Never => false,
        };

        // No option helps a write whose jobs would fail.
        let missing_owners = definitions::missing_owners(cluster, &self.options, write)?;
        if overwrites && missing_owners.is_empty() {
            return Ok(Decision::Apply);
        }

        reasons.extend(missing_owners);
        reasons.extend(jobs::conflicts(cluster, &write.ended_jobs, self.aborts)?);
        if reasons.is_empty() {
            return Ok(Decision::Apply);
        }

        // The file has only the net result for these keys, so the replay cannot withhold all of the write.
        for (db, key) in BTreeSet::from_iter(write.netted_keys.iter().chain(write.earlier_ttls.keys())) {
            reasons.push(format!(
                "check key {} in database {db}: other writes may include this one's TTL or removals",
                shortened(key)
            ));
        }
        Ok(Decision::Withhold(reasons))
    }

    /// Adds the reasons to withhold a write that no comparison of keys can show.
    fn check_hazards(&self, number: u64, write: &Footprint, reasons: &mut Vec<String>) {
        if let Some(later) = self.retries.undone_by(number, write) {
            reasons.push(format!("it could undo write {later}, which its client has retried"));
        }
        if self.retries.is_unknown(number) {
            reasons.push("the cluster does not know whether its client has retried it".into());
        }
        if write.is_unbounded || !write.databases.is_empty() {
            reasons.push("it may change data that it does not name".into());
        }
        reasons.extend(write.hazards.iter().map(|hazard| hazard.reason().into()));
    }

    /// Notes what a decision means for the later writes of its batch.
    fn follow_decision(&self, number: u64, write: &Footprint, decision: &Decision, state: &mut BatchState) {
        match decision {
            Decision::Apply => state.ttls.note_applied(write),
            Decision::Retried => {}
            Decision::Withhold(_) | Decision::Omit => state.ttls.note_unapplied(write, |at| {
                let is_first_decision = number > self.done;
                let is_unchanged = state.found.get(at).is_some_and(|key| !key.is_changed);
                let lacks_earlier_write = state.effects.has_written(at) || self.effects.has_written(at);
                is_first_decision && is_unchanged && !lacks_earlier_write
            }),
        }

        if decision.drops_later_effects(write) {
            state.effects.add_dropped(number, write);
        }
        if self.withheld.contains(&number) {
            state.withheld_count -= 1;
        }

        match decision {
            Decision::Withhold(_) => {
                state.effects.add(number, write);
                state.withheld_count += 1;
            }
            // Later writes have relied on effects that the cluster will not get.
            Decision::Retried | Decision::Omit => {
                for at in write.written_keys() {
                    if let Some(found) = state.found.get_mut(at) {
                        found.is_changed = true;
                        found.is_undecided = false;
                    }
                }
            }
            Decision::Apply => {}
        }
    }

    /// Adds the commands that store the state after a batch.
    fn add_bookkeeping(&self, plan: &mut Plan, batch: &Batch<'_>, found: &BTreeMap<DbKey, Found>) {
        // A later run may take an undecided key for unchanged. If a write changes it meanwhile, it differs
        // from its base, or has a later version.
        for (at, key) in found {
            debug_assert!(key.is_changed || !key.is_undecided, "an undecided key counts as changed");
            if key.is_changed && !key.is_undecided {
                plan.before.push(self.mark_changed(at));
            }
        }

        let mut stamped = BTreeSet::new();
        for (&(number, write), decision) in batch.iter().zip(&plan.decisions) {
            if let Decision::Withhold(_) = decision {
                plan.before.push(self.on_withheld(b"SADD", number));
            } else if self.withheld.contains(&number) {
                plan.before.push(self.on_withheld(b"SREM", number));
            }
            if decision.drops_later_effects(write) {
                plan.before.push(self.mark_dropped(number));
            }
            if *decision != Decision::Apply {
                continue;
            }

            // A later check must not take this write for a change by a client. A changed key gets no stamp,
            // so that it stays changed.
            for at in write.written_keys() {
                let is_checked_later = self.last_check.get(at) > Some(&number);
                if is_checked_later && !found[at].is_changed {
                    stamped.insert(at);
                }
            }

            // The write may delete the state, or move it to another database.
            if write.databases.contains(&None) || write.databases.contains(&Some(0)) {
                plan.before.push([words(&[b"DEL"]), self.state_keys()].concat());
                let others = self.withheld.iter().filter(|other| **other != number);
                plan.after.extend(others.map(|other| self.on_withheld(b"SADD", *other)));
                plan.after.extend(self.dropped.iter().map(|dropped| self.mark_dropped(*dropped)));
                plan.after.extend(self.changed.keys().map(|at| self.mark_changed(at)));
            }
        }
        plan.after.extend(stamped.into_iter().map(|at| store_stamp(&self.stamps_key, at)));
    }

    /// A command on the set of withheld writes.
    fn on_withheld(&self, command: &[u8], number: u64) -> Words {
        words(&[command, &self.withheld_key, number.to_string().as_bytes()])
    }

    /// The command that tells later runs that a write was dropped.
    fn mark_dropped(&self, number: u64) -> Words {
        words(&[b"SADD", &self.withheld_key, format!("{DROPPED_PREFIX}{number}").as_bytes()])
    }

    /// The command that tells later runs that a key has changed.
    fn mark_changed(&self, at: &DbKey) -> Words {
        words(&[b"HSET", &self.stamps_key, &stamp_field(at), CHANGED])
    }
}

/// Adds a reason for each checked key of a write that the cluster has changed.
fn check_keys(
    write: &Footprint,
    found: &BTreeMap<DbKey, Found>,
    reasons: &mut Vec<String>,
) -> io::Result<()> {
    for (at @ (db, name), key) in write.keys.iter().filter(|(_, key)| key.is_checked) {
        // The scan of the file has noted each checked key, so all of them were compared.
        let current =
            found.get(at).ok_or_else(|| io::Error::other("the file has changed during the replay"))?;
        if current.is_changed {
            let name = format!("key {} in database {db}", shortened(name));
            reasons.push(conflict(&name, current.differs, key.lost_value.as_deref(), &current.value));
        }
    }
    Ok(())
}

/// Describes a key or a definition with both values.
fn conflict(name: &str, differs: bool, lost: Option<&str>, current: &str) -> String {
    let verb = if differs { "has" } else { "may have" };
    format!(
        "{name} {verb} changed since the fork\n    lost:    {}\n    cluster: {current}",
        lost.unwrap_or("as this write leaves it")
    )
}
