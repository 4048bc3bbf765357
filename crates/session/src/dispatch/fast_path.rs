//! The fast path for runs of simple commands.
//!
//! A *simple* command reads or writes keys, and needs no check other than the ACL. The state of the node and
//! the connection is then checked once per run, and not once per command. Parsing a run needs only [`Rules`],
//! so an I/O thread can do it.
//!
//! With several logs, a run belongs to one of them. A pipeline that has other commands too is left whole, to
//! be [gathered](super::pipeline).
//!
//! The fast path produces no errors. It leaves every other case in the input, for [`State::dispatch`].

use std::sync::Arc;

use quorate_keyspace::acl::Acl;
use quorate_keyspace::command::admission::{Renames, is_plain};
use quorate_keyspace::command::{self, Categories, Command, Control, Flags, Handler};
use quorate_keyspace::lost_writes::replays_request;
use quorate_keyspace::regions::Placement;
use quorate_keyspace::{ShardSet, SlotMap};
use quorate_replica::{Args, EncodedCommands};
use quorate_resp::{Decoder, Split, split_request};

use super::State;
use crate::connection::replies::{is_compound, is_quick, may_expand};
use crate::connection::{Lane, READS_PENDING_MAX, ReplyMode};
use crate::node::routes::Routes;

/// A larger request is not simple. Parameters cannot set a limit below this.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// A run ends when it has this many bytes.
pub(super) const RUN_BYTES_MAX: usize = 256 << 10;

/// The kind of a simple command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A run of writes also takes the reads between them, and a few before them.
    Write,
    Read,
    /// PING needs no read index.
    Ping,
}

impl Kind {
    /// The kind of a command, if it is simple.
    #[inline]
    pub(crate) fn of(command: &Command) -> Option<Self> {
        match command.handler {
            _ if !is_plain(command) => None,
            Handler::Write(_) => Some(Self::Write),
            Handler::Read(_) => Some(Self::Read),
            Handler::Connection(_) if command.control == Control::Ping => Some(Self::Ping),
            _ => None,
        }
    }
}

/// What decides whether a connection's command is simple. `None` stands for no restriction.
pub(crate) struct Rules {
    pub(crate) user: u64,
    pub(crate) db: usize,
    /// The most commands in flight before a [compound](is_compound) one.
    compound_window: usize,
    /// The connection is READONLY, so its reads may not need a leader.
    is_readonly: bool,
    users: Option<Arc<Acl>>,
    renames: Option<Arc<Renames>>,
    routes: Option<Arc<Routes>>,
    placement: Option<Arc<Placement>>,
    /// The assignment of keys to logs, if there are several.
    logs: Option<Arc<SlotMap>>,
}

impl Rules {
    /// Whether a run that was parsed under `self` is permitted under `newer`. An outdated route only costs a
    /// network hop.
    pub(crate) fn is_valid_under(&self, newer: &Self) -> bool {
        self.users.as_ref().map(Arc::as_ptr) == newer.users.as_ref().map(Arc::as_ptr)
            && self.placement.as_ref().map(Arc::as_ptr) == newer.placement.as_ref().map(Arc::as_ptr)
    }

    /// Whether this node executes every command, in its only log.
    pub(super) fn has_one_destination(&self) -> bool {
        self.routes.is_none() && self.placement.is_none() && self.logs.is_none()
    }

    #[inline]
    pub(super) fn allows(&self, command: &'static Command, args: &[&[u8]]) -> bool {
        command.accepts_arg_count(args.len())
            && self.users.as_ref().is_none_or(|users| users.check(self.user, command, args).is_ok())
            && self.renames.as_ref().is_none_or(|renames| !renames.affects(args[0]))
            && self.routes.as_ref().is_none_or(|routes| {
                // Most commands without keys depend on the slots of the node.
                (!command.keys.is_empty() || command.control == Control::Ping)
                    && routes.redirect(command, args).is_none()
            })
            && self.placement.as_ref().is_none_or(|placement| placement.runs_here(command, args))
    }
}

/// The simple commands at the start of a connection's input. They stay in the input until they are executed
/// or submitted.
#[derive(Default)]
pub(crate) struct Run {
    /// `None` if the run is empty.
    pub(crate) kind: Option<Kind>,
    pub(crate) count: usize,
    /// The log of its keys.
    log: usize,
    /// The length of the requests.
    pub(crate) bytes: usize,
    /// Whether nothing follows, except the start of a request.
    pub(crate) needs_input: bool,
    last_name: &'static str,
    has_scripts: bool,
    /// A script is called with an `_RO` command, or its text declares flags.
    may_have_read_only_script: bool,
    has_compound: bool,
    may_expand: bool,
    /// The number of [quick](is_quick) reads at its start.
    quick: usize,
    encoded: EncodedCommands,
}

/// Limits a run.
#[derive(Clone, Copy)]
pub(crate) struct Window {
    /// The number of commands that the connection has in flight, and the number that it may have.
    pub(crate) pending: usize,
    pub(crate) size: usize,
    /// Whether those in flight are on the write path.
    pub(crate) has_writes: bool,
    /// The most commands in a run without writes.
    pub(crate) reads: usize,
}

impl Run {
    /// Parses the longest run at the start of `input`. `admits_read` decides on each read behind writes
    /// beyond [`READS_PENDING_MAX`].
    pub(crate) fn parse(
        &mut self,
        input: &[u8],
        rules: &Rules,
        window: Window,
        mut admits_read: impl FnMut(&Self, &Command, &[&[u8]]) -> bool,
    ) {
        (self.kind, self.count, self.bytes, self.needs_input, self.has_scripts) = (None, 0, 0, false, false);
        (self.has_compound, self.may_expand, self.quick) = (false, false, 0);
        (self.may_have_read_only_script, self.log) = (false, 0);
        self.encoded.clear();
        let mut args = Args::new();
        while self.bytes < RUN_BYTES_MAX {
            let length = match split(&input[self.bytes..], &mut args) {
                Split::Request(length) => length,
                Split::Incomplete => return self.needs_input = true,
                Split::Unusual => return self.end_before_other(rules),
            };
            let Some(command) = command::lookup(args[0]) else { return self.end_before_other(rules) };
            let Some(kind) = Kind::of(command) else { return self.end_before_other(rules) };
            let in_flight = window.pending + self.count;
            if !rules.allows(command, &args) {
                return self.end_before_other(rules);
            }
            if let Some(logs) = rules.logs.as_ref().filter(|_| kind != Kind::Ping) {
                match logs.shard_set(command, &args) {
                    ShardSet::One(log) if self.count == 0 || log == self.log => self.log = log,
                    _ => return self.end_before_other(rules),
                }
            }
            let before = if window.has_writes { Some(Kind::Write) } else { self.kind };
            let fits = match (before, kind) {
                (None | Some(Kind::Write), Kind::Write) => in_flight < window.size,
                (Some(Kind::Write), Kind::Read) => {
                    in_flight < window.size
                        && (in_flight < READS_PENDING_MAX
                            || !self.may_expand && admits_read(self, command, &args))
                }
                // All replies then share one write to the socket, and a follower needs no read index.
                (Some(Kind::Read), Kind::Write) => {
                    in_flight < window.size.min(READS_PENDING_MAX) && !rules.is_readonly
                }
                (first, _) => first.is_none_or(|first| first == kind) && self.count < window.reads,
            };
            if !fits {
                return;
            }
            if is_compound(command) {
                if in_flight >= rules.compound_window || replays_request(&args) {
                    return;
                }
                self.has_compound = true;
                self.has_scripts |= command.categories.contains(Categories::SCRIPTING);
                self.may_have_read_only_script |= command.is_script()
                    && (command.flags.contains(Flags::READONLY) || args[1].starts_with(b"#!"));
            }
            self.may_expand |= kind == Kind::Write && may_expand(command);
            match kind {
                _ if rules.logs.is_some() && (kind == Kind::Write || before == Some(Kind::Write)) => {
                    self.encoded.tie(rules.user, rules.db, &args);
                }
                Kind::Write => self.encoded.write(rules.user, rules.db, &args),
                Kind::Read => {
                    self.encoded.read(rules.db, &args);
                    self.quick += usize::from(self.quick == self.count && is_quick(command, &args));
                }
                Kind::Ping => {}
            }
            self.kind = if before == Some(Kind::Write) { before } else { Some(kind) };
            (self.count, self.bytes, self.last_name) = (self.count + 1, self.bytes + length, command.name);
        }
    }

    /// Ends the run before a command that cannot be part of it. With several logs, that empties the run:
    /// gathering the whole pipeline takes fewer rounds than waiting for each part.
    fn end_before_other(&mut self, rules: &Rules) {
        if rules.logs.is_some() {
            (self.kind, self.count, self.bytes) = (None, 0, 0);
        }
    }
}

#[inline]
pub(super) fn split<'a>(input: &'a [u8], args: &mut Args<'a>) -> Split {
    args.clear();
    split_request(input, REQUEST_BYTES_MAX, |arg| args.push(arg))
}

/// The arguments and the length of each request in the bytes of a run.
pub(crate) fn requests(mut run: &[u8]) -> impl Iterator<Item = (Args<'_>, usize)> {
    std::iter::from_fn(move || {
        let mut args = Args::new();
        let Split::Request(length) = split(run, &mut args) else { return None };
        run = &run[length..];
        Some((args, length))
    })
}

impl State {
    /// The rules of this connection, unless something requires that each command be dispatched separately.
    pub(crate) fn fast_path_rules(&self) -> Option<Rules> {
        if self.queue.is_some() { None } else { self.rules_in_or_outside_multi() }
    }

    pub(super) fn rules_in_or_outside_multi(&self) -> Option<Rules> {
        let (node, c) = (&self.node, &self.connection);
        let is_node_plain = node.is_ready()
            && !node.is_witness
            && !node.cluster.lacks_keys()
            && node.replica.with_keyspace(|keyspace| keyspace.check_not_joining().is_ok())
            && node.origins.is_none()
            && !node.stats.monitors.is_active()
            && !node.is_paused(|| true)
            && !node.search.indexer.stalls_writes();
        let is_connection_plain = !self.selects
            && self.routes.is_none()
            && self.refused_setup.is_empty()
            && c.auth.authenticated.get()
            && !(c.auth.is_early.get() || c.auth.is_provisional.get())
            && c.modes.reply.get() == ReplyMode::On
            && c.tracked.borrow().is_none()
            && c.modes.snapshot.borrow().is_none()
            && c.subscriptions.borrow().is_empty()
            && c.disconnect.get().is_none()
            && !c.closing.get()
            && !c.quit.get();
        (is_node_plain && is_connection_plain).then(|| Rules {
            user: c.auth.user.get(),
            db: c.db.get(),
            compound_window: c.in_flight.compound_window(),
            is_readonly: c.modes.readonly.get(),
            users: node.access.restrictions(c.auth.user.get()),
            renames: (!node.renamed.is_empty()).then(|| node.renamed.clone()),
            routes: c.modes.redirects.get().then(|| node.current_routes()),
            placement: node.placement(),
            logs: node.shards.is_multi_shard().then(|| node.shards.slot_map()),
        })
    }

    /// Executes or submits the run at the start of the input, if there is one. Returns its length, and
    /// whether more input is needed.
    pub(crate) fn try_fast_path(&self, decoder: &mut Decoder, window: usize) -> Option<(usize, bool)> {
        let c = &self.connection;
        let input = decoder.unparsed().filter(|input| !input.is_empty())?;
        let (pending, has_writes) = (c.in_flight.len(), c.in_flight.has_writes());
        if pending > 0 && (!has_writes || self.gathered() > 0) || self.would_overtake() {
            return None;
        }
        let rules = self.fast_path_rules()?;
        if pending == 0
            && let Some(taken) = self.try_read_only_scripts(input, &rules, window)
        {
            decoder.consume(taken.0);
            return Some(taken);
        }
        let window = Window { pending, size: window, has_writes, reads: window.min(READS_PENDING_MAX) };
        RUN.with_borrow_mut(|run| {
            run.parse(input, &rules, window, |run, command, args| {
                self.admits_read(command, args, run.count, run.bytes)
            });
            let kind = run.kind?;
            if pending > 0 && run.log != c.in_flight.shard.get() {
                return None;
            }
            let is_taken = match kind {
                Kind::Write => self.submit_writes(run, input),
                Kind::Read if !rules.is_readonly && self.lane_of_reads(run.log) == Lane::Reads => {
                    self.submit_reads(run, input, rules.logs.as_deref());
                    true
                }
                Kind::Read | Kind::Ping => false,
            };
            is_taken.then_some((run.bytes, run.needs_input))
        })
        .inspect(|(bytes, _)| decoder.consume(*bytes))
    }

    /// Executes the first reads of a run inline if that is possible, and queues the others.
    fn submit_reads(&self, run: &Run, input: &[u8], logs: Option<&SlotMap>) {
        // A run that has other reads is queued whole, so that its replies share a write.
        let is_cheap = run.quick == run.count || self.are_reads_cheap(&input[..run.bytes], run.log);
        let executed = if is_cheap { self.try_inline_run(&run.encoded, run.count, run.log, logs) } else { 0 };
        if executed < run.count {
            self.node.shards.opened()[run.log].read_encoded(&self.client, &run.encoded, executed);
            self.connection.in_flight.add_run(Lane::Reads, run.log, run.count - executed, run.bytes);
        }
        self.count_commands(run.count);
        self.observe(run, input);
    }

    /// Whether each of these requests is quick, or reads a small document.
    #[inline(never)]
    fn are_reads_cheap(&self, run: &[u8], log: usize) -> bool {
        requests(run).all(|(args, _)| {
            command::lookup(args[0]).is_some_and(|command| {
                is_quick(command, &args) || self.reads_small_document(command, &args, log)
            })
        })
    }

    /// Submits a run of writes, whose requests start `input`. Returns false if they must be dispatched one by
    /// one.
    pub(crate) fn submit_writes(&self, run: &Run, input: &[u8]) -> bool {
        let (node, c) = (&self.node, &self.connection);
        // A script that may publish needs the subscriber counts in its entry.
        let may_publish = run.has_scripts && node.channels.has_subscribers();
        let only_reads =
            |args: &[&[u8]]| command::lookup(args[0]).is_some_and(|command| self.only_reads(command, args));
        if may_publish
            || run.has_scripts && self.script_could_overtake_message()
            || run.has_scripts
                && c.in_flight.is_empty()
                && requests(&input[..run.bytes]).all(|(args, _)| only_reads(&args))
            || run.has_scripts && self.run_may_search(&input[..run.bytes], run.may_have_read_only_script)
            || node.refuses_writes().is_some()
            || !node.shards.opened()[run.log].write_encoded(&self.client, &run.encoded)
        {
            return false;
        }
        c.in_flight.add_run(Lane::Writes, run.log, run.count, run.bytes);
        c.in_flight.may_expand.update(|may| may || run.may_expand);
        if run.has_compound {
            c.in_flight.fills_compound_window();
        }
        self.count_commands(run.count);
        self.observe(run, input);
        true
    }

    /// Records a run for CLIENT LIST and for hot-key sampling.
    pub(crate) fn observe(&self, run: &Run, input: &[u8]) {
        self.connection.last_command.set(run.last_name);
        self.node.sample_among(run.count, requests(input).map(|(args, _)| args));
    }
}

thread_local! {
    /// The buffers that all sessions of the main thread use for their runs.
    static RUN: std::cell::RefCell<Run> = std::cell::RefCell::default();
}

#[cfg(test)]
mod tests {
    use quorate_keyspace::acl::DEFAULT_USER;
    use quorate_resp::encode_command;

    use super::*;

    /// The kind and the length of the run that starts these commands, with `pending` of at most 100 commands
    /// in flight.
    fn run_of(lines: &[&str], pending: usize) -> (Option<Kind>, usize) {
        run_with_logs(lines, pending, 1)
    }

    fn run_with_logs(lines: &[&str], pending: usize, logs: usize) -> (Option<Kind>, usize) {
        let mut input = Vec::new();
        for line in lines {
            encode_command(&mut input, &line.split(' ').collect::<Vec<_>>());
        }
        let renames = Renames::new(vec![("append".to_owned(), "strlen".to_owned())]);
        let rules = Rules {
            user: DEFAULT_USER,
            db: 0,
            compound_window: 10,
            is_readonly: false,
            users: None,
            renames: Some(renames.into()),
            routes: None,
            placement: None,
            logs: (logs > 1).then(|| SlotMap::even(logs).into()),
        };
        let mut run = Run::default();
        run.parse(&input, &rules, Window { pending, size: 100, has_writes: false, reads: 100 }, |_, _, _| {
            false
        });
        assert_eq!(requests(&input[..run.bytes]).count(), run.count);
        assert_eq!(run.needs_input, run.count == lines.len());
        (run.kind, run.count)
    }

    #[test]
    fn a_run_keeps_program_order() {
        assert_eq!(run_of(&["SET a 1", "GET a", "incr a"], 0), (Some(Kind::Write), 3));
        assert_eq!(run_of(&["GET a", "HGET b c", "PING"], 0), (Some(Kind::Read), 2));
        assert_eq!(run_of(&["GET a", "SET a 1", "GET a"], 0), (Some(Kind::Write), 3));
        assert_eq!(run_of(&["PING", "PING", "GET a"], 0), (Some(Kind::Ping), 2));
    }

    #[test]
    fn a_pipeline_over_several_logs_has_no_run() {
        // Of two logs, `a` is in one, and `b` in the other.
        assert_eq!(run_with_logs(&["GET a", "SET {a}2 1", "MGET a {a}2"], 0, 2), (Some(Kind::Write), 3));
        assert_eq!(run_with_logs(&["GET b", "GET b"], 0, 2), (Some(Kind::Read), 2));
        for other in ["GET b", "MGET a b", "DBSIZE", "PUBLISH c m"] {
            assert_eq!(run_with_logs(&["GET a", other], 0, 2), (None, 0), "{other}");
        }
    }

    #[test]
    fn a_run_ends_at_the_window() {
        assert_eq!(run_of(&["SET a 1"; 5], 98), (Some(Kind::Write), 2));
        assert_eq!(run_of(&["EVAL s 0"; 5], 7), (Some(Kind::Write), 3));
        assert_eq!(run_of(&["SET a 1", "GET a", "GET a"], READS_PENDING_MAX - 2), (Some(Kind::Write), 2));
    }

    #[test]
    fn a_run_ends_before_a_command_that_needs_other_checks() {
        let others = [
            "MULTI",
            "SELECT 1",
            "BLPOP q 0",
            "ONCE s 1 INCR a",
            "PUBLISH c m",
            "ACL SETUSER u >p",
            "QADD q x",
        ];
        for other in others.into_iter().chain(["SET a", "NOSUCH", "APPEND a x", "STRLEN a"]) {
            assert_eq!(run_of(&["SET a 1", other], 0), (Some(Kind::Write), 1), "{other}");
        }
    }
}
