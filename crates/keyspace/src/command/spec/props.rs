//! What the features of Quorate must know about a command. Clients see none of it.

use bitflags::bitflags;

bitflags! {
    /// The properties of a command. Apply depends on many of them, so those of a released command must not
    /// change.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Props: u64 {
        /// It depends only on the keys that it names, and changes nothing else. It may run speculatively, and
        /// under a shared lock.
        const OWN_KEYS_ONLY = 1;
        /// It may be prepared under a shared lock, although it may not run speculatively.
        const SHARES_LOCKS = 1 << 1;
        /// It may read or change any key.
        const ALL_KEYS = 1 << 2;
        /// Its options BY and GET build key names from elements.
        const KEY_PATTERNS = 1 << 3;
        /// It runs in shard 0, which has all scripts.
        const FIRST_SHARD = 1 << 4;
        /// It changes a setting, a capture or an index definition, which every shard has.
        const EVERY_SHARD = 1 << 5;
        /// It runs in one shard, although it is a write without keys.
        const ANY_SHARD = 1 << 6;
        /// Its work grows with the size of its keys, whatever the size of its arguments and its reply. The
        /// job budget counts that.
        const HEAVY = 1 << 7;
        /// Like `HEAVY`, from cluster version 8 on.
        const HEAVY_FROM_8 = 1 << 8;
        /// It may store more than its arguments, or move what another command has stored. `maxmemory` then
        /// applies within the entry.
        const STORES_MUCH = 1 << 9;
        /// It keeps state that two active-active regions could not merge.
        const NEEDS_HOME = 1 << 10;
        /// Only the primary region runs it.
        const PRIMARY_REGION = 1 << 11;
        /// It creates keys that it does not name, so its region must be a writer of all keys.
        const CREATES_ANY_KEY = 1 << 12;
        /// It gives the value of its first key to its second.
        const COPIES_KEY = 1 << 13;
        /// It stores or checks its user, or `restore --deletions` reports its user. A participant of a
        /// transaction gets the user too.
        const NEEDS_USER = 1 << 14;
        /// Like `NEEDS_USER`, from cluster version 7 on.
        const NEEDS_OWNER = 1 << 15;
        /// It can cause jobs to run, which may use any key.
        const STARTS_JOBS = 1 << 16;
        /// It takes, extends or releases a cache lease.
        const LEASE = 1 << 17;
        /// Its option IFTOKEN uses a cache lease.
        const FILLS_LEASE = 1 << 18;
        /// It claims a key or a job, and returns a fencing token.
        const ISSUES_TOKEN = 1 << 19;
        /// Its second argument is a fencing token. An invalid one aborts the transaction.
        const CHECKS_TOKEN = 1 << 20;
        /// It is a write that also returns a value, or stores a value in another key.
        const READS_DATA = 1 << 21;
        /// It changes users, settings or members, or deletes data in bulk. The audit log reports it.
        const AUDITED = 1 << 22;
        /// It needs `enable-debug-command`. COMMAND, the ACL and the statistics treat its subcommands as
        /// arguments, as Redis does.
        const DEBUG = 1 << 23;
        /// Its subcommands use the script cache.
        const SCRIPT_CACHE = 1 << 24;
        /// It updates the access time of its keys despite CLIENT NO-TOUCH.
        const TOUCHES = 1 << 25;

        /// MULTI does not queue it.
        const NOT_QUEUED = 1 << 26;
        /// It needs the executor despite its `FAST` flag (R20).
        const NOT_QUICK = 1 << 27;
        /// It does not join the commands that are in flight to another region.
        const NOT_PIPELINED = 1 << 28;
        /// It takes the write path, but its reply may be as large as that of any read.
        const LARGE_REPLY = 1 << 29;
        /// It runs before the node has caught up, and on a witness.
        const WHILE_LOADING = 1 << 30;
        /// Like `WHILE_LOADING`, for the forms that only report.
        const REPORTS_WHILE_LOADING = 1 << 31;
        /// It runs on a witness.
        const ON_WITNESS = 1 << 32;
        /// It runs in RESP2 subscriber mode.
        const WHILE_SUBSCRIBED = 1 << 33;
        /// It runs during CLIENT PAUSE, so that clients can end the pause and operators can inspect the node.
        const IGNORES_PAUSE = 1 << 34;
        /// It runs while a snapshot is open, although it writes or names a key.
        const IN_SNAPSHOT = 1 << 35;
        /// It does not run while a snapshot is open, because it depends on the current keys.
        const NOT_IN_SNAPSHOT = 1 << 36;
        /// It loads a missing key from its origin.
        const READS_THROUGH = 1 << 37;
        /// It blocks, and what it then returns stays in the database.
        const KEEPS_DATA = 1 << 38;
        /// It waits for other nodes, and the statistics do not count that time.
        const UNTIMED = 1 << 39;
        /// For the proxy: it neither returns nor changes data.
        const NO_DATA = 1 << 40;
        /// For the proxy: it may wait indefinitely without the `BLOCKING` flag.
        const WAITS = 1 << 41;
        /// For the proxy: it sets connection state that can be set again on another node.
        const SETS_STATE = 1 << 42;
        /// For the proxy: it asks for redirects or notifications that name other nodes.
        const NAMES_NODES = 1 << 43;
        /// For the proxy: it binds the connection to its node.
        const PINS = 1 << 44;

        /// Its transaction has no effect if a command fails.
        const ROLLS_BACK = 1 << 45;
        /// Client libraries send it on every connection, and Redis does not know it. `ACL LOG` omits its
        /// denial, as that of Redis does.
        const PROBE = 1 << 46;
        /// It only adds to its key, so the replay of lost writes applies it although the key has changed
        /// since the fork.
        const ADDITIVE = 1 << 47;
        /// It reads the keys, although it has neither the flag `READONLY` nor a key argument.
        const READS_DATASET = 1 << 48;
        /// It only deletes keys, so it is accepted while other writes are refused for lack of disk space.
        const FREES_DISK = 1 << 49;
        /// It changes how the later commands of its connection run, and clients send those without waiting
        /// for its reply.
        const SETS_UP = 1 << 50;
        /// It can write a key in another database than the selected one.
        const CROSSES_DATABASES = 1 << 51;
        /// Client libraries poll it until the node has caught up.
        const READY_CHECK = 1 << 52;
    }
}

// `bitflags` allows two names for one bit. A command with one property would then have the other too.
const _: () = assert!(Props::all().bits().count_ones() as usize == <Props as bitflags::Flags>::FLAGS.len());

/// The arguments that the audit log, MONITOR and SLOWLOG must not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrets {
    /// None.
    None,
    /// All of them.
    Arguments,
    /// The name and the rules of a user.
    AclRules,
    /// From this index on, this many arguments after each of these keywords.
    Options(usize, &'static [(&'static str, usize)]),
    /// The values of secret parameters.
    Parameters,
}

/// What a command returns of the keys of a database. That decides how the replies of several shards are
/// combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyScan {
    /// All that match.
    All,
    /// Those after a cursor.
    Page,
    /// Those after a cursor, also from the slots of other primaries.
    ClusterPage,
    /// Their number.
    Count,
    /// A random one.
    Random,
}

/// A command that uses a search index of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after its command")]
pub enum SearchCommand {
    Search,
    Aggregate,
    TagValues,
    Info,
    CursorRead,
    CursorDelete,
    DropIndex,
}

/// How a command contains other commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nested {
    /// It contains none.
    None,
    /// It runs a script or a function, which may access any key.
    Script(ScriptSource),
    /// It runs the line after its session and its number.
    Once,
    /// It runs the read after its time, on past data.
    PastRead,
    /// It reports on the line from this index on, and does not run it.
    Inspected(usize),
    /// It adds a job, whose text may be a command line.
    Job,
    /// It adds a saga, whose steps may be command lines.
    Saga,
    /// It runs the line of a job.
    DueJob,
}

/// What the first argument of a script command is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptSource {
    /// The source.
    Text,
    /// The SHA-1 of the source.
    Sha,
    /// The name of a function.
    Function,
}

/// The input that a command is to the state machine of a connection, in a session and in the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant is named after its commands")]
pub enum Control {
    None,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Reset,
    Select,
    Ping,
    Auth,
    Hello,
    Tracking,
    Caching,
    ReadOnly(bool),
    Publish,
    Subscribe(SubscriptionKind),
    Unsubscribe(SubscriptionKind),
}

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriptionKind {
    /// SUBSCRIBE
    Channel,
    /// PSUBSCRIBE
    Pattern,
    /// SSUBSCRIBE
    Shard,
}
