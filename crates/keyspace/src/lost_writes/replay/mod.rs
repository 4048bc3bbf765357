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
//! | `jobs` | whether a job was requested again |
//! | `withheld` | the dependencies on withheld writes |
//! | `retries` | the requests that clients have retried |
//! | `ttls` | the TTL of a key whose later writes are not applied |
//! | `queries` | the node's side |

pub(super) mod jobs;
mod keys;
mod queries;
mod retries;
mod ttls;
mod withheld;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use quorate_inject::{Bug, is_injected};
use quorate_resp::Value;

use super::contents::{MISSING, shortened};
use super::infer::number;
use super::{PROGRESS_KEY, Words};
use crate::state::timelines::deferred_effects::DbKey;
use crate::state::timelines::definitions::{ALIASES, LIBRARY, SETTING, USER};
use crate::state::timelines::footprint::{Base, Footprint, Hazard, Role, Usage};
use keys::{CHANGED, Expected, Found, Stamps, compare, stamp_field, store_stamp};
use retries::Retries;
use ttls::RestoredTtls;
use withheld::WithheldEffects;

/// The most characters of a definition that are shown.
const SHOWN_DEFINITION: usize = 300;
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
    /// The same for all writes.
    pub overwrites_all: bool,
    /// A missing key counts as unchanged unless the node has a record of its deletion.
    pub creates_missing: bool,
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
        let is_request = || matches!(&command[..], [name, source, ..] if name == b"EVAL" && memchr::memmem::find(source, b"ONCERESTORE").is_some());
        match self {
            Self::Apply => true,
            Self::Retried => command[0] == b"SELECT" || is_request(),
            Self::Withhold(_) | Self::Omit => false,
        }
    }

    /// Whether it drops a write that has further effects at the end of the file.
    fn drops_later_effects(&self, write: &Footprint) -> bool {
        *self == Self::Omit && !(write.additions.is_empty() && write.earlier_ttls.is_empty())
    }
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
    effects: WithheldEffects,
    retries: Retries,
    /// The keys that were found changed, with their values then. They are not watched again, so a busy key
    /// cannot stall the replay.
    changed: BTreeMap<DbKey, Found>,
    /// The plans since the last executed one.
    aborts: usize,
}

fn words(words: &[&[u8]]) -> Words {
    words.iter().map(|word| word.to_vec()).collect()
}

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
    for of_database in Vec::from_iter(commands).chunk_by(|a, b| a.0 == b.0) {
        let mut lines = vec![words(&[b"SELECT", of_database[0].0.to_string().as_bytes()])];
        lines.extend(of_database.iter().map(|(_, line)| line.clone()));
        lines.push(words(&[b"SELECT", b"0"]));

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
            Self::Oversized => {
                "it is too large for a transaction, so stop the clients of its keys before you apply it"
            }
        }
    }
}

impl Footprint {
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
        let members = members.as_array().unwrap_or_default();
        self.withheld = members.iter().filter_map(|it| number(it.as_bytes()?)).collect();
        self.dropped = members
            .iter()
            .filter_map(|it| number(it.as_bytes()?.strip_prefix(DROPPED_PREFIX.as_bytes())?))
            .collect();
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
        number > self.done
            || self.withheld.contains(&number)
            || self.dropped.contains(&number)
            || (self.had_withheld && write.role != Role::Effect)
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
        debug_assert!(batch.len() == 1 || batch.iter().all(|(_, write)| !write.needs_own_batch()));
        self.watch_withheld(cluster, batch)?;
        let mut plan = Plan::default();
        let mut found = self.compare_keys(cluster, batch, &mut plan)?;

        let mut in_batch = WithheldEffects::default();
        let mut ttls = RestoredTtls::default();
        let mut withheld_count = self.withheld.len();
        for &(number, write) in batch {
            let needed = in_batch.needed_by(write).or(self.effects.needed_by(write));
            let decision = match write.role {
                _ if self.options.skip.contains(&number) || self.dropped.contains(&number) => Decision::Omit,
                Role::ResumesTtl if ttls.has_key_of(write) => Decision::Omit,
                Role::DeletesSkipped if withheld_count > 0 => Decision::Omit,
                Role::DeletesSkipped | Role::ResumesTtl => Decision::Apply,
                // In a file of release 0.2.0, a retried request repeats the effects that earlier writes would
                // have overwritten.
                Role::Effect
                    if self.retries.contains(number) && (write.source.is_some() || needed.is_none()) =>
                {
                    Decision::Retried
                }
                Role::Effect => self.decide(cluster, (number, write), needed, &found)?,
            };

            match decision {
                Decision::Apply => ttls.note_applied(write),
                Decision::Retried => {}
                Decision::Withhold(_) | Decision::Omit => ttls.note_unapplied(write, |at| {
                    number > self.done
                        && found.get(at).is_some_and(|key| !key.is_changed)
                        && !in_batch.has_written(at)
                        && !self.effects.has_written(at)
                }),
            }
            if decision.drops_later_effects(write) {
                in_batch.add_dropped(number, write);
            }

            withheld_count -= usize::from(self.withheld.contains(&number));
            match decision {
                Decision::Withhold(_) => {
                    in_batch.add(number, write);
                    withheld_count += 1;
                }
                // Later writes have relied on effects that the cluster will not get.
                Decision::Retried | Decision::Omit => {
                    for (at, _) in write.keys.iter().filter(|(_, key)| key.usage != Usage::Reads) {
                        found
                            .entry(at.clone())
                            .and_modify(|found| (found.is_changed, found.may_be_new) = (true, false));
                    }
                }
                Decision::Apply => {}
            }
            plan.decisions.push(decision);
        }

        plan.after.extend(ttls.commands());
        self.add_bookkeeping(&mut plan, batch, &found);
        self.aborts += 1;
        Ok(plan)
    }

    /// Notes that the transaction of a plan has been executed.
    pub fn commit(&mut self, batch: &Batch<'_>, plan: &Plan) {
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

    /// The progress does not advance for a withheld write, so this keeps two runs from both applying it.
    fn watch_withheld(&self, cluster: &mut dyn Connection, batch: &Batch<'_>) -> io::Result<()> {
        if !batch.iter().any(|(number, _)| self.withheld.contains(number)) {
            return Ok(());
        }
        let mut lines = vec![words(&[b"WATCH", &self.withheld_key])];
        let numbers = batch.iter().filter_map(|(number, _)| self.withheld.get(number));
        lines.extend(
            numbers.map(|number| words(&[b"SISMEMBER", &self.withheld_key, number.to_string().as_bytes()])),
        );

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

    /// Applies the rule to one write. `needed` is a withheld write that it depends on.
    fn decide(
        &self,
        cluster: &mut dyn Connection,
        (number, write): (u64, &Footprint),
        needed: Option<u64>,
        found: &BTreeMap<DbKey, Found>,
    ) -> io::Result<Decision> {
        let mut reasons = Vec::from_iter(needed.map(|earlier| format!("it depends on write {earlier}")));
        reasons.extend(
            self.retries
                .undone_by(number, write)
                .map(|later| format!("it could undo write {later}, which its client has retried")),
        );
        if self.retries.is_unknown(number) {
            reasons.push("the cluster does not know whether its client has retried it".into());
        }
        if write.is_unbounded || !write.databases.is_empty() {
            reasons.push("it may change data that it does not name".into());
        }
        reasons.extend(write.hazards.iter().map(|hazard| hazard.reason().into()));

        for (at, key) in write.keys.iter().filter(|(_, key)| key.is_checked) {
            let current =
                found.get(at).ok_or_else(|| io::Error::other("the file has changed during the replay"))?;
            if current.is_changed {
                let name = format!("key {} in database {}", shortened(&at.1), at.0);
                reasons.push(conflict(&name, current.differs, key.lost_value.as_deref(), &current.value));
            }
        }

        let is_named = self.options.overwrite.contains(&number);
        let mut may_overwrite = is_named || self.options.overwrites_all;
        for (name, base) in &write.definitions {
            let is_protected = name.starts_with(USER) || name.starts_with(SETTING);
            if !self.watch_definition(cluster, name)? && (is_protected || name.starts_with(LIBRARY)) {
                reasons.push(format!(
                    "only cluster version 9 can watch {name}: complete the upgrade, or use \
                     --overwrite while nobody changes it"
                ));
            }

            let Some(current) = changed_definition(cluster, name, *base)? else { continue };
            reasons.push(conflict(name, *base != Base::Unknown, None, &current));
            if is_protected && *base == Base::Unknown {
                reasons
                    .push(format!("if you know that it has not, apply this write with --overwrite {number}"));
                may_overwrite &= is_named;
            } else if is_protected {
                reasons.push("a replay never overwrites a changed user or setting".into());
                may_overwrite = false;
            }
        }
        if may_overwrite {
            return Ok(Decision::Apply);
        }

        reasons.extend(jobs::conflicts(cluster, &write.ended_jobs, self.aborts)?);
        if reasons.is_empty() {
            return Ok(Decision::Apply);
        }
        let netted = BTreeSet::from_iter(write.netted_keys.iter().chain(write.earlier_ttls.keys()));
        reasons.extend(netted.into_iter().map(|(db, key)| {
            format!(
                "check key {} in database {db}: other writes may include this one's TTL or removals",
                shortened(key)
            )
        }));
        Ok(Decision::Withhold(reasons))
    }

    /// Makes the transaction abort if a definition changes from now on. Returns false below cluster
    /// version 9.
    fn watch_definition(&self, cluster: &mut dyn Connection, name: &str) -> io::Result<bool> {
        if is_injected(Bug::ReplayDoesNotWatchDefinitions) {
            return Ok(true);
        }
        let query =
            words(&[b"QUORATE", b"DIGEST", b"WATCH", self.options.key_prefix.as_bytes(), name.as_bytes()]);
        let reply = cluster.send(vec![query])?.remove(0);
        let Some(key) = reply.as_bytes() else { return Ok(false) };

        accepted(cluster.send(vec![words(&[b"WATCH", key])])?.remove(0))?;
        Ok(true)
    }

    /// Adds the commands that store the state after a batch.
    fn add_bookkeeping(&self, plan: &mut Plan, batch: &Batch<'_>, found: &BTreeMap<DbKey, Found>) {
        let on_withheld =
            |name: &[u8], number: u64| words(&[name, &self.withheld_key, number.to_string().as_bytes()]);
        let mark_dropped = |number: &u64| {
            words(&[b"SADD", &self.withheld_key, format!("{DROPPED_PREFIX}{number}").as_bytes()])
        };
        let mark_changed = |at: &DbKey| words(&[b"HSET", &self.stamps_key, &stamp_field(at), CHANGED]);
        // A later run may take a key that may be new for unchanged. If a write creates it meanwhile, it
        // differs from its base.
        plan.before.extend(
            found
                .iter()
                .filter(|(_, found)| found.is_changed && !found.may_be_new)
                .map(|(at, _)| mark_changed(at)),
        );

        let mut stamped = BTreeSet::new();
        for (&(number, write), decision) in batch.iter().zip(&plan.decisions) {
            match (decision, self.withheld.contains(&number)) {
                (Decision::Withhold(_), _) => plan.before.push(on_withheld(b"SADD", number)),
                (_, true) => plan.before.push(on_withheld(b"SREM", number)),
                (_, false) => {}
            }
            if decision.drops_later_effects(write) {
                plan.before.push(mark_dropped(&number));
            }
            if *decision != Decision::Apply {
                continue;
            }

            let written = write.keys.iter().filter(|(_, key)| key.usage != Usage::Reads).map(|(at, _)| at);
            stamped.extend(
                written.filter(|at| self.last_check.get(*at) > Some(&number) && !found[*at].is_changed),
            );

            // The write may delete the state, or move it to another database.
            if write.databases.contains(&None) || write.databases.contains(&Some(0)) {
                plan.before.push([words(&[b"DEL"]), self.state_keys()].concat());
                let others = self.withheld.iter().filter(|other| **other != number);
                plan.after.extend(others.map(|other| on_withheld(b"SADD", *other)));
                plan.after.extend(self.dropped.iter().map(mark_dropped));
                plan.after.extend(self.changed.keys().map(mark_changed));
            }
        }
        plan.after.extend(stamped.into_iter().map(|at| store_stamp(&self.stamps_key, at)));
    }
}

/// Describes a key or a definition with both values.
fn conflict(name: &str, differs: bool, lost: Option<&str>, current: &str) -> String {
    let verb = if differs { "has" } else { "may have" };
    format!(
        "{name} {verb} changed since the fork\n    lost:    {}\n    cluster: {current}",
        lost.unwrap_or("as this write leaves it")
    )
}

/// The current text of a definition, unless it is unchanged.
fn changed_definition(cluster: &mut dyn Connection, name: &str, base: Base) -> io::Result<Option<String>> {
    // DBSIZE makes the node catch up with all logs.
    let mut replies = cluster
        .send(vec![words(&[b"DBSIZE"]), words(&[b"QUORATE", b"DIGEST", b"DEFINITION", name.as_bytes()])])?;
    accepted(replies.remove(0))?;
    if let Some(why) = replies[0].as_error() {
        return Ok(Some(format!("unknown, because the node refuses the query: {why}")));
    }

    let text = replies[0].as_str();
    let is_unchanged = match base {
        // The removal of an index destroys only the aliases that it has now.
        _ if name.starts_with(ALIASES) && text.is_none() => true,
        // A missing user may have been deleted, and must not regain access.
        Base::Unknown => text.is_none() && !name.starts_with(USER),
        base => base == Base::of_definition(text),
    };
    Ok((!is_unchanged).then(|| text.unwrap_or(MISSING).chars().take(SHOWN_DEFINITION).collect()))
}
