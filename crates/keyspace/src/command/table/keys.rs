//! Generic commands on keys of any type, and distributed locks.

use super::*;
use crate::command::generic::{databases, dump, keys, migrate, object};
use crate::command::patterns::locks;
use crate::command::scripts::node_queries;
use crate::command::types::blocking;

const GENERIC: Family = Family::new(Group::Generic, categories!(KEYSPACE), props!());
const SERVER: Family = Family::new(Group::Server, categories!(), props!());

const DELETE: Effects = Effects::VALUE.region(Region::Delete).split(Split::Keys).merge(Merge::Overwrites);
const EXPIRE: Effects = Effects::EXPIRY.options(Options::From(3));
const COPY: Effects =
    Effects::derived(&[("copy_to", NotifyFlags::GENERIC)]).change(Change::Create).options(Options::From(3));
const RENAME: Effects = Effects::new(Psync::Verbatim, Region::Other, Repeat::Rename)
    .events(&[("rename_from", NotifyFlags::GENERIC), ("rename_to", NotifyFlags::GENERIC)]);
const RESTORE: Effects = Effects::VALUE.change(Change::Restore).options(Options::From(4));

const OWN_LOCKS: &str = "Quorate extension: see [distributed locks](../guides/distributed-locks.md).";

/// The single key, or the keys after `KEYS`.
const MIGRATE_KEYS: &[KeySpec] = {
    const FLAGS: KeyFlags = key_flags!(RW ACCESS DELETE);
    &[
        KeySpec {
            flags: FLAGS,
            begin: BeginSearch::CustomIndex(3, migrate::single_key),
            find: FindKeys::Range { last: 0, step: 1 },
        },
        KeySpec {
            flags: FLAGS.union(KeyFlags::INCOMPLETE),
            begin: BeginSearch::CustomKeyword("KEYS", -2, migrate::listed_keys),
            find: FindKeys::Range { last: -1, step: 1 },
        },
    ]
};

const MIGRATE_ARGUMENTS: &[Argument] = &[
    arg("host", "string"),
    arg("port", "integer"),
    one_of("key-selector", &[key("key", 0), token("empty-string", "\"\"")]),
    arg("destination-db", "integer"),
    arg("timeout", "integer"),
    token("copy", "COPY").optional(),
    token("replace", "REPLACE").optional(),
    one_of(
        "authentication",
        &[
            arg("auth", "string").after("AUTH"),
            block("auth2", &[arg("username", "string"), arg("password", "string")]).after("AUTH2"),
        ],
    )
    .optional(),
    key("keys", 1).after("KEYS").optional().multiple(),
];

const RESTORE_ARGUMENTS: &[Argument] = &[
    key("key", 0),
    arg("ttl", "integer"),
    arg("serialized-value", "string"),
    token("replace", "REPLACE").optional(),
    token("absttl", "ABSTTL").optional(),
    arg("seconds", "integer").after("IDLETIME").optional(),
    arg("frequency", "integer").after("FREQ").optional(),
];

pub(super) static COMMANDS: &[Command] = &[
    write(GENERIC, "lock", -3, flags!(WRITE DENYOOM BLOCKING), Effects::VALUE, Cost::ARGUMENTS, locks::lock)
        .level(6)
        .blocks(blocking::has_block_option)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS INSERT))])
        .categories(categories!(KEYSPACE LOCK))
        .props(props!(NEEDS_HOME ISSUES_TOKEN))
        .since("9.0.0")
        .summary(
            "Locks a key that holds nothing, and answers a token that was never given before; waits if \
             asked to.",
        )
        .arguments(&[
            key("key", 0),
            arg("milliseconds", "integer"),
            arg("patience", "integer").after("BLOCK").optional(),
        ])
        .note(OWN_LOCKS),
    write(GENERIC, "extend", 4, flags!(WRITE FAST), Effects::VALUE, Cost::ARGUMENTS, locks::extend)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
        .categories(categories!(KEYSPACE LOCK QUEUE))
        .props(props!(LEASE CHECKS_TOKEN))
        .since("9.0.0")
        .summary(
            "Keeps a lock or a job for so long from now on at least, or only looks whether a token is valid.",
        )
        .arguments(&[key("key", 0), arg("token", "integer"), arg("milliseconds", "integer")])
        .note(OWN_LOCKS),
    write(GENERIC, "release", -3, flags!(WRITE FAST), Effects::VALUE, Cost::ARGUMENTS, locks::release)
        .level(6)
        .keys(&[range(1, 0, 1, key_flags!(RM ACCESS DELETE))])
        .categories(categories!(KEYSPACE LOCK QUEUE))
        .props(props!(LEASE CHECKS_TOKEN))
        .since("9.0.0")
        .summary("Gives a lock back, or a job that is not done.")
        .arguments(&[
            key("key", 0),
            arg("token", "integer"),
            one_of("how", &[token("silent", "SILENT"), token("fail", "FAIL"), token("fatal", "FATAL")])
                .optional(),
            arg("pause", "integer").after("DELAY").optional(),
            arg("reason", "string").after("REASON").optional(),
            arg("trace", "string").after("TRACE").optional().level(8),
        ])
        .note(OWN_LOCKS),
    write(GENERIC, "copy", -3, flags!(WRITE DENYOOM), COPY, Cost::estimated(estimates::copy), keys::copy)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS)), range(2, 0, 1, key_flags!(OW UPDATE))])
        .props(props!(HEAVY STORES_MUCH COPIES_KEY READS_DATA CROSSES_DATABASES))
        .since("6.2.0")
        .summary("Copies a value to another key.")
        .arguments(&[
            key("source", 0),
            key("destination", 1),
            arg("destination-db", "integer").after("DB").optional(),
            token("replace", "REPLACE").optional(),
        ]),
    write(GENERIC, "del", -2, flags!(WRITE), DELETE, Cost::REMOVAL, keys::del)
        .keys(&[range(1, -1, 1, key_flags!(RM DELETE))])
        .props(props!(OWN_KEYS_ONLY FREES_DISK))
        .complexity("O(N) in the number of keys")
        .summary("Removes keys.")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments(&[key("key", 0).multiple()]),
    read(GENERIC, "dump", 2, flags!(READONLY), Cost::estimated(estimates::encoding), dump::dump)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("2.6.0")
        .complexity("O(N) in the number and the length of what the value consists of")
        .summary("Returns a value in Redis's serialization.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0)]),
    read(GENERIC, "exists", -2, flags!(READONLY FAST), Cost::ARGUMENTS, keys::exists)
        .keys(&[range(1, -1, 1, key_flags!(RO))])
        .props(props!(OWN_KEYS_ONLY))
        .complexity("O(N) in the number of keys")
        .summary("Counts which of the keys exist.")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments(&[key("key", 0).multiple()]),
    write(GENERIC, "expire", -3, flags!(WRITE FAST), EXPIRE, Cost::REMOVAL, keys::expire)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(OWN_KEYS_ONLY))
        .summary("Lets a key expire in so many seconds.")
        .arguments(&[
            key("key", 0),
            arg("seconds", "integer"),
            one_of(
                "condition",
                &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")],
            )
            .optional(),
        ]),
    write(GENERIC, "expireat", -3, flags!(WRITE FAST), EXPIRE, Cost::REMOVAL, keys::expireat)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(OWN_KEYS_ONLY))
        .since("1.2.0")
        .summary("Lets a key expire at a Unix time in seconds.")
        .arguments(&[
            key("key", 0),
            arg("unix-time-seconds", "unix-time"),
            one_of(
                "condition",
                &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")],
            )
            .optional(),
        ]),
    read(GENERIC, "expiretime", 2, flags!(READONLY FAST), Cost::ARGUMENTS, keys::expiretime)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("7.0.0")
        .summary("Tells at which Unix time in seconds a key expires.")
        .arguments(&[key("key", 0)]),
    read(GENERIC, "keys", 2, flags!(READONLY), Cost::estimated(estimates::key_names), databases::keys)
        .categories(categories!(KEYSPACE DANGEROUS))
        .props(props!(ALL_KEYS HEAVY))
        .scans(KeyScan::All)
        .complexity("O(N) in the number of keys of the database")
        .summary("Lists the keys that match a pattern.")
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"])
        .arguments(&[arg("pattern", "pattern")])
        .note("Keys are returned in the order of a keyed hash, which is the same on every node."),
    container(SERVER, "memory", flags!(), MEMORY_SUBCOMMANDS)
        .since("4.0.0")
        .complexity("Depends on subcommand.")
        .summary("Container for what is known of the use of memory."),
    session(GENERIC, "migrate", -6, flags!(WRITE NOSCRIPT MOVABLEKEYS))
        .keys(MIGRATE_KEYS)
        .categories(categories!(KEYSPACE DANGEROUS))
        .secrets(Secrets::Options(6, &[("auth", 1), ("auth2", 2)]))
        .since("2.6.0")
        .complexity("That of DUMP and DEL here and of RESTORE there, and O(N) for the way")
        .summary("Moves keys to another server.")
        .tips(&["nondeterministic_output"])
        .arguments(MIGRATE_ARGUMENTS)
        .note(
            "Does not block the server. If a key is written while it is being sent, the write is kept on \
             the source, and the command sends the key again (with REPLACE) or reports it. Not allowed in \
             MULTI or scripts.",
        ),
    write(
        GENERIC,
        "move",
        3,
        flags!(WRITE FAST),
        RENAME.change(Change::Create),
        Cost::ARGUMENTS,
        keys::move_key,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS UPDATE))])
    .props(props!(STORES_MUCH CROSSES_DATABASES))
    .summary("Moves a key to another database.")
    .arguments(&[key("key", 0), arg("db", "integer")]),
    container(GENERIC, "object", flags!(), OBJECT_SUBCOMMANDS)
        .categories(categories!())
        .since("2.2.3")
        .summary("Container for what is known of a value beside its contents."),
    write(GENERIC, "persist", 2, flags!(WRITE FAST), Effects::EXPIRY, Cost::REMOVAL, keys::persist)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(OWN_KEYS_ONLY))
        .since("2.2.0")
        .summary("Takes the expiry off a key.")
        .arguments(&[key("key", 0)]),
    write(GENERIC, "pexpire", -3, flags!(WRITE FAST), EXPIRE, Cost::REMOVAL, keys::pexpire)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(OWN_KEYS_ONLY))
        .since("2.6.0")
        .summary("Lets a key expire in so many milliseconds.")
        .arguments(&[
            key("key", 0),
            arg("milliseconds", "integer"),
            one_of(
                "condition",
                &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")],
            )
            .optional(),
        ]),
    write(GENERIC, "pexpireat", -3, flags!(WRITE FAST), EXPIRE, Cost::REMOVAL, keys::pexpireat)
        .keys(&[range(1, 0, 1, key_flags!(RW UPDATE))])
        .props(props!(OWN_KEYS_ONLY))
        .since("2.6.0")
        .summary("Lets a key expire at a Unix time in milliseconds.")
        .arguments(&[
            key("key", 0),
            arg("unix-time-milliseconds", "unix-time"),
            one_of(
                "condition",
                &[token("nx", "NX"), token("xx", "XX"), token("gt", "GT"), token("lt", "LT")],
            )
            .optional(),
        ]),
    read(GENERIC, "pexpiretime", 2, flags!(READONLY FAST), Cost::ARGUMENTS, keys::pexpiretime)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .since("7.0.0")
        .summary("Tells at which Unix time in milliseconds a key expires.")
        .arguments(&[key("key", 0)]),
    read(GENERIC, "pttl", 2, flags!(READONLY FAST), Cost::ARGUMENTS, keys::pttl)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(OWN_KEYS_ONLY))
        .since("2.6.0")
        .summary("Tells in how many milliseconds a key expires.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0)]),
    read(GENERIC, "randomkey", 1, flags!(READONLY), Cost::REPLY, databases::randomkey)
        .props(props!(ALL_KEYS))
        .scans(KeyScan::Random)
        .summary("Names some key, each equally likely.")
        .tips(&["request_policy:all_shards", "nondeterministic_output"])
        .note("Never returns an expired key."),
    write(GENERIC, "rename", 3, flags!(WRITE), RENAME, Cost::ARGUMENTS, keys::rename)
        .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(OW UPDATE))])
        .props(props!(OWN_KEYS_ONLY STORES_MUCH COPIES_KEY))
        .summary("Gives a key another name, replacing what has it.")
        .arguments(&[key("key", 0), key("newkey", 1)]),
    write(
        GENERIC,
        "renamenx",
        3,
        flags!(WRITE FAST),
        RENAME.change(Change::Create),
        Cost::ARGUMENTS,
        keys::renamenx,
    )
    .keys(&[range(1, 0, 1, key_flags!(RW ACCESS DELETE)), range(2, 0, 1, key_flags!(OW INSERT))])
    .props(props!(OWN_KEYS_ONLY STORES_MUCH COPIES_KEY))
    .summary("Gives a key another name if nothing has it.")
    .arguments(&[key("key", 0), key("newkey", 1)]),
    write(GENERIC, "restore", -4, flags!(WRITE DENYOOM), RESTORE, Cost::METERED, dump::restore)
        .keys(&[range(1, 0, 1, key_flags!(OW UPDATE))])
        .categories(categories!(KEYSPACE DANGEROUS))
        .props(props!(STORES_MUCH STARTS_JOBS))
        .since("2.6.0")
        .complexity("O(N*log(N)) at most in the number of what the value consists of")
        .summary("Makes a key of a value in Redis's serialization.")
        .arguments(RESTORE_ARGUMENTS)
        .note(
            "Each node records IDLETIME and FREQ by its own clock. Zipmaps (before Redis 2.6) are rejected, \
             as are module values other than JSON documents, Bloom filters and cuckoo filters.",
        ),
    write(SERVER, "restore-asking", -4, flags!(WRITE DENYOOM ASKING), RESTORE, Cost::METERED, dump::restore)
        .keys(&[range(1, 0, 1, key_flags!(OW UPDATE))])
        .categories(categories!(KEYSPACE DANGEROUS))
        .since("3.0.0")
        .complexity("O(N*log(N)) at most in the number of what the value consists of")
        .summary(
            "Makes a key of a value in Redis's serialization, as the nodes of a Redis Cluster ask for it.",
        )
        .arguments(RESTORE_ARGUMENTS)
        .note("Like RESTORE."),
    read(GENERIC, "scan", -2, flags!(READONLY), Cost::REPLY, databases::scan)
        .props(props!(ALL_KEYS))
        .scans(KeyScan::Page)
        .since("2.8.0")
        .complexity("O(1) per call, O(N) for all keys")
        .summary("Goes through the keys in portions.")
        .tips(&["nondeterministic_output", "request_policy:special"])
        .arguments(&[
            arg("cursor", "integer"),
            arg("pattern", "pattern").after("MATCH").optional(),
            arg("count", "integer").after("COUNT").optional(),
            arg("type", "string").after("TYPE").optional(),
        ])
        .note(
            "Keys are returned in the order of a keyed hash, which is the same on every node. A cursor \
             remains valid on another node and after a failover.",
        ),
    read(GENERIC, "touch", -2, flags!(READONLY FAST), Cost::ARGUMENTS, keys::touch)
        .keys(&[range(1, -1, 1, key_flags!(RO))])
        .props(props!(OWN_KEYS_ONLY TOUCHES))
        .since("3.2.1")
        .complexity("O(N) in the number of keys")
        .summary("Counts which of the keys exist, as EXISTS does, and marks them as used.")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments(&[key("key", 0).multiple()])
        .note(
            "Counts as an access on the node that executes it; in transactions and scripts, on every node.",
        ),
    read(GENERIC, "ttl", 2, flags!(READONLY FAST), Cost::ARGUMENTS, keys::ttl)
        .keys(&[range(1, 0, 1, key_flags!(RO ACCESS))])
        .props(props!(OWN_KEYS_ONLY))
        .summary("Tells in how many seconds a key expires.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0)]),
    read(GENERIC, "type", 2, flags!(READONLY FAST), Cost::ARGUMENTS, keys::type_name)
        .keys(&[range(1, 0, 1, key_flags!(RO))])
        .props(props!(OWN_KEYS_ONLY))
        .summary("Names the type of a key's value.")
        .arguments(&[key("key", 0)]),
    write(GENERIC, "unlink", -2, flags!(WRITE FAST), DELETE, Cost::REMOVAL, keys::del)
        .keys(&[range(1, -1, 1, key_flags!(RM DELETE))])
        .props(props!(OWN_KEYS_ONLY FREES_DISK))
        .since("4.0.0")
        .complexity("O(1) for each key")
        .summary("Removes keys; large values are freed in the background.")
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"])
        .arguments(&[key("key", 0).multiple()])
        .note("The same as DEL: both free memory incrementally."),
    session(GENERIC, "wait", 3, flags!(NOSCRIPT))
        .categories(categories!(CONNECTION))
        .props(props!(UNTIMED WAITS))
        .since("3.0.0")
        .summary("Waits until replicas have what the connection wrote.")
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .arguments(&[arg("numreplicas", "integer"), arg("timeout", "integer")])
        .note(
            "Not needed for durability: a write is acknowledged only when a majority has it. Returns the \
             number of other nodes that have the connection's last write.",
        ),
    session(GENERIC, "waitaof", 4, flags!(NOSCRIPT))
        .categories(categories!(CONNECTION))
        .props(props!(UNTIMED WAITS))
        .since("7.2.0")
        .summary("Waits until the disks of replicas have what the connection wrote.")
        .tips(&["request_policy:all_shards", "response_policy:agg_min"])
        .arguments(&[arg("numlocal", "integer"), arg("numreplicas", "integer"), arg("timeout", "integer")])
        .note(
            "The first number is whether this node has fsynced its log, the second is how many other nodes \
             have.",
        ),
];

static MEMORY_SUBCOMMANDS: &[Command] = &[
    session(SERVER, "memory|doctor", 2, flags!())
        .since("4.0.0")
        .summary("Says in words how the node fares with its memory.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .note("The text differs from Redis's."),
    read(SERVER, "memory|help", 2, flags!(LOADING STALE), Cost::REPLY, keys::memory_help)
        .since("4.0.0")
        .summary("Lists the subcommands."),
    session(SERVER, "memory|malloc-stats", 2, flags!())
        .since("4.0.0")
        .summary("Tells what is known of the allocator.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .note("The text differs from Redis's."),
    session(SERVER, "memory|purge", 2, flags!())
        .since("4.0.0")
        .summary("Does nothing: the allocator gives pages back by itself.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .note("Does nothing: the allocator returns pages to the operating system by itself."),
    session(SERVER, "memory|stats", 2, flags!())
        .in_scripts(node_queries::memory_stats)
        .since("4.0.0")
        .summary("Tells what the node's memory is used for.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .note("Fields that Quorate does not measure are 0."),
    read(SERVER, "memory|usage", -3, flags!(READONLY), Cost::REPLY, keys::memory_usage)
        .keys(&[range(2, 0, 1, key_flags!(RO))])
        .since("4.0.0")
        .complexity("O(N) in the number of samples")
        .summary("Estimates the bytes that a key and its value take.")
        .arguments(&[key("key", 0), arg("count", "integer").after("SAMPLES").optional()])
        .note("An estimate that depends only on the contents, so it is the same on every node."),
];

static OBJECT_SUBCOMMANDS: &[Command] = &[
    read(GENERIC, "object|encoding", 3, flags!(READONLY), Cost::REPLY, keys::object_encoding)
        .keys(&[range(2, 0, 1, key_flags!(RO))])
        .since("2.2.3")
        .summary("Names how a value is stored.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0)]),
    read(GENERIC, "object|freq", 3, flags!(READONLY), Cost::REPLY, object::freq)
        .keys(&[range(2, 0, 1, key_flags!(RO))])
        .since("4.0.0")
        .summary("Tells how often a value is used.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0)])
        .note(
            "Tracked by the node that executes the command; needs an LFU policy. Always 5 in transactions \
             and scripts.",
        ),
    read(GENERIC, "object|help", 2, flags!(LOADING STALE), Cost::REPLY, keys::object_help)
        .since("6.2.0")
        .summary("Lists the subcommands."),
    read(GENERIC, "object|idletime", 3, flags!(READONLY), Cost::REPLY, object::idletime)
        .keys(&[range(2, 0, 1, key_flags!(RO))])
        .since("2.2.3")
        .summary("Tells how long a value was not used.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0)])
        .note(
            "Tracked by the node that executes the command: writes count on every node, reads only on the \
             node that executes them. Always 0 in transactions and scripts.",
        ),
    read(GENERIC, "object|refcount", 3, flags!(READONLY), Cost::REPLY, keys::object_refcount)
        .keys(&[range(2, 0, 1, key_flags!(RO))])
        .since("2.2.3")
        .summary("Counts the references to a value.")
        .tips(&["nondeterministic_output"])
        .arguments(&[key("key", 0)])
        .note("Returns what Redis would return, although no objects are shared."),
];
