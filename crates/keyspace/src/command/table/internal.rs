//! Internal commands, which only Quorate itself issues.

use super::*;
use crate::command::WriteFn;
use crate::command::generic::migrate;
use crate::command::internal::{self, rewrite, shared_locks, slot_migration, two_phase_commit};
use crate::command::patterns::idempotent_retries;
use crate::command::server::{pubsub, search_indexes};

const INTERNAL: Family = Family::new(Group::Server, categories!(), props!());
const PUBSUB: Family = Family::new(Group::Pubsub, categories!(), props!());
const GENERIC: Family = Family::new(Group::Generic, categories!(), props!());
const LUA: Family = Family::new(Group::Scripting, categories!(), props!());
const TRANSACTIONS: Family = Family::new(Group::Transactions, categories!(), props!());

const CAPTURE: Effects = Effects::VALUE.split(Split::AllShards(|_| true));
const MIGRATE: Effects = Effects::IMPLICIT.psync(Psync::Silent);
const GAP: Effects = Effects::IMPLICIT.psync(Psync::Silent);
const EVICT: Effects = Effects::VALUE
    .lost(Repeat::Eviction)
    .split(Split::AlwaysValues)
    .events(&[("evicted", NotifyFlags::EVICTED)]);

/// A write that exists from cluster version `level` on.
const fn internal(name: &'static str, arity: i32, level: u16, effects: Effects, handler: WriteFn) -> Command {
    write(INTERNAL, name, arity, flags!(WRITE INTERNAL), effects, Cost::ARGUMENTS, handler).level(level)
}

pub(super) static COMMANDS: &[Command] = &[
    internal("\0bootstrap", -3, 5, Effects::VALUE, internal::bootstrap)
        .summary("Sets the secret of all hashes and the id of the cluster, once."),
    internal("\0directory.set", -3, 5, Effects::VALUE, internal::directory_set)
        .summary("Sets replicated settings: name, value, name, value, ..."),
    internal("\0directory.remove", -2, 5, Effects::VALUE, internal::directory_remove)
        .summary("Removes replicated settings."),
    internal("\0table", 3, 7, Effects::VALUE, internal::shard_table)
        .summary("Replaces the shard table if it is unchanged."),
    internal("\0resync", -2, 7, Effects::VALUE, slot_migration::resync)
        .summary("Installs the slot map after a log has lost entries."),
    internal("\0unblock", 3, 5, Effects::VALUE, internal::unblock).summary("Ends the waiting of a command."),
    internal("\0fetch", 2, 6, Effects::VALUE, internal::fetch)
        .summary("Takes what is there for a command that waits."),
    internal("\0capture", 3, 6, CAPTURE, internal::capture)
        .summary("Has the changes of keys become jobs of a queue."),
    internal("\0drop-waiters", 4, 5, Effects::VALUE, internal::drop_waiters)
        .summary("Ends the waiting of all commands of a node's clients."),
    internal("\0evict", -2, 5, EVICT, internal::evict)
        .summary("Drops keys because the leader is short of memory."),
    internal("\0reclaim", 1, 5, Effects::IMPLICIT, internal::reclaim)
        .summary("Frees keys past their deadline because somebody has looked for one."),
    write(
        PUBSUB,
        "\0listeners",
        -4,
        flags!(WRITE INTERNAL),
        Effects::VALUE,
        Cost::ARGUMENTS,
        pubsub::listeners,
    )
    .level(6)
    .summary("Says how many listen to what, for commands of the same entry that publish."),
    internal("\0hold", -5, 6, Effects::VALUE, two_phase_commit::prepare)
        .summary("Has a transaction over several shards hold keys."),
    internal("\0verdict", -4, 6, Effects::VALUE, two_phase_commit::commit)
        .summary("Has a transaction over several shards happen."),
    internal("\0share", 3, 7, Effects::VALUE, shared_locks::prepare)
        .summary("Prepares pipelined commands under a shared lock."),
    internal("\0order", -4, 7, Effects::VALUE, shared_locks::commit)
        .summary("Commits prepared commands, and sets their order in all logs."),
    internal("\0part", 4, 6, Effects::VALUE, two_phase_commit::commit_participant)
        .summary("Does this shard's part of such a transaction."),
    internal("\0settled", -2, 6, Effects::VALUE, two_phase_commit::acknowledge_commit)
        .summary("Says who has done their part of it, or that its origin knows of it."),
    internal("\0void", 2, 6, Effects::VALUE, two_phase_commit::abort)
        .summary("Asks what became of it, and sees to it that that stays so."),
    write(GENERIC, "\0put", -4, flags!(WRITE INTERNAL), Effects::VALUE, Cost::ARGUMENTS, rewrite::put)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(OW UPDATE))])
        .summary("Gives a key the value that a command over several shards has left."),
    write(GENERIC, "\0gone", -2, flags!(WRITE INTERNAL), Effects::VALUE, Cost::ARGUMENTS, rewrite::remove)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(OW UPDATE))])
        .summary("Removes a key that a command over several shards has removed."),
    write(LUA, "\0script", 2, flags!(WRITE INTERNAL), Effects::VALUE, Cost::ARGUMENTS, rewrite::script)
        .level(6)
        .summary("Remembers a script that has run over several shards."),
    write(
        TRANSACTIONS,
        "\0done",
        -5,
        flags!(WRITE INTERNAL),
        Effects::VALUE,
        Cost::ARGUMENTS,
        idempotent_retries::record_result,
    )
    .level(6)
    .summary("Remembers what was carried out once over several shards."),
    internal("\0join", -5, 6, Effects::VALUE, two_phase_commit::prepare)
        .summary("Has a transaction over several shards take part here without keys."),
    internal("\0divide", 3, 6, Effects::VALUE, slot_migration::announce_shards)
        .summary("Announces further shards."),
    internal("\0division", -2, 6, Effects::VALUE, slot_migration::slot_map)
        .summary("Says which shard has which slots."),
    internal("\0arrive", 4, 6, MIGRATE, slot_migration::import_key)
        .summary("Brings a key from another shard."),
    internal("\0leave", 2, 6, MIGRATE, slot_migration::remove_migrated_key)
        .summary("Takes a key away that goes to another shard."),
    internal("\0lease", -4, 6, Effects::VALUE, slot_migration::lease)
        .summary("Brings the lease of a key from another shard."),
    internal("\0session", -3, 6, Effects::VALUE, slot_migration::session)
        .summary("Begins or ends a session of ONCE, as another shard has it."),
    internal("\0users", 2, 6, Effects::VALUE, slot_migration::users).summary("Gives a new shard the users."),
    internal("\0note", -4, 6, Effects::VALUE, internal::append_change)
        .summary("Writes down a change of a key of another shard."),
    internal("\0call", -4, 6, Effects::VALUE, internal::call)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .nested(Nested::DueJob)
        .summary("Executes the command of a job in a cross-shard transaction."),
    internal("\0called", -3, 6, Effects::VALUE, internal::called)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .summary("Says what has become of the command of a job."),
    internal("\0region", -2, 7, Effects::VALUE, internal::region)
        .summary("Changes the state of an active-active region."),
    internal("\0close", 1, 9, Effects::VALUE, internal::close_logs::close_logs)
        .summary("Closes the logs that a merge has emptied."),
    internal("\0gap", 2, 9, GAP, internal::mark_gap)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .summary("Tells the subscribers of a capture that it has missed a change in another log."),
    internal("\0reported", 3, 9, Effects::VALUE, internal::remove_flag)
        .summary("Removes a flag of missed changes, once their gap is marked."),
    internal("\0indexes", 2, 8, Effects::VALUE, search_indexes::install)
        .summary("Gives a shard the definitions of the search indexes."),
    read(GENERIC, "\0extract", -4, flags!(READONLY INTERNAL), Cost::REPLY, migrate::extract)
        .keys(&[range(3, -1, 1, key_flags!(RO ACCESS))])
        .summary("Reads keys for MIGRATE."),
];
