//! Executes transactions and scripts that cannot write outside the log (R4). Whatever this module declines,
//! apply can execute.

use quorate_data::random::Random;
use quorate_data::value::Value;
use quorate_inject::{Bug, is_injected};
use quorate_script::{LogBuffer, LogLine};

use super::apply::Host;
use super::batch::{Element, Step, Watch};
use crate::command::admission::{Route, is_plain};
use crate::command::invoke::meter::CallContext;
use crate::command::invoke::panic_isolation::contain;
use crate::command::reply::{CommandStart, Reply};
use crate::command::scripts::read_only::Reader;
use crate::command::{self, Command, Control, Flags, Group, Handler, Props};
use crate::state::keyspace::{Keyspace, is_past};
use crate::state::requests::budget::Exceeded;
use crate::state::sharding::slot_map::SlotMap;
use crate::state::storage::table::GROUP;
use crate::state::versions::retention::measure::estimate;

/// The estimate for a reply that the size of its key does not bound.
const UNBOUNDED_BYTES: usize = 1 << 30;

/// Whether a command other than a script only reads, and does so in the same way inside and outside the log.
fn is_plain_read(command: &Command) -> bool {
    is_plain(command)
        && !command.props.intersects(Props::CHECKS_TOKEN | Props::ROLLS_BACK)
        && command.control != Control::Select
        && matches!(command.handler, Handler::Read(_) | Handler::Connection(_))
}

impl Keyspace {
    /// Whether [`Self::read_element`] can probably execute a command line, alone or in a transaction.
    #[must_use]
    pub fn only_reads(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.has_current_keys() && (is_plain_read(command) || self.read_only_script(command, args).is_some())
    }

    /// Whether this node stores the keys of this log, and none waits for a rebuild of its region.
    fn has_current_keys(&self) -> bool {
        !self.is_metadata_only() && !self.regions().is_some_and(|regions| regions.hides_outdated_keys())
    }

    /// Whether a command needs a key that is locked, or belongs to another log.
    pub(crate) fn needs_unavailable_keys(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.has_txn_locks()
            && self.needs_locked_keys(command, args)
            && !is_injected(Bug::ReadOnlyRequestIgnoresLock)
            || self.needs_other_shards(command, args)
    }

    /// Whether this log can tell now if a watched key has changed.
    fn decides_watch(&self, key: &[u8]) -> bool {
        self.owns(key)
            && !self.is_key_locked(key)
            && self.placement().is_none_or(|placement| {
                placement.refusal(placement.scope_of_key(key, false), Route::Transaction).is_none()
            })
    }

    /// Whether a key may be locked, or belong to another log.
    #[must_use]
    pub fn is_divided(&self) -> bool {
        self.slot_map().is_some() || self.has_txn_locks() || self.is_metadata_only()
    }

    /// Whether no key is locked, and this log has every key that `routes` assigns to it.
    #[must_use]
    pub fn has_all_keys_of(&self, routes: Option<&SlotMap>) -> bool {
        let agrees = match (self.slot_map(), routes) {
            (Some(own), Some(routes)) => own.agrees_on(routes, self.shard()),
            (own, _) => own.is_none() && self.shard() == 0,
        };
        agrees && !self.has_txn_locks() && !self.is_metadata_only() || is_injected(Bug::RunIgnoresLock)
    }

    /// Executes a script or a transaction at the leader's time `now_ms`, and returns what it has logged. With
    /// `None`, the caller must discard the reply and send the element through the log: it may write, or
    /// depends on a key that is locked, is elsewhere, or has expired since the last entry (R2).
    pub fn read_element(
        &self,
        element: &Element<'_>,
        now_ms: u64,
        seed: u64,
        host: &mut dyn Host,
    ) -> Option<Vec<LogLine>> {
        let now_ms = if is_injected(Bug::ReadOnlyTransactionSeesExpired) { 0 } else { now_ms };
        let (Element::Command { user, .. } | Element::Transaction { user, .. }) = element;
        let reader = Reader { keyspace: self, user: *user, db: 0, now_ms, seed };
        let mut lines = LogBuffer::default();
        match element {
            _ if !self.has_current_keys() => return None,
            Element::Command { db, args, .. } => {
                let reader = Reader { db: *db, ..reader };
                let command = reader.admit(Route::Direct, args)?;
                with_reply(host, |reply| {
                    reader.execute(command, args, CallContext::Client, &mut lines, reply)
                })?;
            }
            Element::Transaction { watches, steps, .. } => {
                reader.transaction(watches, steps, &mut lines, host)?
            }
        }
        Some(lines.take())
    }

    /// An estimate of the bytes that a read returns from one of its keys. Of a collection, a fast command
    /// returns only numbers, or the hash fields that it names.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "only sessions call it, and apply does not")]
    pub fn reply_estimate(&self, db: usize, key: &[u8], command: &Command, args: &[&[u8]]) -> usize {
        let record = self.databases.get(db).and_then(|database| database.table.get(self.hash(key), key));
        let is_fast = command.flags.contains(Flags::FAST);
        let is_lookup = is_fast || command.group.module().is_some() && !command.has(Props::HEAVY);
        record.map_or(0, |record| match &record.value {
            Value::Hash(hash) if is_fast => args
                .iter()
                .skip(2)
                .filter_map(|field| hash.get(&self.settings.rules, field))
                .map(<[u8]>::len)
                .sum(),
            Value::List(_) | Value::Set(_) | Value::SortedSet(_) | Value::Stream(_) if is_fast => 0,
            Value::Bloom(_) | Value::Cuckoo(_) if is_lookup => 0,
            // Matches may contain each other, and formatting options are repeated for each element.
            Value::Json(_)
                if command.group == Group::Json && args.len() > 3 || command.searches_document(args) =>
            {
                UNBOUNDED_BYTES
            }
            value => estimate(value),
        })
    }
}

fn with_reply<T: Default>(host: &mut dyn Host, mut write: impl FnMut(&mut Reply<'_>) -> T) -> T {
    let mut result = T::default();
    host.reply(0, &mut |reply| result = write(reply));
    result
}

impl Reader<'_> {
    /// The command of a line that may run. Apply produces the errors. Expiry is checked ahead, so that the
    /// statistics rarely count a command twice.
    fn admit(self, route: Route, args: &[&[u8]]) -> Option<&'static Command> {
        let Self { keyspace, user, db, now_ms, .. } = self;
        let command = command::resolve_logged(args, keyspace.level()).ok()?;
        keyspace.admit_command(user, route, command, args).ok()?;
        let next_ms = keyspace.databases.get(db)?.first_expiry_after(keyspace.time_ms());
        let expires = next_ms.is_some_and(|ms| is_past(ms, now_ms))
            && command.key_positions(args).unwrap_or_default().iter().any(|at| self.expires(db, args[*at]));
        (!expires && !keyspace.needs_unavailable_keys(command, args)).then_some(command)
    }

    /// Whether a key or one of its members has expired since the last entry.
    fn expires(self, db: usize, key: &[u8]) -> bool {
        self.keyspace.exists_at(db, key, 0) && self.keyspace.has_expired_data(db, key, self.now_ms)
    }

    fn execute(
        self,
        command: &'static Command,
        args: &[&[u8]],
        context: CallContext,
        lines: &mut LogBuffer,
        reply: &mut Reply<'_>,
    ) -> Option<()> {
        let begun = reply.begin();
        if !is_plain_read(command) {
            let script = self.keyspace.read_only_script(command, args)?;
            contain(|| script.run(self, args, lines, reply))??;
        } else if self.context(args).invoke(command, reply).is_some() {
            return None;
        }
        self.keyspace.track_read(self.db, command, args, reply);
        reply.end(begun, command, args, context, 0);
        Some(())
    }

    fn transaction(
        self,
        watches: &[Watch<'_>],
        steps: &[Step<'_>],
        lines: &mut LogBuffer,
        host: &mut dyn Host,
    ) -> Option<()> {
        let (keyspace, exec) = (self.keyspace, command::lookup(b"exec")?);
        let mut reads = Vec::with_capacity(steps.len());
        for (step, n) in steps.iter().zip(0..) {
            let Step::Command { db, args } = step else { return None };
            let reader = Self { db: *db, seed: Random::for_command(self.seed, n, 0), ..self };
            reads.push((reader, reader.admit(Route::Transaction, args)?, &args[..]));
        }
        if watches.iter().any(|watch| self.expires(watch.db, watch.key) || !keyspace.decides_watch(watch.key))
        {
            return None;
        }
        let is_aborted =
            watches.iter().any(|w| keyspace.watch_broken(w.db, w.key, w.as_of_version, w.existed))
                && !is_injected(Bug::ReadOnlyTransactionIgnoresWatch);
        let begun: CommandStart = with_reply(host, |reply| {
            let begun = reply.begin();
            if is_aborted {
                reply.null_array()
            } else {
                reply.array(reads.len())
            }
            begun
        });
        let mut measured = 0;
        let mut steps_left = keyspace.read_limits().steps;
        for (i, &(reader, command, args)) in reads.iter().enumerate().filter(|_| !is_aborted) {
            if i.is_multiple_of(GROUP) {
                let group = reads[i..].iter().take(GROUP);
                keyspace.prefetch(group.filter_map(|(reader, _, args)| Some((reader.db, *args.get(1)?))));
            }
            let is_large = with_reply(host, |reply| {
                // The earlier replies are sent, and no read has an effect, so each remaining one fails alone.
                if steps_left == 0 {
                    reply.error(&Exceeded::Steps.command_error());
                    return Some(false);
                }
                let size = reply.size();
                reader.execute(command, args, CallContext::Transaction, lines, reply)?;
                steps_left = steps_left.saturating_sub(reply.reported_steps(size));
                Some(reply.is_large())
            })?;
            if is_large && i >= measured {
                // The replies can exceed a limit together (R203).
                let rest = || reads[i + 1..].iter().take_while(|(_, command, _)| is_plain_read(command));
                measured = i + 1 + rest().count();
                with_reply(host, |reply| {
                    reply.reserve_ahead(rest().map(|&(reader, command, args)| {
                        move |reply: &mut Reply<'_>| reader.context(args).dry_run(command, reply)
                    }));
                });
            }
        }
        with_reply(host, |reply| reply.end(begun, exec, &[b"exec"], CallContext::Client, 0));
        Some(())
    }
}
