//! Internal commands, which only Quorate itself issues.

use super::{BASE, flags, key_flags, range};
use crate::command::shared_locks;
use crate::command::{
    Command, Group, Handler, ScriptPolicy, WriteFn, idempotent_retries, internal, migrate, pubsub, rewrite,
    slot_migration, two_phase_commit,
};

/// An internal command that only clusters with several shards or regions use.
const fn sharding_command(
    name: &'static str,
    arity: i32,
    handler: WriteFn,
    summary: &'static str,
) -> Command {
    Command {
        name,
        level: 6,
        arity,
        flags: flags!(WRITE INTERNAL),
        summary,
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(handler),
        ..BASE
    }
}

pub(super) static INTERNAL: &[Command] = &[
    Command {
        name: "\0bootstrap",
        arity: -3,
        flags: flags!(WRITE INTERNAL),
        summary: "Sets the secret of all hashes and the id of the cluster, once.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::bootstrap),
        ..BASE
    },
    Command {
        name: "\0directory.set",
        arity: -3,
        flags: flags!(WRITE INTERNAL),
        summary: "Sets replicated settings: name, value, name, value, ...",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::directory_set),
        ..BASE
    },
    Command {
        name: "\0directory.remove",
        arity: -2,
        flags: flags!(WRITE INTERNAL),
        summary: "Removes replicated settings.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::directory_remove),
        ..BASE
    },
    Command {
        level: 7,
        ..sharding_command(
            "\0table",
            3,
            internal::shard_table,
            "Replaces the shard table if it is unchanged.",
        )
    },
    Command {
        level: 7,
        ..sharding_command(
            "\0resync",
            -2,
            slot_migration::resync,
            "Installs the slot map after a log has lost entries.",
        )
    },
    Command {
        name: "\0unblock",
        arity: 3,
        flags: flags!(WRITE INTERNAL),
        summary: "Ends the waiting of a command.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::unblock),
        ..BASE
    },
    Command {
        name: "\0fetch",
        level: 6,
        arity: 2,
        flags: flags!(WRITE INTERNAL),
        summary: "Takes what is there for a command that waits.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::fetch),
        ..BASE
    },
    Command {
        name: "\0capture",
        level: 6,
        arity: 3,
        flags: flags!(WRITE INTERNAL),
        summary: "Has the changes of keys become jobs of a queue.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::capture),
        ..BASE
    },
    Command {
        name: "\0drop-waiters",
        arity: 4,
        flags: flags!(WRITE INTERNAL),
        summary: "Ends the waiting of all commands of a node's clients.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::drop_waiters),
        ..BASE
    },
    Command {
        name: "\0evict",
        arity: -2,
        flags: flags!(WRITE INTERNAL),
        summary: "Drops keys because the leader is short of memory.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::evict),
        ..BASE
    },
    Command {
        name: "\0reclaim",
        arity: 1,
        flags: flags!(WRITE INTERNAL),
        summary: "Frees keys past their deadline because somebody has looked for one.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(internal::reclaim),
        ..BASE
    },
    Command {
        name: "\0listeners",
        arity: -4,
        flags: flags!(WRITE INTERNAL),
        summary: "Says how many listen to what, for commands of the same entry that publish.",
        group: Group::Pubsub,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(pubsub::listeners),
        level: 6,
        ..BASE
    },
    Command {
        name: "\0hold",
        level: 6,
        arity: -5,
        flags: flags!(WRITE INTERNAL),
        summary: "Has a transaction over several shards hold keys.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(two_phase_commit::prepare),
        ..BASE
    },
    Command {
        name: "\0verdict",
        level: 6,
        arity: -4,
        flags: flags!(WRITE INTERNAL),
        summary: "Has a transaction over several shards happen.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(two_phase_commit::commit),
        ..BASE
    },
    Command {
        name: "\0share",
        level: 7,
        arity: 3,
        flags: flags!(WRITE INTERNAL),
        summary: "Prepares pipelined commands under a shared lock.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(shared_locks::prepare),
        ..BASE
    },
    Command {
        name: "\0order",
        level: 7,
        arity: -4,
        flags: flags!(WRITE INTERNAL),
        summary: "Commits prepared commands, and sets their order in all logs.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(shared_locks::commit),
        ..BASE
    },
    Command {
        name: "\0part",
        level: 6,
        arity: 4,
        flags: flags!(WRITE INTERNAL),
        summary: "Does this shard's part of such a transaction.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(two_phase_commit::commit_participant),
        ..BASE
    },
    Command {
        name: "\0settled",
        level: 6,
        arity: -2,
        flags: flags!(WRITE INTERNAL),
        summary: "Says who has done their part of it, or that its origin knows of it.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(two_phase_commit::acknowledge_commit),
        ..BASE
    },
    Command {
        name: "\0void",
        level: 6,
        arity: 2,
        flags: flags!(WRITE INTERNAL),
        summary: "Asks what became of it, and sees to it that that stays so.",
        group: Group::Server,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(two_phase_commit::abort),
        ..BASE
    },
    Command {
        name: "\0put",
        level: 6,
        arity: -4,
        flags: flags!(WRITE INTERNAL),
        keys: &[range(1, 0, 1, key_flags!(OW UPDATE))],
        summary: "Gives a key the value that a command over several shards has left.",
        group: Group::Generic,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(rewrite::put),
        ..BASE
    },
    Command {
        name: "\0gone",
        level: 6,
        arity: -2,
        flags: flags!(WRITE INTERNAL),
        keys: &[range(1, 0, 1, key_flags!(OW UPDATE))],
        summary: "Removes a key that a command over several shards has removed.",
        group: Group::Generic,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(rewrite::remove),
        ..BASE
    },
    Command {
        name: "\0script",
        level: 6,
        arity: 2,
        flags: flags!(WRITE INTERNAL),
        summary: "Remembers a script that has run over several shards.",
        group: Group::Scripting,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(rewrite::script),
        ..BASE
    },
    Command {
        name: "\0done",
        level: 6,
        arity: -5,
        flags: flags!(WRITE INTERNAL),
        summary: "Remembers what was carried out once over several shards.",
        group: Group::Transactions,
        script: ScriptPolicy::Refused,
        handler: Handler::Write(idempotent_retries::record_result),
        ..BASE
    },
    sharding_command(
        "\0join",
        -5,
        two_phase_commit::prepare,
        "Has a transaction over several shards take part here without keys.",
    ),
    sharding_command("\0divide", 3, slot_migration::announce_shards, "Announces further shards."),
    sharding_command("\0division", -2, slot_migration::slot_map, "Says which shard has which slots."),
    sharding_command("\0arrive", 4, slot_migration::import_key, "Brings a key from another shard."),
    sharding_command(
        "\0leave",
        2,
        slot_migration::remove_migrated_key,
        "Takes a key away that goes to another shard.",
    ),
    sharding_command("\0lease", -4, slot_migration::lease, "Brings the lease of a key from another shard."),
    sharding_command(
        "\0session",
        -3,
        slot_migration::session,
        "Begins or ends a session of ONCE, as another shard has it.",
    ),
    sharding_command("\0users", 2, slot_migration::users, "Gives a new shard the users."),
    sharding_command(
        "\0note",
        -4,
        internal::append_change,
        "Writes down a change of a key of another shard.",
    ),
    Command {
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        ..sharding_command(
            "\0call",
            -4,
            internal::call,
            "Executes the command of a job in a cross-shard transaction.",
        )
    },
    Command {
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        ..sharding_command("\0called", -3, internal::called, "Says what has become of the command of a job.")
    },
    Command {
        level: 7,
        ..sharding_command("\0region", -2, internal::region, "Changes the state of an active-active region.")
    },
    Command {
        name: "\0extract",
        arity: -4,
        flags: flags!(READONLY INTERNAL),
        keys: &[range(3, -1, 1, key_flags!(RO ACCESS))],
        summary: "Reads keys for MIGRATE.",
        group: Group::Generic,
        script: ScriptPolicy::Refused,
        handler: Handler::Read(migrate::extract),
        ..BASE
    },
];
