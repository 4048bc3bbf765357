//! Connection commands.

use super::*;
use crate::command::server::connection;

const CONNECTION: Family = Family::new(Group::Connection, categories!(CONNECTION), props!());
const CLIENT: Family =
    Family::new(Group::Connection, categories!(CONNECTION), props!(ON_WITNESS IGNORES_PAUSE));

const CLIENT_TYPE: Argument = one_of(
    "client-type",
    &[
        token("normal", "NORMAL"),
        token("master", "MASTER"),
        token("primary", "PRIMARY"),
        token("slave", "SLAVE"),
        token("replica", "REPLICA"),
        token("pubsub", "PUBSUB"),
    ],
);

/// The filters of CLIENT LIST and CLIENT KILL.
const CLIENT_FILTERS: Argument = one_of(
    "filters",
    &[
        arg("client-id", "integer").after("ID").multiple(),
        CLIENT_TYPE.after("TYPE"),
        arg("username", "string").after("USER"),
        arg("ip:port", "string").after("ADDR"),
        arg("ip:port", "string").after("LADDR"),
        arg("ip", "string").after("IP"),
        arg("name", "string").after("NAME"),
        arg("flags", "string").after("FLAGS"),
        arg("lib-name", "string").after("LIB-NAME"),
        arg("lib-ver", "string").after("LIB-VER"),
        arg("db", "integer").after("DB"),
        arg("capa", "string").after("CAPA"),
        arg("client-id", "integer").after("NOT-ID").multiple(),
        CLIENT_TYPE.after("NOT-TYPE"),
        arg("username", "string").after("NOT-USER"),
        arg("ip:port", "string").after("NOT-ADDR"),
        arg("ip:port", "string").after("NOT-LADDR"),
        arg("ip", "string").after("NOT-IP"),
        arg("name", "string").after("NOT-NAME"),
        arg("flags", "string").after("NOT-FLAGS"),
        arg("lib-name", "string").after("NOT-LIB-NAME"),
        arg("lib-ver", "string").after("NOT-LIB-VER"),
        arg("db", "integer").after("NOT-DB"),
        arg("capa", "string").after("NOT-CAPA"),
        arg("maxage", "integer").after("MAXAGE"),
        arg("idle", "integer").after("IDLE"),
        one_of("skipme", &[token("yes", "YES"), token("no", "NO")]).after("SKIPME"),
    ],
)
.multiple();

pub(super) static COMMANDS: &[Command] = &[
    session(CONNECTION, "auth", -2, flags!(NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY))
        .props(props!(IGNORES_PAUSE SETS_STATE))
        .secrets(Secrets::Arguments)
        .control(Control::Auth)
        .complexity("O(N) in the number of passwords of the user")
        .summary("Proves who the client is.")
        .arguments(&[arg("username", "string").optional(), arg("password", "string")])
        .note("Fails with LOADING on a node that has not caught up."),
    container(CONNECTION, "client", flags!(), CLIENT_SUBCOMMANDS)
        .categories(categories!())
        .since("2.4.0")
        .summary("Container for commands about connections."),
    connection(CONNECTION, "echo", 2, flags!(LOADING STALE FAST), Cost::ARGUMENTS, connection::echo)
        .props(props!(NO_DATA))
        .summary("Answers the given text.")
        .arguments(&[arg("message", "string")]),
    session(CONNECTION, "hello", -1, flags!(NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY))
        .props(props!(IGNORES_PAUSE SETS_STATE))
        .secrets(Secrets::Options(1, &[("auth", 2)]))
        .control(Control::Hello)
        .since("6.0.0")
        .summary("Chooses the protocol, and may authenticate and name the connection.")
        .arguments(&[block(
            "arguments",
            &[
                arg("protover", "integer"),
                block("username_password", &[arg("username", "string"), arg("password", "string")])
                    .after("AUTH")
                    .optional(),
                arg("clientname", "string").after("SETNAME").optional(),
            ],
        )
        .optional()])
        .note("Reports the Redis version whose replies Quorate follows."),
    connection(CONNECTION, "ping", -1, flags!(FAST), Cost::ARGUMENTS, connection::ping)
        .props(props!(ON_WITNESS WHILE_SUBSCRIBED NO_DATA))
        .control(Control::Ping)
        .summary("Answers PONG or the given text.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
        .arguments(&[arg("message", "string").optional()]),
    session(CONNECTION, "quit", -1, flags!(NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY))
        .props(props!(NOT_QUEUED WHILE_SUBSCRIBED IGNORES_PAUSE PINS))
        .summary("Closes the connection."),
    session(CONNECTION, "reset", 1, flags!(NOSCRIPT LOADING STALE FAST NO_AUTH ALLOW_BUSY))
        .props(props!(NOT_QUEUED WHILE_SUBSCRIBED IGNORES_PAUSE SETS_STATE))
        .control(Control::Reset)
        .since("6.2.0")
        .summary("Sets the connection back to how it began."),
    connection(CONNECTION, "select", 2, flags!(LOADING STALE FAST), Cost::REMOVAL, connection::select)
        .props(props!(SETS_STATE SETS_UP))
        .control(Control::Select)
        .summary("Chooses the database of the connection.")
        .arguments(&[arg("index", "integer")])
        .note("The number of databases is set by `databases` when the first node starts."),
];

static CLIENT_SUBCOMMANDS: &[Command] = &[
    session(CLIENT, "client|caching", 3, flags!(NOSCRIPT LOADING STALE))
        .control(Control::Caching)
        .since("6.0.0")
        .summary("Says whether the client keeps what the next command reads.")
        .arguments(&[one_of("mode", &[token("yes", "YES"), token("no", "NO")])]),
    session(CLIENT, "client|capa", -3, flags!(NOSCRIPT LOADING STALE ALLOW_BUSY))
        .level(7)
        .since("8.0.0")
        .summary("Declares capabilities of the client.")
        .arguments(&[arg("capability", "string").multiple()])
        .note("Every node accepts every command, so a client that declares `redirect` never gets REDIRECT."),
    session(CLIENT, "client|getname", 2, flags!(NOSCRIPT LOADING STALE))
        .since("2.6.9")
        .summary("Tells the connection's name."),
    session(CLIENT, "client|getredir", 2, flags!(NOSCRIPT LOADING STALE))
        .since("6.0.0")
        .summary("Tells which client hears of changes instead of this one."),
    session(CLIENT, "client|help", 2, flags!(LOADING STALE)).since("5.0.0").summary("Lists the subcommands."),
    session(CLIENT, "client|id", 2, flags!(NOSCRIPT LOADING STALE))
        .since("5.0.0")
        .summary("Tells the number of the connection."),
    session(CLIENT, "client|info", 2, flags!(NOSCRIPT LOADING STALE))
        .since("6.2.0")
        .summary("Describes the connection.")
        .tips(&["nondeterministic_output"])
        .note("Like CLIENT LIST."),
    session(CLIENT, "client|kill", -3, flags!(ADMIN NOSCRIPT LOADING STALE))
        .since("2.4.0")
        .complexity("O(N) in the number of connections")
        .summary("Closes connections of this node.")
        .arguments(&[one_of("filter", &[arg("ip:port", "string"), CLIENT_FILTERS])])
        .note("Affects connections to this node, of the types `normal` and `pubsub`."),
    session(CLIENT, "client|list", -2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .since("2.4.0")
        .complexity("O(N) in the number of connections")
        .summary("Describes the connections of this node.")
        .tips(&["nondeterministic_output"])
        .arguments(&[CLIENT_FILTERS.optional()])
        .note(
            "Lists connections to this node. Ids are unique in the cluster. Fields that do not apply, such \
             as `fd`, are 0. `rbs` and `rbp` describe the pending replies. A buffer that held a large \
             command is freed at once, and all buffers are freed after 2 idle seconds.",
        ),
    session(CLIENT, "client|maint_notifications", -3, flags!(NOSCRIPT LOADING STALE))
        .level(6)
        .props(props!(NAMES_NODES PROBE))
        .since("8.0.0")
        .summary("Has the connection told before a planned failover, and before its node stops.")
        .arguments(&[
            one_of("enabled", &[token("on", "ON"), token("off", "OFF")]),
            arg("type", "string").after("MOVING-ENDPOINT-TYPE").optional(),
        ])
        .note("See [maintenance](../operations/maintenance.md)."),
    session(CLIENT, "client|no-evict", 3, flags!(ADMIN NOSCRIPT LOADING STALE))
        .props(props!(SETS_STATE))
        .since("7.0.0")
        .summary("Exempts the connection from being closed for its memory.")
        .arguments(&[one_of("enabled", &[token("on", "ON"), token("off", "OFF")])]),
    session(CLIENT, "client|no-touch", 3, flags!(NOSCRIPT LOADING STALE))
        .props(props!(SETS_STATE))
        .since("7.2.0")
        .summary("Lets the connection's reads leave no trace in usage data.")
        .arguments(&[one_of("enabled", &[token("on", "ON"), token("off", "OFF")])])
        .note("Applies to reads outside transactions. A write counts as an access on every node."),
    session(CLIENT, "client|pause", -3, flags!(ADMIN NOSCRIPT LOADING STALE))
        .since("2.9.50")
        .summary("Lets clients of this node wait.")
        .arguments(&[
            arg("timeout", "integer"),
            one_of("mode", &[token("write", "WRITE"), token("all", "ALL")]).optional(),
        ])
        .note(
            "Pauses the clients of this node. Keys still expire, because other nodes keep serving clients.",
        ),
    session(CLIENT, "client|reply", 3, flags!(NOSCRIPT LOADING STALE))
        .props(props!(PINS SETS_UP))
        .since("3.2.0")
        .summary("Says whether the connection wants replies.")
        .arguments(&[one_of(
            "on_off_skip",
            &[token("on", "ON"), token("off", "OFF"), token("skip", "SKIP")],
        )]),
    session(CLIENT, "client|setinfo", 4, flags!(NOSCRIPT LOADING STALE))
        .props(props!(SETS_STATE))
        .since("7.2.0")
        .summary("Notes the name or version of the client's library.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"])
        .arguments(&[one_of(
            "attr",
            &[arg("libname", "string").after("LIB-NAME"), arg("libver", "string").after("LIB-VER")],
        )]),
    session(CLIENT, "client|setname", 3, flags!(NOSCRIPT LOADING STALE))
        .props(props!(SETS_STATE))
        .since("2.6.9")
        .summary("Names the connection.")
        .arguments(&[arg("connection-name", "string")]),
    session(CLIENT, "client|tracking", -3, flags!(NOSCRIPT LOADING STALE))
        .props(props!(NOT_IN_SNAPSHOT PINS SETS_UP))
        .control(Control::Tracking)
        .since("6.0.0")
        .summary("Has the client told when keys change whose values it keeps.")
        .arguments(&[
            one_of("status", &[token("on", "ON"), token("off", "OFF")]),
            arg("client-id", "integer").after("REDIRECT").optional(),
            arg("prefix", "string").after("PREFIX").optional().multiple(),
            token("bcast", "BCAST").optional(),
            token("optin", "OPTIN").optional(),
            token("optout", "OPTOUT").optional(),
            token("noloop", "NOLOOP").optional(),
        ])
        .note(
            "After a leader change, and when a node installs a snapshot, clients are told to invalidate \
             their whole cache. Turning tracking off and on again resets it.",
        ),
    session(CLIENT, "client|trackinginfo", 2, flags!(NOSCRIPT LOADING STALE))
        .since("6.2.0")
        .summary("Tells what CLIENT TRACKING was asked for."),
    session(CLIENT, "client|unblock", -3, flags!(ADMIN NOSCRIPT LOADING STALE))
        .since("5.0.0")
        .complexity("O(N) in the number of connections of this node")
        .summary("Ends the waiting of another client of this node.")
        .arguments(&[
            arg("client-id", "integer"),
            one_of("unblock-type", &[token("timeout", "TIMEOUT"), token("error", "ERROR")]).optional(),
        ])
        .note("Affects connections to this node. The blocked command may still be served first."),
    session(CLIENT, "client|unpause", 2, flags!(ADMIN NOSCRIPT LOADING STALE))
        .since("6.2.0")
        .complexity("O(N) in the number of clients that wait")
        .summary("Lets clients that wait go on.")
        .note("Affects the clients of this node."),
];
