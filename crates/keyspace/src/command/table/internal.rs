//! What only Quorate itself writes, or asks.

use super::{BASE, flags, key_flags, range};
use crate::command::{
    Command, Group, Handler, ScriptPolicy, WriteFn, holds, internal, migrate, moving, once, pubsub, rewrite,
};

/// What only clusters with several shards write.
const fn of_shards(name: &'static str, arity: i32, handler: WriteFn, summary: &'static str) -> Command {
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
        handler: Handler::Write(holds::hold),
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
        handler: Handler::Write(holds::verdict),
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
        handler: Handler::Write(holds::part),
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
        handler: Handler::Write(holds::settled),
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
        handler: Handler::Write(holds::void),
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
        handler: Handler::Write(rewrite::gone),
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
        handler: Handler::Write(once::done),
        ..BASE
    },
    of_shards("\0join", 5, holds::hold, "Has a transaction over several shards take part here without keys."),
    of_shards("\0divide", 3, moving::divide, "Announces further shards."),
    of_shards("\0division", -2, moving::division, "Says which shard has which slots."),
    of_shards("\0arrive", 4, moving::arrive, "Brings a key from another shard."),
    of_shards("\0leave", 2, moving::leave, "Takes a key away that goes to another shard."),
    of_shards("\0lease", -4, moving::lease, "Brings the lease of a key from another shard."),
    of_shards("\0session", -3, moving::session, "Begins or ends a session of ONCE, as another shard has it."),
    of_shards("\0users", 2, moving::users, "Gives a new shard the users."),
    of_shards("\0note", -4, internal::note, "Writes down a change of a key of another shard."),
    Command {
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        ..of_shards(
            "\0call",
            -4,
            internal::call,
            "Executes the command of a job in a cross-shard transaction.",
        )
    },
    Command {
        keys: &[range(1, 0, 1, key_flags!(RW UPDATE))],
        ..of_shards("\0called", -3, internal::called, "Says what has become of the command of a job.")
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
