//! The [fast path](super::fast_path) for a pipeline of scripts that cannot write.

use quorate_keyspace::SearchUse;
use quorate_keyspace::command::{self, Command};
use quorate_keyspace::lost_writes::replays_request;
use quorate_replica::Args;
use quorate_resp::Split;

use super::State;
use super::fast_path::{RUN_BYTES_MAX, Rules, requests, split};
use super::reads::script_payload;
use crate::connection::Lane;

impl State {
    /// Queues the scripts at the start of `input` as reads, unless another command follows them. Returns
    /// their length, and whether more input is needed. The connection has nothing in flight.
    pub(super) fn try_read_only_scripts(
        &self,
        input: &[u8],
        rules: &Rules,
        window: usize,
    ) -> Option<(usize, bool)> {
        if !may_start_with_script(input) || !rules.has_one_destination() {
            return None;
        }
        let c = &self.connection;
        let window = window.min(c.in_flight.compound_window());
        let (mut payloads, mut args, mut bytes, mut needs_input) = (Vec::new(), Args::new(), 0, false);
        // A pipeline mostly repeats one script, which is then classified once.
        let mut last: Option<(&'static Command, &[u8])> = None;
        let mut first_keys = Vec::new();
        while payloads.len() < window && bytes < RUN_BYTES_MAX && !needs_input {
            match split(&input[bytes..], &mut args) {
                Split::Request(length) => bytes += length,
                Split::Incomplete => {
                    needs_input = true;
                    continue;
                }
                Split::Unusual => return None,
            }
            let command = command::lookup(args[0])
                .filter(|command| command.is_script() && rules.allows(command, &args))?;
            let is_repeated =
                last.is_some_and(|(other, script)| std::ptr::eq(other, command) && script == args[1]);
            let may_name_search = args[3..].iter().any(|arg| arg.get(2) == Some(&b'.'));
            if replays_request(&args)
                || (!is_repeated || may_name_search) && !self.takes_read_path(command, &args)
            {
                return None;
            }
            last = Some((command, args[1]));
            first_keys.extend(args.get(3).map(|key| (rules.db, *key)));
            payloads.push(script_payload(rules.user, rules.db, &args));
        }
        c.last_command.set(last?.0.name);
        self.replica().with_keyspace(|keyspace| keyspace.prefetch(first_keys.into_iter()));
        c.in_flight.add_run(Lane::Reads, 0, payloads.len(), bytes);
        c.in_flight.fills_compound_window();
        self.count_commands(payloads.len());
        self.node.sample_among(payloads.len(), requests(input).map(|(args, _)| args));
        payloads.into_iter().for_each(|payload| self.replica().read_element(&self.client, payload));
        Some((bytes, needs_input))
    }

    /// Whether a script cannot write, and needs no preparation for a search.
    fn takes_read_path(&self, command: &Command, args: &[&[u8]]) -> bool {
        self.is_read_only_script(command, args)
            && matches!(self.node.replica.with_keyspace(|k| k.search_use(command, args)), SearchUse::None)
    }
}

/// Whether the name in a request with a short header starts like EVAL or FCALL.
#[inline]
fn may_start_with_script(input: &[u8]) -> bool {
    let is_start = |at: usize| {
        matches!(
            input.get(at - 1..at + 2),
            Some([b'\n', b'e' | b'E', b'v' | b'V'] | [b'\n', b'f' | b'F', b'c' | b'C'])
        )
    };
    // The number of words and the length of the name have one or two digits each.
    (8..=10).any(is_start)
}
