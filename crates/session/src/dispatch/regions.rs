//! Routes the commands of an active-active region: they run here, wait for a change of writers, or go to the
//! home region of their keys.

use quorate_env::Instant;
use quorate_keyspace::CommandError;
use quorate_keyspace::command::admission::Route;
use quorate_keyspace::command::{self, Command, Control, Flags, Handler, Props};
use quorate_keyspace::regions::{Destination, Placement, RegionId, Scope};
use quorate_resp::{Split, encode_command, split_request};

use super::{Dispatch, State, admit};
use crate::commands::region::runs_in_primary;
use crate::connection::ReplyMode;
use crate::regions::forward::{Forwarded, Watching};

const WATCHED_ELSEWHERE: CommandError =
    CommandError::fixed("CROSSREGION the watched keys and the transaction are not all in one region");
const LOCAL_STEPS: CommandError = CommandError::fixed(
    "CROSSREGION a transaction on the keys of another region can contain only commands on data",
);

/// The command lines of a transaction, as they are kept for forwarding.
fn lines(mut encoded: &[u8]) -> impl Iterator<Item = Vec<&[u8]>> {
    std::iter::from_fn(move || {
        let mut args = Vec::new();
        let Split::Request(length) = split_request(encoded, usize::MAX, |arg| args.push(arg)) else {
            return None;
        };
        encoded = &encoded[length..];
        Some(args)
    })
}

impl State {
    /// Where a command with this scope runs, or `None` if it must wait. After `write-timeout` it runs here,
    /// and apply refuses it.
    fn destination(&mut self, placement: &Placement, scope: Scope) -> Option<Option<RegionId>> {
        // A forwarded command goes on only with a newer table than its sender had, so it cannot circle.
        let may_forward =
            self.connection.link.borrow().table.is_none_or(|table| table < placement.table_id());
        let destination = match placement.destination(scope) {
            Destination::Region(region) if may_forward => Some(region),
            Destination::Region(_) | Destination::Wait
                if self.waits_for_region.get_or_insert_with(Instant::now).elapsed()
                    < self.node.config.write_timeout() =>
            {
                return None;
            }
            _ => None,
        };
        self.waits_for_region = None;
        Some(destination)
    }

    /// Handles a command that does not simply run in this region.
    pub(super) fn route_in_regions(
        &mut self,
        placement: &Placement,
        command: &'static Command,
        args: &[&[u8]],
    ) -> Option<Dispatch> {
        let scope = match command.control {
            Control::Exec => return self.route_transaction(placement),
            Control::Watch if self.queue.is_some() => return None,
            Control::Watch => placement
                .scope(command, args)
                .and(self.forwarding.watches_in.get().map_or(Scope::ANYWHERE, Scope::only)),
            // By name: the region table decides where the forms of this command run.
            _ if command.name == "quorate|region" && runs_in_primary(placement, args) => {
                placement.scope_of_primary()
            }
            _ => placement.scope(command, args),
        };
        if command.scans.is_some() && self.node.expects_forwarded(&self.connection) {
            return Some(Dispatch::Soon);
        }
        let is_idle = self.connection.in_flight.is_empty();
        if self.reads_own_copy(command, args)
            && (placement.destination(scope) != Destination::Here || !placement.is_active())
        {
            return Some(if is_idle { self.read_locally(command, args) } else { Dispatch::WhenIdle });
        }
        let Some(destination) = self.destination(placement, scope) else { return Some(Dispatch::Soon) };
        if command.control == Control::Watch
            && destination != self.forwarding.watches_in.get()
            && (self.forwarding.watches_in.get().is_some() || self.connection.watched.get() > 0)
        {
            return Some(self.refuse(&WATCHED_ELSEWHERE));
        }
        let region = destination?;
        if !is_idle {
            return Some(Dispatch::WhenIdle);
        }
        let watching = match command.control {
            Control::Watch if self.forwarding.watches_in.replace(Some(region)).is_some() => {
                Watching::Continues
            }
            Control::Watch => Watching::Begins,
            _ => Watching::No,
        };
        self.forward(placement, region, command, args, watching);
        Some(Dispatch::Done)
    }

    pub(super) fn reads_own_copy(&self, command: &Command, args: &[&[u8]]) -> bool {
        let is_read = matches!(command.handler, Handler::Read(_) | Handler::ReadOrBlock { .. })
            && !command.may_block(args);
        is_read && self.connection.modes.readonly.get() && !self.ignores_readonly()
    }

    fn forward(
        &self,
        placement: &Placement,
        region: RegionId,
        command: &'static Command,
        args: &[&[u8]],
        watching: Watching,
    ) {
        let (c, may_block) = (&self.connection, command.may_block(args));
        let mut forwarded = Forwarded {
            may_block,
            may_write: !command.flags.contains(Flags::READONLY) && command.control != Control::Watch,
            ..Forwarded::default()
        };
        forwarded.uses_copies = placement.uses_copies(command, args);
        if watching != Watching::No && forwarded.uses_copies {
            self.forwarding.watches_copies.set(true);
        }
        forwarded.follows_session = placement.follows_session(placement.scope(command, args));
        // The home applies its own `rename-command`.
        encode_command(&mut forwarded.bytes, &self.node.renamed.typed_line(args));
        forwarded.scripts.extend(self.node.replica.with_keyspace(|k| k.script_source(args)));
        self.track_forwarded(command, args);
        if may_block {
            c.blocking.unblocked.set(None);
            c.blocking.may_block.set(true);
        }
        self.forwarding.submit(&self.node, c, (region, placement.table_id()), forwarded, watching);
    }

    /// Registers the keys that a command may read, for client-side caching. The invalidation comes when the
    /// change reaches this region.
    fn track_forwarded(&self, command: &Command, args: &[&[u8]]) {
        let c = &self.connection;
        let may_read = command.flags.contains(Flags::READONLY) || command.is_script();
        if may_read && c.tracked.borrow().as_ref().is_some_and(|tracked| tracked.wants()) {
            self.node.tracking.register(c, command, args, 0);
        }
    }

    /// Adds a command to the forwarded ones in flight if it goes to the same region. Any other command waits
    /// for them.
    pub(super) fn continue_forwarding(&mut self, region: RegionId, args: &[&[u8]]) -> Dispatch {
        let c = self.connection.clone();
        let Some((placement, command)) = self.node.placement().zip(command::resolve(args).ok()) else {
            return Dispatch::WhenIdle;
        };
        let is_plain = matches!(command.handler, Handler::Read(_) | Handler::Write(_))
            && !command.has(Props::NOT_PIPELINED)
            && !self.forwarding.may_block.get()
            && c.modes.reply.get() == ReplyMode::On
            && c.link.borrow().table.is_none()
            && !self.reads_own_copy(command, args)
            && !self.node.is_paused(|| true)
            && admit(&self.node, &c, Route::Direct, command, args).is_ok();
        if !is_plain || placement.destination(placement.scope(command, args)) != Destination::Region(region) {
            return Dispatch::WhenIdle;
        }
        self.forward(&placement, region, command, args, Watching::No);
        c.last_command.set(command.name);
        self.count_commands(1);
        self.end_caching(command);
        self.feed_monitors(command, args);
        Dispatch::Done
    }

    /// Forwards a transaction as a whole, if it runs in another region.
    fn route_transaction(&mut self, placement: &Placement) -> Option<Dispatch> {
        let queue = self.queue.as_ref().filter(|queue| !queue.broken)?;
        let scopes = lines(&queue.lines)
            .filter_map(|args| Some(placement.scope(command::resolve(&args).ok()?, &args)));
        let (scope, steps) = (scopes.fold(Scope::ANYWHERE, Scope::and), queue.transaction.len());
        let has_local_steps = lines(&queue.lines).count() != steps;
        let mut scope =
            self.forwarding.watches_in.get().map_or(scope, |region| scope.and(Scope::only(region)));
        // Its sender may have chosen this region for the watched keys.
        if self.connection.link.borrow().table.is_some() {
            scope = self
                .watches
                .borrow()
                .keys()
                .map(|key| placement.scope_of_key(key, false))
                .fold(scope, Scope::and);
        }
        let Some(destination) = self.destination(placement, scope) else { return Some(Dispatch::Soon) };
        let region = match destination {
            None if self.forwarding.watches_in.get().is_some() => {
                return Some(self.refuse_exec(&WATCHED_ELSEWHERE));
            }
            None => return None,
            Some(_) if !self.connection.in_flight.is_empty() => return Some(Dispatch::WhenIdle),
            Some(_) if self.connection.watched.get() > 0 => {
                return Some(self.refuse_exec(&WATCHED_ELSEWHERE));
            }
            Some(_) if has_local_steps => return Some(self.refuse_exec(&LOCAL_STEPS)),
            Some(region) => region,
        };
        let queue = self.queue.take()?;
        let mut forwarded = Forwarded { skipped: 1 + steps, may_write: queue.writes, ..Forwarded::default() };
        forwarded.scripts = self
            .node
            .replica
            .with_keyspace(|k| lines(&queue.lines).filter_map(|args| k.script_source(&args)).collect());
        forwarded.uses_copies = self.forwarding.watches_copies.take();
        for args in lines(&queue.lines) {
            let Ok(command) = command::resolve(&args) else { continue };
            forwarded.uses_copies |= placement.uses_copies(command, &args);
            self.track_forwarded(command, &args);
        }
        forwarded.follows_session = placement.follows_session(scope);
        let [multi, exec] = [&b"MULTI"[..], b"EXEC"].map(|name| vec![name]);
        for args in [multi].into_iter().chain(lines(&queue.lines)).chain([exec]) {
            encode_command(&mut forwarded.bytes, &self.node.renamed.typed_line(&args));
        }
        queue.monitor_lines.iter().for_each(|line| self.node.stats.monitors.feed(line));
        let watching =
            if self.forwarding.watches_in.take().is_some() { Watching::Ends } else { Watching::No };
        self.forget_watches();
        self.count_commands(steps);
        self.forwarding.submit(
            &self.node,
            &self.connection,
            (region, placement.table_id()),
            forwarded,
            watching,
        );
        Some(Dispatch::Done)
    }
}
